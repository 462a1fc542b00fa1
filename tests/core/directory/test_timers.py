"""The directory's clock, alarms and timed housekeeping.

See "Directory restart and restore", Capacity and "Bounded work" in protocol.md.
"""

from __future__ import annotations

import pytest

from pinfold.backends.metadata.memory import MemoryStore
from pinfold.core import commands as c
from pinfold.core import orders
from pinfold.core.directory import Directory
from pinfold.core.directory.state import RECORD_TYPES, DirectoryConfig
from pinfold.core.events import Tick
from pinfold.core.ids import Role, State
from tests.support.directory_harness import CLIENT, N1, N2, N3, World, id_of, spec_of


@pytest.fixture
def world() -> World:
    return World()


def clock(world: World) -> int:
    return world.state.meta.clock_ms


def test_a_jump_of_the_callers_clock_counts_as_one_step_at_most(world: World) -> None:
    """An hour's pause must not expire every lease (see "Paused directory" in why.md)."""
    before = clock(world)
    world.tick(3_600_000)
    assert clock(world) == before + world.config.max_step_ms
    assert len(world.state.sessions) == 1
    assert all(node.alive for node in world.state.nodes.values())


def test_a_pause_is_one_step_in_every_life_of_a_directory_and_what_is_between_them_is_none() -> (
    None
):
    """A stalled or stopped directory expires no lease (see "Paused directory" in why.md)."""
    config, store = DirectoryConfig(), MemoryStore(RECORD_TYPES, store_id="bare")
    state, now = Directory.blank("bare"), 0
    began = state.meta.clock_ms
    for life in range(1, 4):
        directory = Directory(config, state)
        store.commit(directory.start(now).persist)
        store.commit(directory.step(c.OpenSession(CLIENT, f"life {life}"), now + 3_600_000).persist)
        assert directory.state.meta.clock_ms == began + life * config.max_step_ms
        assert len(directory.state.sessions) == life
        state, now = Directory.load(store.load()), now + 10**9


def test_a_clock_that_goes_back_stands_still(world: World) -> None:
    world.tick(500)
    before = clock(world)
    world.now -= 400
    world.tick()
    world.now += 300
    world.tick()
    assert clock(world) == before
    world.tick(200)
    assert clock(world) == before + 100


def test_the_clock_is_persisted_with_each_commit_and_not_for_a_look(world: World) -> None:
    world.tick(700)
    world.query(c.Locate(CLIENT, "l", (id_of("A"),)))
    assert world.ready.persist == ()
    world.put("A")
    assert world.store.load()["meta"]["meta"].clock_ms == clock(world)


def test_a_restart_neither_resets_nor_shortens_a_lease(world: World) -> None:
    """Directory time stops while no directory runs, and clients' leases start again."""
    session = world.open(lease_ms=2_000)
    world.advance(1_500, alive=False)
    world.restart(pause_ms=10**7)
    assert session in world.state.sessions
    world.advance(1_500, alive=False)
    assert session in world.state.sessions
    world.advance(1_000, alive=False)
    assert session not in world.state.sessions


def test_a_restart_keeps_what_is_due(world: World) -> None:
    """Grace periods and deadlines are persisted, and resume from the last committed clock value."""
    copy = world.put("A")
    world.moved("A")
    due = world.copy(copy).due
    world.restart(pause_ms=50_000)
    assert world.copy(copy).due == due
    world.advance(1_000)
    assert world.role(copy) is Role.FREEING


def test_the_alarm_names_the_next_thing_that_is_due_and_a_tick_before_it_does_nothing(
    world: World,
) -> None:
    session = world.open(lease_ms=800)
    world.tick()
    assert world.ready.alarm == world.now + 800
    world.now += 799
    ready = world.changes_nothing(Tick())
    assert ready.alarm == world.now + 1
    world.tick(1)
    assert session not in world.state.sessions


def test_early_ticks_are_harmless(world: World) -> None:
    world.put("A")
    world.move("A")
    world.tick()
    for _ in range(5):
        world.changes_nothing(Tick())


def test_a_late_tick_does_all_that_is_overdue_once(world: World) -> None:
    copy = world.put("A")
    world.moved("A")
    created = world.do(c.Create(spec_of("B"), N1, write_ms=100))
    world.tick(1_000)
    assert world.role(copy) is Role.FREEING
    assert world.is_in("B", State.EVICTING)
    world.changes_nothing(Tick())
    assert created.copy in [order.copy for order in world.orders(orders.Free)]


def test_the_alarm_is_a_level_that_each_step_says_anew(world: World) -> None:
    world.put("A")
    world.tick()
    far = world.ready.alarm
    created = world.do(c.Create(spec_of("B"), N1, write_ms=100))
    assert world.ready.alarm == world.now + 100
    world.failed(created.copy)
    world.tick()
    assert world.ready.alarm == far


def test_a_wait_has_its_deadline_and_is_told(world: World) -> None:
    world.create("A")
    world.tick()
    world.step(c.Await(CLIENT, "w", "readable", id_of("A"), timeout_ms=300))
    assert world.ready.alarm == world.now + 300
    world.tick(300)
    assert [reply.message.answer.outcome for reply in world.ready.reply] == ["timeout"]
    assert not world.state.waiters


def test_a_retiring_copy_without_grace_goes_at_the_first_tick_of_a_directory_s_life() -> None:
    """The directory's clock starts at 1, because a deadline of 0 means no deadline."""
    world = World(N1, N2, grace_ms=0)
    copy = world.put("A")
    hold = world.pin("A")
    world.moved("A", N2, allow_pinned=True)
    world.do(c.Evict(id_of("A")))
    world.do(c.Unpin(hold))
    assert world.now == 0
    world.tick()
    assert world.role(copy) is Role.FREEING


def test_each_pass_is_bounded_and_the_rest_is_done_at_once_after() -> None:
    world = World(N1, N2, housekeeping_items=2)
    copies = [world.put(name) for name in "ABCDE"]
    for name in "ABCDE":
        world.moved(name)
    world.advance(600)
    ticks = 0
    while any(world.role(copy) is Role.RETIRING for copy in copies):
        assert world.ready.alarm == world.now, "the remaining work must be due immediately"
        world.tick()
        ticks += 1
    assert ticks == 1  # `advance` already ran two ticks, which freed two copies each


def test_records_of_what_has_gone_are_forgotten_in_bounded_passes() -> None:
    world = World(N1, housekeeping_items=2)
    for name in "ABCDE":
        copy = world.put(name)
        world.do(c.Evict(id_of(name)))
        world.freed(copy)
    assert len(world.state.groups) == 5
    left = []
    for _ in range(3):
        world.tick()
        left.append(len(world.state.groups))
    assert left == [3, 1, 0]


def test_a_node_that_is_away_and_holds_nothing_is_forgotten_in_time() -> None:
    world = World(N1, N2, N3, absent_limit_ms=18_000, node_forget_ms=8_000)
    copy = world.put("A", node=N3)
    incarnation = world.incarnation(N2)
    world.lapse(N2)
    world.lapse(N3)
    world.restart()
    world.advance(7_000)
    assert list(world.state.nodes) == [N1, N2, N3], "the time counts from the restart"
    world.advance(3_000)
    assert list(world.state.nodes) == [N1, N3], "n3 still has a copy that may return"
    world.advance(18_000)
    assert (world.role(copy), list(world.state.nodes)) == (None, [N1])
    assert world.register(N2, "b1") > incarnation
    world.advance(10_000)
    assert list(world.state.nodes) == [N1, N2]
