"""Response handling of the model checker's scripted clients.

This module also checks that the responses agree with the cluster's actual state.
"""

from __future__ import annotations

from typing import Any

from pinfold.core import answers, commands, requests
from pinfold.core.directory.state import DirectoryState
from pinfold.core.effects import Instance
from pinfold.core.errors import InvariantViolation
from pinfold.core.evolve import evolve
from pinfold.core.ids import NO_COPY, Peer
from pinfold.verify.checker import real_client
from pinfold.verify.checker.node_model import NodeModel
from pinfold.verify.checker.participants import Participants
from pinfold.verify.checker.properties import ADMISSION_REFUSALS
from pinfold.verify.checker.scripted_client import (
    OK,
    ClientHold,
    ClientModel,
    GuardedRead,
    Instruction,
    KnownCopy,
    LineResult,
    Script,
    end_request,
    find_hold,
)
from pinfold.verify.checker.storage_model import (
    compute_manifest,
    list_block_addresses,
    read_block_checksums,
)

Sends = tuple[tuple[str, Any], ...]
"""`(target, message)` of each outgoing message."""


def on_message(
    participants: Participants, script: Script, model: ClientModel, message_id: int
) -> tuple[ClientModel, Sends]:
    """Deliver a message to a client, and return the new client and the messages that it sends.

    For example, the client answers `Written` with `EndWrite` immediately.
    """
    message = participants.messages.items[message_id].body
    if not model.alive:
        return model, ()
    if model.application is not None:
        return real_client.enqueue_response(model, message_id), ()
    if isinstance(message, answers.Answered):
        return _on_directory_response(participants, script, model, message_id, message), ()
    if isinstance(message, answers.Told):
        return model, ()
    return _on_node_response(participants, model, message)


def find_line_result(script: Script, model: ClientModel, message: Any) -> LineResult | None:
    """Return how a response ends a scripted client's instruction, or None if it ends none."""
    if isinstance(message, answers.Answered):
        pending = next((each for each in model.pending if each.sequence == message.sequence), None)
        if pending is None:
            return None
        answer = message.answer
        outcome = answer.refusal.reason if isinstance(answer, answers.Refused) else OK
        return LineResult(script[pending.line][pending.alternative], outcome)
    # After `Written`, the write still has to be sealed.
    if model.request is None or isinstance(message, requests.Written):
        return None
    _, _, request = model.request
    if message.token != request.token:
        return None
    outcome = message.refusal.reason if isinstance(message, requests.NodeRefused) else OK
    return LineResult(script[model.line - 1][model.request_alternative], outcome)


def _on_directory_response(
    participants: Participants,
    script: Script,
    model: ClientModel,
    message_id: int,
    message: answers.Answered,
) -> ClientModel:
    answer = message.answer
    refused = isinstance(answer, answers.Refused) and answer.refusal.reason
    sequence = message.sequence
    if refused in ADMISSION_REFUSALS:
        if refused == "SessionEnded":
            return evolve(model, ended=True, pending=(), holds=(), received=())
        kept = tuple(
            [
                evolve(each, can_retry=True) if each.sequence == sequence else each
                for each in model.pending
            ]
        )
        return evolve(model, pending=kept)
    earlier_id = dict(model.received).get(sequence)
    if earlier_id is not None:
        if earlier_id != message_id:
            raise InvariantViolation("ONCE-1", f"command {sequence} got two different responses")
        return model
    pending = next((each for each in model.pending if each.sequence == sequence), None)
    if pending is None:
        return model
    remaining = tuple([each for each in model.pending if each is not pending])
    model = evolve(model, pending=remaining, received=(*model.received, (sequence, message_id)))
    instruction = script[pending.line][pending.alternative]
    return _apply_response(participants, model, instruction, answer)


def _apply_response(
    participants: Participants, model: ClientModel, instruction: Instruction, answer: Any
) -> ClientModel:
    if instruction.verb in ("unpin", "unref"):
        group = participants.groups.index(instruction.group)
        ended = find_hold(model, group, pin=instruction.verb == "unpin")
        return evolve(model, holds=tuple([held for held in model.holds if held is not ended]))
    if isinstance(answer, answers.RequestReleased):
        return evolve(model, holds=())
    if isinstance(answer, answers.Created | answers.Exists | answers.Pinned):
        group = participants.group_index[answer.group]
        if isinstance(answer, answers.Created):
            manifest = participants.manifest_for(group, model.index)
            known = KnownCopy(group, answer.copy, answer.address, manifest, True)
        else:
            route = answer.route
            known = KnownCopy(group, route.copy, route.address, route.manifest, False)
        others = [each for each in model.known_copies if each.group != group]
        granted = [] if answer.hold is None else [ClientHold(group, answer.hold, known.copy)]
        return evolve(model, known_copies=(*others, known), holds=(*model.holds, *granted))
    if isinstance(answer, answers.Referred):
        held = ClientHold(participants.group_index[answer.group], answer.hold, NO_COPY)
        return evolve(model, holds=(*model.holds, held))
    if isinstance(answer, answers.MoveAccepted | answers.ReplicaAccepted):
        copy = answer.move if isinstance(answer, answers.MoveAccepted) else answer.copy
        return evolve(model, moves=(*model.moves, (participants.group_index[answer.group], copy)))
    return model


def _on_node_response(
    participants: Participants, model: ClientModel, message: Any
) -> tuple[ClientModel, Sends]:
    """Handle a node's response. A response that does not match the pending request is dropped."""
    if model.request is None or message.token != model.request[2].token:
        if isinstance(message, requests.Guarded):
            return model, _release_guard_of_abandoned_request(participants, model, message)
        return model, ()
    group, _, request = model.request
    done = end_request(model)
    if isinstance(message, requests.Written):
        end = requests.EndWrite(
            request.client,
            f"end-{request.token}",
            request.copy,
            participants.manifest_for(group, model.index),
        )
        known_copy = next(each for each in model.known_copies if each.copy == request.copy)
        return evolve(model, request=(group, "end", end)), ((str(known_copy.node), end),)
    if isinstance(message, requests.WriteEnded):
        kept = tuple(
            [
                evolve(each, writes=False) if each.copy == message.copy else each
                for each in model.known_copies
            ]
        )
        return evolve(done, known_copies=kept), ()
    if isinstance(message, requests.Guarded):
        known_copy = next(each for each in model.known_copies if each.copy == message.copy)
        writers = [
            writer
            for writer in range(len(participants.clients) + 1)
            if participants.manifest_for(group, writer) == known_copy.manifest
        ]
        content = participants.block_checksums(group, writers[0]) if writers else ()
        guarded_read = GuardedRead(
            group,
            known_copy.node,
            message.guard,
            message.copy,
            message.tier,
            message.slots,
            content,
        )
        return evolve(done, guarded_reads=(*model.guarded_reads, guarded_read)), ()
    if isinstance(message, requests.Blocks):
        known_copy = next(each for each in model.known_copies if each.copy == message.copy)
        if compute_manifest(participants.specs[group], message.checksums) != known_copy.manifest:
            raise InvariantViolation(
                "BYTES-1", f"a read of {message.copy} differs from the sealed data"
            )
    return done, ()


def _release_guard_of_abandoned_request(
    participants: Participants, model: ClientModel, message: requests.Guarded
) -> Sends:
    """Release a guard that a node granted after the client had abandoned the request.

    A guard that the client is already reading under is kept.
    """
    if any(
        each.guard == message.guard and str(each.node) == f"node/{message.node}"
        for each in model.guarded_reads
    ):
        return ()
    name = participants.clients[model.index]
    node = f"node/{message.node}"
    return ((node, requests.Let(Peer(f"client/{name}"), f"late@{node}", message.guard)),)


def check_acknowledged_commands_are_retained(model: ClientModel, state: DirectoryState) -> None:
    """HOLD-1, DUR-1: the directory retains a live session's acknowledged commands and holds."""
    if model.application is not None:
        real_client.check_call_results_match_directory(model.application, state)
    if not model.alive or model.ended or model.session not in state.sessions:
        return
    applied, _ = state.progress[model.session]
    acknowledged = max([sequence for sequence, _ in model.received], default=0)
    if applied < acknowledged:
        raise InvariantViolation(
            "DUR-1", f"command {acknowledged} was acknowledged, but only {applied} is recorded"
        )
    pending_bodies = [pending.message.body for pending in model.pending]
    if any(isinstance(body, commands.ReleaseRequest) for body in pending_bodies):
        return
    for held in model.holds:
        if held.hold not in state.holds and not any(
            getattr(body, "hold", None) == held.hold for body in pending_bodies
        ):
            raise InvariantViolation(
                "HOLD-1", f"{held.hold} was granted and not released, but has no record"
            )


def check_data_in_use_is_unchanged(
    participants: Participants, model: ClientModel, node: NodeModel
) -> None:
    """USE-1: data that a client reads zero-copy stays unchanged until it releases its guard."""
    machine = node.machine
    if machine is None:
        return
    for guarded_read in model.guarded_reads:
        if guarded_read.node != machine.config.address:
            continue
        guard = machine.state.guards.get(guarded_read.guard)
        if guard is None or guard.copy != guarded_read.copy:
            if node.boot == 1:
                raise InvariantViolation(
                    "USE-1",
                    f"guard {guarded_read.guard} on {guarded_read.copy} ended while its holder "
                    "reads",
                )
            continue
        blocks = len(participants.specs[guarded_read.group].sizes)
        values = read_block_checksums(
            node.tier_data,
            list_block_addresses(
                Instance(guarded_read.copy, guarded_read.tier, guarded_read.slots), blocks
            ),
        )
        if values != guarded_read.checksums and guarded_read.copy not in node.damaged:
            raise InvariantViolation(
                "USE-1",
                f"the bytes of {guarded_read.copy} changed under guard {guarded_read.guard}",
            )
