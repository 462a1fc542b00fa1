"""Named sessions: resuming a name, joining it, and sharing its holds.

See "Exactly-once, ordered commands" and Holds in protocol.md.
"""

from __future__ import annotations

from typing import Any

import pytest

from pinfold.core import commands as c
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
from tests.support.directory_harness import CLIENT, N1, World, id_of


@pytest.fixture
def world() -> World:
    return World()


def opened(world: World, client: str, **how: Any) -> SessionOpened:
    """Open a session named `job` for `client`, with its own sequence numbers."""
    answer = world.ask(c.OpenSession(Peer(client), client, "job", **how))
    assert isinstance(answer, SessionOpened), answer
    return answer


def test_an_engine_that_comes_back_ends_its_former_life_and_is_told_what_it_holds(
    world: World,
) -> None:
    world.put("A")
    first = opened(world, CLIENT).session
    late = world.command(c.Drain(N1), first, 2)
    pin, ref = world.pin("A", first), world.ref("A", first)
    writing = world.create("B", session=first)
    world.restart()
    engine = Peer("client/second life")
    asked = c.OpenSession(engine, "t", "job", 5_000)
    assert world.changes_nothing(asked).reply[0].message.answer == SessionTaken(first)
    second = world.ask(evolve(asked, over=first))
    assert second.session > first
    lines = {
        line.hold: (line.kind, line.group) for line in second.holds if line.copy != writing.copy
    }
    assert lines == {pin: (HoldKind.PIN, id_of("A")), ref: (HoldKind.REF, id_of("A"))}
    assert world.is_in("B", State.EVICTING), "the writer's session has ended"
    refused = world.changes_nothing(late).reply[0].message.answer
    assert refused.refusal.reason == "SessionEnded"
    assert not world.state.nodes[N1].draining
    assert world.changes_nothing(c.OpenSession(CLIENT, "late", "job")).reply[
        0
    ].message.answer == SessionTaken(second.session)
    answer = world.send(c.Command(engine, second.session, 1, 1, c.Unpin(pin))).answer
    assert isinstance(answer, Released)


def test_each_session_of_a_name_hears_of_a_loss(world: World) -> None:
    """An engine's old and new processes may both rely on the same hold."""
    copy = world.put("A")
    clients = {
        name: opened(world, name, join=True).session for name in (CLIENT, "client/2", "client/3")
    }
    pin = world.pin("A", clients[CLIENT])
    world.lost(copy)
    late = opened(world, "client/4", join=True).session
    assert world.ask(c.KeepAlive(Peer("client/4"), "k", late)).lost == (), (
        "the session was opened after the loss"
    )
    for name, number in ((CLIENT, 2), ("client/2", 1)):
        assert world.ask(c.KeepAlive(Peer(name), "k", clients[name])).lost == (pin,)
        for sequence, reason in ((number, "HoldLost"), (number + 1, "AlreadyDone")):
            command = c.Command(Peer(name), clients[name], sequence, sequence, c.Unpin(pin))
            assert world.send(command).answer.refusal.reason == reason
    assert pin in world.state.holds
    world.ask(c.CloseSession(Peer("client/3"), "bye", clients["client/3"]))
    assert pin not in world.state.holds


def test_ten_shells_join_an_engine_and_each_has_a_hold_of_its_own(world: World) -> None:
    world.put("A")
    engine = opened(world, CLIENT, lease_ms=1_000).session
    mine = world.pin("A", engine)
    shells = [
        (Peer(f"client/{n}"), opened(world, f"client/{n}", join=True).session) for n in range(10)
    ]
    holds = [
        world.send(c.Command(client, session, 1, 1, c.Pin(id_of("A")))).answer.hold
        for client, session in shells
    ]
    assert len({mine, *holds}) == 11
    assert isinstance(world.ask(c.KeepAlive(CLIENT, "k", engine)), KeptAlive)
    world.advance(2_000, alive=False)
    assert engine not in world.state.sessions
    assert len(world.state.holds) == 11, "holds belong to the name, which has other sessions"
    client, session = shells[0]
    assert isinstance(world.send(c.Command(client, session, 2, 2, c.Unpin(mine))).answer, Released)
    assert world.ask(c.CloseSession(client, "own", session)) == SessionClosed(session, 1)
    client, session = shells[1]
    assert world.ask(c.CloseSession(client, "all", session, everything=True)) == SessionClosed(
        session, 9
    )
    assert len(world.state.sessions) == 9


def test_whoever_joins_is_told_only_of_holds_that_nobody_else_will_give_back(world: World) -> None:
    world.put("A")
    opened(world, CLIENT, lease_ms=60_000)
    shell = Peer("client/shell")
    pin = c.Command(
        shell, opened(world, shell, join=True, lease_ms=1_000).session, 1, 1, c.Pin(id_of("A"))
    )
    hold = world.send(pin).answer.hold
    assert opened(world, "client/x", join=True).holds == ()
    world.advance(1_100, alive=False)
    assert [line.hold for line in opened(world, "client/y", join=True).holds] == [hold]


def test_holds_go_with_the_last_session_of_their_name(world: World) -> None:
    world.put("A")
    for client in ("client/x", "client/y"):
        session = opened(world, client, join=True, lease_ms=1_000).session
        world.send(c.Command(Peer(client), session, 1, 1, c.Pin(id_of("A"))))
        world.advance(600, alive=False)
    assert len(world.state.holds) == 2
    world.advance(1_100, alive=False)
    assert not world.state.holds


def test_nobody_speaks_in_a_session_of_somebody_else(world: World) -> None:
    """A metadata store that has lost its last commit issues a session ID a second time."""
    world.put("A")
    stranger, mine = Peer("client/stranger"), world.session
    command = c.Command(stranger, mine, world.sequences[mine] + 1, 1, c.ReleaseRequest("r"))
    assert world.changes_nothing(command).reply[0].message.answer.refusal.reason == "SessionEnded"
    assert isinstance(world.ask(c.KeepAlive(stranger, "k", mine)), Refused)
    assert world.ask(c.CloseSession(stranger, "c", mine)) == SessionClosed(mine, 0)
    assert mine in world.state.sessions
