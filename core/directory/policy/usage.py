"""Access statistics of groups and chains, which `ranking.py` turns into the eviction order.

The statistics are soft state. To keep the order approximately across a restart, the record of each
chain's last group stores the revision of its last use. That value is saved at most
`SAVES_PER_TURNOVER` times in the time that it takes to replace the cache's whole contents.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice
from typing import Final

from pinfold.core import effects
from pinfold.core.directory.context import StepContext
from pinfold.core.directory.policy.policies import ADAPTIVE
from pinfold.core.directory.state import NEVER_USED, DirectoryState, build_group_record
from pinfold.core.ids import GroupId
from pinfold.core.split_tables import link_if_large

ANNOUNCED_MAX: Final = 65_536
ANNOUNCED_MS: Final = 60_000
"""How long the directory remembers the chain position of a chunk that a lookup missed, in case the
client then stores that chunk.
"""
SAVES_PER_TURNOVER: Final = 8
SAVE_TICKS_MIN: Final = 32


def record_group_use(ctx: StepContext, *groups: GroupId, times: int = 1) -> None:
    """Record a use of each group."""
    state = ctx.state
    for group in groups:
        state.touches += 1
        _update_access_stats(ctx, group, state.touches, times, None)


def _update_access_stats(
    ctx: StepContext, group: GroupId, number: int, times: int, learned: tuple[int, int] | None
) -> None:
    state = ctx.state
    clock = state.placed
    _, _, count, value, bonus, requests = state.access.get(group, NEVER_USED)
    if group not in state.children:
        period = max(SAVE_TICKS_MIN, 1 << (len(state.groups) // SAVES_PER_TURNOVER).bit_length())
        if (value - bonus) // period != clock // period:
            state.unsaved[group] = ctx.revision
            ctx.request_tick(ctx.now + ctx.config.repair_ms)
    bonus, requests = learned or (bonus, requests)
    state.access[group] = (number, ctx.now, count + times, clock + bonus, bonus, requests)
    state.unranked[group] = None


def record_new_group(ctx: StepContext, group: GroupId) -> None:
    """Initialize the access statistics of a newly stored group.

    If a recent chain lookup missed the group, it gets the recency of that lookup, so that it is
    evicted in order with the rest of its chain.
    """
    state = ctx.state
    state.placed += 1
    state.touches += 1
    access = state.announced.pop(group, None)
    if access is None or ctx.now - access[1] > ANNOUNCED_MS:
        access = (state.touches, 0, 0, state.placed, 0, 0)
    state.access[group] = (access[0], ctx.now, 1, access[3], access[4], access[5])
    state.unranked[group] = None


def record_chain_use(ctx: StepContext, chain: Sequence[GroupId], usable: int) -> None:
    """Record one request for a chain, of which the first `usable` chunks are readable.

    Earlier chunks count as more recently used than later ones.
    """
    state = ctx.state
    ctx.increment_counter("prefix_chunks", len(chain))
    ctx.increment_counter("prefix_hits", usable)
    if ctx.tenant:
        chain = [
            group
            for group in chain
            if group not in state.groups or state.groups[group].spec.key.tenant == ctx.tenant
        ]
    access, announced = state.access, state.announced
    stats = [access.get(group) or announced.get(group, NEVER_USED) for group in chain]
    is_retry = bool(chain) and chain[-1] in announced and ctx.now - stats[-1][1] <= ANNOUNCED_MS
    if ctx.config.eviction == ADAPTIVE and not is_retry:
        state.reuse.advance_observation_period(state.placed, capacity_in_groups(ctx))
        learned = state.reuse.observe_request(chain, [entry[5] for entry in stats])
    else:
        learned = [entry[4:] for entry in stats]
    state.touches += len(chain)
    for position, (group, (bonus, requests)) in enumerate(zip(chain, learned, strict=True)):
        if group in state.groups:
            _update_access_stats(ctx, group, state.touches - position, 1, (bonus, requests))
        else:
            announced[group] = (
                state.touches - position,
                ctx.now,
                position,
                state.placed + bonus,
                bonus,
                requests,
            )
    while len(announced) > ANNOUNCED_MAX:
        announced.popitem(last=False)


def capacity_in_groups(ctx: StepContext) -> int:
    """Return how many groups of the current mean size the cluster can hold."""
    state, config = ctx.state, ctx.config
    slots = sum(
        [node.capacity for node in state.nodes.values() if node.alive and not node.draining]
    )
    # A store that is slower than the puts may never fill, so only its contents count.
    slots += sum(
        [
            state.used.get(store.name, 0)
            for store in config.stores
            if store.overflow and config.spill
        ]
    )
    return min(config.groups_max, slots * len(state.group_of) // max(1, sum(state.used.values())))


def persist_last_access_times(ctx: StepContext) -> None:
    """Persist the last use of a batch of groups in their records."""
    state = ctx.state
    # A large dict would take ever longer to skip the entries that were removed from its front.
    state.unsaved = link_if_large(state.unsaved)
    for group in list(islice(state.unsaved, ctx.config.housekeeping_items)):
        state.last_used[group] = state.unsaved.pop(group)
        ctx.persist.append((effects.GROUPS, group, build_group_record(state, group)))


def rebuild_access_stats(state: DirectoryState) -> None:
    """Rebuild the access statistics at the start of a term.

    Groups are ordered by their persisted last use, or else by their creation.
    """
    saved, now = state.last_used, state.meta.clock_ms
    groups = sorted(
        state.groups.values(), key=lambda group: max(group.created, saved.get(group.id, 0))
    )
    state.access = {
        group.id: (number, now, 0, number, 0, 0) for number, group in enumerate(groups, 1)
    }
    state.touches = state.placed = state.reuse.period_began = len(groups)
