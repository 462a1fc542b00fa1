"""The directory's configuration."""

from __future__ import annotations

from attrs import define, fields

from pinfold.core.directory.policy.policies import (
    ADAPTIVE,
    AFFINITY,
    PLACEMENTS,
    POLICIES,
    Watermarks,
    Weights,
)
from pinfold.core.ids import NodeName


@define(frozen=True)
class StoreSpec:
    """A shared store that nodes can reach. `capacity` is in slots."""

    name: NodeName
    capacity: int
    overflow: bool = True
    """Whether full nodes spill to this store, if `DirectoryConfig.spill` is set."""
    may_shrink: bool = True
    """False if `capacity` is only a default, which must not evict what the store already holds."""


@define(frozen=True)
class DirectoryConfig:
    """Directory configuration.

    Times are in ms of directory time. A field's docstring is the description of its setting.
    """

    stores: tuple[StoreSpec, ...] = ()
    session_lease_ms_min: int = 100
    """Shortest session lease that a client may request."""
    session_lease_ms_max: int = 600_000
    """Longest session lease that a client may request."""
    node_lease_ms: int = 3_000
    """Failure detection timeout: a node that sends no heartbeat for this long is considered
    unreachable.
    """
    absent_limit_ms: int = 3_600_000
    """How long the copies of an unreachable node stay on record. Writing such a group again
    replaces them without waiting. A drain waits as long for a target with space to recover.
    """
    unreadable_limit_ms: int = 300_000
    """How long all reads from a shared store may fail before a group requested from it is declared
    lost and can be rewritten.
    """
    node_forget_ms: int = 86_400_000
    """How long an unreachable node that holds no copies stays registered."""
    grace_ms: int = 500
    """How long the source copy stays readable after a migration commits."""
    write_ms: int = 30_000
    """Longest time between creating a group and sealing it. An unfinished write is then aborted."""
    move_ms: int = 30_000
    """Default and maximum deadline of a migration or replication."""
    max_step_ms: int = 1_000
    """Largest advance of directory time in one step, so that a stalled directory does not expire
    every lease.
    """
    lease_save_ms: int = 1_000
    """Interval for saving the directory's clock while a lease from before a restart has not been
    renewed. Each save commits one record. A crash sets the clock back by at most this interval,
    plus one tick.
    """
    repair_ms: int = 1_000
    """Interval between repair passes, which resend unconfirmed orders and resume background
    work.
    """
    scan_ms: int = 10_000
    """Interval between scans of each shared store for missing and orphaned objects. Each scan lists
    one page of 2,000 objects.
    """
    backoff_ms: int = 200
    """Delay after a group's migration, completed or not, before it may migrate again. Doubles with
    each failure.
    """
    backoff_ms_max: int = 30_000
    """Longest delay after a failed migration."""
    retry_after_ms: int = 20
    """Retry delay suggested to clients in temporary refusals."""
    wait_ms_max: int = 60_000
    """Longest time that one `Await` request waits at the directory."""

    window: int = 1_024
    """Maximum unacknowledged sequence numbers per session."""
    batch_items: int = 256
    """Maximum commands in one batch."""
    sessions_max: int = 10_000
    """Maximum open sessions."""
    client_sessions_max: int = 100
    """Maximum open sessions per client."""
    session_holds_max: int = 1_000_000
    """Maximum holds (pins and refs) per session."""
    groups_max: int = 10_000_000
    """Maximum block groups. Eviction starts when the count reaches the high watermark of this
    limit.
    """
    group_blocks_max: int = 4_096
    """Maximum blocks per group."""
    locate_groups_max: int = 4_096
    """Maximum groups in one lookup or prefix pin."""
    list_max: int = 1_000
    """Maximum groups in one page of a listing."""
    list_look_max: int = 5_000
    """Maximum groups examined for one page of a listing, whether or not they match its filters."""
    waiters_max: int = 10_000
    """Maximum requests that wait for a group to change state."""
    inventory_parts_max: int = 4_096
    """Maximum messages in one node inventory."""
    scan_objects_max: int = 1_000_000
    """Maximum objects in a shared store."""
    name_chars_max: int = 255
    """Maximum length of a node name, session name or session token."""
    key_chars_max: int = 8_192
    """Maximum combined length of a group's tenant, model, model revision, prefix and request ID.
    The same limit applies to its root, sequence and layout together, and to each other text field
    of a request.
    """
    holds_told_max: int = 10_000
    """Maximum holds listed in one response. A session receives the rest when it reopens after
    releasing these.
    """
    lost_told_max: int = 1_000
    """Maximum lost holds reported per keepalive. The rest follow once these are released."""
    drain_moves_max: int = 32
    """Maximum concurrent migrations from a draining node. None starts while 1 GiB is moving."""
    spill_moves_max: int = 32
    """Maximum concurrent migrations from a node that is spilling. Further victims wait, or are
    evicted if a write is waiting for capacity. A slow store gets fewer, and none starts while
    1 GiB is moving.
    """
    quotas: tuple[tuple[str, int], ...] = ()
    """Maximum slots per tenant. `*` applies to each tenant that is not listed."""
    purges_max: int = 10_000
    """Maximum purges kept on record."""
    housekeeping_items: int = 64
    """Batch size of background work (eviction, expiry, reconciliation) per step."""

    eviction: str = ADAPTIVE
    """Eviction policy. `adaptive` and `ttl` use a group's TTL, `adaptive` and `cost` its priority,
    `cost` its recompute cost.
    """
    placement: str = AFFINITY
    """Placement policy, which chooses the node for a new copy."""
    high: int = 990
    """High watermark, in thousandths of capacity: eviction starts above it."""
    low: int = 985
    """Low watermark, in thousandths of capacity: eviction stops at it. The default follows a lower
    `high`, 5 below it.
    """
    spill: bool = False
    """Move eviction victims to a shared store that has free space instead of dropping them. A
    server turns this on by default if any of its stores has `overflow`.
    """
    checks: bool = True
    """Check the invariants of each record after every step that changes it."""
    check_all_every: int = 0
    """Check the invariants of the whole state every N steps. 0 disables the periodic check."""
    weight_size: int = 1_000
    """`cost` policy: eviction score added per slot of a group."""
    weight_coldness: int = 1
    """`cost` policy: eviction score added per millisecond since the last use."""
    weight_recompute: int = 1_000
    """`cost` policy: eviction score subtracted per unit of `recompute_cost`."""
    weight_priority: int = 60_000
    """`cost` policy: eviction score subtracted per unit of `priority`."""
    weight_replicas: int = 1_000
    """`cost` policy: eviction score subtracted per replica."""
    balance_mib_per_s: int = 32
    """Read traffic above which a node that is busier than the others has chains replicated or
    moved. A read counts as at least 256 KiB, and shared-memory reads do not count. 0 disables
    balancing.
    """
    learns_reuse: bool = True
    """Whether `adaptive` keeps the chains that are likely to return for longer than newer ones."""
    expects_late_nodes: bool = True
    """Whether a node may report its copies long after a restore. False if there is only one."""

    @property
    def weights(self) -> Weights:
        return Weights(
            self.weight_size,
            self.weight_coldness,
            0,
            self.weight_recompute,
            self.weight_priority,
            self.weight_replicas,
        )

    def __attrs_post_init__(self) -> None:
        """Raise ValueError now for settings that would otherwise fail only on a full cache."""
        if self.high < self.low == fields(DirectoryConfig).low.default:
            object.__setattr__(self, "low", max(0, self.high - 5))
        Watermarks(self.high, self.low)
        for name, choices in ((self.eviction, POLICIES), (self.placement, PLACEMENTS)):
            if name not in choices:
                raise ValueError(f"unknown policy {name!r}: choose one of {', '.join(choices)}")
