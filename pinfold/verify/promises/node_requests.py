"""The rules that a node gives each request one response, and that the response is true."""

from __future__ import annotations

from typing import Any

from pinfold.core import effects, requests
from pinfold.core.node.state import NodeState
from pinfold.verify.promises.node_step import (
    COMPLETIONS,
    NodeStep,
    is_verified,
    list_blocks,
    list_local_copies,
    on_node_protocol,
)
from pinfold.verify.promises.records import list_differing_fields, list_wrong_fields
from pinfold.verify.promises.rules import require

RESPONSES: dict[type, tuple[type, ...]] = {
    requests.Write: (requests.Written, requests.WriteEnded),
    requests.EndWrite: (requests.WriteEnded,),
    requests.AbortWrite: (requests.WriteAborted,),
    requests.Read: (requests.Blocks,),
    requests.NodeStat: (requests.NodeStatus,),
    requests.ListCopies: (requests.CopiesListed,),
    requests.Acquire: (requests.Guarded,),
    requests.Let: (requests.LetGo,),
}


def list_pending(state: NodeState) -> list[tuple[str, str]]:
    """Return the client and token of each request that waits for I/O or for space."""
    waiting: list[Any] = list(state.ops.values())
    waiting += [copy.pending_seal for copy in state.copies.values() if copy.pending_seal]
    for queued in state.admission_queue.values():
        waiting += queued.writes
    return [(each.client, each.token) for each in waiting if each.client]


def _is_for_event(step: NodeStep, reply: effects.Reply) -> bool:
    request = step.event
    return type(request) in RESPONSES and (reply.target, reply.message.token) == (
        request.client,
        request.token,
    )


def find_response(step: NodeStep) -> Any:
    """Return the response to the step's own request, or None if it waits."""
    own = [reply.message for reply in step.ready.reply if _is_for_event(step, reply)]
    return own[-1] if own else None


def list_late_responses(step: NodeStep) -> list[Any]:
    """Return the responses to earlier requests."""
    return [reply.message for reply in step.ready.reply if not _is_for_event(step, reply)]


@on_node_protocol()
def check_request_gets_one_response(step: NodeStep) -> None:
    """ANSWER-1: each request is answered once, or is pending. A duplicate may share a response."""
    owed = sorted(list_pending(step.before))
    answered = [(reply.target, reply.message.token) for reply in step.ready.reply]
    covered = sorted(answered + list_pending(step.after))
    if type(step.event) in RESPONSES:
        request = step.event.client, step.event.token
        if request in owed and covered == owed:
            return
        owed = sorted([*owed, request])
    require(
        covered == owed, "ANSWER-1", "{} leaves {} of the requests {}", step.event, covered, owed
    )


@on_node_protocol()
def check_response_names_node_and_copy(step: NodeStep) -> None:
    """ANSWER-1: a response names its node, and a late one a copy that the node had."""
    for reply in step.ready.reply:
        response = reply.message
        require(response.node == step.config.name, "ANSWER-1", "{} names another node", response)
        if not _is_for_event(step, reply):
            require(step.find_spec(response.copy), "ANSWER-1", "{} names another copy", response)


@on_node_protocol(*RESPONSES)
def check_response_repeats_request(step: NodeStep) -> None:
    """ANSWER-1: an immediate response has a type that fits its request, and the same subject."""
    request = step.event
    response = find_response(step)
    if response is None or type(response) is requests.NodeRefused:
        return
    require(type(response) in RESPONSES[type(request)], "ANSWER-1", "{} gets {}", request, response)
    names = "copy", "blocks", "guard", "manifest"
    shared = [name for name in names if hasattr(request, name) and hasattr(response, name)]
    wrong = list_differing_fields(request, response, shared)
    require(not wrong, "ANSWER-1", "{} gets a response with other {}", request, wrong)


@on_node_protocol(requests.Acquire)
def check_granted_guard_exists(step: NodeStep) -> None:
    """ANSWER-1: a granted guard is recorded as requested, on the slots that the response names."""
    request = step.event
    for response in step.list_replies(requests.Guarded):
        copy = step.after.copies[request.copy]
        instances = [(place.instance.tier, place.instance.slots) for place in copy.places]
        require(
            (response.tier, response.slots) in instances, "ANSWER-1", "{} has other slots", response
        )
        guard = step.after.guards.get(response.guard)
        require(guard and guard.tier is response.tier, "ANSWER-1", "{} guards nothing", response)
        wrong = list_differing_fields(guard, request, ("copy", "owner", "write"))
        if response.guard not in step.before.guards:
            wrong += list_wrong_fields(guard, stay=request.stay)
        require(not wrong, "ANSWER-1", "{} gets {}", request, guard)
        require(copy.mapped or not request.write, "ANSWER-1", "direct writes would not be verified")


@on_node_protocol(requests.Let, requests.AbortWrite)
def check_confirmed_end_has_happened(step: NodeStep) -> None:
    """ANSWER-1: a node confirms the end of a guard or of a write only if it has ended."""
    for response in step.list_replies(requests.LetGo):
        require(response.guard not in step.after.guards, "ANSWER-1", "{} is untrue", response)
    for response in step.list_replies(requests.WriteAborted):
        require(step.after.copies[response.copy].failed, "ANSWER-1", "{} is untrue", response)


@on_node_protocol(requests.ListCopies)
def check_list_of_copies(step: NodeStep) -> None:
    """ANSWER-1: a page lists the next copies in order, and says whether more follow."""
    later = [key for key in list_local_copies(step.after) if key > step.event.after]
    limit = min(step.event.limit, step.config.inventory_part)
    for page in step.list_replies(requests.CopiesListed):
        listed = [entry.copy for entry in page.entries]
        require(listed == later[:limit], "ANSWER-1", "{} gets {}", step.event, listed)
        require(page.more == (len(later) > limit), "ANSWER-1", "{} misstates its end", page)


@on_node_protocol(requests.NodeStat)
def check_status_of_node(step: NodeStep) -> None:
    """ANSWER-1: a node's status shows its identity, usage, guards, I/O and transfers."""
    state = step.before
    for status in step.list_replies(requests.NodeStatus):
        wrong = list_differing_fields(status, step.link, ("incarnation", "term", "number"))
        wrong += list_wrong_fields(status, boot=step.boot, copies=len(state.copies))
        require(not wrong, "ANSWER-1", "{} is wrong: {}", status, wrong)
        used = [pool.used for pool in state.slots.values()]
        require(
            [fill.used for fill in status.tiers] == used,
            "ANSWER-1",
            "{} misstates its usage",
            status,
        )
        accesses = [*state.guards.values(), *state.ops.values()]
        require(_names_each(status.guards, accesses), "ANSWER-1", "{} omits a guard", status)
        require(
            _names_each(status.jobs, [*state.jobs.values()]), "ANSWER-1", "{} omits a job", status
        )


def _names_each(lines: tuple[str, ...], records: list[Any]) -> bool:
    pairs = zip(records, lines, strict=False)
    return len(lines) == len(records) and all(str(record.copy) in line for record, line in pairs)


@on_node_protocol(*COMPLETIONS)
def check_read_returns_loaded_blocks(step: NodeStep) -> None:
    """ANSWER-1: a read returns the requested blocks in their order, as they were loaded."""
    op = step.op
    result = step.event
    for response in step.list_replies(requests.Blocks):
        assert op is not None
        spec = step.find_spec(op.copy)
        assert spec is not None
        positions = [op.loaded.index(block) for block in op.blocks]
        wrong = list_wrong_fields(
            response,
            copy=op.copy,
            blocks=op.blocks,
            tier=op.tier,
            checksum=spec.checksum,
            sizes=tuple([spec.sizes[block] for block in op.blocks]),
            checksums=tuple([result.checksums[at] for at in positions]),
        )
        if result.data:
            wrong += list_wrong_fields(response, data=tuple([result.data[at] for at in positions]))
        require(not wrong, "ANSWER-1", "a read gets a wrong response: {}", wrong)


@on_node_protocol()
def check_confirmed_write_is_stored(step: NodeStep) -> None:
    """ANSWER-1: a node confirms blocks only once stored, and a write's end only once verified."""
    for response in list_late_responses(step):
        copy = step.after.copies.get(response.copy)
        if type(response) is requests.WriteEnded:
            is_sealed = copy and is_verified(copy) and copy.manifest == response.manifest
            require(is_sealed, "ANSWER-1", "{} is untrue of {}", response, copy)
        elif type(response) is requests.Written:
            is_stored = copy and set(response.blocks) <= set(list_blocks(copy.stored_mask))
            require(response.blocks and is_stored, "ANSWER-1", "{} is untrue of {}", response, copy)
