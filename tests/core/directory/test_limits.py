"""Each limit has a setting and a typed refusal, and never blocks a release.

See Limits in protocol.md.
"""

from __future__ import annotations

from typing import Any

import attrs
import pytest

from pinfold.core import commands as commands
from pinfold.core.answers import (
    KeptAlive,
    PrefixPinned,
    Refused,
    Released,
    SessionClosed,
    SessionOpened,
)
from pinfold.core.directory.state import DirectoryConfig
from pinfold.core.ids import CopyId, GroupId, NodeName, Peer, State, Tier
from pinfold.core.reports import Heartbeat, Inventory, Register, StoreScanned, TierFill
from tests.support.directory_harness import (
    CLIENT,
    N1,
    N2,
    STORE,
    DirectoryHarness,
    group_id_of,
    make_spec,
)


def assert_refusal(answer: Any, reason: str, check: str) -> None:
    assert isinstance(answer, Refused), answer
    assert (answer.refusal.reason, answer.refusal.check) == (reason, check)
    assert answer.refusal.detail


def test_command_beyond_window_is_refused() -> None:
    world = DirectoryHarness(window=1)
    low = world.sequences[world.session] + 1
    world.send_command(world.next_command(commands.ReleaseRequest("r"), sequence=low, low=low))
    assert_refusal(
        world.send_command(
            world.next_command(commands.ReleaseRequest("r"), sequence=low + 1, low=low)
        ).answer,
        "WindowFull",
        "window",
    )


def test_batch_over_batch_items_is_refused() -> None:
    world = DirectoryHarness(batch_items=2)
    items = (commands.ReleaseRequest("r"),) * 3
    assert_refusal(world.execute(commands.Batch(items)), "TooLarge", "batch_items")
    assert len(world.execute(commands.Batch(items[:2])).items) == 2


def test_sessions_max_refuses_new_but_not_resumed_sessions() -> None:
    world = DirectoryHarness(sessions_max=2)
    named = world.open_session("job", token="t")
    assert_refusal(
        world.send_request(commands.OpenSession(CLIENT, "third")), "Overloaded", "sessions_max"
    )
    assert_refusal(
        world.send_request(commands.OpenSession(CLIENT, "beside", "job", join=True)),
        "Overloaded",
        "sessions_max",
    )
    assert world.send_request(commands.OpenSession(CLIENT, "t", "job")).session == named
    resumed = world.open_session("job", token="another")
    assert (resumed > named, len(world.state.sessions)) == (True, 2)
    world.send_request(commands.CloseSession(CLIENT, "c", resumed))
    assert world.open_session() > resumed


def test_client_sessions_max_does_not_affect_other_clients() -> None:
    world = DirectoryHarness(client_sessions_max=2)
    second = world.open_session()
    assert_refusal(
        world.send_request(commands.OpenSession(CLIENT, "third")),
        "Overloaded",
        "client_sessions_max",
    )
    assert isinstance(
        world.send_request(commands.OpenSession(Peer("client/b"), "third")), SessionOpened
    )
    world.send_request(commands.CloseSession(CLIENT, "c", second))
    assert world.open_session() > second


def test_resumed_session_lists_at_most_holds_told_max_holds() -> None:
    world = DirectoryHarness(holds_told_max=2)
    world.put("A")
    session = world.open_session("job")
    holds = [world.pin("A", session) for _ in range(3)]
    listed = world.send_request(commands.OpenSession(CLIENT, "t", "job", over=session)).holds
    assert [line.hold for line in listed] == holds[:2]


@pytest.mark.parametrize("by", ["pin", "ref", "create", "exists", "prefix"])
def test_hold_over_session_holds_max_is_refused(by: str) -> None:
    world = DirectoryHarness(session_holds_max=2)
    world.put("A")
    world.put("B")
    world.pin("A")
    hold = world.ref("A")
    bodies = {
        "pin": commands.Pin(group_id_of("A")),
        "ref": commands.Ref(group_id_of("A")),
        "create": commands.Create(make_spec("C"), N1),
        "exists": commands.Create(make_spec("A"), N1),
        "prefix": commands.PinPrefix((group_id_of("A"), group_id_of("B"))),
    }
    assert_refusal(world.execute(bodies[by]), "TooManyHolds", "session_holds_max")
    world.execute(commands.Unref(hold))
    answer = world.execute(bodies[by])
    assert not isinstance(answer, Refused)
    if isinstance(answer, PrefixPinned):
        assert len(answer.holds) == 1, "the limit must shorten the prefix, not refuse it"


def test_groups_max_refuses_only_new_groups() -> None:
    world = DirectoryHarness(groups_max=1)
    world.put("A")
    assert_refusal(
        world.execute(commands.Create(make_spec("B"), N1)), "TooManyRecords", "groups_max"
    )
    world.execute(commands.Create(make_spec("A"), N1))
    world.pin("A")


def test_group_over_group_blocks_max_is_refused() -> None:
    world = DirectoryHarness(group_blocks_max=2)
    assert_refusal(
        world.execute(commands.Create(make_spec("A", 3), N1)), "TooLarge", "group_blocks_max"
    )
    world.create("A", blocks=2)


@pytest.mark.parametrize("body", ["locate", "prefix"])
def test_lookup_over_locate_groups_max_is_refused(body: str) -> None:
    world = DirectoryHarness(locate_groups_max=2)
    world.put("A")
    many = (group_id_of("A"),) * 3
    answer = (
        world.run_query(commands.Locate(CLIENT, "l", many))
        if body == "locate"
        else world.execute(commands.PinPrefix(many))
    )
    assert_refusal(answer, "TooLarge", "locate_groups_max")
    assert len(world.execute(commands.PinPrefix(many[:2])).holds) == 2


@pytest.mark.parametrize("limit", [0, 4, -1])
def test_page_size_outside_list_max_is_refused(limit: int) -> None:
    world = DirectoryHarness(list_max=3)
    assert_refusal(
        world.run_query(commands.ListGroups(CLIENT, "p", limit=limit)), "BadRequest", "list_max"
    )


@pytest.mark.parametrize("filters", [{"tenant": "other"}, {"node": N1, "tenant": "other"}, {}])
def test_list_look_max_bounds_groups_examined_per_page(filters: dict[str, str]) -> None:
    """A page without matches still returns the position at which to continue."""
    world = DirectoryHarness(list_look_max=2)
    for name in "ABCDE":
        world.put(name)
    after = GroupId(b"")
    more = True
    pages = 0
    found = 0
    while more:
        page = world.run_query(commands.ListGroups(CLIENT, "p", after, **filters))
        after = page.last
        more = page.more
        pages += 1
        found += len(page.groups)
    assert (pages, found) == (3, 0 if filters else 5)


def test_await_over_waiters_max_is_refused() -> None:
    world = DirectoryHarness(waiters_max=1)
    world.create("A")
    world.step(commands.Await(CLIENT, "one", "readable", group_id_of("A"), timeout_ms=1_000))
    assert_refusal(
        world.send_request(
            commands.Await(CLIENT, "two", "readable", group_id_of("A"), timeout_ms=1_000)
        ),
        "Overloaded",
        "waiters_max",
    )
    world.tick(1_000)
    world.step(commands.Await(CLIENT, "three", "readable", group_id_of("A"), timeout_ms=1_000))
    assert len(world.state.waits.waiters) == 1


def test_repeated_await_is_not_refused_by_waiters_max() -> None:
    """A refusal would leave the waiter in place, and so give the request two responses."""
    world = DirectoryHarness(waiters_max=1)
    world.create("A")
    wait = commands.Await(CLIENT, "one", "readable", group_id_of("A"), timeout_ms=1_000)
    assert [world.step(wait).reply for _ in range(2)] == [(), ()]
    assert len(world.tick(1_000).reply) == 1


def test_inventory_over_inventory_parts_max_is_dropped() -> None:
    world = DirectoryHarness(inventory_parts_max=2)
    world.expect_no_change(Inventory(N1, world.incarnation_of(N1), 1, 0, 99, 0, 3, ()))
    assert world.get_counter("bad_inventories") == 1
    assert not world.state.inventories.partial_inventories


def test_scan_over_scan_objects_max_is_dropped() -> None:
    world = DirectoryHarness(stores=5, scan_objects_max=1)
    world.tick(1)
    world.send_node_report(
        N1,
        StoreScanned(
            STORE,
            1,
            world.state.store_watch.scans[STORE].number,
            (CopyId(0, 1, 0), CopyId(0, 2, 0)),
        ),
    )
    assert world.get_counter("stale_scans") == 1


def test_releases_and_renewals_are_never_refused_for_load() -> None:
    """Releases, closes, reports, `KeepAlive` and `Heartbeat` work with several limits reached.

    See "Livelock" in why.md.
    """
    world = DirectoryHarness(
        N1, N2, capacity=2, sessions_max=2, session_holds_max=2, groups_max=2, waiters_max=1
    )
    copy = world.put("A")
    created = world.create("B", N1)
    pin = world.pin("A")
    other = world.open_session()
    world.step(commands.Await(CLIENT, "w", "gone", group_id_of("A"), timeout_ms=60_000))
    assert_refusal(
        world.send_request(commands.OpenSession(CLIENT, "more")), "Overloaded", "sessions_max"
    )
    assert_refusal(
        world.execute(commands.Create(make_spec("D"), N1)), "TooManyHolds", "session_holds_max"
    )
    assert_refusal(
        world.execute(commands.Create(make_spec("D"), N1), other), "TooManyRecords", "groups_max"
    )

    assert isinstance(world.send_request(commands.KeepAlive(CLIENT, "k", world.session)), KeptAlive)
    assert world.send_heartbeat(N1).incarnation == world.incarnation_of(N1)
    world.report_write_verified(created.copy)
    assert world.is_in_state("B", State.LOCAL)
    assert isinstance(world.execute(commands.Unpin(pin)), Released)
    assert world.execute(commands.ReleaseRequest("")).released == 0
    assert not isinstance(world.execute(commands.Evict(group_id_of("A"))), Refused)
    world.report_freed(copy)
    assert world.role_of(copy) is None
    assert isinstance(world.send_request(commands.CloseSession(CLIENT, "c", other)), SessionClosed)


def test_key_over_key_chars_max_is_refused() -> None:
    world = DirectoryHarness(N1, key_chars_max=20)
    assert_refusal(
        world.execute(commands.Create(make_spec("A" * 21), N1)), "TooLarge", "key_chars_max"
    )
    world.create("A")


def test_keepalive_response_lists_at_most_lost_told_max_lost_holds() -> None:
    limit = 2
    world = DirectoryHarness(N1, lost_told_max=limit)
    copies = [world.put(name) for name in "ABC"]
    holds = [world.pin(name) for name in "ABC"]
    for copy in copies:
        world.report_copy_lost(copy)
    response = world.run_query(commands.KeepAlive(CLIENT, "k", world.session))
    assert response.lost == tuple(holds[:limit])
    for hold in response.lost:
        world.execute(commands.Unpin(hold))
    assert world.run_query(commands.KeepAlive(CLIENT, "k2", world.session)).lost == (holds[2],)


TESTED_ELSEWHERE = {
    "stores",
    "node_lease_ms",
    "absent_limit_ms",
    "node_forget_ms",
    "grace_ms",
    "write_ms",
    "move_ms",
    "max_step_ms",
    "lease_save_ms",
    "repair_ms",
    "scan_ms",
    "backoff_ms",
    "backoff_ms_max",
    "retry_after_ms",
    "wait_ms_max",
    "eviction",
    "placement",
    "high",
    "low",
    "spill",
    "checks",
    "check_all_every",
    "session_lease_ms_min",
    "session_lease_ms_max",
    "name_chars_max",
    "housekeeping_items",
    "drain_moves_max",
    "spill_moves_max",
    "purges_max",
    "quotas",
    "unreadable_limit_ms",
    "weight_size",
    "weight_coldness",
    "weight_recompute",
    "weight_priority",
    "weight_replicas",
    "balance_mib_per_s",
    "expects_late_nodes",  # in test_local_cache_reopening
    "learns_reuse",  # in test_local_cache_persistence
}
"""Durations, watermarks and switches that other files test.

See test_timers, test_node_leases, test_migration, test_purging, test_quotas and test_sessions.
"""


def test_every_directory_limit_has_test() -> None:
    """Each setting must occur in a test name of this file or in `TESTED_ELSEWHERE`."""
    names = {field.name for field in attrs.fields(DirectoryConfig)}
    test_names = {name.removeprefix("test_") for name in globals() if name.startswith("test_")}
    assert {
        name for name in names - TESTED_ELSEWHERE if not any(name in test for test in test_names)
    } == set()
    assert names >= TESTED_ELSEWHERE


INVALID_FILLS = [
    TierFill(Tier.DRAM, 1, 0, 2**63 - 1),
    TierFill(Tier.DRAM, 1, 0, 0, -1),
    TierFill(Tier.DRAM, 2**41),
]


@pytest.mark.parametrize("fill", INVALID_FILLS)
def test_node_message_with_out_of_range_counts_is_refused(fill: TierFill) -> None:
    world = DirectoryHarness()
    world.expect_no_change(Heartbeat(N1, world.state.nodes[N1].incarnation, 1, 0, (fill,)))
    world.expect_no_change(Register(NodeName("n4"), "b", Peer("node/x"), 1, (fill,)))
    world.expect_no_change(Register(NodeName("n4"), "b", Peer("node/x"), 2**62))
    assert (
        world.get_counter("refused_heartbeats"),
        world.get_counter("refused_registrations"),
    ) == (1, 2)
