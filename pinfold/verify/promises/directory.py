"""The entry point for directory steps, which splits a step at each command that it applies."""

from __future__ import annotations

from collections.abc import Container
from typing import Any

from pinfold.core import commands, orders
from pinfold.core.answers import Answered, Explained, Refused, StatusReport
from pinfold.core.directory import Directory, machine
from pinfold.core.directory.context import StepContext
from pinfold.core.directory.handlers import dry_run, queries, sessions
from pinfold.core.directory.state import DirectoryConfig, DirectoryState
from pinfold.core.effects import Ready
from pinfold.core.events import ForTenant, Tick
from pinfold.core.evolve import evolve
from pinfold.core.ids import CopyId, HoldId, NodeName, Peer, SessionId
from pinfold.core.reports import Inventory
from pinfold.verify.promises import (
    admission,
    changes,
    effort,
    eviction,
    membership,
    responses,
    runs,
)
from pinfold.verify.promises import queries as descriptions
from pinfold.verify.promises.node_orders import check_freed_ids
from pinfold.verify.promises.step import Step, check_types, require
from pinfold.verify.reference import Reference, View, check_admission, check_call, check_explanation

RECORDS = ("groups", "copies", "holds", "nodes", "purges", "tenants")
SOFT_STATE = (
    "waiters",
    "access",
    "pressure",
    "quota_pressure",
    "paced",
    "tickets",
    "sought",
    "prepaid",
    "readers",
)
OPERATOR = Peer("")
STEP = Directory.step
"""Bound early, so that code that wraps a directory's steps does not see the replays."""


def observe(config: DirectoryConfig, state: DirectoryState, groups: Any = None) -> View:
    """Return what an operator's queries would show. `groups` are descriptions known to hold."""
    ctx = StepContext(state, config, state.meta.clock_ms, revision=state.meta.revision)
    status = queries.handle_status(ctx, commands.Status(OPERATOR, ""))
    assert isinstance(status, StatusReport)
    groups = groups or {
        key: queries.describe_group(ctx, each) for key, each in state.groups.items()
    }
    return View(
        state.meta.term, status, groups, lambda *who: bool(sessions.find_client_session(ctx, *who))
    )


def check_directory_step(
    config: DirectoryConfig,
    before: DirectoryState,
    after: DirectoryState,
    event: Any,
    ready: Ready,
    model: Reference | None = None,
    *,
    is_overdue: bool = False,
    damaged: Container[CopyId] = (),
    protocol: bool = True,
) -> None:
    """Raise `InvariantViolation` if the step from `before` to `after` broke a promise.

    The `model` is compared with the step, and advanced. With `is_overdue`, a timer was fired
    without advancing the clock. Faults have hit the copies in `damaged`. `protocol` selects the
    checks of the messages to and from nodes.
    """
    if before.halted:
        return
    check_types(ready)
    tenant, inner = (event.tenant, event.event) if type(event) is ForTenant else ("", event)
    step = Step(config, before, after, inner, tenant, ready)
    step.knows_runs = getattr(inner, "knows_runs", True)
    step.host = getattr(inner, "host", "")
    addresses = getattr(inner, "cut_off", ())
    step.cut_off = tuple([name for name, node in before.nodes.items() if node.address in addresses])
    answered = [reply.message for reply in ready.reply if type(reply.message) is Answered]
    if model and type(inner) is commands.Command:
        check_admission(model, inner, answered[0] if answered else None, step.now)
    for part in _split_at_commands(step, event, answered):
        if model:
            _compare_with_model(part, model, is_overdue)
        _check_part(part)
        check_freed_ids(part)
        if protocol and not part.after.halted:
            membership.check_node_messages(part)
    if model:
        model.end_commands(answered)
        for order in [each.body for each in step.list_sent(orders.Order)]:
            if isinstance(order, orders.Free | orders.FreeObject) and order.copy not in damaged:
                model.check_deletion(order.copy, type(order) is orders.FreeObject)
    responses.check_replies(step)
    changes.check_alarm(step)
    effort.check_effort(step)
    is_new = answered and answered[0] not in before.answers.values()
    admission.check_waiting_puts(step, answered[0].answer if is_new else None)
    if isinstance(inner, commands.Query):
        require(not ready.persist and _are_equal(before, after), "QUERY-1", "a query wrote")
    if type(inner) is commands.Explain:
        require(_are_equal(before, after, SOFT_STATE), "QUERY-1", "a dry run had effects")
    if type(inner) is Tick:
        eviction.check_tick(step)


def check_dry_run(directory: Directory, model: Reference, query: commands.Explain) -> None:
    """Check the verdict and the explanation that a directory would give now."""
    state, config = directory.state, directory.config
    ctx = StepContext(state, config, state.meta.clock_ms, revision=state.meta.revision)
    answer = dry_run.handle_explain(ctx, query, machine.apply_command)
    assert isinstance(answer, Explained)
    check_explanation(model, "", query, answer)
    descriptions.check_query(Step(config, state, state, query, "", Ready()), answer)
    if answer.refusal:
        step = runs.widen_step(Step(config, state, state, query.body, "", Ready()), None)
        responses.check_advice(step, answer.refusal)


def _are_equal(left: object, right: object, tables: tuple[str, ...] = RECORDS) -> bool:
    return all(getattr(left, name) == getattr(right, name) for name in tables)


def _split_at_commands(step: Step, event: Any, answered: list[Answered]) -> list[Step]:
    """Return the parts of a step: each command that it applies, and the work around them."""
    progress, inner = step.before.progress, step.event
    applied = [
        each
        for each in answered
        if progress.get(each.session, (0,))[0] < each.sequence
        and step.after.progress.get(each.session, (0,))[0] >= each.sequence
    ]
    body = getattr(inner, "body", None) if type(inner) is commands.Command else None
    if not applied:
        return [step]
    if body and type(body) is not commands.Batch and not getattr(body, "wait", False):
        return [evolve(step, event=body, session=inner.session, answer=applied[0].answer)]
    parts = _replay(step, event)
    asked = [inner] if body else [c for d in step.before.deferred.values() for c in d.commands]
    expected = []
    for each in applied:
        (items,) = [
            c.body for c in asked if (c.session, c.sequence) == (each.session, each.sequence)
        ]
        if type(items) is not commands.Batch:
            expected.append((each.session, _without_node(items), each.answer))
        elif len(items.items) <= step.config.batch_items:
            pairs = zip(items.items, getattr(each.answer, "items", ()), strict=False)
            expected += [(each.session, _without_node(item), answer) for item, answer in pairs]
            _check_batch_ids(items, each)
        else:
            is_refused = type(each.answer) is Refused and each.answer.refusal.reason == "TooLarge"
            require(is_refused, "BATCH-1", "an oversized batch is not refused")
    alone = [(p.session, _without_node(p.event), p.answer) for p in parts if p.session]
    require(alone == expected, "BATCH-1", "a batch differs from its single commands")
    return parts


def _check_batch_ids(batch: commands.Batch, response: Answered) -> None:
    """BATCH-1: each item gets one response, and hold ordinals count up across the batch."""
    told, ordinal = getattr(response.answer, "items", ()), 0
    require(len(told) == len(batch.items), "BATCH-1", f"a batch gets {response.answer}")
    for item, answer in zip(batch.items, told, strict=False):
        hold = None if hasattr(item, "hold") else getattr(answer, "hold", None)
        is_right = hold in (None, (response.session, response.sequence, ordinal))
        require(is_right, "BATCH-1", f"item {ordinal} of a batch gets the hold {hold}")
        ordinal += len(item.groups) if isinstance(item, commands.PinPrefix) else 1


def _without_node(body: Any) -> Any:
    """Return a command without the node that the directory chooses for a put that may wait."""
    return evolve(body, node=NodeName("")) if type(body) is commands.Create and body.wait else body


def _replay(step: Step, event: Any) -> list[Step]:
    """Run a step again on a copy, and cut it before and after each command."""
    parts: list[Step] = []
    last = evolve(step, after=step.before, ready=Ready())
    marks = [0, 0]

    def cut(ctx: StepContext, event: Any, session: Any = None, answer: Any = None) -> None:
        nonlocal last
        state = ctx.state.copy()
        state.meta = evolve(step.after.meta, revision=ctx.revision)
        ready = Ready(tuple(ctx.persist[marks[0] :]), tuple(ctx.send[marks[1] :]))
        marks[:] = len(ctx.persist), len(ctx.send)
        last = Step(step.config, last.after, state, event, ctx.tenant, ready, session, answer)
        last.knows_runs, last.cut_off, last.host = ctx.knows_runs, ctx.cut_off, ctx.host
        parts.append(last)

    def apply_and_cut(ctx: StepContext, session: SessionId, hold: HoldId, body: Any) -> Any:
        cut(ctx, None if parts else step.event)
        answer = apply(ctx, session, hold, body)
        cut(ctx, body, session, answer)
        return answer

    apply, machine.apply_command = machine.apply_command, apply_and_cut
    try:
        STEP(Directory(step.config, step.before.copy()), event, step.after.last_now or 0)
    finally:
        machine.apply_command = apply
    rest = Ready(step.ready.persist[marks[0] :], step.ready.send[marks[1] :])
    event = None if parts else step.event
    return [*parts, Step(step.config, last.after, step.after, event, "", rest)]


def _compare_with_model(step: Step, model: Reference, is_overdue: bool) -> None:
    event, is_same = step.event, not step.ready.persist and step.before.hints == step.after.hints
    view = observe(step.config, step.after, model.view.groups if is_same else None)
    if not is_same and not step.after.halted:
        descriptions.check_view(step, view)
    if step.session:
        check_call(
            model,
            step.tenant,
            step.session,
            event,
            step.answer,
            view,
            step.knows_runs,
            step.cut_off,
        )
    elif isinstance(event, commands.Query | commands.SessionCall):
        own = [each.message for each in step.ready.reply if each.target == event.client]
        answer = next((each.answer for each in own if each.token == event.token), None)
        check_call(model, step.tenant, SessionId(0), event, answer, view, cut_off=step.cut_off)
    else:
        if step.list_sent(orders.Registered):
            model.start_node(event, view.now)
        elif type(event) is Inventory and (link := step.after.links.get(event.node)):
            if link.run_slots == event.run_slots and event.node in model.hosts:  # it was accepted
                model.note_release(event.node, has_runs=event.run_slots > 0)
        elif getattr(event, "evict", (0, 0))[0] and event.node in model.hosts:
            model.note_flush(event.node)
        model.compare(view, is_overdue=is_overdue)
        if type(event) is Tick:
            model.tick()


def _check_part(step: Step) -> None:
    if step.session:
        # Two refusals have an effect: one acknowledges a loss, the other drops automatic replicas.
        effective = "NoSpace" if getattr(step.event, "copies", 0) else "HoldLost"
        if type(step.answer) is Refused and step.answer.refusal.reason != effective:
            require(_are_equal(step.before, step.after), "REFUSE-1", "a refusal changed a record")
        responses.check_response(step, step.answer)
        runs.check_length(step)
        admission.check_placement(runs.widen_step(step, step.answer))
    elif hasattr(step.event, "incarnation") and not membership.is_current(step):
        require(_are_equal(step.before, step.after), "FENCE-1", "a stale report counts")
    if step.ready.persist or step.before.meta.revision != step.after.meta.revision:
        changes.check_records(step)
        eviction.check_order(step)
        admission.check_eviction_inputs(step)
