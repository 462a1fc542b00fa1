"""A rule about a node rejects a wrong step, and accepts each of its exceptions."""

import pytest
from attrs import evolve

from pinfold.core.effects import Ready, Send
from pinfold.core.events import EndAsked, FlushRetryDue, Tick
from pinfold.core.ids import NO_COPY, SLOT_BYTES
from pinfold.core.node import Node
from pinfold.core.node.state import LocalMove
from pinfold.core.reports import Heartbeat, SpaceRequest
from pinfold.verify.promises import node_flush, node_link, node_passes, node_results, node_tiers
from pinfold.verify.promises.node_step import NodeStep
from tests.support.bare_node import (
    C1,
    C2,
    DRAM,
    FILLING,
    NOW,
    SPARE,
    SSD,
    VERIFIED,
    add_copy,
    change_link,
    make_context,
)
from tests.support.node_harness import DIRECTORY
from tests.support.rule_verdicts import find_violation

REQUEST = SpaceRequest(1, 2)
ASKING = {"flush_queue": [], "eviction_request": REQUEST}
QUEUED = {"scrub_queue": {C1: True}}
PASSING = {"scrub_pass": (NO_COPY, C1)}


def is_accepted(rule, before, after, ctx=None, event=None, **outputs):
    """Return whether a rule accepts an event, by default a tick, between these states."""
    ctx = ctx or make_context()
    node = Node(ctx.config, "b1")
    node.state = evolve(ctx.state, **after)
    step = NodeStep(evolve(ctx.state, **before), node, event or Tick(), Ready(**outputs), NOW)
    return not find_violation(rule, step)


def send_heartbeat(**fields):
    return (Send(DIRECTORY, Heartbeat("n1", 3, 2, 5, **fields)),)


@pytest.mark.parametrize(
    ("fields", "deadline", "is_allowed"),
    [
        (ASKING, NOW + 1, True),
        (ASKING, NOW, False),
        ({"flush_queue": []}, NOW, True),
        ({"eviction_request": REQUEST}, NOW, True),
    ],
)
def test_flush_keeps_asking_for_space_only_until_its_deadline(fields, deadline, is_allowed):
    state = fields | {"eviction_deadline": deadline}
    assert is_accepted(node_flush.check_flush_waits_for_eviction, state, state) == is_allowed


def test_flush_may_repeat_but_not_begin_a_needless_request():
    rule = node_flush.check_flush_asks_only_for_missing_space
    assert is_accepted(rule, ASKING, ASKING, send=send_heartbeat(evict=REQUEST))
    assert not is_accepted(rule, {}, ASKING, send=send_heartbeat(evict=REQUEST))


def test_new_request_for_space_needs_a_heartbeat_at_once():
    assert is_accepted(node_link.check_heartbeat_is_on_schedule, ASKING, ASKING)
    assert not is_accepted(node_link.check_heartbeat_is_on_schedule, {}, ASKING)


@pytest.mark.parametrize(("scrub", "due"), [({}, NOW + 2), (QUEUED, NOW + 1), (PASSING, NOW + 1)])
def test_alarm_is_that_of_a_running_scrub_or_of_the_next(scrub, due):
    state = scrub | {"scrub_read_at": NOW + 1, "scrub_at": NOW + 2}
    rule = node_link.check_alarm_is_earliest_timer
    allowed = [at for at in (NOW + 1, NOW + 2) if is_accepted(rule, state, state, alarm=at)]
    assert allowed == [due]


@pytest.mark.parametrize(("scrub", "is_allowed"), [({}, True), (QUEUED, False), (PASSING, False)])
def test_tick_leaves_no_read_of_a_scrub_overdue(scrub, is_allowed):
    state = scrub | {"scrub_read_at": NOW, "scrub_at": NOW + 1}
    assert is_accepted(node_passes.check_scrub_timers_run, state, state) == is_allowed


@pytest.mark.parametrize(
    ("before", "is_owed"),
    [
        ({"scrub_at": NOW}, True),
        ({"scrub_at": NOW + 1}, False),
        ({"scrub_at": NOW + 1, **PASSING}, True),
        ({"scrub_at": NOW, "scrub_pass": (C1, C2)}, False),
    ],
)
def test_scrub_schedules_exactly_the_files_that_it_owes(before, is_owed):
    ctx = make_context(scrub_ms=1_000)
    add_copy(ctx, C1, SSD)
    rule = node_passes.check_scrub_reads_each_file_once
    assert is_accepted(rule, before, PASSING, ctx) == is_owed
    assert is_accepted(rule, before, {"scrub_pass": (C1, C2)}, ctx) != is_owed


@pytest.mark.parametrize(
    ("sizes", "running", "is_allowed"),
    [
        ((1, 4), [C1], True),
        ((4, 1), [C1], False),
        ((4, 1), [C2], True),
        ((4, 4), [C1, C2], True),
    ],
)
def test_only_the_last_move_may_cross_the_limit_on_bytes(sizes, running, is_allowed):
    ctx = make_context(local_moves_bytes=2 * SLOT_BYTES)
    moves = {}
    for key, slots in zip((C1, C2), sizes, strict=True):
        add_copy(ctx, key, {DRAM: VERIFIED, SSD: FILLING})
        moves[key] = LocalMove(key, DRAM, SSD, slots=slots)
    before = {"moves": {key: moves[key] for key in running}}
    rule = node_tiers.check_moves_keep_their_limits
    assert is_accepted(rule, before, {"moves": moves}, ctx) == is_allowed


@pytest.mark.parametrize(
    ("fields", "is_allowed"),
    [
        ({}, False),
        ({"may_request_eviction": False}, True),
        ({"is_flush_retried": True}, False),
        ({"shortfall": {SSD: 1}}, False),
        ({"is_flush_retried": True, "shortfall": {SSD: 1}}, True),
    ],
)
def test_flush_gives_up_a_copy_only_if_it_cannot_ask_for_space(fields, is_allowed):
    ctx = make_context()
    add_copy(ctx, C1)
    rule = node_flush.check_flush_asks_before_giving_up
    assert (
        is_accepted(rule, {"flush_queue": [C1]}, {"flush_queue": [], **fields}, ctx) == is_allowed
    )


@pytest.mark.parametrize(
    ("event", "queue", "inventory_at", "must_return"),
    [
        (EndAsked(), None, NOW + 1, True),
        (EndAsked(), [], NOW + 1, False),
        (FlushRetryDue(), [], NOW + 1, True),
        (FlushRetryDue(), None, NOW + 1, False),
        (FlushRetryDue(), [C1], NOW + 1, False),
        (Tick(), [], NOW + 1, False),
        (Tick(), None, NOW, True),
    ],
)
def test_withheld_slots_return_exactly_with_a_flush_or_an_inventory(
    event, queue, inventory_at, must_return
):
    ctx = make_context()
    change_link(ctx, inventory_at=inventory_at)
    before = {"flush_queue": queue, "shortfall": {SSD: 1}}
    rule = node_results.check_withheld_capacity_is_tried_again
    assert is_accepted(rule, before, {}, ctx, event) == must_return
    assert is_accepted(rule, before, before, ctx, event) != must_return


@pytest.mark.parametrize("is_retried", [False, True])
def test_spares_may_take_withheld_slots_only_in_a_retried_flush(is_retried):
    ctx = make_context(ssd=8)
    add_copy(ctx, C1, {DRAM: VERIFIED, SSD: SPARE})
    state = {"shortfall": {SSD: 7}, "is_flush_retried": is_retried}
    assert is_accepted(node_tiers.check_spare_files_fit, state, state, ctx) == is_retried
