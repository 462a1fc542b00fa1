"""Steps that calls share: how one ends, lets go, pauses, waits at the directory."""

from __future__ import annotations

from itertools import islice
from typing import Any

from pinfold.core import answers as a
from pinfold.core import commands as c
from pinfold.core import requests as r
from pinfold.core.client import rpc
from pinfold.core.client.calls import CallId, Done, Failed, GetGroup, ReadRoute
from pinfold.core.client.holds import abort_write, release
from pinfold.core.client.routes import degrade
from pinfold.core.client.rpc import DIRECTORY, Turn
from pinfold.core.client.sequencing import leave, unqueue, will_happen
from pinfold.core.client.state import CallRecord
from pinfold.core.errors import Refusal
from pinfold.core.ids import CopyId, GroupId, Peer, State, why_unreadable

NOWHERE = Peer("")
REPLICATING_MAX = 32
"""Below `node.jobs_max`, beyond which a node fails transfers."""


def let_go(turn: Turn, record: CallRecord) -> CallRecord:
    """Give back all that the call has and waits for: exchanges, its place in the queue, its number,
    its write, its hold.
    """
    for token in record.tokens:
        rpc.drop(turn, turn.state.exchanges[token])
    if record.queued:
        unqueue(turn, record.call)
    if record.stalled:
        record = unstall(turn, record)
    if record.sequence:
        leave(turn, record.sequence, record.call)
    if record.writing is not None and record.copy is not None:
        abort_write(turn, record.writing, record.copy)
    if record.hold is not None:
        release(turn, record.hold)
    record.tokens = record.parts = ()
    record.sought = record.promise = ""
    record.writing = record.copy = record.hold = None
    record.queued, record.sequence, record.sleep_until = False, 0, 0
    return record


def finish(turn: Turn, record: CallRecord, outcome: Done | Failed) -> None:
    """The call's one answer (ANSWER-1)."""
    let_go(turn, record)
    del turn.state.calls[record.call]
    if record.stored is not None:
        del turn.state.replicating[record.call]
        for call in islice(turn.state.replicating, REPLICATING_MAX - 1, REPLICATING_MAX):
            turn.news.append(rpc.News(call, "admitted", None))
    turn.reply(record.call, outcome)
    if isinstance(outcome, Failed):
        turn.count(f"failed.{outcome.refusal.reason}")


def give_up(turn: Turn, record: CallRecord, refusal: Refusal, definite: bool | None = None) -> None:
    """End the call with a failure, as the configured degradation has it."""
    if definite is None:
        definite = refusal.info.definite
    finish(turn, record, failure(turn, record.op, refusal, definite and not record.unsure))


def failure(turn: Turn, op: Any, refusal: Refusal, definite: bool) -> Failed:
    return degrade(turn.config.degradation, refusal, definite, isinstance(op, GetGroup | ReadRoute))


def expire(turn: Turn, record: CallRecord) -> None:
    """The deadline. If no number is out, and no write, surely nothing has happened."""
    was_throttled = record.put_off is not None and record.put_off.reason == "RateLimited"
    if (
        (record.step == "pause" or was_throttled)
        and record.put_off is not None
        and not will_happen(turn, record)
    ):
        give_up(turn, record, record.put_off, definite=True)
        return
    detail = f"timed out in step {record.step}"
    if not turn.state.term:
        detail = f"no response was ever received from {', '.join(turn.config.directories)}"
    give_up(turn, record, Refusal("DeadlineReached", detail), not will_happen(turn, record))


def cancel(turn: Turn, call: CallId) -> None:
    """The caller has lost interest.

    It is told at once; what may have happened is undone in the background.
    """
    record = turn.state.calls.get(call)
    if record is None:
        return  # its answer is on the way
    if will_happen(turn, record):
        refusal = Refusal(
            "DeadlineReached",
            f"cancelled by the caller in step {record.step}; it may have taken effect",
        )
        finish(turn, record, Failed(refusal, definite=False))
    else:
        finish(turn, record, Failed(Refusal("Cancelled"), definite=True))


def sleep(turn: Turn, record: CallRecord, after_ms: int = 0, why: Refusal | None = None) -> None:
    """Pause at least `after_ms`; pauses in a row grow.

    If the deadline comes first, the caller is told `why`.
    """
    until = turn.now + max(after_ms, turn.backoff(record.waits))
    turn.update(record, step="pause", waits=record.waits + 1, sleep_until=until, put_off=why)
    turn.wake(until)


def await_end(
    turn: Turn,
    record: CallRecord,
    want: str,
    group: GroupId,
    copy: CopyId,
    *,
    promise: str = "",
    after_ms: int = 0,
) -> None:
    """Ask the directory to tell when; in slices, so that a lost answer costs one slice at most.

    If it has promised to tell under the token `promise`, ask only after `after_ms`.
    """
    slice_ms = max(1, min(turn.config.await_slice_ms, record.deadline - turn.now))
    message = c.Await(
        turn.config.client, promise or turn.token(), want, group, copy, timeout_ms=slice_ms
    )
    turn.update(record, promise=message.token)
    rpc.ask(turn, record.call, "await", DIRECTORY, message, extra_ms=slice_ms, after_ms=after_ms)


def stall(turn: Turn, record: CallRecord, node: Peer) -> None:
    """Enough is under way to or from this node."""
    turn.update(record, stalled=node)
    turn.state.stalled.setdefault(node, {})[record.call] = None


def unstall(turn: Turn, record: CallRecord) -> CallRecord:
    """It does not wait for that any more."""
    waiting = turn.state.stalled[record.stalled]
    del waiting[record.call]
    if not waiting:
        del turn.state.stalled[record.stalled]
    return turn.update(record, stalled=NOWHERE)


def refusal_of(answer: Any) -> Refusal:
    """The refusal in an answer; an answer that makes no sense here is one, too."""
    if isinstance(answer, Refusal):
        return answer
    if isinstance(answer, a.Refused | r.NodeRefused):
        return answer.refusal
    if isinstance(answer, a.Missing):
        if answer.state < 0:
            return Refusal("UnknownGroup", check="known")
        if answer.state == State.WRITING:
            return Refusal("NotSealed", check="readable")
        return Refusal(
            "Unreadable", why_unreadable(State(answer.state), answer.reason), check="readable"
        )
    return Refusal("BadRequest", f"unexpected response: {type(answer).__name__}")
