"""Leases across directory restarts.

A restart persists the expiry time of each lease, so that further restarts do not extend it. The
next message from the session or node deletes that record (see "Directory restart and restore" in
protocol.md).
"""

from __future__ import annotations

from itertools import pairwise
from pathlib import Path

import pytest

from pinfold.backends.base import StoreVersion
from pinfold.backends.metadata.lmdb import LmdbStore
from pinfold.core import commands as commands
from pinfold.core.directory import Directory
from pinfold.core.directory.invariants import check_state_never_regresses
from pinfold.core.directory.state import FORMAT, RECORD_TYPES, DirectoryConfig, Lease
from pinfold.core.errors import InvariantViolation
from pinfold.core.events import Tick
from pinfold.core.ids import SessionId
from tests.support.directory_harness import CLIENT, N1, N2, DirectoryHarness, group_id_of

LEASE_MS = 2_000


@pytest.fixture(name="world")
def directory_harness_fixture() -> DirectoryHarness:
    world = DirectoryHarness()
    world.put("A")
    return world


def list_persisted_leases(world: DirectoryHarness) -> tuple[set[SessionId], set[str]]:
    return set(world.state.session_leases), set(world.state.node_leases)


def list_written_keys(world: DirectoryHarness) -> list[tuple[str, object]]:
    return [(table, key) for table, key, _ in world.ready.persist]


def test_running_directory_does_not_persist_leases(world: DirectoryHarness) -> None:
    world.advance(5_000)
    assert list_persisted_leases(world) == (set(), set())
    assert not {"session_leases", "node_leases"} & {
        name for name, records in world.store.load().items() if records
    }


def test_restart_persists_all_leases_with_new_term(world: DirectoryHarness) -> None:
    other = world.open_session(lease_ms=LEASE_MS)
    world.restart()
    now = world.state.meta.clock_ms
    assert world.state.session_leases == {
        world.session: Lease(now + 10_000),
        other: Lease(now + LEASE_MS),
    }
    assert world.state.node_leases == dict.fromkeys(
        (N1, N2), Lease(now + world.config.node_lease_ms)
    )
    assert world.store.load()["session_leases"] == world.state.session_leases


@pytest.mark.parametrize(
    "by", ["command", "keepalive", "refusal", "repeated number", "opening again"]
)
def test_first_session_message_after_restart_deletes_saved_deadline(
    world: DirectoryHarness, by: str
) -> None:
    session = world.send_request(commands.OpenSession(CLIENT, "t", "", LEASE_MS)).session
    applied = world.next_command(commands.Pin(group_id_of("A")), session)
    world.send_command(applied)
    message = {
        "command": world.next_command(commands.Cancel(), session, sequence=2),
        "keepalive": commands.KeepAlive(CLIENT, "k", session),
        "refusal": world.next_command(commands.Cancel(), session, sequence=9),
        "repeated number": applied,
        "opening again": commands.OpenSession(CLIENT, "t", "", LEASE_MS),
    }[by]
    world.restart()
    world.now += 700
    world.step(message)
    assert ("session_leases", session) in list_written_keys(world)
    assert session not in world.state.session_leases
    assert world.state.leases.session_due[session] == world.state.meta.clock_ms + LEASE_MS
    world.step(message)
    assert ("session_leases", session) not in list_written_keys(world)


def test_restart_persists_leases_of_live_nodes_only(world: DirectoryHarness) -> None:
    world.expire_node_lease(N1)
    world.restart()
    assert list(world.state.nodes) == [N1, N2]
    assert set(world.state.node_leases) == set(world.state.leases.node_due) == {N2}


@pytest.mark.parametrize("silent", ["session", "node"])
def test_directory_saves_clock_periodically_while_any_lease_is_persisted(
    world: DirectoryHarness, silent: str
) -> None:
    world.restart()
    for name in (N1, N2) if silent == "session" else (N1,):
        world.send_heartbeat(name)
    if silent == "node":
        world.send_request(commands.KeepAlive(CLIENT, "k", world.session))
    assert (bool(world.state.session_leases), bool(world.state.node_leases)) == (
        silent == "session",
        silent == "node",
    )
    saved = world.state.saved_ms
    world.tick(world.config.lease_save_ms - 1)
    assert world.ready.persist == ()
    world.tick(1)
    assert list_written_keys(world) == [("meta", "meta")]
    assert world.state.saved_ms == saved + world.config.lease_save_ms


def test_node_contact_after_restart_deletes_saved_lease_deadline(world: DirectoryHarness) -> None:
    world.restart()
    world.send_heartbeat(N1)
    assert ("node_leases", N1) in list_written_keys(world)
    world.send_heartbeat(N1)
    assert world.ready.persist == ()
    world.register(N2)
    assert list_persisted_leases(world)[1] == set()
    assert world.state.nodes[N2].incarnation < world.state.meta.revision


def test_persisted_lease_is_deleted_when_its_session_or_node_ends(world: DirectoryHarness) -> None:
    """Cover a closed session, an expired session, an expired node and a replaced boot."""
    other = world.open_session(lease_ms=LEASE_MS)
    world.restart()
    world.send_request(commands.CloseSession(CLIENT, "c", world.session))
    world.boots[N2] = "another"
    world.register(N2, over=world.state.nodes[N2].incarnation)
    assert list_persisted_leases(world) == ({other}, {N1})
    world.advance(world.config.node_lease_ms, alive=False)
    assert other not in world.state.sessions
    assert not world.state.nodes[N1].alive
    assert list_persisted_leases(world) == (set(), set())


def test_live_session_gets_full_lease_after_each_restart(world: DirectoryHarness) -> None:
    session = world.open_session(lease_ms=LEASE_MS)
    for _ in range(6):
        world.restart()
        world.advance(600, alive=False)
        world.send_request(commands.KeepAlive(CLIENT, "k", session))
        world.advance(600, alive=False)
    assert session in world.state.sessions


def test_later_restarts_do_not_extend_silent_session_lease(world: DirectoryHarness) -> None:
    session = world.open_session(lease_ms=LEASE_MS)
    world.restart()
    expiry = world.state.meta.clock_ms + LEASE_MS
    while session in world.state.sessions:
        assert world.state.leases.session_due[session] == expiry
        world.advance(500, alive=False)
        world.open_session()  # forces a commit, which saves the clock before the restart
        world.restart()
    assert expiry <= world.state.meta.clock_ms <= expiry + 500


def test_idle_directory_saves_clock_only_while_lease_is_persisted(world: DirectoryHarness) -> None:
    world.restart()
    times = []
    for _ in range(23):
        world.tick(125)
        if world.ready.persist and world.state.node_leases:
            assert list_written_keys(world) == [("meta", "meta")]
            times.append(world.state.meta.clock_ms)
    assert [later - earlier for earlier, later in pairwise(times)] == [world.config.lease_save_ms]
    world.renew_leases()
    world.tick(125)
    for _ in range(20):
        world.renew_leases()
        world.now += 125
        assert world.step(Tick()).persist == ()


def test_postponing_saved_lease_deadline_violates_invariant(world: DirectoryHarness) -> None:
    world.restart()
    before = world.state.copy()
    check_state_never_regresses(before, world.state)
    world.state.node_leases[N1] = Lease(10**9)
    with pytest.raises(InvariantViolation, match=r"DUR-1.*persisted lease of"):
        check_state_never_regresses(before, world.state)


def test_new_version_reads_old_store_but_old_version_rejects_new_one(tmp_path: Path) -> None:
    old_types = {
        table: kind for table, kind in RECORD_TYPES.items() if not table.endswith("_leases")
    }
    with LmdbStore(tmp_path, old_types, owner="directory/0", shard=0, versions=FORMAT) as store:
        directory = Directory(DirectoryConfig(), Directory.blank(store.identity.store_id))
        directory.start(0)
        store.commit((("meta", "meta", directory.state.meta),))
        store.commit(directory.step(commands.OpenSession(CLIENT, "t", "", LEASE_MS), 5).persist)
    with LmdbStore(tmp_path, RECORD_TYPES, owner="directory/0", shard=0, versions=FORMAT) as store:
        restarted = Directory(DirectoryConfig(), Directory.load(store.load()))
        store.commit(restarted.start(9).persist)
        (session,) = restarted.state.sessions
        assert restarted.state.session_leases == {
            session: Lease(restarted.state.meta.clock_ms + LEASE_MS)
        }
    old_store = LmdbStore(tmp_path, old_types, owner="directory/0", shard=0, versions=FORMAT)
    with old_store as store, pytest.raises(StoreVersion, match="session_leases"):
        store.load()
