"""A node gives each request one response, refuses only with a cause, and counts its reads."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Any

from pinfold.core import events, requests
from pinfold.core.effects import Ready
from pinfold.core.ids import NO_COPY, Reason, manifest_hash
from pinfold.core.node import Node
from pinfold.core.node.state import Copy, NodeConfig, NodeState, OpKind
from pinfold.core.reports import Condition
from pinfold.verify.promises.step import require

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


def _count_pending(state: NodeState) -> Counter[tuple[str, str]]:
    waiting: list[Any] = [
        *state.ops.values(),
        *[copy.pending_seal for copy in state.copies.values()],
    ]
    waiting += [write for queued in state.admission_queue.values() for write in queued.writes]
    return Counter([(each.client, each.token) for each in waiting if each and each.client])


def check_responses(before: NodeState, node: Node, event: Any, ready: Ready) -> None:
    is_request = type(event) in RESPONSES
    own = (event.client, event.token) if is_request else None
    pending, told = _count_pending(before), Counter[Any]()
    for reply in ready.reply:
        answer, key = reply.message, (reply.target, reply.message.token)
        told[key] += 1
        require(answer.node == node.config.name, "ANSWER-1", f"{answer} names another node")
        if key != own:
            _check_late_response(before, node, event, answer)
    remaining = told + _count_pending(node.state)
    # A duplicate of a pending request shares its response.
    is_right = remaining == pending + Counter([own] * is_request) or (
        own in pending and remaining == pending
    )
    require(is_right, "ANSWER-1", "{} leaves {} of the requests {}", event, remaining, pending)
    if is_request and remaining != pending:
        answers = [each.message for each in ready.reply if (each.target, each.message.token) == own]
        _check_admission(before, node, event, answers[-1] if answers else None)
    _check_read_counts(before, node, event, ready)


def _check_admission(before: NodeState, node: Node, request: Any, answer: Any) -> None:
    copy = before.copies.get(getattr(request, "copy", NO_COPY))
    causes = {
        reason: cause for reason, cause in _iter_causes(before, node.config, request, copy) if cause
    }
    if type(answer) is requests.NodeRefused:
        is_right = answer.refusal.reason in causes and answer.copy == getattr(
            request, "copy", NO_COPY
        )
        require(is_right, "REFUSE-2", f"{request} gets {answer}, but only {[*causes]} apply")
        require(
            node.state.copies == before.copies, "REFUSE-1", f"a refused {request} changes a copy"
        )
        return
    if answer is None and request.copy in before.admission_queue:
        causes.pop("BadRequest", None)  # a queued write is validated when it runs
        causes.pop("TooLarge", None)
    certain = [reason for reason, cause in causes.items() if cause != "may"]
    require(not certain, "REFUSE-2", f"{request} is accepted despite {certain}")
    state, link = node.state, node.state.links[0]
    is_right = answer is None or isinstance(answer, RESPONSES[type(request)])
    for name in "copy", "blocks", "guard", "manifest":
        is_right &= not hasattr(request, name) or getattr(
            answer, name, getattr(request, name)
        ) == getattr(request, name)
    match answer:
        case requests.Guarded():
            guard, places = state.guards.get(answer.guard), state.copies[answer.copy].places
            is_right &= (answer.tier, answer.slots) in [
                (p.instance.tier, p.instance.slots) for p in places
            ]
            is_right &= bool(
                guard
                and (guard.copy, guard.tier, guard.owner)
                == (request.copy, answer.tier, request.owner)
            )
            is_right &= bool(guard and guard.write is request.write)
            is_right &= state.copies[answer.copy].mapped >= request.write
            is_right &= bool(guard and (guard.guard in before.guards or guard.stay == request.stay))
        case requests.LetGo():
            is_right &= answer.guard not in state.guards
        case requests.WriteAborted():
            is_right &= bool(state.copies[request.copy].failed)
        case requests.CopiesListed():
            later = [
                key
                for key, each in sorted(state.copies.items())
                if key > request.after and not each.store
            ]
            limit = min(request.limit, node.config.inventory_part)
            is_right &= ([each.copy for each in answer.entries], answer.more) == (
                later[:limit],
                len(later) > limit,
            )
        case requests.NodeStatus():
            shown = answer.boot, answer.incarnation, answer.term, answer.number, answer.copies
            is_right &= shown == (
                node.boot,
                link.incarnation,
                link.term,
                link.number,
                len(before.copies),
            )
            is_right &= (len(answer.guards), len(answer.jobs)) == (
                len(before.guards) + len(before.ops),
                len(before.jobs),
            )
            named: list[Any] = [
                *before.guards.values(),
                *before.ops.values(),
                *before.jobs.values(),
            ]
            lines = zip(named, (*answer.guards, *answer.jobs), strict=False)
            is_right &= all(str(each.copy) in line for each, line in lines)
            is_right &= [fill.used for fill in answer.tiers] == [
                pool.used for pool in before.slots.values()
            ]
    require(is_right, "ANSWER-1", f"{request} gets the wrong response {answer}")


def _iter_causes(
    state: NodeState, config: NodeConfig, request: Any, copy: Copy | None
) -> Iterator[tuple[str, object]]:
    """Yield each refusal with its cause, which is "may" if the request can also be accepted."""
    yield "Fenced", state.fenced
    kind, running = type(request), Counter([op.kind for op in state.ops.values()])
    if kind is requests.ListCopies:
        yield "BadRequest", request.limit < 1
    elif kind is requests.Let:
        yield (
            "UnknownGuard",
            getattr(state.guards.get(request.guard), "client", None) != request.client,
        )
    elif kind is requests.Acquire and (
        old := state.guards.get(state.guard_by_token.get((request.client, request.token), 0))
    ):
        yield (
            "BadRequest",
            (old.copy, old.owner, old.write) != (request.copy, request.owner, request.write),
        )
    elif kind is requests.NodeStat:
        return
    elif copy is None or copy.store:
        yield "StaleCopy", True
    elif copy.condition is Condition.FREEING:
        yield "Freeing", True
    else:
        is_verified, blocks = copy.condition is Condition.VERIFIED, getattr(request, "blocks", (0,))
        is_invalid = not blocks or len({*blocks} & {*range(len(copy.spec.sizes))}) != len(blocks)
        manifest = getattr(request, "manifest", b"")
        yield "StaleCopy", copy.failed and kind is not requests.AbortWrite
        if kind is requests.Acquire:
            yield "BadRequest", not request.owner.startswith(config.owners)
            yield "Overloaded", len(state.guards) >= config.guards_max
        if kind is requests.Read or (kind is requests.Acquire and not request.write):
            yield "NotVerified", not is_verified
            yield "BadRequest", is_invalid
            yield "Overloaded", kind is requests.Read and running[OpKind.LOAD] >= config.reads_max
        elif is_verified and (manifest or kind is requests.EndWrite):
            yield "ManifestMismatch", manifest != copy.manifest
        elif is_verified:
            is_resent = kind is requests.Write and copy.writer == request.client and not is_invalid
            if is_resent and copy.checksums:
                is_resent = request.checksums == tuple([copy.checksums[at] for at in blocks])
            yield "BadRequest", not is_resent or (not copy.checksums and "may")
        else:
            yield "BadRequest", is_invalid or (copy.writer != request.client and not copy.failed)
            is_busy = copy.pending_seal or (not copy.places and kind is not requests.Write)
            yield "Overloaded", is_busy and kind is not requests.AbortWrite
            stores = [
                op for op in state.ops.values() if op.kind is OpKind.STORE and op.copy == copy.id
            ]
            if kind is requests.Write:
                yield (
                    "BadRequest",
                    len(request.checksums) != len(blocks)
                    or len(request.data) not in (0, len(blocks)),
                )
                is_full = running[OpKind.STORE] >= config.writes_max or any(
                    {*op.blocks} & {*blocks} for op in stores
                )
                queued = sum(len(each.writes) for each in state.admission_queue.values())
                yield "Overloaded", is_full if copy.places else queued >= config.writes_max
            elif kind is requests.EndWrite:
                is_whole = (
                    copy.mapped or stores or copy.stored_mask + 1 == 1 << len(copy.spec.sizes)
                )
                yield (
                    "Incomplete",
                    not is_whole
                    or any(g.write and g.copy == copy.id for g in state.guards.values()),
                )
                if is_whole and not (copy.mapped or stores):
                    stored = manifest_hash(copy.spec.checksum, copy.spec.sizes, copy.checksums)
                    yield "ManifestMismatch", stored != manifest
        yield (
            "TooLarge",
            len(blocks) > config.request_blocks_max and (kind is requests.Read or not is_verified),
        )


def _check_late_response(before: NodeState, node: Node, event: Any, answer: Any) -> None:
    """Check the response to a request that had waited for storage I/O or for space."""
    op, copy = before.ops.get(getattr(event, "job", 0)), before.copies.get(answer.copy)
    require(copy, "ANSWER-1", f"{answer} names another copy")
    assert copy is not None
    later = node.state.copies.get(copy.id)
    if type(answer) is requests.Blocks:
        assert op is not None
        found = dict(zip(op.loaded, event.checksums, strict=True))
        is_right = (answer.copy, answer.blocks, answer.tier, answer.checksum) == (
            op.copy,
            op.blocks,
            op.tier,
            copy.spec.checksum,
        )
        is_right &= [*zip(answer.sizes, answer.checksums, strict=False)] == [
            (copy.spec.sizes[at], found[at]) for at in op.blocks
        ]
        is_right &= not event.data or answer.data == tuple(
            [event.data[op.loaded.index(at)] for at in op.blocks]
        )
    elif type(answer) is requests.WriteEnded:
        is_right = bool(
            later and later.condition is Condition.VERIFIED and later.manifest == answer.manifest
        )
    elif type(answer) is requests.Written:
        is_right = bool(
            later and answer.blocks and all(later.stored_mask >> at & 1 for at in answer.blocks)
        )
    else:
        failure = getattr(event, "reason", None)
        is_load, is_gone = (
            bool(op and op.kind is OpKind.LOAD),
            not later or later.condition is Condition.FREEING,
        )
        causes = {
            "Fenced": node.state.fenced,
            "Freeing": is_gone and not is_load,
            "Cancelled": later and later.failed,
            "NoSpace": failure is Reason.NO_SPACE and op and op.kind is OpKind.STORE,
            "TierFailed": failure in (Reason.FAILED, Reason.NO_SPACE) or (failure and not is_load),
            "Corrupt": is_load and is_gone and failure in (None, Reason.CORRUPT),
            "StaleCopy": failure in (Reason.LOST, Reason.FAILED) and is_gone
            if is_load
            else later and later.failed,
            "ManifestMismatch": not is_load and failure in (None, Reason.CORRUPT),
            "Incomplete": not is_load
            and later
            and later.stored_mask + 1 != 1 << len(copy.spec.sizes),
        }
        is_queued = copy.id in before.admission_queue and answer.refusal.reason in (
            "Overloaded",
            "BadRequest",
            "TooLarge",
        )
        is_right = bool(causes.get(answer.refusal.reason)) or is_queued
        if (
            failure
            and op
            and (op.token == answer.token or op.kind is OpKind.VERIFY)
            and not node.state.fenced
        ):
            is_right &= answer.refusal.detail == event.detail
            is_right &= bool(answer.refusal.retry_after_ms) == (
                is_load and answer.refusal.reason == "TierFailed"
            )
    require(
        is_right,
        "REFUSE-2" if type(answer) is requests.NodeRefused else "ANSWER-1",
        "{} leads to {}",
        event,
        answer,
    )


def _check_read_counts(before: NodeState, node: Node, event: Any, ready: Ready) -> None:
    """TTL-1: each client's read counts once, and makes its copy the last to be demoted."""
    op, state = before.ops.get(getattr(event, "job", 0)), node.state
    reads = (
        [each for each in event.reads if each[0] in before.copies]
        if type(event) is requests.HaveRead
        else []
    )
    is_served = type(event) is events.BlocksLoaded and any(
        type(each.message) is requests.Blocks for each in ready.reply
    )
    if op and is_served and not op.low_priority:
        reads = [(op.copy, int(0 in op.blocks))]
        order = [key for key in state.lru[op.tier] if key in before.lru[op.tier]]
        require(op.copy not in order[:-1], "TIER-1", "a read leaves its copy cold")
    if type(event) is requests.HaveRead and len(reads) == 1:
        ((key, count),) = reads
        is_right = state.shared_reads.get(key) == before.shared_reads.get(key, 0) + count
        require(is_right, "TTL-1", f"{event} is counted as {state.shared_reads}")
    require(state.shared_reads.keys() <= state.reads.keys(), "TTL-1", "a read count leaks")
    if not (ready.send or state.fenced):
        expected = dict(before.reads)
        for key, count in reads:
            expected[key] = expected.pop(key, 0) + count
        kept = list(expected.items())[-node.config.reads_told_max :]
        require(
            list(state.reads.items()) == kept,
            "TTL-1",
            f"the reads {kept} are counted as {state.reads}",
        )
