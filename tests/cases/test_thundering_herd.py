"""Thundering herd: many clients that request the same group at once."""

from pinfold.core import commands as commands
from pinfold.core.answers import Awaited, Created, Joined, MoveAccepted, Pinned, Refused, Told
from pinfold.core.ids import SessionId
from tests.cases.helpers import advance_and_complete_frees
from tests.support.directory_harness import (
    CLIENT,
    N1,
    STORE,
    DirectoryHarness,
    group_id_of,
    make_spec,
)

CLIENT_COUNT = 50


def waiter_outcomes(world: DirectoryHarness) -> list[str]:
    """Return the outcomes that waiters received in the last step."""
    responses = [
        reply.message.answer for reply in world.ready.reply if isinstance(reply.message, Told)
    ]
    return [response.outcome for response in responses if isinstance(response, Awaited)]


def create_concurrently(world: DirectoryHarness, name: str) -> tuple[list[SessionId], list[object]]:
    """Send a `Create` for one group from each of `CLIENT_COUNT` sessions.

    Each session that does not become the writer waits for the group to be readable.
    """
    sessions = [world.open_session() for _ in range(CLIENT_COUNT)]
    responses = [
        world.execute(commands.Create(make_spec(name), N1), session) for session in sessions
    ]
    for number, response in enumerate(responses):
        if isinstance(response, Joined):
            world.step(
                commands.Await(
                    CLIENT, f"{name} {number}", "readable", group_id_of(name), timeout_ms=5_000
                )
            )
    return sessions, responses


def test_c83_concurrent_creates_share_one_writer() -> None:
    """vLLM #44294 and #50433.

    Without coalescing, each of many requests for one cold prefix loaded it again. With crude
    coalescing, all requests waited behind one load, even those that could have proceeded, at twelve
    times the latency.

    In pinfold, one of fifty writers is accepted and 49 join. All are notified in the step that
    seals the group, and each takes its own hold. Other groups are not delayed. If the writer gives
    up, the waiters are notified and one of them becomes the writer.

    Source: vllm-project/vllm issue #44294 and #50433. Checks: ANSWER-1, HOLD-1; Writes.
    """
    world = DirectoryHarness(N1, capacity=200, client_sessions_max=1_000)
    sessions, responses = create_concurrently(world, "G")
    created = [response for response in responses if isinstance(response, Created)]
    assert len(created) == 1
    assert sum(isinstance(response, Joined) for response in responses) == CLIENT_COUNT - 1
    other = world.create("H")
    world.step(commands.Await(CLIENT, "H", "readable", group_id_of("H"), timeout_ms=5_000))
    world.report_write_verified(other.copy)
    assert waiter_outcomes(world) == ["readable"]
    world.step(commands.Await(CLIENT, "impatient", "readable", group_id_of("G"), timeout_ms=100))
    world.now += 200
    world.tick()
    assert waiter_outcomes(world) == ["timeout"]
    world.report_write_verified(created[0].copy)
    assert waiter_outcomes(world) == ["readable"] * (CLIENT_COUNT - 1)
    pins = [world.execute(commands.Pin(group_id_of("G")), session) for session in sessions[1:]]
    assert all(isinstance(pin, Pinned) for pin in pins)
    assert world.state.pinned[created[0].copy] == CLIENT_COUNT  # including the writer's own pin

    # The writer dies: the waiters are notified immediately, and one becomes the next writer.
    sessions, responses = create_concurrently(world, "K")
    writer = next(
        session
        for session, response in zip(sessions, responses, strict=True)
        if isinstance(response, Created)
    )
    world.step(commands.CloseSession(CLIENT, "dies", writer))
    assert waiter_outcomes(world) == ["gone"] * (CLIENT_COUNT - 1)
    sessions.remove(writer)
    retries = [world.execute(commands.Create(make_spec("K"), N1), session) for session in sessions]
    assert [type(response) for response in retries] == [Created] + [Joined] * (CLIENT_COUNT - 2)

    # Concurrent loads of a group from the shared store share one move. That move continues even
    # after the session that requested it has closed.
    cold = DirectoryHarness(N1, stores=10)
    cold.put("G")
    cold.move_and_commit("G", STORE)
    advance_and_complete_frees(cold, 3_000)
    first = cold.open_session()
    move_responses = [cold.execute(commands.Move(group_id_of("G"), N1), first)] + [
        cold.execute(commands.Move(group_id_of("G"), N1)) for _ in range(CLIENT_COUNT - 1)
    ]
    assert isinstance(move_responses[0], MoveAccepted)
    assert all(
        isinstance(response, Refused) and response.refusal.reason == "MoveInProgress"
        for response in move_responses[1:]
    )
    for number in range(CLIENT_COUNT):
        cold.step(
            commands.Await(
                CLIENT,
                f"{number}",
                "settled",
                group_id_of("G"),
                move_responses[0].move,
                timeout_ms=5_000,
            )
        )
    cold.send_request(commands.CloseSession(CLIENT, "x", first))
    cold.report_copy_done(move_responses[0].move)
    assert waiter_outcomes(cold) == ["settled"] * CLIENT_COUNT
