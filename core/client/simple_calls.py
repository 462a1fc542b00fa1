"""Single-request calls: `Do`, `Ask`, `AskNode` and `CloseSessionOp`."""

from __future__ import annotations

from pinfold.core import answers as a
from pinfold.core import commands as c
from pinfold.core import requests as r
from pinfold.core.client import rpc, sequencing
from pinfold.core.client.call_lifecycle import finish, give_up, refusal_of
from pinfold.core.client.calls import Ask, AskNode, CloseSessionOp, Do, Done
from pinfold.core.client.rpc import DIRECTORY, News, Turn
from pinfold.core.client.session import CLOSED, abandon_session, session_over
from pinfold.core.client.state import CallRecord, SessionPhase
from pinfold.core.errors import Refusal
from pinfold.core.evolve import evolve
from pinfold.core.ids import SessionId


def start(turn: Turn, record: CallRecord) -> None:
    op = record.op
    if isinstance(op, Do):
        items = op.body.items if isinstance(op.body, c.Batch) else (op.body,)
        if not items or any(isinstance(item, c.Cancel) for item in items):
            give_up(
                turn,
                record,
                Refusal(
                    "BadRequest",
                    "a batch must not be empty, and Cancel is reserved for internal use",
                ),
            )
        elif _was_lost(turn, op.body):
            give_up(turn, record, Refusal("HoldLost", "reported by a session keepalive"))
        else:
            sequencing.submit(turn, turn.update(record, step="do").call, "do", op.body)
    elif isinstance(op, Ask):
        _ask(turn, turn.update(record, step="ask"), op.query)
    elif isinstance(op, AskNode):
        record = turn.update(record, step="ask")
        message = evolve(op.request, client=turn.config.client, token=turn.token())
        rpc.ask(turn, record.call, "ask", op.target, message)
    else:
        assert isinstance(op, CloseSessionOp)
        _close(turn, record)


def _was_lost(turn: Turn, body: c.Body | c.Batch) -> bool:
    """Whether `body` releases a lost hold of this session, which the client has already
    released.
    """
    if not isinstance(body, c.Unpin | c.Unref) or body.hold in turn.state.holds:
        return False
    return body.hold.session == turn.state.session.id and body.hold in turn.state.lost_holds


def _ask(turn: Turn, record: CallRecord, query: c.Query) -> None:
    config = turn.config
    if isinstance(query, c.Await):
        slice_ms = min(config.await_slice_ms, _await_until(turn, record, query) - turn.now)
        query = evolve(query, client=config.client, token=turn.token(), timeout_ms=max(1, slice_ms))
        rpc.ask(turn, record.call, "await", DIRECTORY, query, extra_ms=query.timeout_ms)
        return
    query = evolve(query, client=config.client, token=turn.token())
    if isinstance(query, c.Explain) and query.session == 0:
        query = evolve(query, session=turn.state.session.id)
    rpc.ask(turn, record.call, "ask", DIRECTORY, query)


def _await_until(turn: Turn, record: CallRecord, query: c.Await) -> int:
    """Return the time at which an `Await` call ends with the outcome `timeout`.

    If the query has no timeout, this is early enough for the response to beat the call's deadline.
    """
    most = record.deadline - record.started
    return record.started + (
        query.timeout_ms or most - max(most // 10, min(turn.config.attempt_ms, most // 2))
    )


def _close(turn: Turn, record: CallRecord) -> None:
    session = turn.state.session
    if session.phase is not SessionPhase.OPEN:
        # A session that is still opening has no holds, and will end when its lease expires.
        session_over(turn, CLOSED)
        finish(turn, record, Done(a.SessionClosed(SessionId(0), 0)))
        return
    turn.state.session = evolve(session, phase=SessionPhase.CLOSING)
    record = turn.update(record, step="close", unsure=True)
    assert isinstance(record.op, CloseSessionOp)
    message = c.CloseSession(turn.config.client, turn.token(), session.id, record.op.everything)
    rpc.ask(turn, record.call, "close", DIRECTORY, message)


def hear(turn: Turn, record: CallRecord, news: News) -> None:
    """Finish a single-request call with its response, or poll again for an `Await`."""
    op, answer = record.op, news.answer
    if isinstance(op, CloseSessionOp):
        _closed(turn, record, news)
    elif isinstance(answer, Refusal | a.Refused | r.NodeRefused):
        give_up(turn, record, refusal_of(answer), news.definite)
    elif isinstance(op, Ask) and isinstance(op.query, c.Await) and isinstance(answer, a.Awaited):
        if answer.outcome == "timeout" and turn.now < _await_until(turn, record, op.query):
            _ask(turn, record, op.query)
        else:
            finish(turn, record, Done(answer, news.term, news.revision))
    else:
        finish(turn, record, Done(answer, news.term, news.revision))


def _closed(turn: Turn, record: CallRecord, news: News) -> None:
    answer = news.answer
    session = turn.state.session.id
    if isinstance(answer, a.SessionClosed):
        session_over(turn, CLOSED)
        finish(turn, record, Done(answer, news.term, news.revision))
    elif refusal_of(answer).reason == "SessionEnded":
        session_over(turn, refusal_of(answer))
        finish(turn, record, Done(a.SessionClosed(session, 0), news.term, news.revision))
    else:
        record = turn.update(record, unsure=False)
        end_closing(turn)
        give_up(turn, record, refusal_of(answer), news.definite)


def end_closing(turn: Turn) -> None:
    """Abandon the session after a close that failed or was not answered in time.

    At the directory, the session ends at the latest when its lease expires.
    """
    if turn.state.session.phase is SessionPhase.CLOSING:
        abandon_session(turn)
