"""The directory's state, its configuration, and the helpers of a step's context."""

import pytest
from attrs import evolve, fields

from pinfold.core import orders
from pinfold.core.directory.context import StepContext
from pinfold.core.directory.handlers.pinning import find_cached_route
from pinfold.core.directory.policy.policies import Weights
from pinfold.core.directory.records.indexes import make_route
from pinfold.core.directory.state import (
    SELF_KEY,
    DirectoryConfig,
    DirectoryState,
    Hold,
    Mark,
    Meta,
    MissedChunk,
    Restored,
    Session,
    is_post_restore_inventory_pending,
)
from pinfold.core.effects import Send
from pinfold.core.ids import NO_COPY, CopyId, HoldId, HoldKind
from tests.support.bare_directory import add_group, add_node, make_context
from tests.support.directory_harness import CLIENT, N1, N2, N3, group_id_of

A, B, C = map(group_id_of, "ABC")
COPY = CopyId(0, 5, 0)


def test_new_state_has_nothing_counted_scheduled_or_in_progress():
    state = make_context().state
    state = DirectoryState(state.meta)
    assert [field.name for field in fields(DirectoryState) if getattr(state, field.name)] == [
        "meta",
        "reuse",
    ]
    assert (state.last_now, state.repair_after, state.recounting, state.cluster) == (
        (None, None, None, "")
    )
    state.marks = {N1: Mark("other"), SELF_KEY: Mark("own")}
    assert state.cluster == "own"
    ctx = StepContext(state, DirectoryConfig(), 0)
    assert (ctx.revision, ctx.tenant) == (0, "")


def test_copy_of_the_state_shares_no_table():
    state = make_context().state
    state.copies_at = {N1: {COPY: A}}
    state.announced[A] = MissedChunk(1, 1, 1, 1, 1, 1)
    state.sorted_groups = [[A], [B]]
    state.under_replicated = [[B]]
    state.sorted_copies = {N1: [[COPY]]}
    state.eviction_order = {N1: [[(1, A)]]}

    def list_containers(value):
        if not isinstance(value, dict | list):
            return []
        items = value.values() if isinstance(value, dict) else value
        return [id(value), *[inner for item in items for inner in list_containers(item)]]

    copied = state.copy()
    assert copied == state
    assert copied.reuse is not state.reuse
    for field in fields(DirectoryState):
        own, other = (list_containers(getattr(each, field.name)) for each in (state, copied))
        assert set(own).isdisjoint(other), field.name


@pytest.mark.parametrize(("name", "owner"), [("", 7), ("shared", "shared")])
def test_holds_belong_to_the_session_name_or_else_its_id(name, owner):
    assert Session(7, name, CLIENT, "open", 100).owner == owner
    assert Hold(HoldId(7, 1, 0), HoldKind.REF, A, NO_COPY, "", name=name).owner == owner


def test_inventory_is_pending_until_it_is_reported_after_the_last_restore():
    state = make_context().state
    state.restored = {N1: Restored(2), N2: Restored(1)}
    assert not is_post_restore_inventory_pending(state, N1)
    state.restored[SELF_KEY] = Restored(2)
    pending = [is_post_restore_inventory_pending(state, node) for node in (N1, N2, N3)]
    assert pending == [False, True, True]


@pytest.mark.parametrize(
    ("settings", "low"),
    [({"high": 985}, 985), ({"high": 984}, 979), ({"high": 4}, 0), ({"high": 9, "low": 8}, 8)],
)
def test_default_low_watermark_follows_a_lower_high_one(settings, low):
    assert DirectoryConfig(**settings).low == low


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"high": 8, "low": 9}, "watermarks"),
        ({"high": 1_001}, "watermarks"),
        ({"eviction": "affinity"}, "choose one of adaptive, lru"),
        ({"placement": "lru"}, "choose one of affinity, round_robin"),
    ],
)
def test_invalid_configuration_is_rejected_at_once(settings, message):
    with pytest.raises(ValueError, match=message):
        DirectoryConfig(**settings)


def test_each_weight_setting_reaches_its_term():
    config = DirectoryConfig(
        weight_size=2, weight_coldness=3, weight_recompute=4, weight_priority=5, weight_replicas=6
    )
    assert config.weights == Weights(2, 3, 0, 4, 5, 6)


@pytest.mark.parametrize(("tenant", "visible"), [("", {A, B}), ("t", {A}), ("u", {B})])
def test_tenant_sees_only_its_own_groups_and_routes(tenant, visible):
    ctx = make_context()
    state = ctx.state
    ctx.tenant = tenant
    add_node(ctx, N1)
    for group in (add_group(ctx, "A"), add_group(ctx, "B", tenant="u")):
        state.routes[group] = make_route(state, state.groups[group], state.copies[group][0])
    for group in (A, C, B):
        route = find_cached_route(ctx, group)
        assert (ctx.find_group_visible_to_tenant(group), route) == (
            (state.groups[group], state.routes[group]) if group in visible else (None, None)
        )
    assert state.counters == ({"groups_of_others": 1} if tenant else {})


def test_revisions_and_counters_add_up_and_the_earliest_tick_wins():
    ctx = make_context()
    assert [ctx.next_revision(), ctx.next_revision(3), ctx.revision] == [51, 54, 54]
    ctx.increment_counter("puts")
    ctx.increment_counter("puts", 3)
    for at in (8, 7, 9):
        ctx.request_tick(at)
    assert (ctx.state.counters, ctx.state.alarm_at) == ({"puts": 4}, 7)


def test_orders_are_numbered_and_sent_only_to_live_nodes():
    ctx = make_context()
    body = orders.Free(COPY)
    ctx.state.meta = Meta("test", 1, 2, 9, 0, 0)
    add_node(ctx, N1)
    add_node(ctx, N2, alive=False)
    targets = ((N1, COPY), (N2, COPY), (N3, COPY), (N1, NO_COPY))
    assert [ctx.send_order(node, body, copy) for node, copy in targets] == [1, 0, 0, 2]
    assert ctx.send == [Send("node/n1", orders.Order(1, 9, 3, number, body)) for number in (1, 2)]
    assert (ctx.state.numbers, ctx.state.ordered) == ({N1: 2}, {COPY: 1})


def test_pins_of_a_prefix_record_are_listed_by_their_own_ids():
    ctx = make_context()
    single = HoldId(2, 1, 0)
    record = HoldId(1, 9, ~4)
    pin = Hold(single, HoldKind.PIN, A, COPY, "")
    ctx.state.holds[record] = evolve(pin, id=record, copy=NO_COPY, run=(NO_COPY, COPY, COPY))
    ctx.state.holders[COPY] = {single: None, record: None}
    assert ctx.list_hold_ids(COPY) == (HoldId(1, 9, 5), HoldId(1, 9, 6), single)
    assert ctx.pick_hold_id_to_cite_in_refusal(COPY) == HoldId(1, 9, 5)
    assert ctx.list_hold_ids(A) == ()


def test_refusal_cites_the_lowest_of_the_first_100_holds():
    ctx = make_context()
    ctx.state.holders[A] = {HoldId(1, sequence, 0): None for sequence in range(102, 0, -1)}
    assert ctx.pick_hold_id_to_cite_in_refusal(A) == HoldId(1, 3, 0)
