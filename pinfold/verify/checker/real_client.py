"""A model of an application that runs the real client state machine.

It executes the client scripts that consist of `call` instructions. Responses wait in an inbox, so
they can arrive in any order and after timeouts. The client's clock advances only when its timer
fires, by at least one retry interval, so a call's deadline bounds its retries.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from attrs import Factory, define

from pinfold.core import answers, commands, requests
from pinfold.core.client import Client
from pinfold.core.client.calls import (
    AskNode,
    Call,
    Calls,
    CancelCall,
    ClientEvent,
    CloseSessionOp,
    Do,
    Done,
    Failed,
    GetGroup,
    GotGroup,
    Op,
    PutDone,
    PutGroup,
)
from pinfold.core.client.state import ClientConfig, Session, SessionPhase, audit_client_state
from pinfold.core.directory.records.holds import iter_holds
from pinfold.core.directory.state import DirectoryState
from pinfold.core.effects import Send
from pinfold.core.errors import InvariantViolation
from pinfold.core.events import Tick
from pinfold.core.evolve import evolve
from pinfold.core.ids import CopyId, GroupId, HoldId, NodeName, Peer
from pinfold.verify.checker import formatting
from pinfold.verify.checker.keys import make_state_key
from pinfold.verify.checker.node_model import ANY_TIME, WHEN_IDLE
from pinfold.verify.checker.participants import DIRECTORY, Participants
from pinfold.verify.checker.scripted_client import (
    EMPTY,
    OK,
    SKIPPED,
    ClientAction,
    ClientModel,
    Instruction,
    LineResult,
    Script,
    make_dead_client,
)
from pinfold.verify.promises import check_client_step

RETRY_MS: Final = 100
RETRIES: Final = 2


@define
class Application:
    """The real client state machine, and the results that it returned. Treat it as immutable."""

    machine: Client
    now: int = 0
    inbox: tuple[int, ...] = ()
    running: dict[str, tuple[Instruction, Op]] = Factory(dict[str, tuple[Instruction, Op]])
    """The calls in flight, by ID."""
    variables: dict[str, Any] = Factory(dict[str, Any])
    """The results that the script has named. That of a failed call is None."""
    pins: tuple[HoldId, ...] = ()
    """Holds that the application has received and has not released."""
    stored: tuple[CopyId, ...] = ()
    failed_manifests: tuple[bytes, ...] = ()
    """The manifests of puts that failed with the guarantee that nothing was stored."""
    violation: tuple[str, str] | None = None
    needs_fault: str = ""
    """A refusal in the latest step that the script allows only after a fault, or ""."""
    reads: tuple[tuple[GroupId, tuple[int, ...], tuple[int, ...]], ...] = ()
    """The group, blocks and checksums of each read that the latest step returned."""

    @property
    def key(self) -> tuple[Any, ...]:
        return (
            make_state_key(self.machine.state),
            self.now,
            self.inbox,
            repr((self.running, self.pins, self.stored, self.failed_manifests, self.violation)),
            repr(self.variables),
            (self.needs_fault, self.reads),
        )

    @property
    def is_idle(self) -> bool:
        state = self.machine.state
        return not (
            state.calls or state.numbers or state.queue or state.releases or state.exchanges
        )


def make_client_config(participants: Participants, name: str) -> ClientConfig:
    config = ClientConfig(
        Peer(f"client/{name}"),
        (DIRECTORY,),
        name,
        timeout_ms=RETRIES * RETRY_MS,
        background_ms=RETRY_MS,
        attempt_ms=RETRY_MS,
        node_attempt_ms=RETRY_MS,
        await_slice_ms=RETRY_MS,
        backoff_ms=1,
        backoff_max_ms=1,
    )
    changed: ClientConfig = participants.expressions.override(name, config)
    return changed


def make_caller_with_open_session(participants: Participants, model: ClientModel) -> Application:
    """Return an application whose client already has an open session."""
    machine = Client(make_client_config(participants, participants.clients[model.index]))
    lease_ms = machine.config.lease_ms
    machine.state.session = Session(SessionPhase.OPEN, 1, model.session, lease_ms, 0, lease_ms // 3)
    return Application(machine)


def enqueue_response(model: ClientModel, message_id: int) -> ClientModel:
    return evolve(
        model,
        application=evolve(
            model.application, inbox=tuple(sorted((*model.application.inbox, message_id)))
        ),
    )


def iter_application_actions(
    participants: Participants, script: Script, model: ClientModel
) -> Iterator[ClientAction]:
    """Yield the application's actions: receive any response, time out, cancel, or make a call."""
    application: Application = model.application
    name = participants.clients[model.index]
    for index, message_id in enumerate(application.inbox):
        body = participants.messages.items[message_id].body
        dequeued = evolve(
            application,
            inbox=application.inbox[:index] + application.inbox[index + 1 :],
            now=application.now + RETRY_MS * isinstance(body, Tick),
        )
        yield _step_client(
            participants,
            model,
            dequeued,
            body,
            (name, "receives", formatting.format_message(participants, body)),
            ANY_TIME,
        )
    alarm = application.machine.state.alarm
    if alarm is not None and not application.is_idle:
        later = evolve(application, now=max(alarm, application.now + RETRY_MS))
        yield _step_client(participants, model, later, Tick(), (name, "times out"), WHEN_IDLE)
    for call, (instruction, _) in application.running.items():
        if instruction.is_async:
            label = (name, "cancels", *call.split(".")[1:])
            yield _step_client(participants, model, application, CancelCall(call), label, ANY_TIME)
    if application.running:
        return
    for instruction in script[model.line]:
        if instruction.is_call:
            yield _start_instruction(participants, model, instruction)
        elif application.is_idle:
            yield ClientAction((name, instruction.verb), ANY_TIME, make_dead_client(model))


def _start_instruction(
    participants: Participants, model: ClientModel, instruction: Instruction
) -> ClientAction:
    """Start a line's calls together, send its messages, and put its client events in the inbox."""
    name = participants.clients[model.index]
    application: Application = evolve(model.application, running={})
    arguments = (instruction.group, instruction.place, instruction.flag, instruction.expression)
    label = (name, instruction.verb, *filter(None, arguments))
    value = _build_operation(participants, model, instruction)
    if instruction.variable:
        application.variables = application.variables | {instruction.variable: None}
    model = evolve(model, line=model.line + 1)
    sends = []
    for index, item in enumerate(value if isinstance(value, list) else [value] if value else []):
        op = Do(item) if isinstance(item, commands.Body | commands.Batch) else item
        written = getattr(op, "checksums", getattr(getattr(op, "request", None), "checksums", ()))
        for spec in [op.spec] if isinstance(op, PutGroup) else participants.specs:
            if len(written) == len(spec.sizes):
                participants.offer(spec, written)
        if isinstance(op, AskNode | Send):
            _check_node_exists(
                participants, _name_line(participants, model, instruction), op.target
            )
        if isinstance(op, Op):
            call = f"{model.line}.{index}" if index else str(model.line)
            application.running[call] = instruction, op
            application.pins = tuple(
                [hold for hold in application.pins if not _releases(application, op, hold)]
            )
        elif isinstance(op, Send):
            sends.append((op.target, op.message))
        elif not isinstance(op, ClientEvent):
            raise participants.expressions.make_error(
                _name_line(participants, model, instruction),
                f"{instruction.expression!r} is no call, message or client event; write a command "
                "such as Pin(g), an operation such as GetGroup(g), put(...), ask(...) or Send(...)",
            )
        else:
            application.inbox += (participants.intern_message(f"client/{name}", op),)
    calls = [Call(call, op) for call, (_, op) in application.running.items()]
    event = calls[0] if len(calls) == 1 else Calls(tuple(calls))
    trigger = WHEN_IDLE if instruction.waits_for_idle else ANY_TIME
    action = _step_client(participants, model, application, event, label, trigger)
    # Messages and events have no outcome to wait for, and an empty list is meant to do nothing.
    if not calls:
        outcome = OK if value or value == [] else SKIPPED
        action.results = (LineResult(instruction, outcome),)
    return evolve(action, send=(*action.send, *sends))


def _name_line(participants: Participants, model: ClientModel, instruction: Instruction) -> str:
    return f"client {participants.clients[model.index]}, line {instruction.line + 1}"


def _check_node_exists(participants: Participants, place: str, address: str) -> None:
    kind, _, name = address.partition("/")
    if kind == "node" and name not in participants.nodes:
        problem = f"unknown node {name!r}; choose from {', '.join(participants.nodes)}"
        raise participants.expressions.make_error(place, problem)


def _releases(application: Application, op: Op, hold: HoldId) -> bool:
    """Return whether the application gives up a hold by calling `op`."""
    body = getattr(op, "body", op)
    info = application.machine.state.holds.get(hold)
    return any(
        isinstance(item, CloseSessionOp)
        or (isinstance(item, commands.ReleaseRequest) and info and info.request == item.request)
        or (
            isinstance(item, commands.Unpin | commands.Unref)
            and hold[:2] == item.hold[:2]
            and 0 <= hold.ordinal - item.hold.ordinal < getattr(item, "parts", 1)
        )
        for item in getattr(body, "items", (body,))
    )


def _build_operation(
    participants: Participants, model: ClientModel, instruction: Instruction
) -> Any:
    def put(group: GroupId, as_setup: bool = False, **options: Any) -> PutGroup:
        index = participants.group_index[group]
        writer = len(participants.clients) if as_setup else model.index
        checksums = participants.block_checksums(index, writer)
        return PutGroup(participants.specs[index], checksums, **options)

    application = model.application
    if instruction.expression:
        return participants.expressions.evaluate(
            _name_line(participants, model, instruction),
            instruction.expression,
            put=put,
            **application.variables,
        )
    group = participants.specs[participants.groups.index(instruction.group)].group
    node = NodeName(instruction.place)
    pinned = instruction.flag == "pinned"
    return {
        "put": put(group, node=node, keep_pin=pinned),
        "get": GetGroup(group, near=node, keep_pin=pinned),
        "pin": commands.Pin(group, near=node),
        "unpin": application.pins and commands.Unpin(application.pins[0]),
    }[instruction.verb]


def _step_client(
    participants: Participants,
    model: ClientModel,
    application: Application,
    event: Any,
    label: tuple[str, ...],
    trigger: str,
) -> ClientAction:
    """Step the client with one event, and return the result as an action.

    A violation is stored in the resulting state, so it is reported only if the action is taken.
    """
    after = evolve(application, machine=application.machine.copy(), running={**application.running})
    after.needs_fault = ""
    after.reads = ()
    ready = after.machine.step(event, after.now)
    try:
        check_client_step(application.machine.state, after.machine.state, event, ready)
    except InvariantViolation as error:
        after.violation = (error.invariant, str(error).partition(": ")[2])
    for finding in audit_client_state(after.machine.state, after.machine.config):
        after.violation = ("ANSWER-1", finding)
    results = []
    for reply in ready.reply:
        if running := after.running.pop(reply.target, None):
            instruction, op = running
            _record_call_result(participants, model, after, instruction, op, reply.message)
            results.append(LineResult(instruction, _name_effect(reply.message)))
        else:
            after.violation = ("ANSWER-1", f"call {reply.target} completed twice")
    return ClientAction(
        label,
        trigger,
        evolve(model, application=after),
        tuple([(send.target, send.message) for send in ready.send]),
        tuple(results),
    )


def _name_effect(outcome: Done | Failed) -> str:
    """Return `OK` or the refusal, which a call that did nothing may also return as a value."""
    if isinstance(outcome, Failed):
        return outcome.refusal.reason
    value = outcome.value
    if isinstance(value, answers.PrefixPinned) and not value.routes:
        return EMPTY
    items = value.items if isinstance(value, answers.BatchAnswer) else (value,)
    refused = [item for item in items if isinstance(item, answers.Refused | requests.NodeRefused)]
    return refused[0].refusal.reason if refused and len(refused) == len(items) else OK


def _record_call_result(
    participants: Participants,
    model: ClientModel,
    application: Application,
    instruction: Instruction,
    op: Op,
    outcome: Done | Failed,
) -> None:
    value: Any = getattr(outcome, "value", None)
    reason = outcome.refusal.reason if isinstance(outcome, Failed) else ""
    if instruction.variable:
        application.variables = application.variables | {instruction.variable: value}
    _check_outcome_is_listed(application, instruction, reason, outcome)
    variables = {"it": value, "reason": reason, "outcome": outcome, **application.variables}
    if instruction.expected and not participants.expressions.evaluate(
        _name_line(participants, model, instruction),
        instruction.expected,
        client=application.machine.state,
        op=op,
        **variables,
    ):
        application.violation = ("ANSWER-1", f"expected {instruction.expected}, got {outcome}")
    if isinstance(outcome, Failed):
        if isinstance(op, PutGroup) and outcome.definite:
            group = participants.group_index[op.spec.group]
            if op.checksums == participants.block_checksums(group, model.index):
                application.failed_manifests += (participants.manifest_for(group, model.index),)
        if isinstance(op, GetGroup) and reason in ("StaleCopy", "Freeing") and not application.now:
            application.violation = (
                "ROUTE-1",
                "a read failed on a stale route without a new lookup",
            )
        return
    for item in getattr(value, "items", (value,)):
        if isinstance(item, answers.PrefixPinned):
            application.pins += item.holds
        elif getattr(item, "hold", None) and not isinstance(item, answers.Released):
            application.pins += (item.hold,)
    if isinstance(value, PutDone):
        application.stored += (value.copy,)
    for got in value if isinstance(value, tuple) else (value,):
        if isinstance(got, GotGroup):
            application.reads += ((got.group, got.blocks, got.checksums),)


def _check_outcome_is_listed(
    application: Application, instruction: Instruction, reason: str, outcome: Done | Failed
) -> None:
    listed = instruction.outcomes
    if listed and (reason or OK) not in listed:
        message = f"expected {' '.join(listed)}, got {outcome}"
        if f"?{reason}" in listed:
            application.needs_fault = message
        else:
            application.violation = ("ANSWER-1", message)


def check_no_refusal_needs_fault(application: Application | None) -> None:
    """Check a client in a state that was reached without a fault."""
    if application is not None and application.needs_fault:
        raise InvariantViolation("ANSWER-1", f"{application.needs_fault} without a fault")


def check_call_results_match_directory(application: Application, state: DirectoryState) -> None:
    """Check that the results returned to the application agree with the directory's records."""
    if application.violation is not None:
        raise InvariantViolation(*application.violation)
    for group in state.groups.values():
        if group.target in application.stored:
            raise InvariantViolation(
                "ANSWER-1", f"a put succeeded before {group.target} was readable"
            )
        if group.manifest in application.failed_manifests:
            raise InvariantViolation("ANSWER-1", "a put failed definitely, but its data is stored")
    client = application.machine.state
    recorded = [hold.id for hold in iter_holds(state)]
    for hold in [hold for hold in application.pins if hold not in client.lost_holds]:
        if (
            (hold.session != client.session.id and not application.machine.config.session_name)
            or hold not in client.holds
            or (hold.session in state.sessions and hold not in recorded)
        ):
            raise InvariantViolation("HOLD-1", f"{hold} has ended and is not reported as lost")
    if not application.is_idle:
        return
    for held in iter_holds(state, client.session.id):
        if held.id not in application.pins:
            raise InvariantViolation(
                "HOLD-1", f"{held.id} leaked: no call or application will release it"
            )
