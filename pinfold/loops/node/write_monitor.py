"""Detection of a disk or shared store that refuses writes.

A failed write or deletion triggers a probe: a small file is written, synced and deleted. The medium
refuses writes if the probe fails too, or if real writes keep failing although it succeeds. It is
then probed with each heartbeat, until several probes in a row have succeeded. A full medium does
not count, because eviction helps there.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from attrs import define

from pinfold.backends.tiers.tierset import ProbeWrite
from pinfold.core import events
from pinfold.core.driver import ByteWork
from pinfold.core.effects import (
    CloneInstance,
    Instance,
    ListStore,
    LoadBlocks,
    Ready,
    ReleaseInstance,
    Transfer,
)
from pinfold.core.ids import CopyId, NodeName, Reason, Tier
from pinfold.core.node import Node
from pinfold.core.node.state import NO_SPEC
from pinfold.core.reports import Heartbeat

DISK: Final = NodeName("")
FAILING_MS, FAILED_WRITES_MIN = 2_000, 3
"""A medium refuses writes if this many have failed, over this time, and none has succeeded."""
PROBES_TO_RECOVER: Final = 3


class _Write(NamedTuple):
    medium: NodeName
    may_blame_medium: bool
    """False for a deletion, and for a copy from a file, which also fails if reading fails."""


@define
class _Failures:
    since_ms: int
    count: int = 0


class WriteMonitor:
    """Watches a node's steps, and probes its disk and shared stores."""

    def __init__(self, machine: Node, storage_io: ByteWork) -> None:
        self._machine = machine
        self._storage_io = storage_io
        self.refusals: dict[NodeName, str] = {}
        """The error of each medium that refuses writes."""
        self.is_disk_full = False
        """Whether the disk's last failed write found no space."""
        self._refusing_since_ms: int | None = None
        self._writes: dict[int, _Write] = {}
        self._failures: dict[NodeName, _Failures] = {}
        self._probes: dict[int, NodeName] = {}
        self._good_probes: dict[NodeName, int] = {}

    def observe_state_machine_step(self, event: Any, ready: Ready, now: int) -> None:
        for operation in ready.transfer:
            if write := _classify_write(operation):
                self._writes[operation.job] = write
        if self._writes and (write := self._writes.pop(getattr(event, "job", 0), None)):
            self._on_write_ended(write, event, now)
        if self.refusals and any(type(send.message) is Heartbeat for send in ready.send):
            self.probe_refusing_media()
        if isinstance(event, events.WritabilityChanged):
            self._refusing_since_ms = None if event.is_writable else now

    def probe_refusing_media(self) -> None:
        for medium in self.refusals:
            self._probe(medium)

    def measure_disk_outage_ms(self, now: int) -> int:
        """Return for how long the disk has refused writes, or 0 if it does not."""
        return 0 if self._refusing_since_ms is None else now - self._refusing_since_ms

    def _on_write_ended(self, write: _Write, event: events.Completion, now: int) -> None:
        medium = write.medium
        if isinstance(event, events.InstanceVerified | events.InstanceCloned):
            self._failures.pop(medium, None)
        if not isinstance(event, events.WorkFailed) or medium in self.refusals:
            return
        if medium == DISK and write.may_blame_medium:
            self.is_disk_full = event.reason is Reason.NO_SPACE
        if event.is_at_limit or event.reason is Reason.NO_SPACE:
            return
        self._probe(medium)
        if write.may_blame_medium and event.reason is Reason.FAILED:
            failures = self._failures.setdefault(medium, _Failures(now))
            failures.count += 1
            if failures.count >= FAILED_WRITES_MIN and now - failures.since_ms >= FAILING_MS:
                self.note_refusal(medium, event.detail)

    def note_refusal(self, medium: NodeName, error: str) -> None:
        self.refusals[medium] = error
        self._good_probes[medium] = 0
        self._failures.pop(medium, None)

    def _probe(self, medium: NodeName) -> None:
        stores = self._machine.config.stores
        if medium and medium not in stores:
            return
        # The state machine's jobs are positive, and the read probes of the stores come next.
        number = len(stores) + 1 + (DISK, *stores).index(medium)
        if -number not in self._probes:
            self._probes[-number] = medium
            tier = Tier.REMOTE_SSD if medium else Tier.SSD
            instance = Instance(CopyId(0, 0, number), tier, (), medium)
            self._storage_io.submit(ProbeWrite(-number, instance, NO_SPEC, b""))

    def consume_probe_result(self, completion: events.Completion) -> bool:
        medium = self._probes.pop(completion.job, None)
        if medium is None:
            return False
        if isinstance(completion, events.WorkFailed) and completion.reason is not Reason.NO_SPACE:
            if not completion.is_at_limit:
                self.note_refusal(medium, completion.detail)
        elif medium in self.refusals:
            self._good_probes[medium] += 1
            if self._good_probes[medium] >= PROBES_TO_RECOVER:
                del self.refusals[medium]
        return True

    def find_change(self) -> events.WritabilityChanged | None:
        """Return the event that the state machine needs to know the disk's state, if any."""
        is_refusing = DISK in self.refusals
        if is_refusing is bool(self._machine.state.unwritable_tiers):
            return None
        return events.WritabilityChanged(Tier.SSD, is_writable=not is_refusing)


def _classify_write(operation: Transfer) -> _Write | None:
    """Return None unless an operation changes a disk or a shared store."""
    if isinstance(operation, LoadBlocks | ListStore):
        return None
    if isinstance(operation, CloneInstance):
        target = operation.target
        may_blame_medium = operation.source.tier < Tier.SSD
    else:
        target = operation.instance
        may_blame_medium = not isinstance(operation, ReleaseInstance)
    return _Write(target.place, may_blame_medium) if target.tier >= Tier.SSD else None
