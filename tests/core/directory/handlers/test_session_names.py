"""Named sessions: replacing a session, opening several with one name, and sharing their holds.

See "Exactly-once, ordered commands" and Holds in protocol.md.
"""

from __future__ import annotations

from typing import Any

import pytest

from pinfold.core import commands as commands
from pinfold.core.answers import (
    KeptAlive,
    Refused,
    Released,
    SessionClosed,
    SessionOpened,
    SessionTaken,
)
from pinfold.core.evolve import evolve
from pinfold.core.ids import HoldKind, Peer, State
from tests.support.directory_harness import CLIENT, N1, DirectoryHarness, group_id_of


@pytest.fixture(name="world")
def directory_harness_fixture() -> DirectoryHarness:
    return DirectoryHarness()


def open_named_session(world: DirectoryHarness, client: str, **options: Any) -> SessionOpened:
    """Open a session named `job` for `client`, with its own sequence numbers."""
    answer = world.send_request(commands.OpenSession(Peer(client), client, "job", **options))
    assert isinstance(answer, SessionOpened), answer
    return answer


def test_resume_ends_old_session_and_lists_its_holds(world: DirectoryHarness) -> None:
    world.put("A")
    first = open_named_session(world, CLIENT).session
    late = world.next_command(commands.Drain(N1), first, 2)
    pin = world.pin("A", first)
    ref = world.ref("A", first)
    writing = world.create("B", session=first)
    world.restart()
    engine = Peer("client/second life")
    request = commands.OpenSession(engine, "t", "job", 5_000)
    assert world.expect_no_change(request).reply[0].message.answer == SessionTaken(first)
    second = world.send_request(evolve(request, over=first))
    assert second.session > first
    lines = {
        line.hold: (line.kind, line.group) for line in second.holds if line.copy != writing.copy
    }
    assert lines == {pin: (HoldKind.PIN, group_id_of("A")), ref: (HoldKind.REF, group_id_of("A"))}
    assert world.is_in_state("B", State.EVICTING), "the writer's session has ended"
    refused = world.expect_no_change(late).reply[0].message.answer
    assert refused.refusal.reason == "SessionEnded"
    assert not world.state.nodes[N1].draining
    assert world.expect_no_change(commands.OpenSession(CLIENT, "late", "job")).reply[
        0
    ].message.answer == SessionTaken(second.session)
    answer = world.send_command(
        commands.Command(engine, second.session, 1, 1, commands.Unpin(pin))
    ).answer
    assert isinstance(answer, Released)


def test_all_sessions_with_same_name_learn_of_lost_hold(world: DirectoryHarness) -> None:
    """An engine's old and new processes may both rely on the same hold."""
    copy = world.put("A")
    clients = {
        name: open_named_session(world, name, join=True).session
        for name in (CLIENT, "client/2", "client/3")
    }
    pin = world.pin("A", clients[CLIENT])
    world.report_copy_lost(copy)
    late = open_named_session(world, "client/4", join=True).session
    assert world.send_request(commands.KeepAlive(Peer("client/4"), "k", late)).lost == (), (
        "the session was opened after the loss"
    )
    for name, number in ((CLIENT, 2), ("client/2", 1)):
        assert world.send_request(commands.KeepAlive(Peer(name), "k", clients[name])).lost == (pin,)
        for sequence, reason in ((number, "HoldLost"), (number + 1, "AlreadyDone")):
            command = commands.Command(
                Peer(name), clients[name], sequence, sequence, commands.Unpin(pin)
            )
            assert world.send_command(command).answer.refusal.reason == reason
    assert pin in world.state.holds
    world.send_request(commands.CloseSession(Peer("client/3"), "bye", clients["client/3"]))
    assert pin not in world.state.holds


def test_sessions_with_same_name_get_distinct_hold_ids_and_share_holds(
    world: DirectoryHarness,
) -> None:
    world.put("A")
    engine = open_named_session(world, CLIENT, lease_ms=1_000).session
    engine_pin = world.pin("A", engine)
    joiners = [
        (Peer(f"client/{n}"), open_named_session(world, f"client/{n}", join=True).session)
        for n in range(10)
    ]
    holds = [
        world.send_command(
            commands.Command(client, session, 1, 1, commands.Pin(group_id_of("A")))
        ).answer.hold
        for client, session in joiners
    ]
    assert len({engine_pin, *holds}) == 11
    assert isinstance(world.send_request(commands.KeepAlive(CLIENT, "k", engine)), KeptAlive)
    world.advance(2_000, alive=False)
    assert engine not in world.state.sessions
    assert len(world.state.holds) == 11, "holds belong to the name, which has other sessions"
    client, session = joiners[0]
    assert isinstance(
        world.send_command(
            commands.Command(client, session, 2, 2, commands.Unpin(engine_pin))
        ).answer,
        Released,
    )
    assert world.send_request(commands.CloseSession(client, "own", session)) == SessionClosed(
        session, 1
    )
    client, session = joiners[1]
    assert world.send_request(
        commands.CloseSession(client, "all", session, everything=True)
    ) == SessionClosed(session, 9)
    assert len(world.state.sessions) == 9


def test_joining_session_inherits_only_holds_of_ended_namesakes(
    world: DirectoryHarness,
) -> None:
    world.put("A")
    open_named_session(world, CLIENT, lease_ms=60_000)
    joiner = Peer("client/shell")
    pin = commands.Command(
        joiner,
        open_named_session(world, joiner, join=True, lease_ms=1_000).session,
        1,
        1,
        commands.Pin(group_id_of("A")),
    )
    hold = world.send_command(pin).answer.hold
    assert open_named_session(world, "client/x", join=True).holds == ()
    world.advance(1_100, alive=False)
    assert [line.hold for line in open_named_session(world, "client/y", join=True).holds] == [hold]


def test_shared_holds_end_when_last_session_with_that_name_expires(world: DirectoryHarness) -> None:
    world.put("A")
    for client in ("client/x", "client/y"):
        session = open_named_session(world, client, join=True, lease_ms=1_000).session
        world.send_command(
            commands.Command(Peer(client), session, 1, 1, commands.Pin(group_id_of("A")))
        )
        world.advance(600, alive=False)
    assert len(world.state.holds) == 2
    world.advance(1_100, alive=False)
    assert not world.state.holds


def test_client_cannot_use_session_of_another_client(world: DirectoryHarness) -> None:
    """Two clients can get the same session ID if the metadata store has lost its last commit."""
    world.put("A")
    other_client = Peer("client/stranger")
    session = world.session
    command = commands.Command(
        other_client, session, world.sequences[session] + 1, 1, commands.ReleaseRequest("r")
    )
    assert world.expect_no_change(command).reply[0].message.answer.refusal.reason == "SessionEnded"
    assert isinstance(world.send_request(commands.KeepAlive(other_client, "k", session)), Refused)
    assert world.send_request(commands.CloseSession(other_client, "c", session)) == SessionClosed(
        session, 0
    )
    assert session in world.state.sessions
