"""Free space, watermarks, and the nodes that have space for a copy."""

from __future__ import annotations

from typing import Any

import pytest
from attrs import evolve

from pinfold.core.directory.records import capacity
from pinfold.core.directory.state import NodeLink, StoreSpec
from pinfold.core.errors import Refusal
from pinfold.core.ids import NodeName, Tier
from pinfold.core.reports import Part, TierFill
from tests.support.bare_directory import NO_ALARM, NOW, add_node, make_context
from tests.support.directory_harness import BLOCK, N1, N2, N3, STORE
from tests.support.staged_directory import N4, StagedDirectory, summarize

ANY = NodeName("")
S2 = NodeName("s2")


@pytest.mark.parametrize("field", ["capacity", "used", "quarantined", "short", "overhead"])
def test_each_reported_count_is_bounded(field: str) -> None:
    fine = TierFill(Tier.DRAM, 1)
    fills = [(fine, evolve(fine, **{field: count})) for count in (-1, 0, 2**40, 2**40 + 1)]
    assert list(map(capacity.are_reported_slot_counts_valid, fills)) == [False, True, True, False]


@pytest.mark.parametrize(
    ("copies_max", "short", "slots", "limit"),
    [
        (0, 1, 0, 99),
        (0, 101, 0, 0),
        (7, 0, 0, 100),
        (6, 0, 0, 19),
        (6, 0, 4, 22),
        (6, 0, 31, 100),
        (3, 0, 9, 10),
    ],
)
def test_copy_limit_counts_once_half_is_used(
    copies_max: int, short: int, slots: int, limit: int
) -> None:
    """Three copies use 10 slots, so a further one is assumed to need 3."""
    ctx = make_context(
        stores=(StoreSpec(S2, 1), StoreSpec(STORE, 100 - short)), scan_objects_max=copies_max
    )
    add_node(ctx, N1, copies_max=copies_max)
    ctx.state.membership.links[N1] = NodeLink(tiers=(TierFill(Tier.DRAM, 100, short=short),))
    for location in (N1, STORE):
        ctx.state.used[location] = 10
        ctx.state.copies_at[location] = dict.fromkeys(range(3))
        assert capacity.effective_capacity(ctx, location, slots) == limit
    assert capacity.effective_capacity(ctx, N2) == 0


@pytest.mark.parametrize(("part", "shortfall", "above"), [(Part.DISK, 7, 22), (Part.STORE, 9, 29)])
def test_failing_store_discounts_space_that_is_being_freed(
    part: Part, shortfall: int, above: int
) -> None:
    d = StagedDirectory(high=805)
    state = d.state
    state.used[N1] = 90
    state.admission.claimed[N1] = 8
    state.leaving[N1] = 10
    state.freeing[N1] = 5
    state.stuck_space.stuck_freeing[N1] = 2
    d.fail(N1, part)
    assert capacity.compute_slot_shortfall(d.context(), N1, 14) == shortfall
    assert capacity.slots_above_watermark(d.context(), N1, 14) == above
    d.fail(N2, part)
    assert capacity.compute_slot_shortfall(d.context(), N2, 14) == -86
    assert capacity.slots_above_watermark(d.context(), N2, 14) == -66


@pytest.mark.parametrize(
    ("slots", "location", "largest"),
    [(5, N1, 0), (6, N1, 5), (7, ANY, 0), (8, ANY, 7), (8, N2, 7), (8, STORE, 0)],
)
def test_group_must_fit_on_an_empty_node(slots: int, location: NodeName, largest: int) -> None:
    ctx = make_context()
    add_node(ctx, N1, group_slots=5)
    add_node(ctx, N2, capacity=7)
    refusal: Any = capacity.check_group_size(ctx, slots, location)
    assert summarize(refusal) == (("TooLarge", "group_slots", 0) if largest else None)
    assert (
        not largest
        or f"at most {largest * BLOCK} bytes, and this one has {slots * BLOCK}:" in refusal.detail
    )


@pytest.mark.parametrize(
    ("config", "marks"),
    [
        ({}, (900, 850)),
        ({"high": 800, "low": 700}, (800, 700)),
        ({"spill": False}, (990, 985)),
        ({"stores": (StoreSpec(STORE, 1, overflow=False), StoreSpec(S2, 1))}, (990, 985)),
    ],
)
def test_spilling_node_has_lower_watermarks(config: dict[str, Any], marks: tuple[int, int]) -> None:
    ctx = StagedDirectory(stores=1, spill=True).context(**config)
    assert capacity.watermarks_of(ctx, N1) == marks
    assert capacity.watermarks_of(ctx, STORE) == (ctx.config.high, ctx.config.low)


@pytest.mark.parametrize(
    ("before", "took_ms", "moves_max", "after"),
    [
        (None, 999, 1, 5),
        (None, 1_000, 1, 4),
        (16, 2_000, 1, 16),
        (17, 2_001, 1, 14),
        (2, 2_001, 1, 2),
        (50, 0, 1, 33),
        (50, 0, 40, 41),
    ],
)
def test_transfer_window_adapts_to_latency(
    before: int | None, took_ms: int, moves_max: int, after: int
) -> None:
    ctx = make_context(spill_moves_max=moves_max)
    ctx.state.loader.transfer_windows = {} if before is None else {N1: before}
    capacity.adapt_transfer_window(ctx, N1, took_ms)
    assert ctx.state.loader.transfer_windows == {N1: after}


@pytest.mark.parametrize(("took_ms", "after"), [(2_499, 41), (5_000, 40), (5_001, 35)])
def test_draining_node_may_have_slower_transfers(took_ms: int, after: int) -> None:
    d = StagedDirectory(drain_moves_max=40)
    d.change_node(N1, draining=True)
    d.state.loader.resize_window(N1, 50)
    capacity.adapt_transfer_window(d.context(), N1, took_ms)
    assert d.state.loader.transfer_windows == {N1: after}


def test_candidates_are_ordered_by_preference_fill_and_name() -> None:
    d = StagedDirectory(N4, N3, N2, N1, capacity=2_000)
    d.change_node(N4, capacity=4_000)
    d.state.used = {N1: 2, N2: 1, N4: 3}
    assert capacity.list_candidate_nodes(d.context(), 1, ANY) == (N2, N3, N4, N1)
    assert capacity.list_candidate_nodes(d.context(), 1, N1) == (N1, N2, N3, N4)
    assert capacity.list_candidate_nodes(d.context(), 2_001, N1) == (N4,)


def test_only_lack_of_space_requests_eviction() -> None:
    ctx = make_context()
    state = ctx.state
    full = Refusal("NoSpace")
    other = Refusal("Pinned")
    assert [capacity.request_eviction(ctx, other, 3, nodes) for nodes in ((), (N1,))] == [other] * 2
    assert "no node" in capacity.request_eviction(ctx, full, 3, ()).detail
    assert (state.counters, state.evictor.pressure, state.alarm_at) == (
        {"room_in_vain": 1},
        {},
        NO_ALARM,
    )
    assert [capacity.request_eviction(ctx, full, slots, (N1,)) for slots in (3, 2)] == [full] * 2
    assert (state.evictor.pressure, state.alarm_at) == ({(N1,): 3}, NOW)


@pytest.mark.parametrize(
    ("groups", "evicts", "full"),
    [(7, False, False), (8, True, False), (9, True, False), (10, True, True)],
)
def test_record_eviction_starts_at_the_high_watermark(
    groups: int, evicts: bool, full: bool
) -> None:
    ctx = make_context(groups_max=10, high=800)
    ctx.state.groups = dict.fromkeys(range(groups))
    assert capacity.is_at_group_limit(ctx) is full
    assert (ctx.state.evictor.pressure, ctx.state.alarm_at) == (
        ({(): 0}, NOW) if evicts else ({}, NO_ALARM)
    )
