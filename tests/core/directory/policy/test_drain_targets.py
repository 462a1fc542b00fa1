"""Which targets a drain of n1 uses, and which it waits for.

See "Missing and retired nodes" in failure_model.md.
"""

import pytest

from pinfold.core.commands import Await, Drain, Evict, Replicate, Unpin
from pinfold.core.directory.policy import drain_waits, draining
from pinfold.core.directory.records import stranded
from pinfold.core.directory.state import SELF_KEY, Mark, Restored
from pinfold.core.ids import FREEING, INCOMING, REPLICA
from pinfold.core.reports import Part
from tests.support.bare_directory import NOW
from tests.support.directory_harness import CLIENT, N1, N2, N3, OTHER_MANIFEST, STORE
from tests.support.staged_directory import N4, StagedDirectory

LIMIT_MS = 10_000
MOVE_MS = 1_000


def make_cell(*nodes, **config):
    defaults = {"capacity": 4, "high": 1_000, "absent_limit_ms": LIMIT_MS, "move_ms": MOVE_MS}
    return StagedDirectory(*nodes, **defaults | config)


def drain(d):
    d.execute(Drain(N1))
    d.tick()


def ask(d):
    return d.send_request(Await(CLIENT, "w", "drained", node=N1))


def has_work(d):
    return draining.has_drain_work(d.state, d.config, d.state.nodes[N1])


def leave_only_mark(d, name):
    """As after a restart with in-memory metadata, before the node has returned."""
    d.state.marks[name] = Mark("c")
    d.state.restored[SELF_KEY] = Restored(1)


@pytest.mark.parametrize(
    ("since_stop_ms", "since_term_ms", "is_awaited"),
    [
        (LIMIT_MS - 1, 2 * LIMIT_MS, True),
        (2 * LIMIT_MS, LIMIT_MS - 1, True),
        (LIMIT_MS, LIMIT_MS, False),
    ],
)
def test_missing_node_is_awaited_from_its_stop_or_the_start_of_the_term(
    since_stop_ms, since_term_ms, is_awaited
):
    d = make_cell()
    d.send_heartbeat(N2, last=True)
    d.change_link(N2, seen_at=NOW - since_stop_ms)
    d.state.started_at = NOW - since_term_ms
    assert drain_waits.find_hindrances(d.context(), N1) == ({N2: "is down"} if is_awaited else {})


@pytest.mark.parametrize(("nodes", "evicted"), [((N1,), ""), ((N1, N2), "a")])
def test_node_of_unknown_size_is_awaited_only_as_the_last_target(nodes, evicted):
    d = make_cell(*nodes)
    d.add("a")
    if N2 in nodes:
        d.fill("wxyz", N2)
    leave_only_mark(d, N3)
    drain(d)
    assert (d.evicted(), ask(d).missing_nodes) == (evicted, () if evicted else (N3,))


@pytest.mark.parametrize(
    ("limit_ms", "has_refused", "evicted"), [(1, False, ""), (0, False, "a"), (1, True, "a")]
)
def test_last_target_is_awaited_until_the_limit_unless_it_keeps_refusing(
    limit_ms, has_refused, evicted
):
    d = make_cell(absent_limit_ms=limit_ms)
    a = d.add("a")
    d.change_link(N2, ready=False)
    d.execute(Drain(N1))
    if has_refused:
        d.state.drains.avoid_target(a, N2)
    d.tick()
    assert d.evicted() == evicted


@pytest.mark.parametrize(
    ("times_ms", "may_wait"),
    [
        ([0, 2_000, 4_000, 6_000, 8_000, 9_999], True),
        ([0, 2_000, 4_000, 6_000, 8_000, 10_000], False),
        ([0, 2_000, 4_000, 6_000, 8_000, 10_001], True),
        ([0, 2_000, 4_000, 6_000, 8_000, 10_000, 60_000], False),
    ],
    ids=["in time", "timed out", "after a pause", "after a pause that follows the timeout"],
)
def test_wait_starts_again_after_a_pause_unless_it_has_timed_out(times_ms, may_wait):
    ctx = make_cell().context()
    results = []
    for time_ms in times_ms:
        ctx.now = NOW + time_ms
        results.append(drain_waits.try_waiting(ctx, N1, [N2]))
    assert results[-1] is may_wait


def test_repeated_drain_gets_a_new_wait():
    d = make_cell()
    d.execute(Drain(N1))
    ctx = d.context()
    for ctx.now in range(NOW - LIMIT_MS, NOW + 1, MOVE_MS):
        may_wait = drain_waits.try_waiting(ctx, N1, [N2])
    assert not may_wait
    d.execute(Drain(N1, on=False))
    d.execute(Drain(N1))
    assert drain_waits.try_waiting(d.context(), N1, [N2])


@pytest.mark.parametrize(
    ("copies", "role", "has_space"), [(2, REPLICA, False), (2, FREEING, True), (1, REPLICA, True)]
)
def test_node_with_a_promised_copy_cannot_take_another(copies, role, has_space):
    d = make_cell()
    d.add("a", N1, N2, copies=copies)
    d.change_copy("a", 1, role=role)
    assert drain_waits.will_have_free_space(d.context(), N2, d.get_group("a")) is has_space


@pytest.mark.parametrize("is_freeing", [False, True])
def test_space_that_a_node_is_freeing_counts_as_free(is_freeing):
    d = make_cell()
    d.add("a")
    x = d.add("x", N2, slots=4)
    if is_freeing:
        d.execute(Evict(x))
    assert drain_waits.will_have_free_space(d.context(), N2, d.get_group("a")) is is_freeing


def make_cell_with_joining_node(**config):
    """Return a cell in which n1 has the coldest groups, n2 is full, and n3 is not ready."""
    d = make_cell(N1, N2, N3, **config)
    d.fill("ab")
    d.fill("wxyz", N2)
    d.change_link(N3, ready=False)
    return d


def test_waiting_drain_reports_its_targets_instead_of_a_hold():
    d = make_cell_with_joining_node()
    d.pin("b")
    d.execute(Evict(d.ids["b"], wait=True))
    d.register(N4, ready=False)
    drain(d)
    progress = ask(d)
    assert (progress.waiting_for, progress.copies_left) == ("n3, n4", 2)
    assert (progress.awaits_store, progress.eviction_count) == (False, None)


def test_drain_whose_copies_are_gone_names_no_target():
    d = make_cell_with_joining_node()
    drain(d)
    assert list(drain_waits.describe_awaited_targets(d.context(), N1)) == [N3]
    for copy in list(d.state.copies_at[N1]):
        d.report_copy_lost(copy)
    assert drain_waits.describe_awaited_targets(d.context(), N1) == {}


def test_drain_that_has_waited_in_vain_evicts_the_coldest_groups():
    d = make_cell_with_joining_node(absent_limit_ms=0)
    drain(d)
    assert d.evicted() == "ab"


def test_drain_uses_a_store_instead_of_waiting():
    d = make_cell_with_joining_node(stores=9, spill=False)
    drain(d)
    assert (d.evicted(), d.incoming()) == ("", {"a": STORE, "b": STORE})


def test_free_space_on_a_node_that_is_too_small_does_not_end_the_wait():
    d = make_cell(N1, N2, N3)
    d.add("a", slots=2)
    d.fill("wxyz", N2)
    d.change_link(N3, ready=False)
    d.register(N4, group_slots=1)
    drain(d)
    assert (d.evicted(), ask(d).missing_nodes) == ("", (N3,))


def test_drain_without_a_target_also_waits_for_full_nodes():
    d = make_cell_with_joining_node()
    d.change_link(N2, ready=False)
    drain(d)
    assert (d.evicted(), ask(d).missing_nodes) == ("", (N2, N3))


def test_waiting_drain_drops_a_spare_replica_and_evicts_nothing():
    d = make_cell(N1, N2, N3)
    d.add("a", N2, N1)
    d.pin("a", near=N2)
    d.add("b")
    d.fill("xyz", N2)
    d.change_link(N3, ready=False)
    drain(d)
    assert (d.nodes_of("a", REPLICA), d.evicted(), ask(d).missing_nodes) == ([], "", (N3,))


def test_promised_replica_waits_for_space_instead_of_evicting():
    d = make_cell(N1, N2, N3, N4)
    d.fill("wxyz", N3)
    d.add("a", N2, N1, copies=2)
    d.fail(N4, Part.PEER, "node/n1")
    d.fail(N4, Part.PEER, "node/n2")
    d.change_node(N1, draining=True)
    draining.advance_drain(d.context(), d.state.nodes[N1])
    assert (d.nodes_of("a", REPLICA), d.evicted(), ask(d).missing_nodes) == ([N1], "", (N4,))


def test_promised_replica_does_not_wait_for_a_full_node_that_is_down():
    d = make_cell(N1, N2, N3)
    d.add("a", N2, N1, copies=2)
    d.fill("wxyz", N3)
    d.send_heartbeat(N3, last=True)
    drain(d)
    assert (d.nodes_of("a", REPLICA), d.evicted()) == ([], "")


def test_promised_group_with_a_copy_in_a_store_leaves_the_node():
    d = make_cell(N1, N2, N3, stores=9)
    d.add("a")
    (source,) = d.state.copies_at[N1]
    d.move_and_commit("a", STORE)
    d.advance(1_000)
    d.report_freed(source)
    d.move_and_commit("a", N1)
    d.change_copy("a", 0, role=REPLICA, due=0)  # as after its adoption
    assert d.nodes_of("a", REPLICA) == [STORE]
    d.change_group("a", wanted_copies=2)
    drain(d)
    assert d.incoming() == {"a": N2}


def test_retry_evicts_nothing_on_an_unreachable_node_whose_disk_refuses_writes():
    d = make_cell()
    d.add("x", N2)
    d.add("a")
    d.fail(N2, Part.PEER, "node/n1")
    stranded.set_memory_slots(d.context(), N2, 1)
    drain(d)
    assert (d.evicted(), d.incoming(), ask(d).missing_nodes) == ("", {}, (N2,))


def test_target_whose_groups_are_all_held_is_filled_above_its_watermark():
    d = make_cell(capacity=10, high=800, low=800)
    d.add("a")
    d.add("x", N2, slots=8)
    d.pin("x")
    drain(d)
    assert (d.evicted(), d.incoming()) == ("", {"a": N2})


@pytest.mark.parametrize(("busy", "next_target"), [(STORE, N2), (N2, STORE)])
def test_store_window_counts_and_limits_only_moves_to_a_store(busy, next_target):
    d = make_cell(capacity=10, stores=100, high=400, low=400, spill=False)
    d.fill("abcd")
    for name in "abcd":  # each keeps an object that is yet to be deleted
        d.report_copy_failed(d.start_move(name, STORE))
    d.advance(2_000)
    for name in "abcd":
        d.start_move(name, busy)
    d.add("e")
    d.change_node(N1, draining=True)
    draining.advance_drain(d.context(), d.state.nodes[N1])
    assert d.incoming()["e"] == next_target


def test_paused_drain_continues_once_its_target_has_freed_space():
    d = make_cell(capacity=1)
    d.add("x", N2)
    d.add("a")
    drain(d)
    d.tick()
    assert (d.evicted(), has_work(d)) == ("x", False)
    d.report_freed(*d.state.copies_at[N2])
    d.tick()
    assert d.nodes_of("a", INCOMING) == [N2]


def test_paused_drain_continues_once_a_hold_ends():
    d = make_cell()
    d.add("a")
    d.add("x", N2)
    hold = d.pin("x")
    drain(d)
    d.tick()
    assert not has_work(d)
    d.execute(Unpin(hold))
    assert has_work(d)


@pytest.mark.parametrize("is_intact", [False, True])
def test_only_an_intact_transfer_to_the_awaited_node_ends_the_wait(is_intact):
    d = make_cell()
    copy = d.execute(Replicate(d.add("a"), N2)).copy
    d.change_node(N1, draining=True)
    d.change_link(N2, ready=False)
    drain_waits.try_waiting(d.context(), N1, [N2])
    d.report_copy_done(copy, d.get_group("a").manifest if is_intact else OTHER_MANIFEST)
    assert ask(d).missing_nodes == (() if is_intact else (N2,))
