"""Guards for processes and peers that access a copy's memory directly (see Guards in protocol.md).

A guard protects one instance of a copy. It is granted if the instance is verified (for a write,
still being filled), the copy is not being freed, and the node can detect the owner's exit. It ends
on `Let`, on the exit of the owner's process, or on withdrawal of the peer's registration, and never
by timeout. A retiring instance is released when its last guard ends.
"""

from __future__ import annotations

from pinfold.core.events import ProcessExited, RegistrationWithdrawn
from pinfold.core.evolve import evolve
from pinfold.core.ids import CopyId, NodeName, Tier
from pinfold.core.node.context import Turn
from pinfold.core.node.freeing import settle
from pinfold.core.node.state import Copy, Guard, Kind, NodeState, mask_of, readable_place
from pinfold.core.orders import PeerGone
from pinfold.core.reports import Condition
from pinfold.core.requests import Acquire, Guarded, Let, LetGo


def why_unreadable(copy: Copy | None) -> tuple[str, str]:
    """Return the `(reason, check)` that forbids reading a copy, or `("", "")` if it is allowed."""
    if copy is None or copy.store:
        return "StaleCopy", "copy_known"
    if copy.condition is Condition.FREEING:
        return "Freeing", "not_freeing"
    if copy.condition is not Condition.VERIFIED:
        return ("NotVerified", "verified") if not copy.failed else ("StaleCopy", "not_failed")
    return "", ""


def why_unwritable(copy: Copy | None, client: str) -> tuple[str, str]:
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
    if copy.ending is not None:
        return "Overloaded", "write_not_ending"
    if not copy.places:
        return "Overloaded", "has_space"
    return "", ""


def acquire(turn: Turn, request: Acquire) -> None:
    """Grant a guard, or refuse the request.

    A repeated `(client, token)` gets the same guard while it is held, so a lost response leaks
    nothing.
    """
    state = turn.state
    before = state.grants.get((request.client, request.token))
    if before is not None:
        guard = state.guards[before]
        if (guard.copy, guard.owner, guard.write) == (request.copy, request.owner, request.write):
            _answer(turn, guard)
        else:
            turn.deny(
                request,
                "BadRequest",
                "this token already names another guard",
                check="token_unused",
            )
        return
    copy = state.copies.get(request.copy)
    if request.write:
        reason, check = why_unwritable(copy, request.client)
    else:
        reason, check = why_unreadable(copy)
    if reason or copy is None:
        turn.deny(request, reason, check=check)
    elif not request.owner.startswith(turn.config.owners):
        turn.deny(
            request,
            "BadRequest",
            "this node cannot detect the owner's exit: use Read or Write",
            check="owner_is_known",
        )
    elif len(state.guards) >= turn.config.guards_max:
        turn.deny(request, "Overloaded", check="guards_max")
    else:
        place = copy.places[0] if request.write else readable_place(copy, turn.config)
        if place is None:
            turn.deny(request, "NotVerified", check="verified")
            return
        number, tier = turn.number(), place.instance.tier
        guard = Guard(
            number,
            copy.id,
            tier,
            request.owner,
            request.client,
            request.token,
            request.write,
            request.stay,
            turn.now,
        )
        state.guards[number] = guard
        state.grants[(request.client, request.token)] = number
        turn.count_guard(copy.id, tier, 1)
        if request.write:
            turn.put(evolve(state.copies[copy.id], mapped=True))
        _answer(turn, guard)


def _answer(turn: Turn, guard: Guard) -> None:
    copy = turn.state.copies[guard.copy]
    instance = next(place.instance for place in copy.places if place.instance.tier == guard.tier)
    answer = Guarded(
        turn.config.name, guard.token, guard.copy, guard.guard, guard.tier, instance.slots
    )
    turn.reply(guard.client, answer, guard.copy)


def let(turn: Turn, request: Let) -> None:
    """Release a guard at its holder's request. Other clients get `UnknownGuard`."""
    guard = turn.state.guards.get(request.guard)
    if guard is None or guard.client != request.client:
        turn.deny(request, "UnknownGuard", check="guard_known")
        return
    end_guard(turn, guard)
    turn.reply(request.client, LetGo(turn.config.name, request.token, request.guard), guard.copy)


def end_guard(turn: Turn, guard: Guard) -> None:
    del turn.state.guards[guard.guard]
    del turn.state.grants[(guard.client, guard.token)]
    turn.count_guard(guard.copy, guard.tier, -1)
    settle(turn, guard.copy)


def owner_gone(turn: Turn, event: ProcessExited | RegistrationWithdrawn) -> None:
    """Release the guards of an exited process or a withdrawn peer registration.

    The kernel or the transport has confirmed that the owner can no longer access data.
    """
    gone = [guard for guard in turn.state.guards.values() if guard.owner == event.owner]
    for guard in gone:
        end_guard(turn, guard)
    turn.quiet = not gone


def peer_gone(turn: Turn, event: PeerGone) -> None:
    """Release the guards of a peer node whose registration has ended.

    Incarnations are numbered per shard, so only guards on that shard's copies are released.
    """
    owner = f"peer:{event.node}/{event.incarnation}"
    gone = [
        g for g in turn.state.guards.values() if g.owner == owner and g.copy.shard == event.shard
    ]
    for guard in gone:
        end_guard(turn, guard)
    turn.quiet = not gone


def peers_of(state: NodeState, shard: int) -> tuple[tuple[NodeName, int], ...]:
    """Return the distinct `(node, incarnation)` of the peers that guard copies of `shard`."""
    found: dict[tuple[NodeName, int], None] = {}
    for guard in state.guards.values():
        kind, _, peer = guard.owner.partition(":")
        name, _, incarnation = peer.rpartition("/")
        if kind == "peer" and guard.copy.shard == shard and incarnation.isdecimal():
            found[NodeName(name), int(incarnation)] = None
    return tuple(found)


def writer_guard(state: NodeState, copy: CopyId) -> Guard | None:
    """Return a write guard on the copy, or None. While one is held, the data may still change."""
    for guard in state.guards.values():
        if guard.write and guard.copy == copy:
            return guard
    return None


def stays(state: NodeState, copy: CopyId) -> bool:
    """Return whether a guard with `stay` keeps the copy in its current tier."""
    return any(guard.stay and guard.copy == copy for guard in state.guards.values())


def guard_lines(state: NodeState) -> tuple[str, ...]:
    """Describe each guard and running storage operation in one line, for status output."""
    guards = [
        f"guard {g.guard} on {g.copy} in {g.tier.name} by {g.owner}" for g in state.guards.values()
    ]
    works = [f"{w.kind.name} {w.job} on {w.copy} in {w.tier.name}" for w in state.works.values()]
    return (*guards, *works)


def stuck_lines(state: NodeState, now: int, guard_stuck_ms: int, lines_max: int) -> tuple[str, ...]:
    """Describe overdue guards and operations, and failing tiers and releases, for a heartbeat."""
    since = now - guard_stuck_ms
    lines = [
        f"reads of {tier.name} fail, and none has succeeded for {now - failed} ms"
        for tier, failed in state.unreadable.items()
        if isinstance(tier, Tier)
    ]
    lines += [
        f"guard {g.guard} on {g.copy} by {g.owner} for {now - g.since} ms"
        for g in state.guards.values()
        if g.since <= since
    ]
    lines += [
        f"{w.kind.name} {w.job} on {w.copy} for {now - w.since} ms"
        for w in state.works.values()
        if w.since <= since
    ]
    lines += [
        f"release of {copy} in {tier.name} failed {unreleased.tries} times"
        for (copy, tier), unreleased in state.unreleased.items()
    ]
    return tuple(lines[:lines_max])


def stores_running(state: NodeState, copy: CopyId) -> list[tuple[int, str, str]]:
    """Return `(block mask, client, token)` of each running `StoreBlocks` operation on the copy."""
    return [
        (mask_of(work.blocks), work.client, work.token)
        for work in state.works.values()
        if work.copy == copy and work.kind is Kind.STORE
    ]
