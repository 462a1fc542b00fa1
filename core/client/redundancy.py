"""The last phase of a put with `copies` above 1.

The client requests replicas until the directory confirms that enough copies are readable.
"""

from __future__ import annotations

from typing import Final

from pinfold.core import answers as a
from pinfold.core.client.call_lifecycle import (
    REPLICATING_MAX,
    await_end,
    finish,
    give_up,
    let_go,
    refusal_of,
    sleep,
)
from pinfold.core.client.calls import Done, PutGroup
from pinfold.core.client.rpc import News, Turn
from pinfold.core.client.sequencing import submit
from pinfold.core.client.session import goes_on
from pinfold.core.client.state import CallRecord
from pinfold.core.commands import Replicate
from pinfold.core.evolve import evolve
from pinfold.core.ids import NodeName

TEMPORARY: Final = frozenset({"NoSpace", "MoveInProgress"})
CAUSES: Final = {
    "AlreadyThere": "the directory must be upgraded first",
    "UnknownGroup": "it was evicted or lost in the meantime",
}


def start(turn: Turn, record: CallRecord, stored: Done) -> None:
    """Start replicating a group whose first copy has become readable.

    A later failure leaves that copy in the cache, and releases the caller's pin.
    """
    turn.update(
        let_go(turn, record),
        step="await copies",
        stored=stored,
        hold=stored.value.hold,
        unsure=True,
        waits=0,
    )
    turn.state.replicating[record.call] = None
    if len(turn.state.replicating) <= REPLICATING_MAX:
        request(turn, record)


def request(turn: Turn, record: CallRecord) -> None:
    op = record.op
    assert isinstance(op, PutGroup)
    turn.update(record, step="replicate", sleep_until=0)
    submit(turn, record.call, "replicate", Replicate(op.spec.group, NodeName(""), copies=op.copies))


def hear(turn: Turn, record: CallRecord, stored: Done, news: News) -> None:
    answer = news.answer
    if news.slot == "admitted":
        if record.step == "await copies":
            request(turn, record)
    elif isinstance(answer, a.ReplicaAccepted) and answer.enough:
        finish(turn, turn.update(record, hold=None), stored)
    elif isinstance(answer, a.ReplicaAccepted):
        await_end(turn, record, "readable", answer.group, answer.copy)
    elif isinstance(answer, a.Awaited):
        (sleep if answer.outcome == "gone" else request)(turn, record)
    else:
        refusal = refusal_of(answer)
        why = CAUSES.get(refusal.reason, refusal.detail)
        told = evolve(refusal, detail=f"the group was stored, but not all its copies: {why}")
        if refusal.reason in TEMPORARY or (goes_on(refusal) and record.hold is None):
            sleep(turn, record, refusal.retry_after_ms, told)
        else:
            give_up(turn, record, told)
