"""Cluster-wide invariants, checked after every step of a simulated run.

A state machine's own invariants cover only its own state. These checks compare the directory, the
nodes and the clients at a single instant, which no real process can do.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from pinfold.core.audit import lacking
from pinfold.core.commands import Batch, Command, KeepAlive, Move
from pinfold.core.directory import Directory
from pinfold.core.directory.handlers.purging import is_old
from pinfold.core.directory.invariants import check_all, check_progress
from pinfold.core.directory.records.transitions import is_readable
from pinfold.core.directory.state import DURABLE, Copy, DirectoryState, Group
from pinfold.core.effects import Ready
from pinfold.core.errors import InvariantViolation
from pinfold.core.evolve import evolve
from pinfold.core.ids import CopyId, HoldKind, Reason, Role, State
from pinfold.core.node.invariants import check_node
from pinfold.core.node.state import Stage
from pinfold.core.orders import Free, FreeObject, Order
from pinfold.core.reports import Condition, Heartbeat
from pinfold.verify.simulator.config import STRANGE

if TYPE_CHECKING:
    from pinfold.loops.directory import DirectoryLoop
    from pinfold.verify.simulator.process import Member
    from pinfold.verify.simulator.world import World

GOING = (State.EVICTING, State.EVICTED)


def broken(invariant: str, what: str) -> InvariantViolation:
    return InvariantViolation(invariant, what)


def decisions_have_reasons(
    world: World, event: Any, before: DirectoryState, after: DirectoryState
) -> None:
    """Check that a directory step reports only real losses and evicts no held group.

    A pin on the old copy of a moved group does not block eviction, even if the move and the
    eviction are in the same batch.
    """
    batch = event.body.items if isinstance(event, Command) and isinstance(event.body, Batch) else ()
    moved = {item.group for item in batch if isinstance(item, Move) and item.allow_pinned}
    for of, was in before.groups.items():
        now = after.groups.get(of)
        if now is was:
            continue
        left = {copy.id: copy for copy in after.copies.get(of, ())}
        for copy in before.copies[of]:
            if copy.id not in left:
                _has_gone(world, after, was, copy)
        if now is not None and now.state in GOING and was.state not in GOING:
            _is_going(before, after, now, left, of in moved)


def _has_gone(world: World, after: DirectoryState, group: Group, copy: Copy) -> None:
    """Check that a copy dropped from its record without a free is really gone (INV-1).

    This applies only while the copy's node is alive.
    """
    if (
        copy.absent
        or copy.store
        or copy.role in (Role.INCOMING, Role.FREEING)
        or copy.id in world.damaged
    ):
        return
    record = after.nodes[copy.node]
    for member in world.nodes():
        node = member.machine
        if record.alive and record.incarnation == copy.incarnation and node.boot == record.boot:
            there = node.state.copies.get(copy.id)
            if (
                there is not None
                and there.condition is Condition.VERIFIED
                and there.manifest == group.manifest
            ):
                raise broken("INV-1", f"{copy.id} is recorded as gone, but {node.boot} has it")


def _is_going(
    before: DirectoryState, after: DirectoryState, now: Group, left: dict[CopyId, Copy], moved: bool
) -> None:
    """Check that a lost group has no readable copy, and that an evicted group had no hold."""
    readable = [copy.id for copy in before.copies[now.id] if is_readable(copy)]
    if now.reason is Reason.LOST:
        if kept := [copy_id for copy_id in readable if copy_id in left]:
            raise broken("MOVE-1", f"reported lost while {kept[0]} was readable")
    elif now.reason in (Reason.EVICTED, Reason.DRAINED):
        # Pins on an absent copy keep that copy in the record as retiring, but do not block the
        # group's eviction.
        pinned = [
            copy_id for copy_id in readable if copy_id in after.pinned and not left[copy_id].absent
        ]
        if pinned and not moved:
            raise broken("USE-1", f"evicted while {pinned[0]} is pinned")
        for hold_id in set(after.holds) & set(before.holds):
            hold = after.holds[hold_id]
            if (
                hold.kind is HoldKind.REF
                and hold.group == now.id
                and hold.lost
                and not before.holds[hold_id].lost
            ):
                raise broken("HOLD-1", f"evicted while {hold_id} refers to it")


def store_has_what_was_committed(world: World, found: DirectoryState) -> None:
    """Check that a new term starts from committed state (DUR-1).

    The loaded state must be the last one known to be durable, or that of a later commit whose
    outcome the directory never learned.
    """
    if world.durable is None:
        return
    meta = world.durable.meta
    # An advance of the clock alone is not committed.
    world.durable.meta = evolve(meta, clock_ms=min(meta.clock_ms, found.meta.clock_ms))
    check_progress(world.durable, found)
    if not any(
        all(getattr(one, name) == getattr(found, name) for name in DURABLE)
        for one in [world.durable, *world.committed]
    ):
        raise broken("DUR-1", "the store returned different records than were committed")
    world.durable = found.copy()
    world.committed.clear()
    nobody_knows_more(world, found)


def nobody_knows_more(world: World, found: DirectoryState) -> None:
    """Check that no client or node has seen a revision above the recovered one (DUR-1)."""
    for member in world.clients():
        newest = max(member.machine.state.revision, member.machine.state.session.id)
        if newest > found.meta.revision:
            raise broken(
                "DUR-1", f"{member.address} received revision {newest}, which is not durable"
            )
    for member in world.nodes():
        for copy_id in member.machine.state.copies:
            if copy_id.revision > found.meta.revision and copy_id != STRANGE:
                raise broken("DUR-1", f"{member.address} received {copy_id}, which is not durable")


def whole_copies_are_taken_in(
    world: World, before: DirectoryState, after: DirectoryState, ready: Ready
) -> None:
    """Check that a directory that started without records does not free an only copy (COPY-2).

    A verified copy of an unknown group must not be freed until its node has reported its whole
    inventory, unless the group was purged.
    """
    for order in [send.message for send in ready.send if isinstance(send.message, Order)]:
        copy_id = (
            getattr(order.body, "copy", None) if isinstance(order.body, Free | FreeObject) else None
        )
        if (
            copy_id is None
            or copy_id in before.group_of
            or copy_id.revision > world.anew_at
            or copy_id in world.damaged
        ):
            continue
        for member in world.nodes():
            copy = member.machine.state.copies.get(copy_id)
            told = before.restored.get(member.machine.config.name)
            if (
                copy is None
                or copy.condition is not Condition.VERIFIED
                or (told and told.revision == world.anew_at)
            ):
                continue
            if copy.spec.group not in after.groups and not is_old(
                before, copy.spec, copy_id.revision
            ):
                raise broken(
                    "COPY-2", f"{member.address} was ordered to free the only copy, {copy_id}"
                )


def renewals_come_first(loop: DirectoryLoop, before: DirectoryState, after: DirectoryState) -> None:
    """Check that no lease expires while its renewal is in the input queue (LEASE-1)."""
    lapsed = {
        name: was.incarnation
        for name, was in before.nodes.items()
        if was.alive and not after.nodes[name].alive
    }
    ended = before.sessions.keys() - after.sessions.keys()
    for _, message in loop.waiting if lapsed or ended else ():
        if (
            isinstance(message, Heartbeat)
            and not message.last
            and lapsed.get(message.node) == message.incarnation
        ):
            raise broken("LEASE-1", f"the lease of {message.node} expired with a heartbeat queued")
        if isinstance(message, KeepAlive) and message.session in ended:
            raise broken("LEASE-1", f"session {message.session} expired with a renewal queued")


def copies_are_there(world: World) -> None:
    """Check that each registered node has its recorded copies, verified (COPY-2, USE-1).

    Copies that an injected fault damaged are exempt.
    """
    if world.directory is None:
        return
    state = world.directory.state
    for member in world.nodes():
        node = member.machine
        record = state.nodes.get(node.config.name)
        if (
            record is not None
            and record.alive
            and record.boot == node.boot
            and not node.state.fenced
        ):
            for finding in lacking(state, record.name, node.state.copies, world.damaged):
                raise broken(finding.invariant, finding.what)


def answers_are_kept(world: World) -> None:
    """Check that the directory retains every response that is still unacknowledged (ONCE-1)."""
    if world.directory is not None:
        for member in world.clients():
            _answers_of(world.directory.state, member)


def _answers_of(state: DirectoryState, member: Member) -> None:
    session = member.machine.state.session.id
    applied, _ = state.progress.get(session, (0, 0))
    for number in member.machine.state.numbers:
        if number <= applied and (session, number) not in state.answers:
            raise broken(
                "ONCE-1",
                f"the response to {member.address}'s command {number} was dropped before delivery",
            )


def whole_state(world: World) -> None:
    """Check the whole cluster, regardless of what the last step changed.

    This covers the directory's and the nodes' invariants, the metadata store's records and the data
    of verified copies.
    """
    if world.directory is not None:
        check_all(world.directory.state, world.config)
        if not world.committed and world.durable is not None and not world.shape.memory:
            same_facts(Directory.load(world.store.load()), world.durable)
    for member in world.nodes():
        check_node(member.machine.state, member.machine.config)
        for copy in member.machine.state.copies.values():
            for place in copy.places:
                tier = world.remote if place.instance.place else member.tiers[place.instance.tier]
                whole = place.stage in (Stage.VERIFIED, Stage.SPARE)
                if whole and copy.id not in world.damaged and not tier.bytes_of(copy.id):
                    raise broken(
                        "COPY-2", f"{member.address} has verified {copy.id} but lacks its data"
                    )


def same_facts(found: DirectoryState, wanted: DirectoryState) -> None:
    """Check that the durable records in the metadata store equal the committed ones (DUR-1)."""
    for name in DURABLE:
        if getattr(found, name) != getattr(wanted, name):
            raise broken("DUR-1", f"{name} in the store differ from those that were committed")
