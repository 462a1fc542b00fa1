"""The parts that decide when a put gets its space."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable
from typing import Final, NamedTuple, Self

from attrs import define

from pinfold.core.commands import Command
from pinfold.core.directory.state.part import Part, TickTimes
from pinfold.core.directory.state.records import Copy
from pinfold.core.evolve import evolve
from pinfold.core.ids import NO_COPY, CopyId, GroupId, NodeName, SessionId
from pinfold.core.reports import DISK_IS_WRITABLE
from pinfold.core.state_fields import Trait, UpdatedInPlace, index, soft, statistic

IDLE_BOUNDS_S: Final = (
    1,
    3,
    10,
    30,
    60,
    120,
    300,
    600,
    1_800,
    3_600,
    10_800,
    28_800,
    86_400,
    604_800,
)
"""Upper bounds of the buckets of `Evictor.victims_by_idle_time`. One more bucket takes the rest."""


@define
class DeferredCommands:
    """A session's commands that are queued at the directory, in order (see `admission.py`).

    The first command is waiting for free space. `claims` lists the slots that it needs on each
    node, and `due` is the time at which it stops waiting.
    """

    commands: tuple[Command, ...]
    claims: tuple[tuple[NodeName, int], ...]
    tenant: str
    due: int
    parents: tuple[GroupId, ...]


@define
class Admission(Part):
    """The puts that wait for space."""

    deferred: dict[SessionId, DeferredCommands] = soft(dict)
    claimed: dict[NodeName, int] = index(dict, Trait.CUSTOM_CHECK)
    """Slots that deferred commands wait for, per node."""
    extending: dict[GroupId, int] = soft(dict)
    """Groups that are the parent of a put that is waiting for space, with the number of such puts.
    Eviction does not treat these groups as the end of a chain.
    """
    slow_to_free: dict[NodeName, None] = soft(dict)
    """Nodes that did not free space in time for a put that was waiting for it.

    No further put waits for such a node until the node frees a copy or the next repair pass runs.
    """

    def on_space_freed(self, node: NodeName) -> None:
        self.slow_to_free.pop(node, None)

    def on_node_forgotten(self, node: NodeName) -> None:
        self.slow_to_free.pop(node, None)

    def on_repair_interval(self) -> None:
        self.slow_to_free.clear()

    def list_due_times(self, times: TickTimes) -> Iterable[int]:
        return [deferral.due for deferral in self.deferred.values()] if self.deferred else ()


class PrepaidReplicas(NamedTuple):
    """The replicas of a group that its put has paid for, and until when they may start."""

    replicas: int
    until_ms: int


@define
class Pacer(Part):
    """The write bandwidth that tenants have used or reserved."""

    paced: dict[str, int] = soft(dict)
    """Per tenant, the time (ns) until which earlier puts have used up its write bandwidth (see
    `tenants.py`).
    """
    tickets: dict[tuple[str, GroupId], int] = soft(dict)
    """The time (ms) at which each rate-limited put may start, by tenant and group."""
    prepaid: dict[GroupId, PrepaidReplicas] = soft(dict)
    throttled: dict[str, int] = statistic(dict)

    def copy_for_dry_run(self) -> Self:
        return evolve(
            self,
            paced=dict(self.paced),
            tickets=dict(self.tickets),
            prepaid=dict(self.prepaid),
            throttled={},
        )


@define
class Evictor(Part):
    """Where and for which tenants space must be freed."""

    pressure: dict[tuple[NodeName, ...], int] = soft(dict)
    """The slots that a refused `Create` or move needed, by the nodes or stores that it could use.

    The next `Tick` evicts at one of those locations. The special key `()` requests eviction because
    the number of groups is near `groups_max`.
    """
    quota_pressure: dict[str, int] = soft(dict)
    """Tenants near their quota, with the slots that a refused `Create` needed.

    The next `Tick` evicts for them.
    """
    over_quota: dict[str, int] = soft(dict)
    """Tenants that holds keep above their quota. Each repair pass retries their eviction."""
    recounting: GroupId | None = soft(None)
    """Progress of recomputing tenants' usage and eviction orders, after a quota change or the first
    priority: the ID of the last group processed, or None if no recomputation is running.
    """
    evicting_to_low: dict[NodeName, bool] = soft(dict)
    """Locations that are being evicted down to the low watermark, one batch per `Tick`.

    The value is True if the next batch can start now, and False if moves must finish first.
    """
    eviction_blocked: bool = soft(False)
    """True if eviction could not reach a low watermark. Releasing a hold then triggers eviction
    again.
    """
    victims_by_idle_time: dict[int, int] = statistic(dict)
    """The number of groups evicted for space, by the bucket of the time since their last use."""
    victims_idle_ms: int = statistic(0)
    """The sum of those times."""

    def count_victim(self, idle_ms: int) -> None:
        bucket = bisect_left(IDLE_BOUNDS_S, idle_ms / 1_000)
        self.victims_by_idle_time[bucket] = self.victims_by_idle_time.get(bucket, 0) + 1
        self.victims_idle_ms += idle_ms

    def request_space(self, candidates: tuple[NodeName, ...], slots: int) -> None:
        self.pressure[candidates] = max(self.pressure.get(candidates, 0), slots)

    def request_records(self) -> None:
        self.pressure[()] = 0

    def request_quota(self, tenant: str, slots: int) -> None:
        self.quota_pressure[tenant] = max(self.quota_pressure.get(tenant, 0), slots)

    def start_recount(self) -> None:
        self.recounting = GroupId(b"")

    def on_groups_recounted(self, batch: list[GroupId]) -> None:
        """Continue the recount after this batch, or end it if the batch is empty."""
        self.recounting = batch[-1] if batch else None

    def on_lease_ended(self, node: NodeName) -> None:
        self.evicting_to_low.pop(node, None)

    def on_node_forgotten(self, node: NodeName) -> None:
        self.evicting_to_low.pop(node, None)  # a request can outlast the lease

    def on_repair_interval(self) -> None:
        self.quota_pressure = self.over_quota | self.quota_pressure
        self.over_quota = {}

    def list_due_times(self, times: TickTimes) -> Iterable[int]:
        if (
            self.pressure
            or self.quota_pressure
            or self.recounting is not None
            or any(self.evicting_to_low.values())
        ):
            return (times.now,)
        # A fallback: a released hold or a freed copy usually triggers a `Tick` sooner.
        return (times.after_repair_interval,) if self.eviction_blocked else ()

    def copy_for_dry_run(self) -> Self:
        return evolve(self, pressure={}, quota_pressure={})


@define
class StrandedCopies(UpdatedInPlace):
    """The copies on a node's disk while it refuses writes (see `stranded.py`)."""

    memory_slots: int = DISK_IS_WRITABLE
    """The node's last `Heartbeat.memory_slots`."""
    copies: dict[CopyId, bool] = soft(dict)
    """The value is True for a FREEING copy."""
    slots: int = 0
    freeing: int = 0
    """The slots of the FREEING copies among them."""
    after: CopyId | None = NO_COPY
    """The last copy that the pass over the node's copies has examined, or None after the pass."""
    in_memory: dict[CopyId, None] = soft(dict)
    """The node's other copies."""

    @property
    def refuses_writes(self) -> bool:
        return self.memory_slots != DISK_IS_WRITABLE


@define
class StuckSpace(Part):
    """The space that a node cannot free at present, whatever the directory orders."""

    viewed: dict[NodeName, dict[CopyId, None]] = soft(dict)
    """Each node's last `Heartbeat.viewed`, unless it was empty."""
    stranded: dict[NodeName, StrandedCopies] = soft(dict)
    stranded_children: dict[GroupId, dict[GroupId, None]] = index(
        dict, Trait.LARGE, Trait.CUSTOM_CHECK
    )
    """Per chunk, its children that no eviction for space can remove, because they are stranded."""
    stuck_freeing: dict[NodeName, int] = soft(dict)
    """Per node, at most how many FREEING slots an abandoned transfer may still be using."""

    def on_transfer_abandoned(self, copy: Copy) -> None:
        """Count a FREEING copy that was the source or target of an unfinished transfer."""
        self.stuck_freeing[copy.node] = self.stuck_freeing.get(copy.node, 0) + copy.slots

    def on_space_freed(self, node: NodeName, slots_still_freeing: int) -> None:
        if stuck := self.stuck_freeing.get(node):
            self.stuck_freeing[node] = min(stuck, slots_still_freeing)

    def on_node_forgotten(self, node: NodeName) -> None:
        self.stranded.pop(node, None)
        self.stuck_freeing.pop(node, None)

    def list_due_times(self, times: TickTimes) -> Iterable[int]:
        if self.stranded and any(disk.after is not None for disk in self.stranded.values()):
            return (times.now,)
        return ()
