"""Keeps a hit's place in an engine's queue, during its lookup and its load. Does no I/O.

vLLM passes over a request that is not ready, and gives each step's tokens to the running requests
first. A long prefill that starts meanwhile would delay the hit until its own end.

Holding that prefill back leaves the device idle, so every wait here has a bound. The specification
has the rules in "vLLM queue order".
"""

from __future__ import annotations

from collections import deque
from itertools import count
from math import inf
from threading import Lock
from typing import Final

from attrs import define

from pinfold.engines.rates import SAMPLES, SHORT_LOAD_S

WAIT_SHARE: Final = 0.5
"""A load is worth waiting for if it takes at most this share of the prefill that it saves."""
WAIT_MAX_S: Final = 1.0
"""An engine that has only had hits overestimates that prefill, or has no estimate."""
WASTE_SHARE: Final = 0.02
"""The share of time that an engine may spend on waits that run out."""
QUICK_LOOKUP_S: Final = 0.005
"""The longest wait for lookups in one step, and the age up to which a lookup is awaited."""
SLOW_LOOKUP_S: Final = 0.05


@define
class _Request:
    priority: int
    """As in vLLM, a lower number comes first."""
    arrival: int
    first_hold: float = inf
    """Its position among the arrivals. Later hits of a higher priority could starve the request."""
    prefill_tokens: int = 0

    def is_behind(self, other: _Request) -> bool:
        is_later = (self.priority, self.arrival) > (other.priority, other.arrival)
        return is_later and other.arrival < self.first_hold


@define
class _Place:
    """That of a request which is loading."""

    request: _Request
    lead_tokens: int
    """The prefill that later requests may still start ahead of it."""
    wait_s: float
    steps_until_wait: int
    deadline_s: float = inf
    has_held: bool = False


class QueuePlaces:
    """Decides which prefills wait for the loads ahead of them.

    `report_steps` is the number of steps that the engine schedules until it learns of the end of
    even an instant load. They may be long, because the device still has earlier work.
    """

    def __init__(self, report_steps: int) -> None:
        self._report_steps = report_steps
        self._arrivals = count()
        self._requests: dict[str, _Request] = {}
        self._places: dict[str, _Place] = {}
        self._loads_s: dict[str, float] = {}
        """The estimate of each running load, with or without a place."""
        self._paused_until_s = -inf
        self._has_last_load_failed = False

    def add_request(self, request: str, priority: int) -> None:
        self._requests[request] = _Request(priority, next(self._arrivals))

    def remove_request(self, request: str) -> None:
        self._requests.pop(request, None)
        self._places.pop(request, None)
        self._loads_s.pop(request, None)

    def start_load(
        self, request: str, tokens: int, *, load_s: float, prefill_s: float, now_s: float
    ) -> None:
        """Keep a hit's place, unless these estimates show that it is not worth waiting for."""
        wait_s = min(max(SHORT_LOAD_S, WAIT_SHARE * prefill_s), WAIT_MAX_S)
        # Loads take turns, so they slow each other down.
        shared_load_s = load_s + sum(min(load_s, other_s) for other_s in self._loads_s.values())
        self._loads_s[request] = load_s
        self._requests[request].prefill_tokens = 0  # it may have been held as a miss
        is_paused = self._has_last_load_failed or now_s < self._paused_until_s
        if shared_load_s <= wait_s and not is_paused:
            self._places[request] = _Place(
                self._requests[request],
                lead_tokens=tokens,
                wait_s=wait_s,
                steps_until_wait=self._report_steps,
            )

    def end_load(self, request: str, *, has_failed: bool) -> None:
        """From now on, vLLM itself puts the request first."""
        if request not in self._loads_s:
            return  # it was aborted, or another connector has loaded it
        del self._loads_s[request]
        self._places.pop(request, None)
        self._has_last_load_failed = has_failed

    def was_held(self, request: str) -> bool:
        return self._requests[request].first_hold < inf

    def try_hold(self, request: str, prefill_tokens: int) -> bool:
        """Return whether a prefill must wait: it would cost a hit more than the hit saves."""
        record = self._requests[request]
        record.prefill_tokens = prefill_tokens
        holders = [each for each in self._list_ahead(record) if prefill_tokens > each.lead_tokens]
        for place in holders:
            place.has_held = True
        if holders and not self.was_held(request):
            record.first_hold = next(self._arrivals)
        return bool(holders)

    def start_prefill(self, request: str) -> None:
        """Count the tokens that `try_hold` has let pass, now that they have their blocks."""
        record = self._requests[request]
        for place in self._list_ahead(record):
            place.lead_tokens -= record.prefill_tokens
        record.prefill_tokens = 0

    def _list_ahead(self, record: _Request) -> list[_Place]:
        return [place for place in self._places.values() if record.is_behind(place.request)]

    def end_step(self, now_s: float) -> None:
        for request, place in list(self._places.items()):
            place.steps_until_wait -= 1
            if place.steps_until_wait == 0:
                place.deadline_s = now_s + place.wait_s
            if now_s < place.deadline_s:
                continue
            del self._places[request]
            if place.has_held:
                # The estimates are wrong, as with a node that has just hung.
                self._paused_until_s = now_s + place.wait_s / WASTE_SHARE
                self._places.clear()
                return


class LookupWaits:
    """Decides how long a step waits for new lookups, instead of passing their requests over."""

    def __init__(self) -> None:
        self._lock = Lock()  # lookups end in other threads
        self._running_since_s: list[float] = []
        self._durations_s = deque([0.0], maxlen=SAMPLES)
        self._step_deadline_s = inf

    def start_lookup(self, started_s: float) -> None:
        with self._lock:
            self._running_since_s.append(started_s)

    def end_lookup(self, started_s: float, now_s: float) -> None:
        with self._lock:
            self._running_since_s.remove(started_s)
            self._durations_s.append(now_s - started_s)

    def take_wait_s(self, started_s: float, now_s: float) -> float:
        """Return how long to wait for a running lookup. All waits of a step share one deadline."""
        deadline_s = started_s + QUICK_LOOKUP_S
        if deadline_s <= now_s or self._is_directory_slow(now_s):
            return 0.0
        self._step_deadline_s = min(self._step_deadline_s, now_s + QUICK_LOOKUP_S)
        return max(0.0, min(deadline_s, self._step_deadline_s) - now_s)

    def _is_directory_slow(self, now_s: float) -> bool:
        """A long prompt's lookup is never quick, so one of the latest few is enough."""
        with self._lock:
            oldest_age_s = now_s - min(self._running_since_s, default=now_s)
            is_stalled = max(oldest_age_s, self._durations_s[-1]) > SLOW_LOOKUP_S
            return is_stalled or min(self._durations_s) > QUICK_LOOKUP_S

    def end_step(self) -> None:
        self._step_deadline_s = inf
