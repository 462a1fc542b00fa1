"""The directory's clock, alarms and timed housekeeping.

See "Directory restart and restore", Capacity and "Bounded work" in protocol.md.
"""

from __future__ import annotations

import pytest

from pinfold.backends.metadata.memory import MemoryStore
from pinfold.core import commands as commands
from pinfold.core import orders
from pinfold.core.directory import Directory
from pinfold.core.directory.state import RECORD_TYPES, DirectoryConfig
from pinfold.core.events import Tick
from pinfold.core.ids import Role, State
from tests.support.directory_harness import (
    CLIENT,
    N1,
    N2,
    N3,
    DirectoryHarness,
    group_id_of,
    make_spec,
)


@pytest.fixture(name="world")
def directory_harness_fixture() -> DirectoryHarness:
    return DirectoryHarness()


def get_directory_clock(world: DirectoryHarness) -> int:
    return world.state.meta.clock_ms


def test_clock_jump_is_capped_at_max_step_ms(world: DirectoryHarness) -> None:
    """An hour's pause must not expire every lease (see "Paused directory" in why.md)."""
    before = get_directory_clock(world)
    world.tick(3_600_000)
    assert get_directory_clock(world) == before + world.config.max_step_ms
    assert len(world.state.sessions) == 1
    assert all(node.alive for node in world.state.nodes.values())


def test_directory_stall_or_downtime_expires_no_lease() -> None:
    """A stalled or stopped directory expires no lease (see "Paused directory" in why.md)."""
    config = DirectoryConfig()
    store = MemoryStore(RECORD_TYPES, store_id="bare")
    state = Directory.blank("bare")
    now = 0
    initial_ms = state.meta.clock_ms
    for starts in range(1, 4):
        directory = Directory(config, state)
        store.commit(directory.start(now).persist)
        store.commit(
            directory.step(commands.OpenSession(CLIENT, f"life {starts}"), now + 3_600_000).persist
        )
        assert directory.state.meta.clock_ms == initial_ms + starts * config.max_step_ms
        assert len(directory.state.sessions) == starts
        state = Directory.load(store.load())
        now += 10**9


def test_directory_clock_stops_while_host_clock_is_behind(world: DirectoryHarness) -> None:
    world.tick(500)
    before = get_directory_clock(world)
    world.now -= 400
    world.tick()
    world.now += 300
    world.tick()
    assert get_directory_clock(world) == before
    world.tick(200)
    assert get_directory_clock(world) == before + 100


def test_clock_is_persisted_by_commits_but_not_queries(world: DirectoryHarness) -> None:
    world.tick(700)
    world.run_query(commands.Locate(CLIENT, "l", (group_id_of("A"),)))
    assert world.ready.persist == ()
    world.put("A")
    assert world.store.load()["meta"]["meta"].clock_ms == get_directory_clock(world)


def test_restart_gives_session_one_full_lease(world: DirectoryHarness) -> None:
    """Directory time stops while no directory runs, and clients' leases start again."""
    session = world.open_session(lease_ms=2_000)
    world.advance(1_500, alive=False)
    world.restart(pause_ms=10**7)
    assert session in world.state.sessions
    world.advance(1_500, alive=False)
    assert session in world.state.sessions
    world.advance(1_000, alive=False)
    assert session not in world.state.sessions


def test_restart_keeps_deadline_for_freeing_old_copy(world: DirectoryHarness) -> None:
    """Grace periods and deadlines are persisted, and resume from the last committed clock value."""
    copy = world.put("A")
    world.move_and_commit("A")
    due = world.get_copy(copy).due
    world.restart(pause_ms=50_000)
    assert world.get_copy(copy).due == due
    world.advance(1_000)
    assert world.role_of(copy) is Role.FREEING


def test_alarm_is_set_to_next_deadline_and_earlier_tick_does_nothing(
    world: DirectoryHarness,
) -> None:
    session = world.open_session(lease_ms=800)
    world.tick()
    assert world.ready.alarm == world.now + 800
    world.now += 799
    ready = world.expect_no_change(Tick())
    assert ready.alarm == world.now + 1
    world.tick(1)
    assert session not in world.state.sessions


def test_early_ticks_change_nothing(world: DirectoryHarness) -> None:
    world.put("A")
    world.start_move("A")
    world.tick()
    for _ in range(5):
        world.expect_no_change(Tick())


def test_late_tick_does_overdue_work_once(world: DirectoryHarness) -> None:
    copy = world.put("A")
    world.move_and_commit("A")
    created = world.execute(commands.Create(make_spec("B"), N1, write_ms=100))
    world.tick(1_000)
    assert world.role_of(copy) is Role.FREEING
    assert world.is_in_state("B", State.EVICTING)
    world.expect_no_change(Tick())
    assert created.copy in [order.copy for order in world.sent_orders(orders.Free)]


def test_each_step_recomputes_alarm(world: DirectoryHarness) -> None:
    world.put("A")
    world.tick()
    far = world.ready.alarm
    created = world.execute(commands.Create(make_spec("B"), N1, write_ms=100))
    assert world.ready.alarm == world.now + 100
    world.report_copy_failed(created.copy)
    world.tick()
    assert world.ready.alarm == far


def test_await_times_out_at_its_deadline(world: DirectoryHarness) -> None:
    world.create("A")
    world.tick()
    world.step(commands.Await(CLIENT, "w", "readable", group_id_of("A"), timeout_ms=300))
    assert world.ready.alarm == world.now + 300
    world.tick(300)
    assert [reply.message.answer.outcome for reply in world.ready.reply] == ["timeout"]
    assert not world.state.waiters


def test_copy_without_grace_period_is_freed_at_first_tick() -> None:
    """The directory's clock starts at 1, because a deadline of 0 means no deadline."""
    world = DirectoryHarness(N1, N2, grace_ms=0)
    copy = world.put("A")
    hold = world.pin("A")
    world.move_and_commit("A", N2, allow_pinned=True)
    world.execute(commands.Evict(group_id_of("A")))
    world.execute(commands.Unpin(hold))
    assert world.now == 0
    world.tick()
    assert world.role_of(copy) is Role.FREEING


def test_housekeeping_is_batched_and_continues_immediately() -> None:
    world = DirectoryHarness(N1, N2, housekeeping_items=2)
    copies = [world.put(name) for name in "ABCDE"]
    for name in "ABCDE":
        world.move_and_commit(name)
    world.advance(600)
    ticks = 0
    while any(world.role_of(copy) is Role.RETIRING for copy in copies):
        assert world.ready.alarm == world.now, "the remaining work must be due immediately"
        world.tick()
        ticks += 1
    assert ticks == 1  # `advance` already ran two ticks, which freed two copies each


def test_evicted_records_are_deleted_in_batches() -> None:
    world = DirectoryHarness(N1, housekeeping_items=2)
    for name in "ABCDE":
        copy = world.put(name)
        world.execute(commands.Evict(group_id_of(name)))
        world.report_freed(copy)
    assert len(world.state.groups) == 5
    remaining = []
    for _ in range(3):
        world.tick()
        remaining.append(len(world.state.groups))
    assert remaining == [3, 1, 0]


def test_unreachable_node_without_copies_is_forgotten() -> None:
    world = DirectoryHarness(N1, N2, N3, absent_limit_ms=18_000, node_forget_ms=8_000)
    copy = world.put("A", node=N3)
    incarnation = world.incarnation_of(N2)
    world.expire_node_lease(N2)
    world.expire_node_lease(N3)
    world.restart()
    world.advance(7_000)
    assert list(world.state.nodes) == [N1, N2, N3], "the time counts from the restart"
    world.advance(3_000)
    assert list(world.state.nodes) == [N1, N3], "n3 still has a copy that may return"
    world.advance(18_000)
    assert (world.role_of(copy), list(world.state.nodes)) == (None, [N1])
    assert world.register(N2, "b1") > incarnation
    world.advance(10_000)
    assert list(world.state.nodes) == [N1, N2]
