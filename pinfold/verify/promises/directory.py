"""The entry point for directory steps, which splits a batch into its single commands."""

from __future__ import annotations

from typing import Any

from pinfold.core import commands
from pinfold.core.answers import Answered, Awaited, Refused
from pinfold.core.directory import machine
from pinfold.core.directory.context import StepContext
from pinfold.core.directory.handlers.admission import place_or_defer_puts
from pinfold.core.directory.state import DirectoryConfig, DirectoryState
from pinfold.core.effects import Ready
from pinfold.core.events import ForTenant, Tick
from pinfold.core.evolve import evolve
from pinfold.core.ids import HoldId
from pinfold.core.orders import Free, FreeObject
from pinfold.verify.promises import changes, eviction, responses
from pinfold.verify.promises.step import Step, require

RECORDS = ("groups", "copies", "holds", "nodes", "purges", "tenants")
SOFT_STATE = ("waiters", "access", "pressure", "quota_pressure", "paced", "tickets", "sought")


def check_directory_step(
    config: DirectoryConfig, before: DirectoryState, after: DirectoryState, event: Any, ready: Ready
) -> None:
    """Raise `InvariantViolation` if the step from `before` to `after` broke a promise."""
    if before.halted:
        return
    tenant, event = (event.tenant, event.event) if type(event) is ForTenant else ("", event)
    step = Step(config, before, after, event, tenant)
    answers = [reply.message for reply in ready.reply if type(reply.message) is Answered]
    is_command = type(event) is commands.Command
    if is_command and after.progress.get(event.session) != before.progress.get(event.session):
        _check_command(step, answers[0].answer)
    elif answers and not is_command:
        # Deferred commands resumed, so their changes cannot be told from those of the event.
        eviction.check_held_groups(step)
        for each in answers:
            deferral = before.deferred[each.session]
            body = next(one.body for one in deferral.commands if one.sequence == each.sequence)
            items = getattr(body, "items", [body]), getattr(each.answer, "items", [each.answer])
            for item, answer in zip(*items, strict=False):
                responses.check_tenant(evolve(step, event=item, tenant=deferral.tenant), answer)
    else:
        _check_changes(step)
        if hasattr(event, "incarnation"):
            node = before.nodes.get(step.event.node)
            is_current = node and node.alive and node.incarnation == step.event.incarnation
            require(is_current or _are_equal(before, after), "FENCE-1", "a stale report counts")
    if isinstance(event, commands.Query):
        require(not ready.persist and _are_equal(before, after), "QUERY-1", "a query wrote")
    for reply in ready.reply:
        if type(reply.message) is not Answered:
            _check_query(step, reply.target, reply.message.token, reply.message.answer)
    responses.check_no_waiter_is_overdue(after)
    if type(event) is Tick:
        eviction.check_tick(step)
    for send in ready.send:
        order = getattr(send.message, "body", None)
        if isinstance(order, Free | FreeObject) and order.copy not in after.group_of:
            changes.check_id_was_issued(after, order.copy.revision)


def _are_equal(left: object, right: object, tables: tuple[str, ...] = RECORDS) -> bool:
    return all(getattr(left, name) == getattr(right, name) for name in tables)


def _check_changes(step: Step) -> None:
    if (
        step.before.meta.revision != step.after.meta.revision
        or step.before.purges != step.after.purges
    ):
        changes.check_records(step)
        eviction.check_held_groups(step)
        eviction.check_victims(step)


def _apply_alone(step: Step, ctx: StepContext, body: Any, hold: HoldId) -> Any:
    """Apply one command to the scratch state in `ctx`. Check its effect, and return its answer."""
    before = ctx.state.copy()
    answer = machine.apply_command(ctx, step.event.session, hold, body)
    ctx.state.meta = evolve(step.after.meta, revision=ctx.revision)
    _check_item(evolve(step, before=before, after=ctx.state), body, answer)
    return answer


def _make_scratch_context(step: Step) -> StepContext:
    revision = step.before.meta.revision
    return StepContext(step.before.copy(), step.config, step.now, revision, step.tenant)


def _check_command(step: Step, answer: Any) -> None:
    """BATCH-1: replay the eviction for waiting puts and then each item, and compare the results."""
    command = step.event
    is_batch = hasattr(answer, "items")
    if not is_batch and not (type(command.body) is commands.Create and command.body.wait):
        _check_item(step, command.body, answer)
        return
    ctx = _make_scratch_context(step)
    body: Any = (place_or_defer_puts(ctx, command) or command).body
    ctx.state.meta = evolve(step.after.meta, revision=ctx.revision)
    _check_changes(evolve(step, after=ctx.state))
    ordinal, alone = 0, []
    for item in body.items if is_batch else [body]:
        alone.append(
            _apply_alone(step, ctx, item, HoldId(command.session, command.sequence, ordinal))
        )
        ordinal += len(item.groups) if type(item) is commands.PinPrefix else 1
    require(
        alone == list(answer.items if is_batch else [answer]) and _are_equal(ctx.state, step.after),
        "BATCH-1",
        "a batch differs from its single commands",
    )


def _check_item(step: Step, body: Any, answer: Any) -> None:
    step = evolve(step, event=body, session=step.event.session)
    # Two refusals have an effect: one acknowledges a loss, the other drops automatic replicas.
    if type(answer) is Refused and answer.refusal.reason != (
        "NoSpace" if getattr(body, "copies", 0) else "HoldLost"
    ):
        require(_are_equal(step.before, step.after), "REFUSE-1", "a refusal changed a record")
    responses.check_response(step, answer)
    responses.check_holds(step, answer)
    _check_changes(step)


def _check_query(step: Step, client: str, token: str, answer: Any) -> None:
    event = step.event
    is_own = getattr(event, "token", None) == token and event.client == client
    if is_own:
        responses.check_response(step, answer)
    waiter = event if is_own else step.before.waiters.get((client, token))
    if type(answer) is Awaited and waiter and answer.outcome == waiter.want != "loaded":
        is_true = responses.is_wait_over(step.after, waiter) or step.is_foreign(waiter.group)
        require(is_true, "WAIT-1", f"{waiter.want} is reported too early")
    if type(event) is commands.Explain:
        require(_are_equal(step.before, step.after, SOFT_STATE), "QUERY-1", "a dry run had effects")
