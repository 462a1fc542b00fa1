"""What goes wrong in a simulated cluster: one function per fault, with small numbers as arguments
(`actions.POOLS`).

Every fault ends by itself after a while (`LENGTHS`), and counts when it has happened. One that
makes no sense in a state (to crash what is dead) does nothing.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from pinfold.backends.metadata.memory import Fault
from pinfold.backends.tier import TierFull, TierIo
from pinfold.core.client.calls import CloseSessionOp, Do
from pinfold.core.commands import OpenSession, Pin
from pinfold.core.effects import Instance
from pinfold.core.events import QuarantineLifted, WriterUncertain
from pinfold.core.ids import Role, Tier
from pinfold.verify.simulator import recovery
from pinfold.verify.simulator.actions import (
    CALLS,
    LENGTHS,
    TWIN,
    Action,
    hot_spot,
    process_of,
    purge,
)
from pinfold.verify.simulator.checks import broken
from pinfold.verify.simulator.config import DIRECTORY, SHELLS, STORMS, STRANGE
from pinfold.verify.simulator.faulty_io import SimTier
from pinfold.verify.simulator.model import CLIENTS, CROWD, SPECS, Run, checksums, content, manifest
from pinfold.verify.simulator.process import Member

LOST, REPEATED, LATE, CUT = (
    "messages lost",
    "messages repeated",
    "messages overtaken",
    "messages cut off",
)

JUMPS: Final = (-2_000, -200, 200, 1_200, 3_000, 8_000)
"""By how much a clock is put back or forward, in ms."""

BURST: Final = 64
"""More than a directory steps in one turn, in a cluster that does not run with the shipped
defaults.
"""

FOREIGN: Final = "elsewhere n1"
"""What the disk of another cluster's node is marked with."""

SLOW_MS: Final = 600
"""How long a slow commit and slow byte work may take."""


def _in_a_while(run: Run, length: int, what: Callable[[], object]) -> None:
    """Faults end by themselves."""
    run.world.after(run.world.shape.ms(LENGTHS[length]), what)


# ---- the wire


def storm(run: Run, storm: int, length: int) -> None:
    """The wire is worse (or better) for a while."""
    run.world.wire.set_all_faults(STORMS[storm])
    _in_a_while(run, length, lambda: run.world.wire.set_all_faults(run.world.shape.wire))


def cut(run: Run, node: int, kind: int, peer: int, length: int) -> None:
    """A node from the directory, from another node, from a client."""
    _cut(run, *_ends(run, node, kind, peer), length)


def cut_one_way(run: Run, node: int, kind: int, peer: int, flag: int, length: int) -> None:
    """As `cut`, but one of the two still hears the other."""
    one, other = _ends(run, node, kind, peer)
    _cut(run, *((one, other) if flag else (other, one)), length, one_way=True)


def cut_client(run: Run, client: int, length: int) -> None:
    _cut(run, CLIENTS[client], DIRECTORY, length)


def _ends(run: Run, node: int, kind: int, peer: int) -> tuple[str, str]:
    names = [f"node/{name}" for name in run.world.shape.names]
    return names[node % len(names)], (DIRECTORY, names[peer % len(names)], *CLIENTS)[kind]


def _cut(run: Run, one: str, other: str, length: int, one_way: bool = False) -> None:
    run.world.counts.note("partitions one way" if one_way else "partitions")
    run.world.wire.cut(one, other, one_way=one_way)
    _in_a_while(run, length, lambda: run.world.wire.heal(one, other))


def hold(run: Run, node: int, kind: int, peer: int, length: int) -> None:
    """A link keeps everything that is said on it, both ways, and lets it go at once."""
    one, other = _ends(run, node, kind, peer)
    run.world.counts.note("links that kept everything for a while")
    run.world.wire.hold(one, other, run.world.now + run.world.shape.ms(LENGTHS[length]))


def burst(run: Run, length: int) -> None:
    """Strangers open more sessions than a few turns take, while commits are slow.

    They never come back.
    """
    slow_commits(run, length)
    run.world.counts.note("bursts")
    for _ in range(BURST):
        run.crowd.send(DIRECTORY, OpenSession(CROWD, run.token(), lease_ms=500))


# ---- processes


def crash_node(run: Run, node: int, length: int) -> None:
    member = process_of(run, node)
    if member is not None:
        _node_dies(run, member, length)


def _node_dies(run: Run, member: Member, length: int) -> None:
    run.world.counts.note("node crashes")
    run.world.crash_node(member.address)
    if not member.address.endswith("x"):
        _in_a_while(run, length, lambda: run.world.revive_node(member.machine.config.name))


def stop_node(run: Run, node: int) -> None:
    """It is asked to end, writes down what is in memory alone, and is started again."""
    member = process_of(run, node)
    if member is not None and not member.reason:
        run.world.counts.note("nodes asked to end")
        member.end()


def power_cut(run: Run, length: int) -> None:
    """Everybody dies at one instant."""
    run.world.counts.note("power cuts")
    crash_directory(run, length, 2)
    for member in run.world.nodes():
        _node_dies(run, member, length)
    for client in range(len(CLIENTS)):
        client_dies(run, client, length)


def other_disk(run: Run, node: int, length: int) -> None:
    """A node is started with the disk of some other cluster, until that is put right."""
    world, names = run.world, run.world.shape.names
    member = world.members.get(f"node/{names[node % len(names)]}")
    if member is None:
        return
    right, wrong = world.disks[member.address], SimTier(world.counts, world.damaged, durable=True)
    if right.mark in ("", FOREIGN):
        return
    wrong.mark = FOREIGN
    data, strange = content(0, 0), Instance(STRANGE, Tier.SSD)
    wrong.write(strange, SPECS[0], range(len(data)), checksums(data), data)
    wrong.verify(strange, SPECS[0], manifest(0, 0))
    world.disks[member.address] = wrong
    _node_dies(run, member, 0)

    def put_right() -> None:
        if not wrong.bytes_of(STRANGE) and STRANGE not in world.damaged:
            raise broken("OWN-1", f"{member.address} has deleted what belongs to another cluster")
        world.disks[member.address] = right

    run.world.after(run.world.shape.ms(LENGTHS[length]), put_right, surely=True)


def twin(run: Run, kind: int, length: int) -> None:
    """A second process calls itself n1."""
    if kind == 0 and TWIN not in run.world.members:
        run.world.counts.note("second processes of one name")
        run.world.start_node("n1", TWIN)
        _in_a_while(
            run, length, lambda: run.world.crash_node(TWIN) if TWIN in run.world.members else None
        )


def crash_directory(run: Run, length: int, which: int) -> None:
    """Now and then the first commit after its return fails, so that it is down again at once."""
    if DIRECTORY not in run.world.members:
        return
    run.world.counts.note("directory crashes")
    run.world.crash_directory()

    def start() -> None:
        if which < 2 and DIRECTORY not in run.world.members:
            run.world.store.inject((Fault.UNKNOWN_DONE, Fault.UNKNOWN_LOST)[which])
        run.world.revive_directory()

    _in_a_while(run, length, start)


def depose(run: Run, length: int) -> None:
    """A second directory starts on the store; the first does not know it, and is heard for a
    while.
    """
    world = run.world
    if DIRECTORY not in world.members or world.deposed is not None or world.store.is_faulty:
        return
    world.counts.note("directories deposed")
    world.depose()
    _in_a_while(run, length, lambda: setattr(world, "deposed", None))


def metadata_lost(run: Run, kind: int, length: int) -> None:
    """A backup is made; or the metadata are lost, and an operator restores them from it, or from
    what nodes and stores have.
    """
    world = run.world
    if (
        world.shape.memory
        or DIRECTORY not in world.members
        or world.deposed is not None
        or world.store.is_faulty
    ):
        return
    if kind == 0 or world.backup is None:
        world.backup = world.store.copy()
        return
    world.counts.note("metadata begun anew" if kind == 1 else "metadata put back from a backup")
    recovery.restore(world, None if kind == 1 else world.backup)
    run.goes_back()
    _in_a_while(run, length, world.revive_directory)


def client_dies(run: Run, client: int, length: int) -> None:
    """With all that it holds.

    Another life comes later; that of `client/b` resumes its session, and knows its holds.
    """
    name = CLIENTS[client]
    if name not in run.world.members:
        return
    run.world.counts.note("client crashes")
    run.world.crash_client(name)
    run.asked = {number: asked for number, asked in run.asked.items() if asked.client != name}
    if client == 0:
        run.kept[name].clear()
    run.moves[name].clear()
    run.seen[name] = (0, 0)
    _in_a_while(
        run, length, lambda: None if name in run.world.members else run.world.start_client(name)
    )


def shell(run: Run, flag: int, group: int, kind: int, length: int) -> None:
    """Another process has the session name of `client/b`: it joins, or takes over.

    It pins, and says good-bye or just ends.
    """
    name = SHELLS[flag]
    if name in run.world.members:
        return
    run.world.counts.note(
        "shells that join a session" if flag == 0 else "second lives of a session"
    )
    run.world.start_client(name)
    run.ask(name, Do(Pin(SPECS[group].group, request=run.request())), 2_000)
    if kind:
        _in_a_while(
            run,
            length,
            lambda: run.ask(name, CloseSessionOp(), 1_000) if name in run.world.members else None,
        )
    _in_a_while(run, min(length + 1, 7), lambda: run.shell_ends(name))


def dies_speaking(run: Run, kind: int, node: int, which: int, length: int) -> None:
    """The directory (after its commit), a node or a client dies between two of its outputs: some
    have left, others never will.
    """
    if kind == 0:
        member = run.world.members.get(DIRECTORY)
    else:
        member = process_of(run, node) if kind == 1 else run.world.members.get(CLIENTS[kind - 2])
    if member is None:
        return
    dying = member

    def death() -> None:
        if kind == 0:
            crash_directory(run, length, which)
        elif kind == 1:
            _node_dies(run, dying, length)
        else:
            client_dies(run, kind - 2, length)

    dying.fuse, dying.died = which % 4, death


def pause_node(run: Run, node: int, length: int) -> None:
    member = process_of(run, node)
    if member is not None:
        _pause(run, member, length)


def pause_other(run: Run, kind: int, length: int) -> None:
    """The directory (which loses no input by it) or a client."""
    member = run.world.members.get((DIRECTORY, *CLIENTS, DIRECTORY)[kind])
    if member is not None:
        _pause(run, member, length)


def _pause(run: Run, member: Member, length: int) -> None:
    if not member.paused:
        run.world.pause(member)
    _in_a_while(run, length, lambda: run.world.resume(member))


def clock_jumps(run: Run, node: int, which: int) -> None:
    """Somebody's clock is put back or forward."""
    members = list(run.world.members.values())
    if not members:
        return
    run.world.counts.note(
        "clocks put back" if JUMPS[which % len(JUMPS)] < 0 else "clocks put forward"
    )
    members[(3 * which + node) % len(members)].clock.set(
        run.world.now, jump=run.world.shape.ms(JUMPS[which % len(JUMPS)])
    )


# ---- the metadata store


def commit_fault(run: Run, kind: int) -> None:
    """Refused once (tried again), refused for good, or nobody can tell."""
    faults = ((Fault.REFUSED,), (Fault.REFUSED,) * 3, (Fault.UNKNOWN_DONE,), (Fault.UNKNOWN_LOST,))[
        kind
    ]
    if run.world.directory is not None:
        run.world.store.inject(*faults)


def store_is_full(run: Run, length: int) -> None:
    """No commit happens until there is room again, soon; each that is tried ends a term."""
    run.world.store.full = True
    _in_a_while(run, length % 5, lambda: setattr(run.world.store, "full", False))


def slow_commits(run: Run, length: int) -> None:
    run.world.commit_ms = run.world.shape.ms(SLOW_MS)
    _in_a_while(run, length, lambda: setattr(run.world, "commit_ms", run.world.shape.commit_ms))


# ---- bytes


def tier_fails(run: Run, node: int, tier: int, kind: int, which: int) -> None:
    """The next operations of one kind fail; they have done nothing."""
    target = _tier(run, node, tier)
    if target is not None:
        operation = ("write", "verify", "load", "release")[kind]
        target.fail(
            operation,
            TierFull("full") if kind == 0 and which % 2 else TierIo("no"),
            times=1 + which % 3,
        )


def device_fails(run: Run, node: int, which: int) -> None:
    """A device is lost with all that is on it, until its node is started anew; or its memory is
    short for a while.
    """
    member = process_of(run, node)
    if member is None:
        return
    device = member.tiers[Tier.HBM]
    if which % 4:
        device.fail("write", TierFull("out of memory"), times=which)
        return
    run.world.counts.note("devices lost")
    run.world.damaged.update(dict.fromkeys(device.copies()))
    device.tell_lost = member.end


def damage(run: Run, node: int, tier: int, which: int, flag: int) -> None:
    """Bytes are corrupted, or the medium has lost them: mostly those that somebody is going to
    read.
    """
    target = _tier(run, node, tier)
    copies = () if target is None or target.away else target.copies()
    if target is None or not copies:
        return
    if which % 4 and run.world.directory is not None:
        listed = run.world.directory.state.copies.values()
        owned = {
            copy.id for copies_of in listed for copy in copies_of if copy.role is Role.AUTHORITATIVE
        }
        copies = tuple(copy for copy in copies if copy in owned) or copies
    copy = copies[which % len(copies)]
    run.world.damaged[copy] = None
    run.world.counts.note("copies rotted" if flag else "copies lost by their medium")
    if flag:
        target.corrupt(copy)
    else:
        target.lose(copy)


def unmounted(run: Run, node: int, tier: int, length: int) -> None:
    """The folder of a node's disk, or of the store, is an empty mount point for a while.

    Some nodes start meanwhile.
    """
    folder = _tier(run, node, max(tier, 1))
    if folder is None or not folder.mark:
        return
    run.world.counts.note("folders unmounted")
    folder.away = True
    _in_a_while(run, length, lambda: setattr(folder, "away", False))
    if tier == 0:
        crash_node(run, node, 0)


def slow_work(run: Run, node: int, length: int) -> None:
    """A node's byte work takes long."""
    member = process_of(run, node)
    if member is not None and member.work is not None:
        work = member.work
        work.most_ms = run.world.shape.ms(SLOW_MS)
        _in_a_while(run, length, lambda: setattr(work, "most_ms", run.world.shape.work_ms))


def uncertain(run: Run, node: int, which: int) -> None:
    """A late writer can't be ruled out; later it can."""
    member = process_of(run, node)
    if member is None:
        return
    quarantined = list(member.machine.state.quarantine)
    copies = list(member.machine.state.copies)
    if quarantined and which % 2:
        member.loop.step(QuarantineLifted(quarantined[which % len(quarantined)]))
    elif copies:
        run.world.counts.note("writers uncertain")
        member.loop.step(WriterUncertain(copies[which % len(copies)]))


def _tier(run: Run, node: int, tier: int) -> SimTier | None:
    member = process_of(run, node)
    if member is None:
        return None
    return (member.tiers[Tier.DRAM], member.tiers[Tier.SSD], run.world.remote)[tier]


FAULTS: Final[dict[Action, int]] = {
    storm: 1,
    crash_node: 2,
    twin: 2,
    pause_node: 1,
    pause_other: 1,
    cut: 2,
    cut_one_way: 1,
    cut_client: 1,
    crash_directory: 1,
    depose: 1,
    client_dies: 1,
    dies_speaking: 1,
    clock_jumps: 1,
    commit_fault: 1,
    store_is_full: 1,
    slow_commits: 1,
    tier_fails: 2,
    damage: 1,
    slow_work: 1,
    uncertain: 1,
    hold: 1,
    burst: 1,
    stop_node: 1,
    power_cut: 1,
    other_disk: 1,
    shell: 1,
    unmounted: 1,
    metadata_lost: 2,
}
"""How often something goes wrong, where it goes wrong as often as usual."""

SHOWS: Final[dict[Action, tuple[str, ...]]] = {
    storm: (LOST, REPEATED, LATE),
    cut: ("partitions", CUT),
    cut_one_way: ("partitions one way", CUT),
    cut_client: ("partitions", CUT),
    crash_node: ("node crashes",),
    crash_directory: ("directory crashes",),
    depose: (
        "directories deposed",
        "words of a deposed directory",
        "deposed directories stopped by the store",
    ),
    client_dies: ("client crashes",),
    dies_speaking: ("deaths between two outputs",),
    twin: ("second processes of one name",),
    pause_node: ("pauses", "pauses longer than a lease", "lapses and returns in one boot"),
    pause_other: ("pauses",),
    clock_jumps: ("clocks put back", "clocks put forward"),
    commit_fault: (
        "commits refused",
        "commits done and not known",
        "commits lost and not known",
        "terms ended by a commit",
    ),
    store_is_full: ("commits without room",),
    slow_commits: ("commits slow",),
    tier_fails: (
        "tier write failed",
        "tier verify failed",
        "tier load failed",
        "tier release failed",
        "tiers full",
    ),
    device_fails: ("devices lost", "lost devices used"),
    damage: ("copies rotted", "rotten bytes found", "copies lost by their medium"),
    slow_work: ("byte work slow",),
    uncertain: ("writers uncertain",),
    hold: ("links that kept everything for a while",),
    burst: ("bursts", "commits slow"),
    stop_node: ("nodes asked to end",),
    power_cut: ("power cuts",),
    other_disk: ("disks of others refused",),
    shell: ("shells that join a session", "second lives of a session"),
    metadata_lost: ("metadata begun anew", "metadata put back from a backup"),
    purge: ("purges",),
    unmounted: (
        "folders unmounted",
        "folders used while they were away",
        "folders without a mark refused",
    ),
    hot_spot: ("hot spots replicated",),
}
"""What each fault counts as once it has happened (`faults.Counts`)."""

ACTIONS: Final[dict[str, Action]] = {action.__name__: action for action in (*CALLS, *SHOWS)}
