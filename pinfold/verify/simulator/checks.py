"""Cluster-wide invariants, checked after every step of a simulated run.

A state machine's own invariants cover only its own state. These checks compare the directory, the
nodes and the clients at a single instant, which no real process can do.
"""

from __future__ import annotations

from pinfold.core.commands import KeepAlive
from pinfold.core.directory import Directory
from pinfold.core.directory.invariants import check_all, check_state_never_regresses
from pinfold.core.directory.state import DURABLE, SELF_KEY, DirectoryState
from pinfold.core.errors import InvariantViolation
from pinfold.core.evolve import evolve
from pinfold.core.node.invariants import check_node
from pinfold.core.node.state import Stage
from pinfold.core.reports import Heartbeat
from pinfold.loops.directory.loop import DirectoryLoop
from pinfold.verify.promises import observe
from pinfold.verify.reference import Reference
from pinfold.verify.reference.state import Host
from pinfold.verify.simulator.cluster import Cluster, Commit
from pinfold.verify.simulator.config import FOREIGN_COPY, STORE
from pinfold.verify.simulator.process import SimProcess


def make_violation(invariant: str, message: str) -> InvariantViolation:
    return InvariantViolation(invariant, message)


def check_stored_bytes(world: Cluster) -> None:
    """Compare the model with the bytes of each node, running or not, and of the shared store."""
    if world.directory is None:
        return
    for name in world.duplicated:
        world.model.stop_awaiting_node(name)
    world.model.check_bytes(STORE, world.remote.list_stored(), world.damaged, 0)
    for address, disk in world.disks.items():
        name = address.removeprefix("node/").removesuffix("x")
        process = world.members.get(address)
        tiers = process.tiers.values() if process else [disk]
        state = process and process.machine.state
        world.model.check_bytes(
            name,
            [each for tier in tiers for each in tier.list_stored()],
            world.damaged,
            state.link.incarnation if state and not state.fenced else -1,
            is_purged=name not in world.duplicated,
        )


def check_recovered_state(world: Cluster, loaded: DirectoryState) -> Reference:
    """Check that a new term starts from committed state (DUR-1), and return its model.

    The loaded state must be the last one known to be durable, or that of a later commit whose
    outcome the directory never learned. In-memory metadata keeps only purges and limits.
    """
    started = Directory(world.config, loaded.copy())
    started.start(0)
    model = world.model.copy()
    view = observe(world.config, started.state)
    if world.durable is not None:
        tables = ("purges", "tenants") if world.shape.memory else DURABLE
        matches = [
            commit
            for commit in [world.durable, *world.committed]
            if all(getattr(commit.state, name) == getattr(loaded, name) for name in tables)
            if commit.state.meta.revision <= loaded.meta.revision
        ]
        if not matches:
            raise make_violation(
                "DUR-1", "the store returned different records than were committed"
            )
        state, committed = matches[-1]
        if world.shape.memory:
            # Node names are written in the background, so the newest changes may be missing.
            kept = committed.keep_in_memory_metadata()
            for name in state.marks.keys() - loaded.marks:
                kept.hosts.pop(name, None)
            known_only_by_name = Host(group_slots=0, copies_max=0, stores=(), seen_at=0)
            for name in sorted(loaded.marks.keys() - {SELF_KEY, STORE}):
                kept.hosts.setdefault(name, known_only_by_name)
            model.restore(kept, view)
        else:
            # The directory does not commit when only its clock advances.
            old = world.durable.state
            old.meta = evolve(old.meta, clock_ms=min(old.meta.clock_ms, loaded.meta.clock_ms))
            check_state_never_regresses(old, loaded)
            model = committed.copy()
    model.restart(view)
    world.durable = Commit(loaded.copy(), model.copy())
    world.committed.clear()
    check_seen_revisions_are_durable(world, loaded)
    return model


def check_seen_revisions_are_durable(world: Cluster, loaded: DirectoryState) -> None:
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
    if expired or ended:
        for _, message in loop.queued_messages:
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


def check_responses_retained(world: Cluster) -> None:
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


def check_all_cluster_invariants(world: Cluster) -> None:
    """Check the whole cluster, regardless of what the last step changed.

    This covers the directory's and the nodes' invariants, the metadata store's records and the data
    of verified copies.
    """
    if world.directory is not None:
        check_all(world.directory.state, world.config)
        if not world.committed and world.durable is not None and not world.shape.memory:
            check_loaded_records_match_committed(
                Directory.load(world.store.load()), world.durable.state
            )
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
