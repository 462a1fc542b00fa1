"""The helpers of a step's context."""

import pytest
from attrs import evolve

from pinfold.core import orders
from pinfold.core.directory.handlers.pinning import find_cached_route
from pinfold.core.directory.records.indexes import make_route
from pinfold.core.directory.state import Hold, Meta
from pinfold.core.effects import Send
from pinfold.core.ids import NO_COPY, CopyId, HoldId, HoldKind
from tests.support.bare_directory import add_group, add_node, make_context
from tests.support.directory_harness import N1, N2, N3, group_id_of

A, B, C = map(group_id_of, "ABC")
COPY = CopyId(0, 5, 0)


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
    assert (ctx.state.membership.numbers, ctx.state.ordered) == ({N1: 2}, {COPY: 1})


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
