"""The exact access statistics after a use, a put, a chain lookup and a restart."""

from collections import OrderedDict
from itertools import product

import pytest
from attrs import evolve

from pinfold.core import effects
from pinfold.core.commands import Locate
from pinfold.core.directory.handlers.pinning import update_access_stats_and_prefetch
from pinfold.core.directory.policy import usage
from pinfold.core.directory.state import AccessStats, GroupRecord, MissedChunk, StoreSpec
from tests.support.bare_directory import NO_ALARM, NOW, add_group, add_node, make_context
from tests.support.directory_harness import N1, N2, N3, STORE, group_id_of

A, B, C, D = map(group_id_of, "ABCD")


def make_used_context(**config):
    """Return a context after 10 uses and 20 puts, in which A was used before."""
    ctx = make_context(**config)
    ctx.state.usage.touches = 10
    ctx.state.usage.placed = 20
    ctx.state.usage.access[add_group(ctx, "A")] = AccessStats(7, 100, 3, 9, 4, 2)
    return ctx


def test_use_renews_recency_and_keeps_the_learned_bonus():
    ctx = make_used_context()
    usage.record_group_use(ctx, A, B)
    assert ctx.state.usage.access == {A: (11, NOW, 4, 24, 4, 2), B: (12, NOW, 1, 20, 0, 0)}
    assert list(ctx.state.ranking.unranked) == [A, B]
    usage.record_group_use(ctx, A, times=5)
    assert (ctx.state.usage.access[A], ctx.state.usage.touches) == ((13, NOW, 9, 24, 4, 2), 13)


@pytest.mark.parametrize(
    ("groups", "last_use", "clock", "children", "is_saved"),
    [
        (1, 0, 31, {}, False),
        (1, 31, 32, {}, True),
        (1, 33, 63, {}, False),
        (1, 31, 32, {A: 1}, False),
        (255, 31, 32, {}, True),
        (256, 0, 63, {}, False),
        (256, 63, 64, {}, True),
    ],
)
def test_use_of_a_tail_is_saved_once_per_eighth_of_a_turnover(
    groups, last_use, clock, children, is_saved
):
    ctx = make_context(repair_ms=700)
    state = ctx.state
    state.groups = dict.fromkeys(range(groups))
    state.children = children
    state.usage.placed = clock
    state.usage.access[A] = AccessStats(0, 0, 0, last_use + 40, 40, 0)
    usage.record_group_use(ctx, A)
    assert (state.usage.unsaved, state.alarm_at) == (
        ({A: 50}, NOW + 700) if is_saved else ({}, NO_ALARM)
    )


@pytest.mark.parametrize(
    ("age_ms", "expected"),
    [
        (None, (11, NOW, 1, 21, 0, 0)),
        (60_000, (8, NOW, 1, 30, 6, 7)),
        (60_001, (11, NOW, 1, 21, 0, 0)),
    ],
)
def test_new_group_inherits_a_lookup_of_the_last_minute(age_ms, expected):
    ctx = make_used_context()
    state = ctx.state
    if age_ms:
        state.usage.announced[B] = MissedChunk(8, NOW - age_ms, 5, 30, 6, 7)
    usage.record_new_group(ctx, add_group(ctx, "B"))
    assert state.usage.access[B] == expected
    assert (
        state.usage.touches,
        state.usage.placed,
        state.usage.announced,
        state.ranking.unranked,
    ) == (11, 21, {}, {B: None})


def test_chain_lookup_ranks_earlier_chunks_as_more_recent():
    ctx = make_used_context()
    state = ctx.state
    state.usage.reuse.bonus = {(False, 2, 1): 30, (True, 2, 1): -6}
    usage.record_chain_use(ctx, [A, B, C], 1, [A, B, C])
    assert state.usage.access == {A: (13, NOW, 4, 50, 30, 3)}
    assert state.usage.announced == {B: (12, NOW, 1, 14, -6, 1), C: (11, NOW, 2, 14, -6, 1)}
    assert state.usage.touches == 13


def test_stored_chunk_ranks_by_its_position_in_the_chain():
    ctx = make_used_context()
    usage.record_chain_use(ctx, [B, A], 0, [B, A])
    assert (ctx.state.usage.announced[B].touch, ctx.state.usage.access[A].touch) == (12, 11)


@pytest.mark.parametrize(
    ("policy", "age_ms", "is_learned"),
    [("adaptive", 60_000, False), ("adaptive", 60_001, True), ("lru", 60_001, False)],
)
def test_retried_lookup_does_not_train_the_model(policy, age_ms, is_learned):
    ctx = make_used_context(eviction=policy)
    state = ctx.state
    state.usage.placed = 64
    state.usage.announced[C] = MissedChunk(8, NOW - age_ms, 5, 30, 6, 1)
    usage.record_chain_use(ctx, [A, B, C], 1, [A, B, C])
    assert state.usage.reuse.period == is_learned
    assert [
        state.usage.access[A][4:],
        state.usage.announced[B][4:],
        state.usage.announced[C][4:],
    ] == ([(0, 3), (0, 2), (0, 2)] if is_learned else [(4, 2), (0, 0), (6, 1)])


def test_lookup_does_not_touch_the_groups_of_another_tenant():
    ctx = make_used_context()
    ctx.tenant = "u"
    add_group(ctx, "B", tenant="u")
    for chain in ([A], [A, B, C]):
        usage.record_chain_use(ctx, chain, 0, chain)
    assert ctx.state.usage.access == {A: (7, 100, 3, 9, 4, 2), B: (12, NOW, 1, 20, 0, 1)}
    assert list(ctx.state.usage.announced) == [C]


@pytest.mark.parametrize(("needs_window", "value"), [(False, 70), (True, 20)])
def test_chain_that_needs_a_window_gets_no_bonus(needs_window, value):
    ctx = make_used_context(eviction="adaptive")
    ctx.state.usage.reuse.bonus = dict.fromkeys(product((False, True), range(7), range(4)), 50)
    lookup = Locate("client", "token", (A, B), chain=True, needs_window=needs_window)
    update_access_stats_and_prefetch(ctx, lookup, lookup.groups, [])
    assert ctx.state.usage.access[A].value == ctx.state.usage.announced[B].value == value
    assert ctx.state.counters["prefix_chunks"] == 2


def test_directory_remembers_the_last_65536_missed_chunks():
    ctx = make_context()
    announced = ctx.state.usage.announced = OrderedDict.fromkeys(range(65_536))
    usage.record_chain_use(ctx, [A, B], 0, [A, B])
    assert (len(announced), next(iter(announced)), next(reversed(announced))) == (65_536, 2, B)


@pytest.mark.parametrize(
    ("config", "used", "expected"),
    [
        ({}, {N1: 2, STORE: 4}, 33),
        ({"spill": True}, {N1: 2, STORE: 4}, 34),
        ({"spill": True}, {N1: 1}, 200),
        ({"spill": True, "stores": (StoreSpec(STORE, 99, False),)}, {N1: 2, STORE: 4}, 33),
        ({"groups_max": 32}, {N1: 2, STORE: 4}, 32),
        ({}, {}, 200),
    ],
)
def test_capacity_counts_serving_nodes_and_spilled_data(config, used, expected):
    """There are 100 slots on serving nodes, and 2 copies of the mean size."""
    ctx = make_context(**{"stores": (StoreSpec(STORE, 99),), **config})
    add_node(ctx, N1)
    add_node(ctx, N2, alive=False)
    add_node(ctx, N3, draining=True)
    add_group(ctx, "A", N1, STORE)
    ctx.state.used = used
    assert usage.capacity_in_chunks(ctx.state, ctx.config) == expected


def test_last_uses_are_persisted_in_batches():
    ctx = make_context(housekeeping_items=2)
    state = ctx.state
    state.usage.unsaved = {
        add_group(ctx, name): used for name, used in zip("ABC", (7, 8, 9), strict=False)
    }
    usage.persist_last_access_times(ctx)
    assert (state.last_used, state.usage.unsaved) == ({A: 7, B: 8}, {C: 9})
    assert ctx.persist == [
        (effects.GROUPS, group, GroupRecord(state.groups[group], state.copies[group], used))
        for group, used in ((A, 7), (B, 8))
    ]


def test_restart_orders_groups_by_saved_use_or_creation():
    ctx = make_context()
    state = ctx.state
    for name, created in zip("ABCD", (1, 4, 3, 2), strict=False):
        group = add_group(ctx, name)
        state.groups[group] = evolve(state.groups[group], created=created)
    state.last_used = {A: 9, B: 1}
    state.meta = evolve(state.meta, clock_ms=77)
    usage.rebuild_access_stats(state)
    assert state.usage.access == {
        group: (n, 77, 0, n, 0, 0) for n, group in enumerate((D, C, B, A), 1)
    }
    assert (state.usage.touches, state.usage.placed, state.usage.reuse.period_began) == (4, 4, 4)
