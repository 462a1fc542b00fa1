"""The rules that a node refuses a request exactly if it has a cause, and for that reason."""

from __future__ import annotations

from collections.abc import Iterator

from pinfold.core import events, requests
from pinfold.core.ids import NO_COPY, CopyId, Reason, manifest_hash
from pinfold.core.node.state import Copy, OpKind, StorageOp
from pinfold.core.orders import Relay
from pinfold.core.reports import Condition
from pinfold.verify.promises.node_requests import (
    RESPONSES,
    find_response,
    list_late_responses,
    list_pending,
)
from pinfold.verify.promises.node_step import (
    NodeStep,
    is_verified,
    on_active_node,
    on_node_protocol,
)
from pinfold.verify.promises.records import list_differing_fields
from pinfold.verify.promises.rules import require

Causes = Iterator[tuple[str, object]]
"""Each reason for a refusal, with a value that is true if it applies."""
VALIDATION = {"BadRequest", "TooLarge"}
"""The reasons that a write which waits for space can get when it runs."""


@on_node_protocol(*RESPONSES)
def check_refusal_has_its_cause(step: NodeStep) -> None:
    """REFUSE-2, REFUSE-1: a request is refused only for a reason that applies, without effect."""
    request = step.event
    response = find_response(step)
    if type(response) is not requests.NodeRefused:
        return
    key = getattr(request, "copy", NO_COPY)
    require(response.copy == key, "REFUSE-2", "{} names another copy", response)
    reasons = _select(_iter_causes(step))
    copy = step.before.copies.get(key)
    if type(request) is requests.Write and copy and is_verified(copy) and not copy.checksums:
        reasons.add("BadRequest")  # the node cannot tell whether the write is a repetition
    reason = response.refusal.reason
    require(
        reason in reasons, "REFUSE-2", "{} gets {}, not one of {}", request, reason, sorted(reasons)
    )
    require(
        step.after.copies == step.before.copies, "REFUSE-1", "a refused {} changes a copy", request
    )


@on_node_protocol(*RESPONSES)
def check_accepted_request_has_no_cause(step: NodeStep) -> None:
    """REFUSE-2: a node accepts no request to which a reason for a refusal applies."""
    response = find_response(step)
    if type(response) is requests.NodeRefused:
        return
    reasons = _select(_iter_causes(step))
    if reasons and response is None:
        if list_pending(step.after) == list_pending(step.before):  # a duplicate shares a response
            return
        if step.event.copy in step.before.admission_queue:
            reasons -= VALIDATION
    require(not reasons, "REFUSE-2", "{} is accepted despite {}", step.event, sorted(reasons))


def _select(causes: Causes) -> set[str]:
    return {reason for reason, applies in causes if applies}


def _iter_causes(step: NodeStep) -> Causes:
    state = step.before
    yield "Fenced", state.fenced
    match request := step.event:
        case requests.NodeStat():
            pass
        case requests.ListCopies():
            yield "BadRequest", request.limit < 1
        case requests.Let():
            guard = state.guards.get(request.guard)
            yield "UnknownGuard", guard is None or guard.client != request.client
        case requests.Acquire() if (request.client, request.token) in state.guard_by_token:
            guard = state.guards[state.guard_by_token[request.client, request.token]]
            yield "BadRequest", list_differing_fields(guard, request, ("copy", "owner", "write"))
        case requests.Read() if relay := step.relay_of_read:
            yield from _iter_causes_for_read(step, relay, OpKind.RELAY)
        case _:
            copy = state.copies.get(request.copy)
            if copy is None or copy.store:
                yield "StaleCopy", True
            elif copy.condition is Condition.FREEING:
                yield "Freeing", True
            else:
                yield from _iter_causes_for_copy(step, copy)


def _iter_causes_for_copy(step: NodeStep, copy: Copy) -> Causes:
    request = step.event
    config = step.config
    yield "StaleCopy", copy.failed and type(request) is not requests.AbortWrite
    if type(request) is requests.Acquire:
        yield "BadRequest", not request.owner.startswith(config.owners)
        yield "Overloaded", len(step.before.guards) >= config.guards_max
    if type(request) is requests.Read:
        yield "NotVerified", not is_verified(copy)
        yield from _iter_causes_for_read(step, copy, OpKind.LOAD)
    elif type(request) is requests.Acquire and not request.write:
        yield "NotVerified", not is_verified(copy)
    elif not is_verified(copy):
        yield from _iter_causes_during_write(step, copy)
    elif type(request) is requests.EndWrite or (
        type(request) is requests.Write and request.manifest
    ):
        yield "ManifestMismatch", request.manifest != copy.manifest
    else:
        yield "BadRequest", not _may_repeat_write(request, copy)


def _iter_causes_for_read(step: NodeStep, copy: Copy | Relay, kind: OpKind) -> Causes:
    blocks = step.event.blocks
    yield "BadRequest", not _are_blocks_valid(blocks, copy)
    yield "TooLarge", len(blocks) > step.config.request_blocks_max
    yield "Overloaded", len(_list_ops(step, kind)) >= step.config.reads_max


def _may_repeat_write(request: object, copy: Copy) -> bool:
    if type(request) is not requests.Write or request.client != copy.writer:
        return False
    if not _are_blocks_valid(request.blocks, copy):
        return False
    return not copy.checksums or request.checksums == tuple(
        [copy.checksums[at] for at in request.blocks]
    )


def _iter_causes_during_write(step: NodeStep, copy: Copy) -> Causes:
    request = step.event
    yield "BadRequest", request.client != copy.writer and not copy.failed
    if type(request) is requests.AbortWrite:
        return
    yield "Overloaded", copy.pending_seal
    if type(request) is requests.Write:
        yield from _iter_causes_for_blocks(step, copy)
        return
    yield "Overloaded", not copy.places
    if type(request) is requests.EndWrite:
        yield from _iter_causes_for_seal(step, copy)


def _iter_causes_for_blocks(step: NodeStep, copy: Copy) -> Causes:
    write = step.event
    count = len(write.blocks)
    yield "BadRequest", not _are_blocks_valid(write.blocks, copy)
    yield "BadRequest", len(write.checksums) != count or len(write.data) not in (0, count)
    yield "TooLarge", count > step.config.request_blocks_max
    if copy.places:
        stores = _list_ops(step, OpKind.STORE)
        yield "Overloaded", len(stores) >= step.config.writes_max
        yield (
            "Overloaded",
            any(op.copy == copy.id and {*op.blocks} & {*write.blocks} for op in stores),
        )
    else:
        queued = sum(len(each.writes) for each in step.before.admission_queue.values())
        yield "Overloaded", queued >= step.config.writes_max


def _iter_causes_for_seal(step: NodeStep, copy: Copy) -> Causes:
    guards = step.before.guards.values()
    yield "Incomplete", any(guard.write and guard.copy == copy.id for guard in guards)
    if copy.mapped or any(op.copy == copy.id for op in _list_ops(step, OpKind.STORE)):
        return  # the content is not known yet
    if _has_all_blocks(copy):
        stored = manifest_hash(copy.spec.checksum, copy.spec.sizes, copy.checksums)
        yield "ManifestMismatch", stored != step.event.manifest
    else:
        yield "Incomplete", True


def _list_ops(step: NodeStep, kind: OpKind) -> list[StorageOp]:
    return [op for op in step.before.ops.values() if op.kind is kind]


def _are_blocks_valid(blocks: tuple[int, ...], copy: Copy | Relay) -> bool:
    distinct = set(blocks) & set(range(len(copy.spec.sizes)))
    return 0 < len(blocks) == len(distinct)


def _has_all_blocks(copy: Copy) -> bool:
    return copy.stored_mask.bit_count() == len(copy.spec.sizes)


@on_node_protocol()
def check_late_refusal_has_its_cause(step: NodeStep) -> None:
    """REFUSE-2: a request that has waited is refused only for what has happened since."""
    for response in list_late_responses(step):
        if type(response) is requests.NodeRefused:
            reasons = _select(_iter_late_causes(step, response.copy))
            if response.copy in step.before.admission_queue:
                reasons |= {"Overloaded", *VALIDATION}
            require(
                response.refusal.reason in reasons,
                "REFUSE-2",
                "{} leads to {}",
                step.event,
                response,
            )


def _iter_late_causes(step: NodeStep, key: CopyId) -> Causes:
    failure = step.failure
    kind = step.op.kind if step.op else None
    copy = step.after.copies.get(key)
    is_gone = copy is None or copy.condition is Condition.FREEING
    has_failed = copy and copy.failed
    yield "Fenced", step.after.fenced
    yield "Cancelled", has_failed
    if kind is OpKind.RELAY:
        yield "TierFailed", failure in (Reason.FAILED, Reason.NO_SPACE)
        yield "Corrupt", failure in (None, Reason.CORRUPT)
        yield "StaleCopy", failure is Reason.LOST or not (failure or step.event.sealed_checksums)
    elif kind is OpKind.LOAD:
        yield "TierFailed", failure in (Reason.FAILED, Reason.NO_SPACE)
        yield "Corrupt", is_gone and failure in (None, Reason.CORRUPT)
        yield "StaleCopy", is_gone and failure in (Reason.LOST, Reason.FAILED)
    else:
        yield "TierFailed", failure
        yield "NoSpace", failure is Reason.NO_SPACE and kind is OpKind.STORE
        yield "Freeing", is_gone
        yield "StaleCopy", has_failed
        yield "ManifestMismatch", failure in (None, Reason.CORRUPT)
        yield "Incomplete", copy and not _has_all_blocks(copy)


@on_active_node(events.WorkFailed)
def check_refusal_passes_on_io_error(step: NodeStep) -> None:
    """REFUSE-2: a refusal for failed I/O has its error's text. Only a read is told to retry."""
    op = step.op
    for response in step.list_replies(requests.NodeRefused):
        if op and (op.token == response.token or op.kind is OpKind.VERIFY):
            refusal = response.refusal
            require(refusal.detail == step.event.detail, "REFUSE-2", "{} hides its error", refusal)
            can_retry = op.kind is OpKind.LOAD and refusal.reason == "TierFailed"
            require(
                bool(refusal.retry_after_ms) == can_retry,
                "REFUSE-2",
                "{} has wrong advice",
                refusal,
            )
