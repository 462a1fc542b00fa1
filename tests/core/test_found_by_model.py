"""Minimal regression tests for bugs that the simulator found (`pinfold simulate`)."""

import pytest

from pinfold.backends.metadata.memory import Fault
from pinfold.core import answers as answers
from pinfold.core import commands as commands
from pinfold.core import orders
from pinfold.core.client.calls import Do, GetGroup, GotGroup
from pinfold.core.driver import TermEnded
from pinfold.core.effects import ReleaseInstance
from pinfold.core.ids import NO_COPY, HoldId, HoldKind, SessionId, State
from pinfold.core.reports import Freed, Sealed
from pinfold.core.requests import Read
from pinfold.embedded import EmbeddedCluster, EmbeddedConfig
from tests.support.client_harness import (
    ClientHarness,
    make_blocks,
    make_hold_id,
    make_pinned_response,
    make_put_op,
)
from tests.support.directory_harness import (
    CLIENT,
    MANIFEST,
    N1,
    N2,
    OTHER_MANIFEST,
    DirectoryHarness,
    group_id_of,
)
from tests.support.node_harness import NodeHarness, make_copy_id

PUT = make_put_op("g")
GROUP = PUT.spec.group


@pytest.mark.parametrize("fault", [Fault.UNKNOWN_LOST, Fault.UNKNOWN_DONE])
def test_directory_restarts_after_crash_while_claiming_term(fault: Fault) -> None:
    """A directory that crashes just after claiming a term at the store leaves no record of it.

    If the next directory chose the same term, the earlier claim would fence it off.
    """
    cluster = EmbeddedCluster(EmbeddedConfig())
    cluster.settle()
    cluster.crash_directory()
    cluster.store.inject(fault)
    with pytest.raises(TermEnded):
        cluster.start_directory()
    cluster.crash_directory()
    cluster.start_directory()
    assert cluster.state.meta.term == cluster.store.term == 3
    cluster.advance(5_000)
    cluster.check()
    assert cluster.findings() == []


def test_client_waiting_for_replaced_copy_learns_that_it_is_gone() -> None:
    """A node whose lease has expired seals a copy, but another writer has rewritten the group.

    The first writer must not receive "readable", because the group has the other writer's data.
    """
    world = DirectoryHarness(N1, N2)
    old = world.create("A", N1).copy
    world.step(commands.Await(CLIENT, "old", "readable", group_id_of("A"), old, timeout_ms=60_000))
    world.expire_node_lease(N1)
    new = world.create("A", N2).copy
    world.step(commands.Await(CLIENT, "late", "readable", group_id_of("A"), old, timeout_ms=60_000))
    assert [reply.message.answer.outcome for reply in world.ready.reply] == ["gone"]
    world.step(commands.Await(CLIENT, "new", "readable", group_id_of("A"), new, timeout_ms=60_000))
    assert world.ready.reply == ()
    world.send_node_report(N1, Sealed(old, MANIFEST))
    world.report_write_verified(new, OTHER_MANIFEST)
    assert world.is_in_state("A", State.LOCAL)
    assert [(reply.message.token, reply.message.answer.outcome) for reply in world.ready.reply] == [
        ("new", "readable")
    ]


def acquire_pin(script: ClientHarness, *, call: str = "get") -> HoldId:
    """Pin the group through a client call, and return the hold that the caller receives."""
    script.call(call, Do(commands.Pin(GROUP, request="r")))
    command = script.take_command(commands.Pin)
    script.answer_command(command, make_pinned_response(command, PUT))
    return make_hold_id(command)


def answer_keep_alive(script: ClientHarness, *lost: HoldId) -> None:
    """Respond to the client's `KeepAlive`, reporting the given holds as lost."""
    keep_alive = script.take_message(commands.KeepAlive)
    script.answer_query(keep_alive.token, answers.KeptAlive(keep_alive.session, 9_000, lost))


def make_client_with_session(**changes: object) -> ClientHarness:
    """Return a scripted client that has an open session."""
    script = ClientHarness(**changes)
    script.call("first", Do(commands.Evict(GROUP)))
    script.open_session()
    script.refuse_command(script.take_command(commands.Evict), "UnknownGroup")
    return script


def test_client_releases_hold_reported_as_lost() -> None:
    """The directory keeps a lost hold's record until the client releases it or the session ends."""
    script = make_client_with_session()
    hold = acquire_pin(script)
    script.advance(3_500)
    answer_keep_alive(script, hold)
    release = script.take_command(commands.Unpin)
    assert release.body == commands.Unpin(hold)
    script.refuse_command(release, "HoldLost")
    script.call("late", Do(commands.Unpin(hold)))
    assert script.failure_reason("late") == "HoldLost"
    assert script.has_no_sent_message(commands.Unpin)
    assert not script.client.state.holds


def test_session_end_clears_hold_whose_loss_overtook_its_grant() -> None:
    script = make_client_with_session()
    script.call("pin", Do(commands.Pin(GROUP)), 60_000)
    command = script.take_command(commands.Pin)
    script.advance(3_500)
    answer_keep_alive(script, make_hold_id(command))
    script.answer_command(command, make_pinned_response(command, PUT))
    assert make_hold_id(command) in script.client.state.holds
    script.call("end", Do(commands.Evict(GROUP)))
    script.refuse_command(script.take_command(commands.Evict), "SessionEnded")
    assert not script.client.state.holds


def test_idle_session_still_releases_lost_hold() -> None:
    """A lease renewal that reports a lost hold may arrive after the session has become idle.

    The client must still send the release of that hold.
    """
    script = make_client_with_session()
    hold = acquire_pin(script)
    script.advance(3_500)
    keep_alive = script.take_message(commands.KeepAlive)
    script.now += 7_000
    script.answer_query(keep_alive.token, answers.KeptAlive(keep_alive.session, 9_000, (hold,)))
    assert script.take_command(commands.Unpin).session == 7


def test_get_returns_no_hold_if_its_request_was_released_meanwhile() -> None:
    script = make_client_with_session()
    script.call("get", GetGroup(GROUP, request="r", keep_pin=True))
    command = script.take_command(commands.Pin)
    script.answer_command(command, make_pinned_response(command, PUT))
    read = script.take_message(Read)
    script.call("over", Do(commands.ReleaseRequest("r")))
    release = script.take_command(commands.ReleaseRequest)
    script.answer_command(release, answers.RequestReleased("r", 1, 8))
    script.step(make_blocks(read, PUT))
    result = script.replies["get"].value
    assert isinstance(result, GotGroup)
    assert result.hold is None


def test_release_with_empty_request_id_releases_no_holds() -> None:
    """The directory releases nothing for an empty request name, so the client keeps its holds."""
    script = make_client_with_session()
    script.call("pin", Do(commands.Pin(GROUP)))
    command = script.take_command(commands.Pin)
    script.answer_command(command, make_pinned_response(command, PUT))
    script.call("over", Do(commands.ReleaseRequest("")))
    script.answer_command(
        script.take_command(commands.ReleaseRequest), answers.RequestReleased("", 0, 8)
    )
    assert make_hold_id(command) in script.client.state.holds


def test_late_pin_for_released_request_leaves_no_hold() -> None:
    """A leaked hold would count toward `holds_max`, at which the client refuses all calls."""
    script = make_client_with_session()
    script.call("pin", Do(commands.Pin(GROUP, request="r")))
    script.call("get", GetGroup(GROUP, request="r", keep_pin=True))
    script.call("other", Do(commands.Pin(GROUP, request="s")))
    script.call("over", Do(commands.ReleaseRequest("r")))
    pins = [script.take_command(commands.Pin) for _ in range(3)]
    script.answer_command(
        script.take_command(commands.ReleaseRequest), answers.RequestReleased("r", 2, 8)
    )
    for pin in pins:
        script.answer_command(pin, make_pinned_response(pin, PUT))
    script.step(make_blocks(script.take_message(Read), PUT))
    assert script.replies["get"].value.hold is None
    assert list(script.client.state.holds) == [make_hold_id(pins[2])]


def test_release_request_also_ends_holds_of_previous_process() -> None:
    """A previous process's holds are released even if they have higher sequence numbers."""
    script = ClientHarness(session_name="s")
    script.call("over", Do(commands.ReleaseRequest("r")))
    lines = [
        answers.HoldLine(HoldId(3, 15, ordinal), HoldKind.PIN, NO_COPY, request, "s", GROUP)
        for ordinal, request in enumerate("rq")
    ]
    script.answer_query(
        script.take_message(commands.OpenSession).token,
        answers.SessionOpened(SessionId(7), 9_000, tuple(lines)),
    )
    script.answer_command(
        script.take_command(commands.ReleaseRequest), answers.RequestReleased("r", 1, 8)
    )
    assert list(script.client.state.holds) == [lines[1].hold]


def test_abandoned_named_session_is_closed_before_reuse() -> None:
    """Otherwise the client would resume the session, with holds that it no longer tracks."""
    script = make_client_with_session(session_name="s", background_ms=2_000)
    hold = acquire_pin(script)
    script.call("back", Do(commands.Unpin(hold)), 500)
    script.advance(4_000)
    assert not script.client.state.holds
    close_request = script.take_message(commands.CloseSession)
    # Any message from the directory closes the circuit breaker.
    script.answer_query("unknown", answers.SessionClosed(SessionId(1), 0))
    script.call("next", Do(commands.Evict(GROUP)))
    script.advance(3_000)
    assert script.has_no_sent_message(commands.OpenSession)
    assert not script.has_no_sent_message(commands.CloseSession)
    script.answer_query(close_request.token, answers.SessionClosed(SessionId(7), 1))
    script.take_message(commands.OpenSession)


def test_await_without_copy_id_waits_for_the_group() -> None:
    world = DirectoryHarness(N1, N2)
    copy = world.put("A", N1)
    world.move_and_commit("A", N2)
    for token, wanted, outcome in (("group", NO_COPY, "readable"), ("copy", copy, "gone")):
        world.step(commands.Await(CLIENT, token, "readable", group_id_of("A"), wanted))
        assert [reply.message.answer.outcome for reply in world.ready.reply] == [outcome]


def test_node_does_not_busy_poll_while_retrying_storage_release() -> None:
    """A running retry's scheduled time lies in the past, which must not cause endless ticks."""
    node = NodeHarness()
    node.register()
    node.put(make_copy_id(1), "A")
    node.send_order(orders.Free(make_copy_id(1)))
    node.fail_io(node.oldest_operation(ReleaseInstance))
    assert node.ready.alarm is not None
    node.now = node.ready.alarm
    node.tick()
    slow = node.oldest_operation(ReleaseInstance)
    assert node.ready.alarm > node.now
    node.tick(60_000)
    assert node.pending_operations(ReleaseInstance) == [slow]
    assert node.ready.alarm > node.now
    node.complete_io(slow)
    assert Freed(make_copy_id(1)) in node.items_reported_to_directory()
