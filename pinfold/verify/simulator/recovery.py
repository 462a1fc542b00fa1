"""Simulated metadata loss: `pinfold restore`, and restarts of an in-memory directory."""

from __future__ import annotations

from pinfold.core.directory import Directory
from pinfold.core.directory.state import RECORD_TYPES
from pinfold.core.ids import CopyId
from pinfold.system.callbacks import return_zero
from pinfold.verify.promises import observe
from pinfold.verify.reference import Reference
from pinfold.verify.reference.view import READABLE_ROLES
from pinfold.verify.simulator.checks import make_violation
from pinfold.verify.simulator.config import CLUSTER, DIRECTORY, STORE
from pinfold.verify.simulator.faulty_io import SimStore
from pinfold.verify.simulator.world import World

RENEWAL_SLACK_MS = 400
"""The extra time that a client gets to complete a lease renewal, to allow for retries."""

BLOCKING_FAULTS = (
    "partitions",
    "partitions one way",
    "links that kept everything for a while",
    "pauses",
    "clocks put back",
    "clocks put forward",
    "directory crashes",
    "directories deposed",
    "commits without room",
    "commits refused",
)
"""The names of the fault counters for faults that can keep a client from renewing its lease."""


def restore_metadata(world: World, backup: SimStore | None, model: Reference | None) -> None:
    """Restore the metadata from `backup`, or if it is None, from the nodes and shared stores.

    `model` is the model at the backup. The directory stays down until the caller restarts it.
    """
    if DIRECTORY in world.members:
        world.crash_directory()
    world.durable = None
    world.committed.clear()
    store = SimStore(RECORD_TYPES, store_id="anew", sync=False) if backup is None else backup.copy()
    _reopen_without_latency(world, store)
    state = Directory.blank("anew") if backup is None else Directory.load(store.load())
    beyond = world.skip_revisions()
    ready = Directory(world.config, state).restore(
        0, beyond, cluster=CLUSTER if backup is None else ""
    )
    kept = _list_readable_objects(world.model)
    world.model.restore(model, observe(world.config, state))
    # A backup lists the objects that were freed after it, until the next scan of the store.
    world.damaged.update(dict.fromkeys(sorted(_list_readable_objects(world.model) - kept)))
    store.fence(state.meta.term)
    store.commit(ready.persist)
    store.sync()
    store.on_commit = world.on_commit
    world.store = store


def _list_readable_objects(model: Reference) -> set[CopyId]:
    copies = model.view.iter_copies_at(STORE)
    return {copy.copy for copy, _ in copies if copy.role in READABLE_ROLES}


def _reopen_without_latency(world: World, store: SimStore) -> None:
    store.reopen()
    store.counts = world.counts
    store.on_commit = return_zero
    store.block_caller = lambda ms: None


def roll_back_metadata(world: World, backup: SimStore, model: Reference, duration_ms: int) -> None:
    """Run a directory on an old snapshot of its store, and then restore that store.

    The directory must halt before it accepts a node with a newer copy (DUR-1). Only nodes reach
    it, because it promises clients nothing until then.
    """
    world.crash_directory()
    world.store = backup.copy()
    world.is_rolled_back = True
    _reopen_without_latency(world, world.store)
    old = Directory.load(world.store.load())
    world.stale_model = model = model.copy()
    world.start_directory()
    stale = world.deposed
    assert stale is not None
    state = stale.machine.state
    newer = range(old.meta.revision + 1, state.meta.revision)
    for _ in range(duration_ms // 20):
        world.advance(20)
        for node in [process.machine for process in world.nodes()]:
            link = state.membership.links.get(name := node.config.name)
            if link and link.ready and state.nodes[name].boot == node.boot and not state.halted:
                if any(copy.revision in newer for copy in node.state.copies):
                    raise make_violation("DUR-1", f"a rolled-back directory has accepted {name}")
    world.counts.increment("rollbacks detected", bool(state.halted))
    world.deposed = None
    world.stale_model = None
    world.is_rolled_back = False
    world.wire.remove(DIRECTORY)
    world.store.sync()
    restore_metadata(world, world.store, model)


def expect_old_holds_dropped(world: World) -> None:
    """Check that clients soon drop their holds after a start with empty metadata."""

    def count_blocking_faults() -> list[int]:
        return [
            world.wire.counters.lost,
            *(world.counts.by_name.get(name, 0) for name in BLOCKING_FAULTS),
        ]

    before = count_blocking_faults()
    holders = [
        (process, process.machine.state.session.id)
        for process in world.clients()
        if process.machine.state.holds and world.commit_ms == world.shape.commit_ms
        # The counters do not show a fault that has already begun.
        if not process.paused and not world.wire.is_obstructed(process.address, DIRECTORY)
        if not process.clock.is_behind(world.now)
    ]

    def check_old_holds_dropped() -> None:
        if count_blocking_faults() != before:
            return
        for process, session in holders:
            state = process.machine.state
            if world.is_alive(process) and state.session.id == session and state.holds:
                raise make_violation(
                    "HOLD-1",
                    f"{process.address} still relies on holds of session {session}, which has "
                    "ended long ago",
                )
            world.counts.increment("holds given up in time")

    lease_ms = max((process.machine.config.lease_ms for process, _ in holders), default=0)
    world.after(lease_ms // 3 + RENEWAL_SLACK_MS, check_old_holds_dropped)
