"""Simulated metadata loss: `pinfold restore`, and restarts of an in-memory directory."""

from __future__ import annotations

from typing import TYPE_CHECKING

from pinfold.core.directory import Directory
from pinfold.core.directory.state import RECORD_TYPES, DirectoryState
from pinfold.verify.simulator.checks import check_seen_revisions_are_durable, make_violation
from pinfold.verify.simulator.config import CLUSTER, DIRECTORY
from pinfold.verify.simulator.faulty_io import SLOW_MS, DeferredTask, SimCeiling, SimStore

if TYPE_CHECKING:
    from pinfold.verify.simulator.process import SimProcess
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
)
"""The names of the fault counters for faults that can keep a client from renewing its lease."""


def restore_metadata(world: World, backup: SimStore | None) -> None:
    """Restore the metadata from `backup`, or if it is None, from the nodes and shared stores.

    The directory stays down until the caller restarts it.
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
    store.fence(state.meta.term)
    store.commit(ready.persist)
    store.sync()
    store.on_commit = world.on_commit
    world.store = store


def _reopen_without_latency(world: World, store: SimStore) -> None:
    store.reopen()
    store.counts, store.on_commit, store.block_caller = world.counts, int, lambda ms: None


def roll_back_metadata(world: World, backup: SimStore, duration_ms: int) -> None:
    """Run a directory on an old snapshot of its store, and then restore that store.

    The directory must halt before it accepts a node with a newer copy (DUR-1). Only nodes reach
    it, because it promises clients nothing until then.
    """
    world.crash_directory()
    world.store, world.is_rolled_back = backup.copy(), True
    _reopen_without_latency(world, world.store)
    old = Directory.load(world.store.load())
    world.start_directory()
    stale = world.deposed
    assert stale is not None
    state = stale.machine.state
    newer = range(old.meta.revision + 1, state.meta.revision)
    for _ in range(duration_ms // 20):
        world.advance(20)
        for node in [process.machine for process in world.nodes()]:
            link = state.links.get(name := node.config.name)
            if link and link.ready and state.nodes[name].boot == node.boot and not state.halted:
                if any(copy.revision in newer for copy in node.state.copies):
                    raise make_violation("DUR-1", f"a rolled-back directory has accepted {name}")
    world.counts.increment("rollbacks detected", bool(state.halted))
    world.deposed, world.is_rolled_back = None, False
    world.wire.remove(DIRECTORY)
    world.store.sync()
    restore_metadata(world, world.store)


def make_simulated_metadata_store(
    world: World, process: SimProcess, store: SimStore
) -> SimStore | SimCeiling:
    """Return the store for a directory, wrapped in `SimCeiling` if metadata is in memory."""

    def schedule_task(task: DeferredTask) -> None:
        took_ms = world.rng.random_below(world.commit_ms + 1)
        if took_ms >= SLOW_MS:
            world.counts.increment("commits slow")
        world.after(took_ms, lambda: task.run() if world.is_alive(process) else None)

    return SimCeiling(store, world.on_commit, schedule_task) if world.shape.memory else store


def check_empty_start_reuses_no_revision(world: World, loaded: DirectoryState) -> None:
    """Check a directory that starts with empty metadata.

    No process may have seen a revision that the new directory could reuse, and clients must soon
    drop their old holds.
    """
    world.durable, world.blank_start_revision = None, loaded.meta.revision
    world.committed.clear()
    check_seen_revisions_are_durable(world, loaded)
    world.on_blank_start()

    def count_blocking_faults() -> list[int]:
        return [
            world.wire.counters.lost,
            *(world.counts.by_name.get(name, 0) for name in BLOCKING_FAULTS),
        ]

    before = count_blocking_faults()
    holders = [
        (process, process.machine.state.session.id)
        for process in world.clients()
        if process.machine.state.holds
    ]

    def check_old_holds_dropped() -> None:
        for process, session in holders if count_blocking_faults() == before else ():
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
