"""The parts that move and copy groups in the background."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Self

from attrs import define

from pinfold.core.directory.state.part import Part, TickTimes
from pinfold.core.evolve import evolve
from pinfold.core.ids import CopyId, GroupId, NodeName
from pinfold.core.state_fields import soft, statistic


@define
class Drains(Part):
    """The progress of moving all copies off the draining nodes."""

    futile_visits: dict[NodeName, int] = soft(dict)
    """Per draining node, how many of its copies the drain has examined since it last resumed.
    The drain pauses once it has examined them all.
    """
    drain_after: dict[NodeName, CopyId] = soft(dict)
    """Per draining node, the last copy that the drain has examined."""
    drain_refusals: dict[GroupId, tuple[NodeName, ...]] = soft(dict)
    """Per group on a draining node, the targets that have kept reporting no space for it."""
    refused_repairs: dict[GroupId, int] = soft(dict)
    """Per promised group on a draining node, how many replacements have found no space."""
    without_target: dict[NodeName, None] = soft(dict)
    """The nodes whose drain has had to wait for a target since the last repair pass."""
    awaited_nodes: dict[NodeName, tuple[NodeName, ...]] = soft(dict)
    """Per draining node, the nodes and shared stores that its drain last waited for."""
    waiting_since: dict[NodeName, int] = soft(dict)
    """Per draining node, when that wait began. It ends once one of those takes a group."""
    waited_at: dict[NodeName, int] = soft(dict)
    """Per draining node, when its drain last had a reason to wait."""
    drain_evictions: dict[NodeName, int] = statistic(dict)
    """Per draining node, the groups that were evicted for its drain in this term."""
    started_drains: dict[NodeName, None] = statistic(dict)
    """The draining nodes whose drain began in this term, so that their count is complete."""
    evicting_for: dict[NodeName, NodeName] = statistic(dict)
    """Per node or store that a drain has just chosen as a target, the draining node. Evictions for
    space there count for that drain, until the target has reached its low watermark.
    """
    quota_evicting_for: dict[str, NodeName] = statistic(dict)
    """Per tenant that a drain has just taken above its quota's watermark, the draining node.
    Evictions for that quota count for that drain, until the tenant is back below it.
    """

    def resume(self) -> None:
        """Examine each copy again, because a node or a caller's time limit has changed."""
        self.futile_visits.clear()

    def on_groups_changed(self) -> None:
        """Resume the drains after a change of a record or hold, unless they wait for a target.

        Those resume with the next repair pass. They would otherwise rescan after each put.
        """
        if self.futile_visits:
            self.futile_visits = {
                node: visits
                for node, visits in self.futile_visits.items()
                if node in self.without_target
            }

    def restart(self, node: NodeName) -> None:
        """Discard the progress of a node's drain, and try all targets again."""
        self.resume()
        self.drain_after.pop(node, None)
        self.drain_refusals.clear()
        self.refused_repairs.clear()
        self._end_wait(node)

    def on_group_transferred(self, source: NodeName, target: NodeName) -> None:
        self.futile_visits.pop(source, None)
        if target in self.awaited_nodes.get(source, ()):
            self._end_wait(source)

    def _end_wait(self, node: NodeName) -> None:
        self.without_target.pop(node, None)
        self.awaited_nodes.pop(node, None)
        self.waiting_since.pop(node, None)
        self.waited_at.pop(node, None)

    def on_drain_started(self, node: NodeName) -> None:
        self._discard_count(node)
        self.started_drains[node] = None

    def on_target_chosen(self, node: NodeName, target: NodeName) -> None:
        self.evicting_for[target] = node

    def on_quota_filled(self, node: NodeName, tenant: str) -> None:
        self.quota_evicting_for[tenant] = node

    def on_quota_eviction_ended(self, tenant: str) -> None:
        self.quota_evicting_for.pop(tenant, None)

    def on_eviction_pass_ended(self, unfinished: Mapping[NodeName, bool]) -> None:
        """Keep counting only at the targets that will evict another batch at once."""
        self.evicting_for = {
            target: node for target, node in self.evicting_for.items() if unfinished.get(target)
        }

    def count_eviction(self, node: NodeName) -> None:
        self.drain_evictions[node] = self.drain_evictions.get(node, 0) + 1

    def _discard_count(self, node: NodeName) -> None:
        self.drain_evictions.pop(node, None)
        self.started_drains.pop(node, None)
        self.evicting_for = {
            target: source for target, source in self.evicting_for.items() if source != node
        }
        self.quota_evicting_for = {
            tenant: source for tenant, source in self.quota_evicting_for.items() if source != node
        }

    def avoid_target(self, group: GroupId, target: NodeName) -> None:
        self.drain_refusals[group] = (*self.drain_refusals.get(group, ()), target)

    def count_refused_repair(self, group: GroupId, limit: int) -> int:
        """Return how many of a group's repairs were refused before this one, up to `limit`."""
        count = self.refused_repairs.get(group, 0)
        self.refused_repairs[group] = min(count + 1, limit)
        return count

    def on_group_deleted(self, group: GroupId) -> None:
        self.drain_refusals.pop(group, None)
        self.refused_repairs.pop(group, None)

    def on_node_forgotten(self, node: NodeName) -> None:
        self.futile_visits.pop(node, None)
        self.drain_after.pop(node, None)
        self._end_wait(node)
        self._discard_count(node)
        self.awaited_nodes = {
            source: tuple([name for name in others if name != node])
            for source, others in self.awaited_nodes.items()
        }
        self.drain_refusals = {
            group: others
            for group, targets in self.drain_refusals.items()
            if (others := tuple([target for target in targets if target != node]))
        }

    def on_repair_interval(self) -> None:
        self.resume()  # a move's backoff may have ended since the last visit
        self.without_target.clear()


@define
class NodeReadRates:
    """A node's read load at time `at`, and the read rates of its hottest groups.

    `rates` is ordered hottest first. Each value is a pair: the rate of all reads, and the rate of
    the reads that did not use shared memory.
    """

    at: int
    load: int
    rates: dict[GroupId, tuple[int, int]]


@define
class HotGroup:
    """A frequently read group for which load balancing has created replicas.

    `rate` is the read rate that triggered the replicas, and `slots` is their total size. `warm_at`
    is the last time that the group was read often enough to keep them.
    """

    rate: int
    warm_at: int
    slots: int


@define
class Balancer(Part):
    """The nodes' read load, and the plan that evens it out."""

    read_rates: dict[NodeName, NodeReadRates] = soft(dict)
    readers: dict[NodeName, dict[GroupId, dict[str, int]]] = soft(dict)
    """For the node that will be relieved next, its groups' lookups by host (see `readers.py`)."""
    hot: dict[GroupId, HotGroup] = soft(dict)
    balancing: dict[tuple[GroupId, NodeName], int] = soft(dict)
    """Planned load-balancing tasks, in order (see `balancing.py`)."""
    balance_at: int = soft(0)
    """The time of the next load-balancing round."""
    balanced_at: dict[NodeName, int] = soft(dict)
    """The time of each node's last load-balancing round."""

    def on_lease_ended(self, node: NodeName) -> None:
        self.read_rates.pop(node, None)

    def on_node_forgotten(self, node: NodeName) -> None:
        self.balanced_at.pop(node, None)
        self.readers.pop(node, None)
        self.balancing = {
            (group, target): task
            for (group, target), task in self.balancing.items()
            if target != node
        }

    def list_due_times(self, times: TickTimes) -> Iterable[int]:
        if self.balancing:
            return (times.after_retry_delay,)
        return (self.balance_at,) if self.hot else ()

    def copy_for_dry_run(self) -> Self:
        return evolve(self, readers={})


@define
class Repairs(Part):
    """The progress of adding promised copies, and second copies of shared prefixes."""

    repairing: dict[GroupId, CopyId] = soft(dict)
    """The replicas that repairs have started, by group (see `redundancy.py`)."""
    repair_after: GroupId | None = soft(None)
    """The last group that the current pass over `under_replicated` examined, or None."""
    shared_prefixes: dict[GroupId, None] = soft(dict)
    """Prompt prefixes that many chains share and that may need a second copy, each identified by
    its last group (see `shared_prefixes.py`).
    """

    def consider_prefix(self, last: GroupId) -> None:
        self.shared_prefixes[last] = None

    def on_group_deleted(self, group: GroupId) -> None:
        self.shared_prefixes.pop(group, None)

    def list_due_times(self, times: TickTimes) -> Iterable[int]:
        due = [times.next_repair_pass] if self.repairing else []
        if self.shared_prefixes or self.repair_after is not None:
            due.append(times.after_retry_delay)
        return due


@define
class Loader(Part):
    """The loads from shared stores to nodes."""

    prefetches: dict[tuple[bool, NodeName], dict[GroupId, None]] = soft(dict)
    """Queues of groups to load from shared stores, by (no reader waits yet, preferred node)."""
    fresh: dict[GroupId, int] = soft(dict)
    """When each group was loaded from a shared store, for `repair_ms` after that, oldest first."""
    relayed_blocks: dict[GroupId, int] = soft(dict)
    """The blocks read through relays since each run's last load, least recently read first."""
    immediate_loads: dict[GroupId, NodeName] = soft(dict)
    """The runs that the next tick loads to their relay nodes, unless they would have to wait."""
    transfer_windows: dict[NodeName, int] = soft(dict)
    """Per node, the number of loads, and of spills, that shared stores can finish in time."""

    def on_loaded(self, group: GroupId, now: int) -> None:
        self.fresh.pop(group, None)  # keeps the table in order of time
        self.fresh[group] = now

    def resize_window(self, node: NodeName, transfers: int) -> None:
        self.transfer_windows[node] = transfers

    def on_node_forgotten(self, node: NodeName) -> None:
        self.transfer_windows.pop(node, None)
        # The loads that preferred this node are still wanted, on any other.
        for is_prefetch in (False, True):
            if queue := self.prefetches.pop((is_prefetch, node), None):
                self.prefetches.setdefault((is_prefetch, NodeName("")), {}).update(queue)
