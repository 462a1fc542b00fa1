"""A model of an application that runs the real client state machine.

It executes the client scripts that consist of `call` instructions. Responses wait in an inbox, so
they can arrive in any order and after timeouts. The client's clock advances only when its timer
fires, by at least one retry interval, so a call's deadline bounds its retries.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from attrs import define

from pinfold.core import commands
from pinfold.core.client import Client
from pinfold.core.client.calls import (
    Call,
    CancelCall,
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
from pinfold.core.directory.state import DirectoryState
from pinfold.core.errors import InvariantViolation
from pinfold.core.events import Tick
from pinfold.core.evolve import evolve
from pinfold.core.ids import CopyId, HoldId, NodeName, Peer
from pinfold.verify.checker import formatting
from pinfold.verify.checker.node_model import ANY_TIME, WHEN_IDLE
from pinfold.verify.checker.participants import DIRECTORY, Participants
from pinfold.verify.checker.scripted_client import (
    ClientAction,
    ClientModel,
    Instruction,
    Script,
    make_dead_client,
)

RETRY_MS: Final = 100
RETRIES: Final = 2
LEASE_MS: Final = 10_000


@define
class Application:
    """The real client state machine, and the results that it returned. Treat it as immutable."""

    machine: Client
    now: int = 0
    inbox: tuple[int, ...] = ()
    running: Instruction | None = None
    pins: tuple[HoldId, ...] = ()
    """Pins that the application has received and has not released."""
    stored: tuple[CopyId, ...] = ()
    failed_manifests: tuple[bytes, ...] = ()
    """The manifests of puts that failed with the guarantee that nothing was stored."""
    violation: tuple[str, str] | None = None

    @property
    def key(self) -> tuple[Any, ...]:
        state = evolve(self.machine.state, counters={})
        return (
            repr(state),
            self.now,
            self.inbox,
            repr((self.running, self.pins, self.stored, self.failed_manifests, self.violation)),
        )

    @property
    def is_idle(self) -> bool:
        state = self.machine.state
        return not (
            state.calls or state.numbers or state.queue or state.releases or state.exchanges
        )


def make_caller_with_open_session(participants: Participants, model: ClientModel) -> Application:
    """Return an application whose client already has an open session."""
    name, limit_ms = participants.clients[model.index], RETRIES * RETRY_MS
    config = ClientConfig(
        Peer(f"client/{name}"),
        (DIRECTORY,),
        name,
        lease_ms=LEASE_MS,
        timeout_ms=limit_ms,
        background_ms=RETRY_MS,
        attempt_ms=RETRY_MS,
        node_attempt_ms=RETRY_MS,
        await_slice_ms=RETRY_MS,
        backoff_ms=1,
        backoff_max_ms=1,
    )
    machine = Client(config)
    machine.state.session = Session(SessionPhase.OPEN, 1, model.session, LEASE_MS, 0, LEASE_MS // 3)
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
            application, inbox=application.inbox[:index] + application.inbox[index + 1 :]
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
    if application.running is not None:
        if application.running.is_async:
            yield _step_client(
                participants,
                model,
                application,
                CancelCall(str(model.line)),
                (name, "cancels"),
                ANY_TIME,
            )
        return
    for instruction in script[model.line]:
        label = (
            name,
            instruction.verb,
            *filter(None, (instruction.group, instruction.place, instruction.flag)),
        )
        advanced = evolve(model, line=model.line + 1)
        if not instruction.is_call:
            if application.is_idle:
                yield ClientAction(label, ANY_TIME, make_dead_client(model))
        elif instruction.verb == "unpin" and not application.pins:
            yield ClientAction(label, ANY_TIME, advanced)
        else:
            calling = evolve(
                application,
                running=instruction,
                pins=application.pins[instruction.verb == "unpin" :],
            )
            yield _step_client(
                participants,
                advanced,
                calling,
                Call(str(advanced.line), _build_operation(participants, model, instruction)),
                label,
                ANY_TIME,
            )


def _build_operation(
    participants: Participants, model: ClientModel, instruction: Instruction
) -> Op:
    group = participants.groups.index(instruction.group)
    spec, node, pinned = (
        participants.specs[group],
        NodeName(instruction.place),
        instruction.flag == "pinned",
    )
    if instruction.verb == "put":
        return PutGroup(
            spec, participants.block_checksums(group, model.index), node=node, keep_pin=pinned
        )
    if instruction.verb == "get":
        return GetGroup(spec.group, near=node, keep_pin=pinned)
    return Do(
        commands.Pin(spec.group, near=node)
        if instruction.verb == "pin"
        else commands.Unpin(model.application.pins[0])
    )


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
    after = evolve(application, machine=application.machine.copy())
    ready = after.machine.step(event, after.now)
    for finding in audit_client_state(after.machine.state, after.machine.config):
        after.violation = ("ANSWER-1", finding)
    for reply in ready.reply:
        if after.running is None or reply.target != str(model.line):
            after.violation = ("ANSWER-1", f"call {reply.target} completed twice")
        else:
            _record_call_result(participants, model, after, after.running, reply.message)
    return ClientAction(
        label,
        trigger,
        evolve(model, application=after),
        tuple([(send.target, send.message) for send in ready.send]),
    )


def _record_call_result(
    participants: Participants,
    model: ClientModel,
    application: Application,
    call: Instruction,
    outcome: Done | Failed,
) -> None:
    application.running, group = None, participants.groups.index(call.group)
    if isinstance(outcome, Failed):
        if call.verb == "put" and outcome.definite:
            application.failed_manifests += (participants.manifest_for(group, model.index),)
        if (
            call.verb == "get"
            and outcome.refusal.reason in ("StaleCopy", "Freeing")
            and not application.now
        ):
            application.violation = (
                "ROUTE-1",
                "a read failed on a stale route without a new lookup",
            )
        return
    value = outcome.value
    if call.verb != "unpin" and value.hold is not None:
        application.pins += (value.hold,)
    if isinstance(value, PutDone):
        application.stored += (value.copy,)
    if isinstance(value, GotGroup) and value.checksums not in [
        participants.block_checksums(group, index) for index in range(len(participants.clients) + 1)
    ]:
        application.violation = (
            "BYTES-1",
            "a read returned data that was never written under its key",
        )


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
    for hold in [hold for hold in application.pins if hold not in client.lost_holds]:
        if hold.session != client.session.id or (
            hold.session in state.sessions and hold not in state.holds
        ):
            raise InvariantViolation("HOLD-1", f"{hold} has ended and is not reported as lost")
    for hold in state.held.get(client.session.id, ()) if application.is_idle else ():
        if hold not in application.pins:
            raise InvariantViolation(
                "HOLD-1", f"{hold} leaked: no call or application will release it"
            )
