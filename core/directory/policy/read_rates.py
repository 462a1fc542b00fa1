"""Read rates of nodes and of their hottest groups, estimated from heartbeats. They are soft state.

A rate is in reads per 1,000 seconds. A load is a rate of served reads times their `read_cost`.
Shared-memory reads cause no load.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice, repeat
from operator import itemgetter
from typing import Final

from pinfold.core.answers import HotChain
from pinfold.core.directory.context import Turn
from pinfold.core.directory.records.transitions import is_readable
from pinfold.core.directory.state import DirectoryState, Heat
from pinfold.core.ids import SLOT_BYTES, GroupId
from pinfold.core.reports import Heartbeat

ONCE_A_SECOND: Final = 1_000
SMOOTHING_MS: Final = 3_000
TRACKED: Final = 1_024
"""Groups tracked per node, in addition to those that have automatic replicas."""
REQUEST_SLOTS: Final = 64
"""The minimum cost of a read to a node, as the number of slots that it could send instead."""
LISTED: Final = 10
READS, SERVED = 0, 1
COLD: Final = (0, 0)


def cost(state: DirectoryState, group: GroupId) -> int:
    return max(REQUEST_SLOTS, state.copies[group][0].slots)


def busy_load(turn: Turn) -> int:
    """Return the load above which a node is a candidate for balancing, or 0 if balancing is off."""
    return turn.config.balance_mib_per_s * (2**20 // SLOT_BYTES) * ONCE_A_SECOND


def observe(turn: Turn, beat: Heartbeat) -> None:
    """Fold a heartbeat's read counts into its node's moving averages."""
    state = turn.state
    old = state.heat.pop(beat.node, None) or Heat(turn.now - 1_000, 0, {})
    span = SMOOTHING_MS + turn.now - old.at
    load, unit = old.load * SMOOTHING_MS // span, 1_000 * ONCE_A_SECOND // span
    rates = {
        group: (one[READS] * SMOOTHING_MS // span, one[SERVED] * SMOOTHING_MS // span)
        for group, one in old.rates.items()
    }
    for (copy, times), shared in zip(beat.reads, beat.shared or repeat(0), strict=False):
        if (group := state.group_of.get(copy)) is not None:
            before, served = rates.get(group, COLD), max(0, times - shared) * unit
            rates[group] = (before[READS] + times * unit, before[SERVED] + served)
            load += served and served * cost(state, group)
    ranked = sorted(
        [item for item in rates.items() if item[1][READS] > ONCE_A_SECOND // 20],
        key=itemgetter(1),
        reverse=True,
    )
    if ranked:
        kept = ranked[:TRACKED] + [item for item in ranked[TRACKED:] if item[0] in state.hot]
        state.heat[beat.node] = Heat(turn.now, load, dict(kept))
    if 0 < busy_load(turn) <= load:
        turn.wake(max(turn.now, state.balance_at))


def rate(state: DirectoryState, group: GroupId, kind: int = READS) -> int:
    """Return a group's read rate, summed over its readable copies."""
    nodes = [
        copy.node
        for copy in state.copies.get(group, ())
        if is_readable(copy) and copy.node in state.heat
    ]
    return sum([state.heat[node].rates.get(group, COLD)[kind] for node in nodes])


def chains(state: DirectoryState, groups: Iterable[GroupId], kind: int) -> list[dict[GroupId, int]]:
    """Group the groups that are read at least once a second into chains, heaviest first.

    Each chain maps its groups to their rates. A much hotter parent, such as a system prompt,
    belongs to another chain.
    """
    rates = {
        group: found for group in groups if (found := rate(state, group, kind)) >= ONCE_A_SECOND
    }
    successor: dict[GroupId, GroupId] = {}
    for group, own in rates.items():
        parent = state.groups[group].spec.parent
        if parent and parent in rates and 2 * rates[parent] <= 3 * own:
            successor[parent] = group
    followers, result = set(successor.values()), []
    for head in [group for group in rates if group not in followers]:
        chain = [head]
        while chain[-1] in successor:
            chain.append(successor[chain[-1]])
        result.append({group: rates[group] for group in chain})
    return sorted(result, key=lambda chain: -load_of(state, chain))


def load_of(state: DirectoryState, chain: dict[GroupId, int]) -> int:
    return sum([each * cost(state, group) for group, each in chain.items()])


def hottest(turn: Turn) -> tuple[HotChain, ...]:
    """Return the hottest chains that the caller may see."""
    state, found = turn.state, []
    tables = sorted(
        [heat.rates for heat in state.heat.values()],
        key=lambda rates: next(iter(rates.values())),
        reverse=True,
    )
    ranked = sorted(
        [item for rates in tables[:LISTED] for item in rates.items()],
        key=itemgetter(1),
        reverse=True,
    )
    known = (state.groups[group] for group in dict(ranked) if group in state.groups)
    visible = (group.id for group in known if turn.tenant in ("", group.spec.key.tenant))
    for chain in chains(state, islice(visible, TRACKED), READS)[:LISTED]:
        head = next(iter(chain))
        key, nodes = (
            state.groups[head].spec.key,
            sorted([copy.node for copy in state.copies[head] if is_readable(copy)]),
        )
        size = (
            sum([each * state.groups[group].spec.size_bytes for group, each in chain.items()])
            // ONCE_A_SECOND
        )
        found.append(
            HotChain(
                head,
                key.tenant,
                key.model,
                len(chain),
                chain[head] // ONCE_A_SECOND,
                size,
                tuple(nodes),
            )
        )
    return tuple(found)
