"""The demo's four faults, their schedule and their recovery times. `soak` adds more faults.

The seed selects the request count at which each fault starts, so a run can be repeated. During a
fault, requests continue up to the start of the next one (see `FaultSchedule.request_limit`).

    Fault       Injection                               Recovered when
    node        SIGKILL, restart some requests later    the node is registered and ready
    directory   SIGKILL, immediate restart              the new term commits a command
    client      SIGKILL while holding pins              the client's holds have expired
    pause       SIGSTOP of a node past its lease,       the node is registered and ready
                then SIGCONT
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Final

from attrs import define, field

from pinfold.core.answers import Described, StatusReport
from pinfold.core.client.calls import Do
from pinfold.core.commands import Describe, ReleaseRequest
from pinfold.core.errors import WorldError
from pinfold.core.ids import GroupId
from pinfold.metrics import DIRECTORY
from pinfold.processes import probe
from pinfold.processes.cluster import LocalCluster
from pinfold.workloads.calls import Caller
from pinfold.workloads.generator import Draw
from pinfold.workloads.report import Fault
from pinfold.workloads.status_poller import Watch, line_of

Step = Callable[[], float]
"""A function that injects one fault, waits for recovery and returns the elapsed seconds."""
NAMES: Final = ("node", "directory", "client", "pause")
RECOVER_S: Final = 30.0
LOOK_S: Final = 0.02


@define
class Held:
    """A client that holds pins: its session name and some of its pinned groups."""

    session: str
    groups: tuple[GroupId, ...]


@define
class Plan:
    """The schedule of faults: fault `i` starts once `start_counts[i]` requests are done.

    `victims` are the target nodes of the faults `node` and `pause`.
    """

    places: tuple[int, ...] = ()
    victims: tuple[str, str] = ("", "")

    @classmethod
    def draw(cls, seed: int, requests: int, nodes: tuple[str, ...]) -> Plan:
        """Choose two distinct victims and four jittered starts, a fifth of the run apart."""
        draw = Draw(seed ^ 0xFA017)
        each = requests / (len(NAMES) + 1)
        places = tuple(
            int(each * (number + 0.6)) + draw.below(max(1, int(each / 4)))
            for number in range(len(NAMES))
        )
        first = draw.below(len(nodes))
        second = (first + 1 + draw.below(len(nodes) - 1)) % len(nodes)
        return cls(places, (nodes[first], nodes[second]))

    def limit(self, over: int) -> int | None:
        """Return how many requests may be assigned after `completed` faults; None: all of them."""
        following = over + 1
        return self.places[following] if following < len(self.places) else None


@define
class Progress:
    """A count of finished requests that other threads can wait on."""

    done: int = 0
    stopped: bool = False
    condition: threading.Condition = field(factory=threading.Condition)

    def reach(self, done: int) -> None:
        with self.condition:
            self.done = done
            self.condition.notify_all()

    def stop(self) -> None:
        """End the run and wake all waiting threads."""
        with self.condition:
            self.stopped = True
            self.condition.notify_all()

    def wait_for(self, done: int) -> bool:
        """Wait until `done` requests have finished. Return False if the run ends first."""
        with self.condition:
            self.condition.wait_for(lambda: self.done >= done or self.stopped)
            return not self.stopped


class Faults:
    """A background thread that injects the scheduled faults.

    `kill_holder` asks the runner to kill one of its client processes that holds pins.
    """

    def __init__(
        self,
        plan: Plan,
        cluster: LocalCluster,
        watch: Watch,
        progress: Progress,
        *,
        kill_holder: Callable[[], Held | None],
        say: Callable[[str], None],
    ) -> None:
        self.plan = plan
        self.cluster = cluster
        self.watch = watch
        self.progress = progress
        self.over = 0
        self.kills = 0
        self.pauses = 0
        self.found: list[Fault] = []
        self.down = ""
        """The server that was stopped on purpose, whose exit does not fail the run; "": none."""
        self._kill_holder = kill_holder
        self._say = say
        self._executor = ThreadPoolExecutor(1, "faults")
        self._end: Future[None] | None = None

    def start(self) -> None:
        self._end = self._executor.submit(self._run)

    def check(self) -> None:
        """Raise the fault thread's exception, if it has failed."""
        if self._end is not None and self._end.done():
            self._end.result()

    def abandon(self) -> None:
        """Stop the fault thread, even in the middle of a fault."""
        self.progress.stop()
        self._executor.shutdown()

    @property
    def finished(self) -> bool:
        """Whether no further fault will be injected."""
        return self._end is None or self._end.done()

    def _due(self) -> Iterator[tuple[str, Step]]:
        """Yield each fault when its request count is reached, until the run ends."""
        places, (first, second) = self.plan.places, self.plan.victims
        more = max(1, (places[1] - places[0]) // 4)
        steps = (
            lambda: self._node(first, more),
            self._directory,
            self._client,
            lambda: self._pause(second),
        )
        for place, name, step in zip(places, NAMES, steps, strict=True):
            if not self.progress.wait_for(place):
                return
            yield name, step

    def _run(self) -> None:
        for name, step in self._due():
            fault = Fault(name, self.progress.done)
            self.found.append(fault)
            fault.recovery_s = step()
            self.over += 1
            self._say(f"{name}: recovered after {fault.recovery_s:.2f} s")

    def _node(self, name: str, more: int) -> float:
        """Kill a node, which loses its memory, and restart it from disk after `down_requests`."""
        self._say(f"killing node {name} after {self.progress.done} requests")
        before = self._incarnation(name)
        begun = time.monotonic()
        self._kill(name)
        if not self.progress.wait_for(self.progress.done + more):
            raise WorldError("the run ended while a node was down")
        self._restart(name)
        self._await_ready(name, incarnation_after=before)
        return time.monotonic() - begun

    def _directory(self) -> float:
        """Kill and restart the directory. Its counters are not durable, so read them first."""
        self._say(f"killing the directory after {self.progress.done} requests")
        self.watch.look()
        begun = time.monotonic()
        self._kill(DIRECTORY)
        self._restart(DIRECTORY)
        self._await_first_words()
        return time.monotonic() - begun

    def _client(self) -> float:
        """Kill a client that holds pins, and wait until its lease expiry releases them."""
        held = self._kill_holder()
        if held is None:
            raise WorldError("the run ended before a client with pins could be killed")
        self.kills += 1
        self._say(
            f"client {held.session} was killed with pins on {len(held.groups)} groups, after "
            f"{self.progress.done} requests"
        )
        begun = time.monotonic()
        while time.monotonic() - begun < RECOVER_S and not self.progress.stopped:
            if not any(self._holds(held.session, group) for group in held.groups):
                return time.monotonic() - begun
            time.sleep(LOOK_S)
        raise WorldError(
            f"holds of the dead session {held.session} remained after {RECOVER_S:.0f} s (HOLD-2)"
        )

    def _holds(self, session: str, group: GroupId) -> bool:
        told = probe.ask(
            self.cluster.endpoint, lambda client, token: Describe(client, token, group), 5_000
        )
        return isinstance(told.answer, Described) and any(
            line.session_name == session for line in told.answer.holds
        )

    def _pause(self, name: str) -> float:
        """Pause a node until its lease expires, then resume it and wait until it has rejoined."""
        self._say(f"pausing node {name} after {self.progress.done} requests")
        self.pauses += 1
        before = self._incarnation(name)
        begun = time.monotonic()
        self.cluster.pause(name)
        self._await_lapse(name)
        self.cluster.resume(name)
        self._await_ready(name, incarnation_after=before)
        return time.monotonic() - begun

    def _kill(self, name: str) -> None:
        self.kills += 1
        self.down = name
        self.cluster.kill(name)

    def _restart(self, name: str) -> None:
        self.cluster.restart(name)
        self.down = ""

    def _incarnation(self, name: str) -> int:
        """Return the node's incarnation from the latest status, or 0 if it is unknown."""
        line = line_of(self.watch.latest, name) if self.watch.latest is not None else None
        return 0 if line is None else line.incarnation

    def _await_lapse(self, name: str) -> None:
        def has_lapsed(status: StatusReport) -> bool:
            line = line_of(status, name)
            return line is not None and not line.alive

        self.watch.wait_for(f"the lease of node {name} has expired", has_lapsed, RECOVER_S)

    def _await_first_words(self) -> None:
        """Wait until the directory accepts a command and commits it durably."""
        with Caller(self.cluster.endpoint, "first-words") as caller:
            outcome = caller.call(Do(ReleaseRequest("none")), int(RECOVER_S * 1_000))
            if outcome.refusal is not None:
                raise WorldError(f"the directory did not recover: {outcome.refusal}")

    def _await_ready(self, name: str, incarnation_after: int) -> None:
        def ready(status: StatusReport) -> bool:
            line = line_of(status, name)
            return (
                line is not None
                and line.alive
                and line.ready
                and line.incarnation > incarnation_after
            )

        self.watch.wait_for(f"node {name} is registered again and ready", ready, RECOVER_S)
