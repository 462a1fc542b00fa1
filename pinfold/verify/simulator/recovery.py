"""Simulated metadata loss: `pinfold restore`, and restarts of an in-memory directory."""

from __future__ import annotations

from typing import TYPE_CHECKING

from pinfold.core.directory import Directory
from pinfold.core.directory.recovery import restoration
from pinfold.core.directory.state import RECORD_TYPES, DirectoryState
from pinfold.verify.simulator.checks import broken, nobody_knows_more
from pinfold.verify.simulator.config import CLUSTER, DIRECTORY
from pinfold.verify.simulator.faulty_io import SLOW_MS, Later, SimCeiling, SimStore

if TYPE_CHECKING:
    from pinfold.verify.simulator.process import Member
    from pinfold.verify.simulator.world import World

LEARN_MS = 400
"""The time allowed for the response to a due lease renewal, despite earlier failed attempts."""

DEAFENS = (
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
"""Counters of the faults that can keep a client from receiving the renewal's response."""


def restore(world: World, backup: SimStore | None) -> None:
    """Restore the metadata from `backup`, or if it is None, from the nodes and shared stores.

    The directory stays down until the caller restarts it.
    """
    if DIRECTORY in world.members:
        world.crash_directory()
    world.restores += 1
    world.durable = None
    world.committed.clear()
    store = SimStore(RECORD_TYPES, store_id="anew", sync=False) if backup is None else backup.copy()
    store.reopen()
    store.counts, store.commits, store.waits = world.counts, int, lambda ms: None
    state = Directory.blank("anew") if backup is None else Directory.load(store.load())
    beyond = restoration.beyond(world.restores)
    ready = Directory(world.config, state).restore(
        0, beyond, cluster=CLUSTER if backup is None else ""
    )
    store.fence(state.meta.term)
    store.commit(ready.persist)
    store.sync()
    store.commits = world.commits
    world.store = store


def port(world: World, member: Member, store: SimStore) -> SimStore | SimCeiling:
    """Return the store for a directory, wrapped in `SimCeiling` if metadata is in memory."""

    def beside(work: Later) -> None:
        took_ms = world.chance.below(world.commit_ms + 1)
        if took_ms >= SLOW_MS:
            world.counts.note("commits slow")
        world.after(took_ms, lambda: work.run() if world.lives(member) else None)

    return SimCeiling(store, world.commits, beside) if world.shape.memory else store


def begins_anew(world: World, found: DirectoryState) -> None:
    """Check a directory start without records.

    No process may have seen a revision that could be reused, and clients must soon drop their old
    holds.
    """
    world.durable, world.anew_at = None, found.meta.revision
    world.committed.clear()
    nobody_knows_more(world, found)
    world.anew()

    def deaf() -> list[int]:
        return [world.wire.counters.lost, *(world.counts.by_name.get(name, 0) for name in DEAFENS)]

    before = deaf()
    holders = [
        (member, member.machine.state.session.id)
        for member in world.clients()
        if member.machine.state.holds
    ]

    def nobody_believes() -> None:
        for member, session in holders if deaf() == before else ():
            state = member.machine.state
            if world.lives(member) and state.session.id == session and state.holds:
                raise broken(
                    "HOLD-1",
                    f"{member.address} still relies on holds of session {session}, which has "
                    "ended long ago",
                )
            world.counts.note("holds given up in time")

    lease_ms = max((member.machine.config.lease_ms for member, _ in holders), default=0)
    world.after(lease_ms // 3 + LEARN_MS, nobody_believes)
