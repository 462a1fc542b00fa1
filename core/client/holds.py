"""Matches responses to commands, and tracks the holds that this client must release (HOLD-1)."""

from __future__ import annotations

from typing import Final

from pinfold.core import answers, commands
from pinfold.core.client import rpc
from pinfold.core.client.routes import update_route_cache
from pinfold.core.client.rpc import StepContext
from pinfold.core.client.state import BACKGROUND, HoldInfo, PendingCommand
from pinfold.core.command_table import get_command_entry
from pinfold.core.evolve import evolve
from pinfold.core.ids import CopyId, HoldId, HoldKind, Peer
from pinfold.core.requests import AbortWrite


def is_valid_response(
    pending: PendingCommand, answer: answers.ItemAnswer | answers.BatchAnswer
) -> bool:
    """Whether `answer` is a possible response to the pending command.

    If not, the responding directory is not the one that opened this session.
    """
    if isinstance(answer, answers.CommandCancelled):
        return pending.cancelled
    if isinstance(pending.body, commands.Batch):
        if not isinstance(answer, answers.BatchAnswer) or len(answer.items) != len(
            pending.body.items
        ):
            return False
        return all(map(_is_valid_item_response, pending.body.items, answer.items))
    return not isinstance(answer, answers.BatchAnswer) and _is_valid_item_response(
        pending.body, answer
    )


def _is_valid_item_response(body: commands.Body, answer: answers.ItemAnswer) -> bool:
    if isinstance(answer, answers.Refused):
        return True
    if not isinstance(answer, get_command_entry(body).responses):
        return False
    if isinstance(answer, answers.PrefixPinned):
        groups = tuple(route.group for route in answer.routes)
        assert isinstance(body, commands.PinPrefix)
        return (
            body.groups[: len(groups)] == groups if body.prefix else set(groups) <= set(body.groups)
        )
    for name in ("group", "hold", "request", "node"):
        requested = (
            body.spec.group
            if name == "group" and isinstance(body, commands.Create)
            else getattr(body, name, None)
        )
        returned = getattr(answer, name, None)
        # In a `Create`, these fields are preferences, so the response may differ.
        is_preference = isinstance(body, commands.Create) and name in ("node", "request")
        if (
            not is_preference
            and requested is not None
            and returned is not None
            and requested != returned
        ):
            return False
    return True


def pair_commands_with_responses(
    body: commands.Body | commands.Batch, answer: answers.ItemAnswer | answers.BatchAnswer
) -> list[tuple[commands.Body, answers.ItemAnswer]]:
    """Pair each command with its response.

    If a batch was refused as a whole, each item is paired with that refusal.
    """
    if isinstance(body, commands.Batch):
        if isinstance(answer, answers.BatchAnswer):
            return list(zip(body.items, answer.items, strict=True))
        return [(item, answer) for item in body.items]
    return [] if isinstance(answer, answers.BatchAnswer) else [(body, answer)]


def list_granted_holds(answer: answers.ItemAnswer | answers.BatchAnswer) -> list[HoldId]:
    """Return the holds that a response grants."""
    if isinstance(answer, answers.BatchAnswer):
        return [hold for item in answer.items for hold in list_granted_holds(item)]
    if isinstance(answer, answers.PrefixPinned):
        return list(answer.holds)
    if isinstance(answer, answers.Created | answers.Exists | answers.Pinned | answers.Referred):
        return [] if answer.hold is None else [answer.hold]
    return []


_HOLD_ENDED_REASONS: Final = frozenset({"AlreadyDone", "UnknownHold", "HoldLost"})


def apply_command_response(
    ctx: StepContext, pending: PendingCommand, event: answers.Answered
) -> None:
    """Update the client's holds and cached routes from a command's response."""
    holds = ctx.state.holds
    for body, answer in pair_commands_with_responses(pending.body, event.answer):
        kind = HoldKind.REF if isinstance(body, commands.Ref) else HoldKind.PIN
        request = getattr(body, "request", "")
        if request not in pending.released:
            for hold in list_granted_holds(answer):
                holds[hold] = HoldInfo(kind, request)
        if isinstance(body, commands.Unpin | commands.Unref):
            refused = answer.refusal.reason if isinstance(answer, answers.Refused) else ""
            if isinstance(answer, answers.Released) or refused in _HOLD_ENDED_REASONS:
                session, sequence, first = body.hold
                for part in range(getattr(body, "parts", 1)):
                    holds.pop(HoldId(session, sequence, first + part), None)
        elif isinstance(answer, answers.RequestReleased) and answer.request:
            # `ReleaseRequest` releases the holds that earlier commands took under this (non-empty)
            # request ID. Holds inherited from a previous session count as earlier, because their
            # session ID is lower. Of its own batch, only the earlier items are recorded so far.
            current = (ctx.state.session.id, pending.sequence)
            ended = [
                hold_id
                for hold_id, held in holds.items()
                if held.request == answer.request and hold_id[:2] <= current
            ]
            forget_already_ended_holds(ctx, tuple(ended))
            for earlier in [
                other for other in ctx.state.numbers.values() if other.sequence < pending.sequence
            ]:
                released = (*earlier.released, answer.request)
                ctx.state.numbers[earlier.sequence] = evolve(earlier, released=released)
        update_route_cache(ctx, body, answer, event.term)


def get_hold_if_active(ctx: StepContext, hold: HoldId | None) -> HoldId | None:
    """Return `hold` if the client still has it, or None if it was already released or lost."""
    return hold if hold in ctx.state.holds else None


def forget_already_ended_holds(ctx: StepContext, ended: tuple[HoldId, ...]) -> None:
    """Drop holds that have already ended at the directory, without releasing them.

    A call that was using one of them continues without it.
    """
    for hold in ended:
        ctx.state.holds.pop(hold, None)
    for record in [record for record in ctx.state.calls.values() if record.hold in ended]:
        ctx.update_call(record, hold=None)


def release_hold(ctx: StepContext, hold: HoldId) -> None:
    """Release a hold in the background, ahead of all queued commands."""
    held = ctx.state.holds.get(hold)
    if held is not None:
        ctx.state.releases.append(
            commands.Unpin(hold) if held.kind is HoldKind.PIN else commands.Unref(hold)
        )


def release_holds_and_writes_of_ended_call(
    ctx: StepContext, answer: answers.ItemAnswer | answers.BatchAnswer
) -> None:
    """Release the holds and abort the writes that a response grants, because its call has ended."""
    for hold in list_granted_holds(answer):
        release_hold(ctx, hold)
    for item in answer.items if isinstance(answer, answers.BatchAnswer) else (answer,):
        if isinstance(item, answers.Created):
            abort_write(ctx, item.address, item.copy)


def abort_write(ctx: StepContext, node: Peer, copy: CopyId) -> None:
    """Send `AbortWrite` to a node in the background.

    If the message is lost or not sent, the write still ends at its deadline.
    """
    remember_aborted_write(ctx, copy)
    aborts = sum(1 for exchange in ctx.state.exchanges.values() if exchange.slot == "abort")
    if node and aborts < ctx.config.aborts_max:
        message = AbortWrite(ctx.config.client, ctx.new_token(), copy)
        give_up_at = ctx.now + ctx.config.background_ms
        rpc.send_request(ctx, BACKGROUND, "abort", node, message, give_up_at=give_up_at)


def remember_aborted_write(ctx: StepContext, copy: CopyId) -> None:
    ctx.state.aborted_writes = (copy, *ctx.state.aborted_writes)[: ctx.config.aborts_max]


def may_be_own_abandoned_write(ctx: StepContext, write: answers.Joined) -> bool:
    """Whether this client has aborted a write, or may do so once a late response names it."""
    return write.copy in ctx.state.aborted_writes or any(
        item.owner == BACKGROUND
        and isinstance(item.body, commands.Create)
        and write.group in item.body.spec.chunks
        for pending in ctx.state.numbers.values()
        for item in pending.items
    )
