"""The last phase of a put with `copies` above 1.

The client requests replicas until the directory confirms that enough copies are readable.
"""

from __future__ import annotations

from typing import Final

from pinfold.core import answers
from pinfold.core.client.call_lifecycle import (
    REPLICATING_MAX,
    extract_refusal,
    fail_call,
    finish_call,
    long_poll_for_copy_condition,
    pause_call,
    release_call_resources,
)
from pinfold.core.client.calls import Done, PutGroup
from pinfold.core.client.rpc import Completion, StepContext
from pinfold.core.client.sequencing import queue_command
from pinfold.core.client.session import can_restart_call
from pinfold.core.client.state import CallRecord
from pinfold.core.commands import Replicate
from pinfold.core.evolve import evolve
from pinfold.core.ids import COPIES_MAX, NodeName
from pinfold.core.waits import WaitCondition, WaitOutcome

TEMPORARY_REASONS: Final = frozenset({"NoSpace", "MoveInProgress"})
FAILURE_DETAILS: Final = {
    "AlreadyThere": "the directory must be upgraded first",
    "UnknownGroup": "it was evicted or lost in the meantime",
}


def start_replication(ctx: StepContext, record: CallRecord, stored: Done) -> None:
    """Start replicating a group whose first copy has become readable.

    A later failure leaves that copy in the cache, and releases the caller's pin.
    """
    ctx.update_call(
        release_call_resources(ctx, record),
        step="await copies",
        stored=stored,
        hold=stored.value.hold,
        unsure=True,
        waits=0,
        attempt=0,
    )
    ctx.state.replicating[record.call] = None
    if len(ctx.state.replicating) <= REPLICATING_MAX:
        request_replica(ctx, record)


def request_replica(ctx: StepContext, record: CallRecord) -> None:
    op = record.op
    assert isinstance(op, PutGroup)
    ctx.update_call(record, step="replicate", sleep_until=0)
    queue_command(
        ctx, record.call, "replicate", Replicate(op.spec.group, NodeName(""), copies=op.copies)
    )


def on_completion(
    ctx: StepContext, record: CallRecord, stored: Done, completion: Completion
) -> None:
    answer = completion.answer
    if completion.slot == "admitted":
        if record.step == "await copies":
            request_replica(ctx, record)
    elif isinstance(answer, answers.ReplicaAccepted) and answer.enough:
        finish_call(ctx, ctx.update_call(record, hold=None), stored)
    elif isinstance(answer, answers.ReplicaAccepted):
        long_poll_for_copy_condition(ctx, record, WaitCondition.READABLE, answer.group, answer.copy)
    elif isinstance(answer, answers.Awaited):
        # A node above its high watermark may evict each new replica at once, so pace the surplus.
        if answer.outcome == WaitOutcome.GONE or record.attempt >= COPIES_MAX:
            pause_call(ctx, record)
        else:
            attempt = record.attempt + (answer.outcome == WaitOutcome.READABLE)
            request_replica(ctx, ctx.update_call(record, attempt=attempt))
    else:
        refusal = extract_refusal(answer)
        cause = FAILURE_DETAILS.get(refusal.reason, refusal.detail)
        reported = evolve(refusal, detail=f"the group was stored, but not all its copies: {cause}")
        if refusal.reason in TEMPORARY_REASONS or (
            can_restart_call(refusal) and stored.value.hold is None
        ):
            pause_call(ctx, record, refusal.retry_after_ms, reported)
        else:
            fail_call(ctx, record, reported)
