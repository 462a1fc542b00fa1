"""Steps common to all calls: finishing, failing, releasing resources, pausing and long-polling."""

from __future__ import annotations

from itertools import islice
from typing import Any, Final

from pinfold.core import answers as a
from pinfold.core import commands as c
from pinfold.core import requests as r
from pinfold.core.client import rpc
from pinfold.core.client.calls import AskNode, CallId, Done, Failed, GetGroup, ReadRoute
from pinfold.core.client.holds import abort_write, release
from pinfold.core.client.routes import degrade
from pinfold.core.client.rpc import DIRECTORY, Turn
from pinfold.core.client.sequencing import leave, unqueue, will_happen
from pinfold.core.client.state import CallRecord
from pinfold.core.errors import Refusal
from pinfold.core.ids import CopyId, GroupId, Peer, State, why_unreadable

NOWHERE = Peer("")
REPLICATING_MAX = 32
"""Maximum puts that request replicas at once.

Below `node.jobs_max`, beyond which a node fails transfers.
"""

WAIT_DESCRIPTIONS: Final = {
    "start": "earlier transfers to the node to finish",
    "seek": "the directory to locate the group",
    "pin": "the directory to pin the group",
    "bring": "the group to be loaded from its shared store",
    "read": "{node} to send the data",
    "create": "the directory to reserve space for the group",
    "write": "{node} to acknowledge the data",
    "end": "{node} to verify the written data",
    "join": "another write of the same group to finish",
    "await": "the directory to report that the group is ready to read",
    "await copies": "earlier puts to finish creating their replicas",
    "replicate": "the group's replicas to be created",
    "pause": "a retry after a failed attempt",
    "do": "the directory to confirm the command",
    "ask": "the directory to answer the query",
    "close": "the directory to close the session",
}
"""What a call is waiting for in each `CallRecord.step`, worded for error messages."""


def describe_wait(record: CallRecord) -> str:
    """Describe what a call is waiting for, to follow "waiting for" in an error message."""
    node = "the node" if record.route is None else f"node {record.route.node}"
    wait = WAIT_DESCRIPTIONS.get(record.step, "a response").format(node=node)
    return f"a response from {record.op.target}" if isinstance(record.op, AskNode) else wait


def let_go(turn: Turn, record: CallRecord) -> CallRecord:
    """Release everything that a call owns or waits for.

    That is its exchanges, queue position, sequence number, unfinished write and hold.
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
    """Remove a call and send its only response (ANSWER-1)."""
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
    """Fail a call, applying the configured degradation mode.

    If `definite` is None, the refusal's reason decides whether the call certainly had no effect.
    """
    if definite is None:
        definite = refusal.info.definite
    finish(turn, record, failure(turn, record.op, refusal, definite and not record.unsure))


def failure(turn: Turn, op: Any, refusal: Refusal, definite: bool) -> Failed:
    return degrade(turn.config.degradation, refusal, definite, isinstance(op, GetGroup | ReadRoute))


def expire(turn: Turn, record: CallRecord) -> None:
    """Fail a call whose deadline has passed.

    The failure is definite if the call has no command or write that could still take effect.
    """
    was_throttled = record.put_off is not None and record.put_off.reason == "RateLimited"
    if (
        (record.step == "pause" or was_throttled)
        and record.put_off is not None
        and not will_happen(turn, record)
    ):
        give_up(turn, record, record.put_off, definite=True)
        return
    detail = f"timed out waiting for {describe_wait(record)}"
    if not turn.state.term:
        detail = f"no response was ever received from {', '.join(turn.config.directories)}"
    give_up(turn, record, Refusal("DeadlineReached", detail), not will_happen(turn, record))


def cancel(turn: Turn, call: CallId) -> None:
    """Cancel a call at the caller's request.

    The caller gets its response immediately, and any effects are undone in the background.
    """
    record = turn.state.calls.get(call)
    if record is None:
        return  # the call has already been answered
    if will_happen(turn, record):
        refusal = Refusal(
            "DeadlineReached",
            f"cancelled while waiting for {describe_wait(record)}; the call may have taken effect",
        )
        finish(turn, record, Failed(refusal, definite=False))
    else:
        finish(turn, record, Failed(Refusal("Cancelled"), definite=True))


def sleep(turn: Turn, record: CallRecord, after_ms: int = 0, why: Refusal | None = None) -> None:
    """Pause a call for at least `after_ms`, with exponential backoff over consecutive pauses.

    If the deadline passes first, the call fails with `refusal`.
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
    """Long-poll the directory until the condition `want` holds for a copy.

    Each poll lasts at most `await_slice_ms`, which bounds the delay caused by a lost response. If
    the directory has promised a notification under the token `promise`, poll only after `after_ms`.
    """
    slice_ms = max(1, min(turn.config.await_slice_ms, record.deadline - turn.now))
    message = c.Await(
        turn.config.client, promise or turn.token(), want, group, copy, timeout_ms=slice_ms
    )
    turn.update(record, promise=message.token)
    rpc.ask(turn, record.call, "await", DIRECTORY, message, extra_ms=slice_ms, after_ms=after_ms)


def stall(turn: Turn, record: CallRecord, node: Peer) -> None:
    """Queue a call until fewer bytes are in flight to and from `node`."""
    turn.update(record, stalled=node)
    turn.state.stalled.setdefault(node, {})[record.call] = None


def unstall(turn: Turn, record: CallRecord) -> CallRecord:
    """Remove a call from its node's flow control queue."""
    waiting = turn.state.stalled[record.stalled]
    del waiting[record.call]
    if not waiting:
        del turn.state.stalled[record.stalled]
    return turn.update(record, stalled=NOWHERE)


def refusal_of(answer: Any) -> Refusal:
    """Return the refusal in a response. An unexpected response becomes `BadRequest`."""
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
