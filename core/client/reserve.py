"""`ReserveGroup`: become a group's only writer on a given node, to fill the group in place.

The directory treats `Create.node` as a preference. A copy that it places elsewhere is aborted.
"""

from __future__ import annotations

from typing import cast

from pinfold.core import answers
from pinfold.core.client import put
from pinfold.core.client.call_lifecycle import fail_call, long_poll_for_copy_condition, pause_call
from pinfold.core.client.calls import ReserveGroup
from pinfold.core.client.holds import release_holds_and_writes_of_ended_call
from pinfold.core.client.rpc import Completion, StepContext
from pinfold.core.client.state import CallRecord
from pinfold.core.errors import Refusal
from pinfold.core.waits import WaitCondition


def on_completion(ctx: StepContext, record: CallRecord, completion: Completion) -> None:
    op = cast(ReserveGroup, record.op)
    answer = completion.answer
    if isinstance(answer, answers.Exists):
        release_holds_and_writes_of_ended_call(ctx, answer)
        cached = Refusal("AlreadyThere", "the group is already cached: pin it instead")
        fail_call(ctx, record, cached)
    elif isinstance(answer, answers.Created) and answer.node != op.node:
        release_holds_and_writes_of_ended_call(ctx, answer)
        # Also without `wait`, because the next reservation would take it for another's write.
        full = Refusal("NoSpace", f"{op.node} is unavailable or full: release pins and views")
        _await_end_of_write(ctx, record, answer, full)
    elif isinstance(answer, answers.Joined):
        busy = Refusal("NotSealed", "another write of the group is in progress")
        if op.wait:
            _await_end_of_write(ctx, record, answer, busy)
        else:
            fail_call(ctx, record, busy)
    elif isinstance(answer, answers.Awaited):
        assert record.put_off is not None
        _retry_or_fail(ctx, record, record.put_off)
    elif isinstance(answer, answers.Refused) and answer.refusal.reason in put.TEMPORARY_REASONS:
        _retry_or_fail(ctx, record, answer.refusal)
    else:
        put.on_completion(ctx, record, completion)


def _await_end_of_write(
    ctx: StepContext, record: CallRecord, write: answers.Created | answers.Joined, refusal: Refusal
) -> None:
    ctx.update_call(record, step="reserve", put_off=refusal)
    long_poll_for_copy_condition(ctx, record, WaitCondition.READABLE, write.group, write.copy)


def _retry_or_fail(ctx: StepContext, record: CallRecord, refusal: Refusal) -> None:
    if not cast(ReserveGroup, record.op).wait:
        fail_call(ctx, record, refusal)
    elif refusal.reason == "NotSealed":  # the poll has done the waiting
        put.queue_create_command(ctx, record)
    else:
        pause_call(ctx, record, refusal.retry_after_ms, refusal)
