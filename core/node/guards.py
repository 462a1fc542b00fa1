"""Guards for processes and peers that access a copy's memory directly (see Guards in protocol.md).

A guard protects one instance of a copy. It is granted if the instance is verified (for a write,
still being filled), the copy is not being freed, and the node can detect when the accessing process
exits. A guard ends on a release request (`Let`), when that process exits, or when the accessing
peer's registration is withdrawn. It never times out. A retiring instance is released when its last
guard ends.
"""

from __future__ import annotations

from pinfold.core.events import ProcessExited, RegistrationWithdrawn
from pinfold.core.evolve import evolve
from pinfold.core.ids import CopyId, NodeName, Tier
from pinfold.core.node.context import StepContext
from pinfold.core.node.freeing import release_retired_instances_not_in_use
from pinfold.core.node.state import (
    Copy,
    Guard,
    NodeState,
    OpKind,
    find_readable_instance,
    make_block_mask,
)
from pinfold.core.orders import PeerGone
from pinfold.core.reports import Condition
from pinfold.core.requests import Acquire, Guarded, Let, LetGo

OP_DESCRIPTIONS = {
    OpKind.STORE: "a write of",
    OpKind.VERIFY: "a verification of",
    OpKind.LOAD: "a read of",
    OpKind.CLONE: "a move between tiers of",
    OpKind.RELEASE: "a release of",
    OpKind.LIST: "a store listing for",
    OpKind.RELAY: "a relayed read of",
}


def find_read_refusal(copy: Copy | None) -> tuple[str, str]:
    """Return the `(reason, check)` that forbids reading a copy, or `("", "")` if it is allowed."""
    if copy is None or copy.store:
        return "StaleCopy", "copy_known"
    if copy.condition is Condition.FREEING:
        return "Freeing", "not_freeing"
    if copy.condition is not Condition.VERIFIED:
        return ("NotVerified", "verified") if not copy.failed else ("StaleCopy", "not_failed")
    return "", ""


def find_write_refusal(copy: Copy | None, client: str) -> tuple[str, str]:
    """Return the `(reason, check)` that forbids `client` to write, or `("", "")` if it may."""
    if copy is None or copy.store:
        return "StaleCopy", "copy_known"
    if copy.condition is Condition.FREEING:
        return "Freeing", "not_freeing"
    if copy.condition is Condition.VERIFIED:
        return "BadRequest", "write_not_ended"
    if copy.failed:  # checked first, because a failed reservation records no writer
        return "StaleCopy", "not_failed"
    if copy.writer != client:
        return "BadRequest", "is_the_writer"
    if copy.pending_seal is not None:
        return "Overloaded", "write_not_ending"
    if not copy.places:
        return "Overloaded", "has_space"
    return "", ""


def on_acquire_guard(ctx: StepContext, request: Acquire) -> None:
    """Grant a guard, or refuse the request.

    A retry with the same `(client, token)` gets the existing guard, so a lost response cannot leak
    one.
    """
    state = ctx.state
    existing = state.guard_by_token.get((request.client, request.token))
    if existing is not None:
        guard = state.guards[existing]
        if (guard.copy, guard.owner, guard.write) == (request.copy, request.owner, request.write):
            _reply_guard_granted(ctx, guard)
        else:
            ctx.reject_request(
                request,
                "BadRequest",
                "this token already names another guard",
                check="token_unused",
            )
        return
    copy = state.copies.get(request.copy)
    if request.write:
        reason, check = find_write_refusal(copy, request.client)
    else:
        reason, check = find_read_refusal(copy)
    if reason or copy is None:
        ctx.reject_request(request, reason, check=check)
    elif not request.owner.startswith(ctx.config.owners):
        ctx.reject_request(
            request,
            "BadRequest",
            "this node cannot detect the owner's exit: use Read or Write",
            check="owner_is_known",
        )
    elif len(state.guards) >= ctx.config.guards_max:
        ctx.reject_request(request, "Overloaded", check="guards_max")
    else:
        place = copy.places[0] if request.write else find_readable_instance(copy, ctx.config)
        if place is None:
            ctx.reject_request(request, "NotVerified", check="verified")
            return
        guard_id = ctx.allocate_process_unique_id()
        tier = place.instance.tier
        guard = Guard(
            guard_id,
            copy.id,
            tier,
            request.owner,
            request.client,
            request.token,
            request.write,
            request.stay,
            ctx.now,
        )
        state.guards[guard_id] = guard
        state.guard_by_token[(request.client, request.token)] = guard_id
        ctx.adjust_access_guard_count(copy.id, tier, 1)
        if guard.is_view:
            ctx.report_views_soon()
        if request.write and not request.announces:
            ctx.set_copy_record(evolve(state.copies[copy.id], mapped=True))
        _reply_guard_granted(ctx, guard)


def _reply_guard_granted(ctx: StepContext, guard: Guard) -> None:
    copy = ctx.state.copies[guard.copy]
    instance = next(place.instance for place in copy.places if place.instance.tier == guard.tier)
    response = Guarded(
        ctx.config.name, guard.token, guard.copy, guard.guard, guard.tier, instance.slots
    )
    ctx.reply(guard.client, response, guard.copy)


def on_release_guard(ctx: StepContext, request: Let) -> None:
    """Release a guard at its holder's request. Other clients get `UnknownGuard`."""
    guard = ctx.state.guards.get(request.guard)
    if guard is None or guard.client != request.client:
        ctx.reject_request(request, "UnknownGuard", check="guard_known")
        return
    release_guard(ctx, guard)
    ctx.reply(request.client, LetGo(ctx.config.name, request.token, request.guard), guard.copy)


def release_guard(ctx: StepContext, guard: Guard) -> None:
    del ctx.state.guards[guard.guard]
    del ctx.state.guard_by_token[(guard.client, guard.token)]
    ctx.adjust_access_guard_count(guard.copy, guard.tier, -1)
    if guard.is_view:
        ctx.report_views_soon()
    release_retired_instances_not_in_use(ctx, guard.copy)


def on_guard_holder_gone(ctx: StepContext, event: ProcessExited | RegistrationWithdrawn) -> None:
    """Release the guards of an exited process or a withdrawn peer registration.

    The kernel or the transport has confirmed that the process or peer can no longer access data.
    """
    gone = [guard for guard in ctx.state.guards.values() if guard.owner == event.owner]
    for guard in gone:
        release_guard(ctx, guard)
    ctx.no_op = not gone


def on_peer_gone(ctx: StepContext, event: PeerGone) -> None:
    """Release the guards of a peer node whose registration has ended."""
    owner = f"peer:{event.node}/{event.incarnation}"
    gone = [guard for guard in ctx.state.guards.values() if guard.owner == owner]
    for guard in gone:
        release_guard(ctx, guard)
    ctx.no_op = not gone


def list_peers_reading_copies(state: NodeState) -> tuple[tuple[NodeName, int], ...]:
    """Return the distinct `(node, incarnation)` of the peers that guard copies."""
    peers: dict[tuple[NodeName, int], None] = {}
    for guard in state.guards.values():
        kind, _, peer = guard.owner.partition(":")
        name, _, incarnation = peer.rpartition("/")
        if kind == "peer" and incarnation.isdecimal():
            peers[NodeName(name), int(incarnation)] = None
    return tuple(peers)


def find_write_guard(state: NodeState, copy: CopyId) -> Guard | None:
    """Return a write guard on the copy, or None. While one is held, the data may still change."""
    for guard in state.guards.values():
        if guard.write and guard.copy == copy:
            return guard
    return None


def list_viewed_copies(state: NodeState) -> tuple[CopyId, ...]:
    return tuple({guard.copy: None for guard in state.guards.values() if guard.is_view})


def count_stalled_slots(state: NodeState) -> int:
    """Return the slots of the copies whose `Free` waits for a writer or a host's view, or for a
    write to a tier that refuses writes.
    """
    held = {g.copy: state.copies[g.copy] for g in state.guards.values() if g.write or g.stay}
    for op in state.ops.values():
        if op.kind is OpKind.CLONE and op.tier in state.unwritable_tiers:
            held[op.copy] = state.copies[op.copy]
    return sum([c.spec.slots for c in held.values() if c.free_ordered])


def is_copy_locked_in_its_tier(state: NodeState, copy: CopyId) -> bool:
    """Return whether a guard forbids moving the copy to another tier (`Guard.stay`)."""
    return any(guard.stay and guard.copy == copy for guard in state.guards.values())


def format_guards(state: NodeState) -> tuple[str, ...]:
    """Describe each guard and running storage operation in one line, for status output."""
    guards = [
        f"guard {guard.guard} on {guard.copy} in {guard.tier.name} by {guard.owner}"
        for guard in state.guards.values()
    ]
    ops = [f"{op.kind.name} {op.job} on {op.copy} in {op.tier.name}" for op in state.ops.values()]
    return (*guards, *ops)


def describe_overdue_and_failing_operations(
    state: NodeState, now: int, guard_stuck_ms: int, lines_max: int
) -> tuple[str, ...]:
    """Describe overdue guards and operations, and failing tiers and releases, for a heartbeat."""
    cutoff = now - guard_stuck_ms
    lines = [
        f"reads of {tier.name} fail, and none has succeeded for {now - failing_since} ms"
        for tier, failing_since in state.unreadable_since.items()
        if isinstance(tier, Tier)
    ]
    lines += [
        f"{len(queue)} more releases in {store or tier.name} are waiting"
        for (tier, store), queue in state.queued_releases.items()
        if state.release_retries or tier in state.unwritable_tiers
    ]
    lines += [
        f"guard {guard.guard} on {guard.copy} by {guard.owner} for {now - guard.since} ms"
        for guard in state.guards.values()
        if guard.since <= cutoff
    ]
    lines += [
        f"{OP_DESCRIPTIONS[op.kind]} {op.copy} has run for {now - op.since} ms"
        for op in state.ops.values()
        if op.since <= cutoff
    ]
    lines += [
        f"release of {copy} in {tier.name} failed {retry.tries} times"
        for (copy, tier), retry in state.release_retries.items()
    ]
    return tuple(lines[:lines_max])


def list_running_writes(state: NodeState, copy: CopyId) -> list[tuple[int, str, str]]:
    """Return `(block mask, client, token)` of each running `StoreBlocks` operation on the copy."""
    return [
        (make_block_mask(op.blocks), op.client, op.token)
        for op in state.ops.values()
        if op.copy == copy and op.kind is OpKind.STORE
    ]
