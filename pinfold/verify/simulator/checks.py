"""Cluster-wide invariants, checked after every step of a simulated run.

A state machine's own invariants cover only its own state. These checks compare the directory, the
nodes and the clients at a single instant, which no real process can do.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from pinfold.core.audit import audit_recorded_copies
from pinfold.core.commands import KeepAlive
from pinfold.core.directory import Directory
from pinfold.core.directory.handlers.purging import is_copy_purged
from pinfold.core.directory.invariants import check_all, check_state_never_regresses
from pinfold.core.directory.records.table import READABLE
from pinfold.core.directory.state import DURABLE, Copy, DirectoryState, Group
from pinfold.core.effects import Ready
from pinfold.core.errors import InvariantViolation
from pinfold.core.evolve import evolve
from pinfold.core.ids import Role
from pinfold.core.node.invariants import check_node
from pinfold.core.node.state import Stage
from pinfold.core.orders import Free, FreeObject, Order
from pinfold.core.reports import Condition, Heartbeat
from pinfold.verify.simulator.config import FOREIGN_COPY

if TYPE_CHECKING:
    from pinfold.loops.directory import DirectoryLoop
    from pinfold.verify.simulator.process import SimProcess
    from pinfold.verify.simulator.world import World


def make_violation(invariant: str, message: str) -> InvariantViolation:
    return InvariantViolation(invariant, message)


def check_losses_are_real(world: World, before: DirectoryState, after: DirectoryState) -> None:
    for copy_id in sorted(before.group_of.keys() - after.group_of):
        group = before.groups[before.group_of[copy_id]]
        _check_copy_removed(
            world, after, group, *[c for c in before.copies[group.id] if c.id == copy_id]
        )


def _check_copy_removed(world: World, after: DirectoryState, group: Group, copy: Copy) -> None:
    """INV-1: check that a copy that the directory dropped without freeing it is really lost.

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
    for process in world.nodes():
        node = process.machine
        if record.alive and record.incarnation == copy.incarnation and node.boot == record.boot:
            stored = node.state.copies.get(copy.id)
            if (
                stored is not None
                and stored.condition is Condition.VERIFIED
                and stored.manifest == group.manifest
            ):
                raise make_violation(
                    "INV-1", f"{copy.id} is recorded as gone, but {node.boot} has it"
                )


def check_recovered_state_was_committed(world: World, loaded: DirectoryState) -> None:
    """Check that a new term starts from committed state (DUR-1).

    The loaded state must be the last one known to be durable, or that of a later commit whose
    outcome the directory never learned.
    """
    if world.durable is None:
        return
    meta = world.durable.meta
    # The directory does not commit when only its clock advances, so the loaded clock may be behind.
    world.durable.meta = evolve(meta, clock_ms=min(meta.clock_ms, loaded.meta.clock_ms))
    check_state_never_regresses(world.durable, loaded)
    if not any(
        all(getattr(candidate, name) == getattr(loaded, name) for name in DURABLE)
        for candidate in [world.durable, *world.committed]
    ):
        raise make_violation("DUR-1", "the store returned different records than were committed")
    world.durable = loaded.copy()
    world.committed.clear()
    check_seen_revisions_are_durable(world, loaded)


def check_seen_revisions_are_durable(world: World, loaded: DirectoryState) -> None:
    """Check that no client or node has seen a revision above the recovered one (DUR-1)."""
    for process in world.clients():
        newest = max(process.machine.state.revision, process.machine.state.session.id)
        if newest > loaded.meta.revision:
            raise make_violation(
                "DUR-1", f"{process.address} received revision {newest}, which is not durable"
            )
    for process in world.nodes():
        for copy_id in process.machine.state.copies:
            if copy_id.revision > loaded.meta.revision and copy_id != FOREIGN_COPY:
                raise make_violation(
                    "DUR-1", f"{process.address} received {copy_id}, which is not durable"
                )


def check_sole_copies_kept(
    world: World, before: DirectoryState, after: DirectoryState, ready: Ready
) -> None:
    """COPY-2: check that a directory that started without records never frees a group's only copy.

    A verified copy of an unknown group must not be freed until its node has reported its whole
    inventory, unless the group was purged. Nor may it lose to older content (LIN-1).
    """
    for order in [send.message for send in ready.send if isinstance(send.message, Order)]:
        copy_id = (
            getattr(order.body, "copy", None) if isinstance(order.body, Free | FreeObject) else None
        )
        if (
            copy_id is None
            or copy_id in before.group_of
            or copy_id.revision > world.blank_start_revision
            or copy_id in world.damaged
        ):
            continue
        for process in world.nodes():
            copy = process.machine.state.copies.get(copy_id)
            restored = before.restored.get(process.machine.config.name)
            if (
                copy is None
                or copy.condition is not Condition.VERIFIED
                or (restored and restored.revision >= world.blank_start_revision)
            ):
                continue
            if copy.spec.group not in after.groups and not is_copy_purged(
                before, copy.spec, copy_id.revision
            ):
                raise make_violation(
                    "COPY-2", f"{process.address} was ordered to free the only copy, {copy_id}"
                )
            kept = after.groups.get(copy.spec.group)
            if kept and kept.state in READABLE and kept.created <= world.blank_start_revision:
                written_at = world.written_at.get(copy.manifest, 0)
                if written_at > world.written_at.get(kept.manifest, written_at):
                    raise make_violation("LIN-1", f"{copy_id} was freed in favor of older content")


def check_no_lease_expires_with_renewal_queued(
    loop: DirectoryLoop, before: DirectoryState, after: DirectoryState
) -> None:
    """Check that no lease expires while its renewal is in the input queue (LEASE-1)."""
    expired = {
        name: previous.incarnation
        for name, previous in before.nodes.items()
        if previous.alive and not after.nodes[name].alive
    }
    ended = before.sessions.keys() - after.sessions.keys()
    for _, message in loop.queued_messages if expired or ended else ():
        if (
            isinstance(message, Heartbeat)
            and not message.last
            and expired.get(message.node) == message.incarnation
        ):
            raise make_violation(
                "LEASE-1", f"the lease of {message.node} expired with a heartbeat queued"
            )
        if isinstance(message, KeepAlive) and message.session in ended:
            raise make_violation(
                "LEASE-1", f"session {message.session} expired with a renewal queued"
            )


def check_nodes_hold_their_recorded_copies(world: World) -> None:
    """Check that registered nodes hold their recorded copies in verified state (COPY-2, USE-1).

    Copies that an injected fault damaged are exempt.
    """
    if world.directory is None:
        return
    state = world.directory.state
    for process in world.nodes():
        node = process.machine
        record = state.nodes.get(node.config.name)
        if (
            record is not None
            and record.alive
            and record.boot == node.boot
            and not node.state.fenced
        ):
            for finding in audit_recorded_copies(
                state, record.name, node.state.copies, world.damaged
            ):
                raise make_violation(finding.invariant, finding.what)


def check_responses_retained(world: World) -> None:
    """Check that the directory retains every response that is still unacknowledged (ONCE-1)."""
    if world.directory is not None:
        for process in world.clients():
            _check_client_responses(world.directory.state, process)


def _check_client_responses(state: DirectoryState, process: SimProcess) -> None:
    session = process.machine.state.session.id
    applied, _ = state.progress.get(session, (0, 0))
    for number in process.machine.state.numbers:
        if number <= applied and (session, number) not in state.answers:
            raise make_violation(
                "ONCE-1",
                f"the response to {process.address}'s command {number} was dropped before delivery",
            )


def check_all_cluster_invariants(world: World) -> None:
    """Check the whole cluster, regardless of what the last step changed.

    This covers the directory's and the nodes' invariants, the metadata store's records and the data
    of verified copies.
    """
    if world.directory is not None:
        check_all(world.directory.state, world.config)
        if not world.committed and world.durable is not None and not world.shape.memory:
            check_loaded_records_match_committed(Directory.load(world.store.load()), world.durable)
    for process in world.nodes():
        check_node(process.machine.state, process.machine.config)
        for copy in process.machine.state.copies.values():
            for place in copy.places:
                tier = world.remote if place.instance.place else process.tiers[place.instance.tier]
                whole = place.stage in (Stage.VERIFIED, Stage.SPARE)
                if (
                    whole
                    and copy.id not in world.damaged
                    and not tier.stored_blocks_of_copy(copy.id)
                ):
                    raise make_violation(
                        "COPY-2", f"{process.address} has verified {copy.id} but lacks its data"
                    )


def check_loaded_records_match_committed(loaded: DirectoryState, expected: DirectoryState) -> None:
    """Check that the durable records in the metadata store equal the committed ones (DUR-1)."""
    for name in DURABLE:
        if getattr(loaded, name) != getattr(expected, name):
            raise make_violation(
                "DUR-1", f"{name} in the store differ from those that were committed"
            )
