"""A node's failure detector, which adds the symptoms of partial failures to heartbeats.

It watches the node's messages and storage I/O. Symptoms only steer placement
(`core/directory/records/health.py`), so a wrong one cannot break an invariant.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, Final, get_args

from pinfold.core import events, orders, requests
from pinfold.core.driver import Wire
from pinfold.core.effects import CloneInstance, ListStore, Ready, Transfer
from pinfold.core.evolve import evolve
from pinfold.core.ids import NO_COPY, NodeName, Peer, Reason, Tier
from pinfold.core.node import Node
from pinfold.core.reports import Heartbeat, Part, Symptom

STALL_MS: Final = 2_000
"""Storage I/O or a fetch that waits this long is reported as a symptom."""
HUNG_MS: Final = 10_000
"""A disk that completes no I/O for this long makes the node unready."""
HOLD_MS: Final = 5_000
"""How long a storage symptom is still reported after its cause was last seen.

A slow disk or store looks healthy as soon as placement avoids it.
"""
PROBE_MS: Final = 60_000
"""An unreachable node is probed for this long, then forgotten."""
SLOW_MS, SLOW_BEATS = 250, 3
"""`SLOW_HEARTBEATS` consecutive round trips of at least `SLOW_MS` are reported as a symptom."""
DISK: Final = NodeName("")
COMPLETIONS: Final = frozenset(get_args(events.Completion))


class Health:
    """A failure detector that sits between a node's driver and its transport."""

    def __init__(self, machine: Node, wire: Wire, now: Callable[[], int]) -> None:
        self._machine = machine
        self._wire = wire
        self._now = now
        self.demands: Callable[[int], tuple[tuple[str, int, int], ...]] = lambda _now: ()
        self._lease_ms = 0
        self._renewed: dict[str, int] = {}  # time of the last lease renewal, by directory
        # Send time of the oldest unanswered heartbeat, by directory.
        self._beat: dict[str, int] = {}
        self._round_trips: deque[int] = deque([0], SLOW_BEATS)
        self._jobs: dict[int, tuple[NodeName, int]] = {}  # medium and start time, oldest first
        self._listings: dict[int, NodeName] = {}
        self._progress: dict[NodeName, int] = {}
        self._media: dict[NodeName, tuple[str, int]] = {}  # symptom text and last time seen
        # Send time of the oldest unanswered read, by node address.
        self._awaited: dict[str, int] = {}

    def send(self, target: str, message: Any) -> None:
        if type(message) is Heartbeat:
            self._beat.setdefault(target, self._now())
            symptoms = (*self._of_directory(target), *self._of_storage(), *self._of_peers())
            demands = self.demands(self._now())
            message = evolve(
                message, symptoms=symptoms, listing=tuple(self._listings.values()), demands=demands
            )
        elif type(message) is requests.Read:
            self._awaited.setdefault(target, self._now())
        self._wire.send(target, message)

    def received(self, source: Peer, message: Any) -> None:
        kind = type(message)
        if kind is requests.Blocks or kind is requests.NodeRefused:
            self._awaited.pop(source, None)
        elif kind is orders.HeartbeatSeen or kind is orders.Registered:
            now = self._renewed[source] = self._now()
            self._lease_ms = getattr(message, "lease_ms", self._lease_ms)
            if source in self._beat:
                self._round_trips.append(now - self._beat.pop(source))

    def stepped(self, event: Any, ready: Ready, now: int) -> None:
        for work in ready.transfer:
            if isinstance(work, ListStore):
                self._listings[work.job] = work.store
            elif (medium := _medium(work)) is not None:
                self._jobs[work.job] = medium, now
        if type(event) in COMPLETIONS:
            medium, _ = self._jobs.pop(event.job, (self._listings.pop(event.job, None), 0))
            if medium is not None:
                self._progress[medium] = now
                reason = event.reason if isinstance(event, events.WorkFailed) else None
                # A full disk is a symptom only if it fails a request. Otherwise it is merely small.
                if reason is Reason.NO_SPACE and (medium or ready.reply):
                    self._media[medium] = "is full", now
                elif reason is Reason.FAILED and medium:
                    self._media[medium] = "returns I/O errors", now

    def why_not_ready(self) -> str:
        """Return why the node's lease or disk makes it unready, or "" if both are healthy."""
        now = self._now()
        if any(now - renewed > self._lease_ms for renewed in self._renewed.values()):
            return "the directory has not renewed the lease"
        since = max(self._oldest().get(DISK, now), self._progress.get(DISK, 0))
        return "the disk is not responding" if now - since >= HUNG_MS else ""

    def _of_directory(self, directory: str) -> Iterator[Symptom]:
        now = self._now()
        if (
            now - self._renewed.get(directory, now) > self._lease_ms
            and now > self._beat[directory] + SLOW_MS
        ):
            yield Symptom(
                Part.INBOUND,
                "",
                "receives nothing from the directory: check the firewall and node.advertise",
            )
        elif min(self._round_trips) >= SLOW_MS:
            yield Symptom(
                Part.LATENCY,
                "",
                f"round trips to the directory take {min(self._round_trips)} ms or more",
            )

    def _oldest(self) -> dict[NodeName, int]:
        """Return the start time of the oldest storage operation on each disk or shared store.

        A disk operation that waits for a shared-store operation on the same copy is excluded.
        """
        works, jobs = self._machine.state.works, self._jobs
        blocked = {
            copy
            for job, (store, _) in jobs.items()
            if store and job in works
            for copy, _ in works[job].touches
        }
        return dict(
            each
            for job, each in reversed(jobs.items())
            if each[0] or (job in works and works[job].copy not in blocked)
        )

    def _of_storage(self) -> Iterator[Symptom]:
        now = self._now()
        stalled = {
            medium: now - since
            for medium, since in self._oldest().items()
            if now - since >= STALL_MS
        }
        # A stalled disk also stalls copies from it to a shared store, so blame only the disk.
        for medium in [DISK] if DISK in stalled else stalled:
            self._media[medium] = f"is slow or hung: I/O has waited {stalled[medium]} ms", now
        for medium, (what, seen) in self._media.items():
            if now - seen < HOLD_MS:
                yield (
                    Symptom(Part.STORE, medium, f"store {medium} {what}")
                    if medium
                    else Symptom(Part.DISK, "", f"disk {what}")
                )

    def _of_peers(self) -> Iterator[Symptom]:
        """Yield a symptom for each unresponsive node, and probe that node with an empty read.

        The node's refusal of the probe clears the symptom.
        """
        now = self._now()
        self._awaited = {
            peer: since for peer, since in self._awaited.items() if now - since < PROBE_MS
        }
        for peer, since in self._awaited.items():
            if now - since >= STALL_MS:
                self._wire.send(
                    peer,
                    requests.Read(self._machine.config.address, "probe", NO_COPY, (), patient=True),
                )
                yield Symptom(Part.PEER, peer, "")


def _medium(work: Transfer) -> NodeName | None:
    """Return the name of the shared store that an operation uses, `DISK`, or None for memory."""
    assert not isinstance(work, ListStore)
    source, target = (
        (work.source, work.target)
        if isinstance(work, CloneInstance)
        else (work.instance, work.instance)
    )
    return (
        source.place or target.place or (DISK if Tier.SSD in (source.tier, target.tier) else None)
    )
