"""The parts that decide which groups are evicted first."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from attrs import define

from pinfold.core.directory.policy.reuse_model import ReuseModel
from pinfold.core.directory.state.part import Part, TickTimes
from pinfold.core.ids import GroupId, NodeName
from pinfold.core.state_fields import Trait, index, soft


class AccessStats(NamedTuple):
    """Access statistics of one group."""

    touch: int
    """The serial number of the last use. It is negative for a use before the group's adoption."""
    used_at_ms: int
    uses: int
    value: int
    """The group's eviction score under the `adaptive` policy (`Candidate.value`)."""
    reuse_bonus: int
    """The portion of `value` that was learned."""
    lookups: int
    """The number of chain lookups that included the group."""


class MissedChunk(NamedTuple):
    """A chunk that a lookup missed, with the `AccessStats` that it inherits if it is stored."""

    touch: int
    used_at_ms: int
    position: int
    """The chunk's index in its chain."""
    value: int
    reuse_bonus: int
    lookups: int


class SavedUse(NamedTuple):
    """A group's entry in `UsageSaved`."""

    revision: int
    later_groups: int
    """How many groups were used more recently."""
    uses: int


NEVER_USED: Final = AccessStats(0, 0, 0, 0, 0, 0)
Scope = NodeName | tuple[NodeName, str] | tuple[NodeName, str, str] | tuple[()]
Rank = tuple[Any, ...]
"""A sort key of an eviction index, whose length depends on the policy's score.

- A node's or store's is `(kind, *score, slots, group)`.
- A tenant's is `(kind, priority, *score, slots, group)`.
- That of the TTLs is `(expiry_ms, slots, group)`.
"""
RANK_KIND: Final = 0
RANK_EXPIRY_MS: Final = 0
RANK_SCORE: Final = 1
RANK_PRIORITY: Final = 1
RANK_SLOTS: Final = -2
RANK_GROUP: Final = -1
TAIL, EXTENDED = 0, 1
"""The kinds of a `Rank`: the group is the last of its chain, or has children."""


@define
class PartialHits:
    """The hits on a run since its last chunk was used (see `heads.py`).

    None went beyond `length` chunks. `access` and `since` are the run's statistics and the logical
    clock before the first. The head is not copied again before the time `repeat_at`.
    """

    length: int
    access: AccessStats
    since: int
    repeat_at: int = 0


@define
class Usage(Part):
    """When and how often groups were used."""

    access: dict[GroupId, AccessStats] = soft(dict, Trait.LARGE)
    touches: int = soft(0)
    """The serial number of the last use of any group."""
    announced: OrderedDict[GroupId, MissedChunk] = soft(OrderedDict)
    """Chunks that a lookup did not find, with the access statistics that each will get if a client
    then stores it.

    In these statistics, the field for the number of uses contains the chunk's position in its
    chain.
    """
    unsaved: dict[GroupId, int] = soft(dict)
    """Groups whose last use is not yet persisted, with the revision of that use."""
    saved_uses: dict[GroupId, SavedUse] = soft(dict)
    """The entries of the last `UsageSaved` whose groups have not been adopted."""
    partial_hits: dict[GroupId, PartialHits] = soft(dict, Trait.LARGE)
    reuse: ReuseModel = soft(ReuseModel)
    placed: int = soft(0)
    """The number of chunks stored so far: the logical clock of eviction and placement."""
    placed_with_others: int = soft(0)
    """How many of those chunks followed another in its run, and so needed no placement."""
    last_placed: NodeName = soft(NodeName(""))

    def on_put_placed(self, location: NodeName) -> None:
        self.last_placed = location

    def on_victim_spared(self, victim: GroupId, substitute: GroupId) -> None:
        """Give a victim the place in the eviction order of the group that is evicted instead."""
        own = self.access.get(victim, NEVER_USED)
        other = self.access.get(substitute, NEVER_USED)
        self.access[victim] = own._replace(touch=other.touch, value=other.value)

    def on_group_deleted(self, group: GroupId) -> None:
        self.access.pop(group, None)
        self.unsaved.pop(group, None)
        self.partial_hits.pop(group, None)

    def list_due_times(self, times: TickTimes) -> Iterable[int]:
        return (times.after_retry_delay,) if self.unsaved else ()


@define
class Ranking(Part):
    """The eviction order, which is refreshed before it is read."""

    eviction_order: dict[Scope, list[list[Rank]]] = index(dict, Trait.CUSTOM_CHECK)
    """The evictable copies in eviction order, for each node, store or tenant and for TTL expiry.
    Each list is split into short sublists (see `ranking.py`).
    """
    ranks: dict[GroupId, tuple[tuple[Scope, Rank], ...]] = index(
        dict, Trait.LARGE, Trait.CUSTOM_CHECK
    )
    """Each group's entries in the eviction order."""
    evictable: dict[Scope, int] = index(dict, Trait.CUSTOM_CHECK)
    """The total slots of the copies in each list of `eviction_order`."""
    unranked: dict[GroupId, None] = soft(dict)
    """Groups whose entries in the eviction order are out of date."""
    has_priorities: bool = soft(False)
    """Whether a group has had a priority in this term. Each tenant then has its own order.

    It stays set, because building those orders takes a pass over all groups.
    """

    def on_first_priority(self) -> None:
        self.has_priorities = True

    def on_group_used(self, group: GroupId) -> None:
        """Like `invalidate`, unless the group ranks by its children alone."""
        entries = self.ranks.get(group, ())
        is_fixed = bool(entries)
        for scope, rank in entries:
            is_fixed &= bool(scope) and rank[RANK_KIND] == EXTENDED  # the TTLs' scope is empty
        if not is_fixed:
            self.unranked[group] = None

    def invalidate(self, group: GroupId) -> None:
        """Note a change that may affect whether or when a group is evicted."""
        self.unranked[group] = None


@define
class Chains(Part):
    """The groups that follow a missing group in their chain (CHAIN-1), or whose node is away."""

    unreachable: dict[GroupId, None] = soft(dict, Trait.LARGE)
    unreachable_chunks: int = soft(0)
    chain_checks: dict[GroupId, bool] = soft(dict)
    """Groups whose parent has changed (see `chains.py`). True: evict the group if it is spilled."""
    absent_groups: dict[GroupId, NodeName] = soft(dict, Trait.LARGE)
    """The node of each group whose record does not show its absence (see `absent_groups.py`)."""
    absent_children: dict[NodeName, dict[GroupId, int]] = index(
        dict, Trait.LARGE_VALUES, Trait.CUSTOM_CHECK
    )
    """Per node, how many of those groups have each chunk as their parent."""

    def take_next_check(self) -> tuple[GroupId, bool]:
        return self.chain_checks.popitem()

    def list_due_times(self, times: TickTimes) -> Iterable[int]:
        return (times.now,) if self.chain_checks else ()
