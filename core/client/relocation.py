"""The part of a put that finds its group only on nodes that this client cannot reach.

    Exists --> replicate to a reachable node --readable--> create again, which finds the replica
                        '--the transfer fails--> evict --> create again, which writes the group

These are ordinary commands, so the tenant's permissions and limits, and all holds, apply. A put
evicts only what it writes again. Otherwise it ends like any put of an existing group.
"""

from __future__ import annotations

from typing import Final

from pinfold.core import answers
from pinfold.core.client.call_lifecycle import (
    long_poll_for_copy_condition,
    pause_call,
    release_call_resources,
)
from pinfold.core.client.calls import PutGroup
from pinfold.core.client.replica_choice import is_out_of_reach
from pinfold.core.client.rpc import Completion, StepContext
from pinfold.core.client.sequencing import queue_command
from pinfold.core.client.state import CallRecord
from pinfold.core.commands import Evict, Replicate
from pinfold.core.ids import NodeName
from pinfold.core.waits import WaitCondition, WaitOutcome

TRANSFER_MS: Final = 2_000
"""The longest time that the replica may take."""
TRIES_MAX: Final = 5


def _compute_spare_ms(ctx: StepContext, record: CallRecord) -> int:
    return (record.started + record.deadline) // 2 - ctx.now


def try_relocate(ctx: StepContext, record: CallRecord, route: answers.Route) -> bool:
    """Start the relocation if it is needed. A put gives up early enough to succeed without it."""
    if isinstance(record.op, PutGroup) and record.op.begun is not None:
        return False  # a seal has no blocks to write, if its next `Create` should start a write
    spare_ms = _compute_spare_ms(ctx, record)
    if not is_out_of_reach(ctx, route) or record.waits >= TRIES_MAX or spare_ms <= 0:
        return False
    ctx.update_call(release_call_resources(ctx, record), step="relocate", route=route)
    body = Replicate(route.group, NodeName(""), min(TRANSFER_MS, spare_ms))
    queue_command(ctx, record.call, "relocate", body)
    return True


def _must_keep_group(answer: object) -> bool:
    """Whether the directory has refused an eviction that would remove more than this put writes."""
    return isinstance(answer, answers.Refused) and answer.refusal.reason == "LastReadable"


def advance_relocation(ctx: StepContext, record: CallRecord, completion: Completion) -> bool:
    """Handle a response, and return whether the put must create its group again now."""
    answer = completion.answer
    route = record.route
    assert route is not None
    outcome = answer.outcome if isinstance(answer, answers.Awaited) else ""
    if isinstance(answer, answers.ReplicaAccepted) or outcome == WaitOutcome.TIMEOUT:
        copy = (completion.message if outcome else completion.answer).copy
        long_poll_for_copy_condition(ctx, record, WaitCondition.READABLE, route.group, copy)
    elif _must_keep_group(answer):
        record.waits = TRIES_MAX
        return True
    elif outcome == WaitOutcome.GONE:
        # The epoch protects a group that another put has written again in the meantime.
        record.unsure = True
        eviction = Evict(route.group, route.epoch, for_rewrite=True)
        queue_command(ctx, record.call, "relocate", eviction)
    elif (
        isinstance(answer, answers.Refused)
        and _compute_spare_ms(ctx, record) > ctx.config.backoff_ms << record.waits
    ):
        pause_call(ctx, record)
    else:
        record.waits += 1
        return True
    return False
