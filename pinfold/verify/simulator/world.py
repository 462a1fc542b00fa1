"""A simulated cluster on virtual time, run by the production event loops, with fault injection.

Each process has its own clock, offset from virtual time. Storage I/O takes time and completes out
of order. A commit takes time, during which the directory reads no input. A crash loses everything
that is not durable, while SSD tiers and shared stores outlive their processes.

Every step is followed by checks of the state machine's invariants, of monotonic values, and of the
directory's records against the nodes' actual copies (see `checks`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from functools import partial
from typing import Any

from pinfold.backends.base import StoreError, StoreFenced
from pinfold.backends.tier import Found, TierError
from pinfold.backends.tiers.executor import TierSet
from pinfold.core.client import Client
from pinfold.core.client.calls import Done, Failed
from pinfold.core.directory import Directory
from pinfold.core.directory.invariants import check_all
from pinfold.core.directory.state import RECORD_TYPES, DirectoryState
from pinfold.core.driver import Driver, TermEnded
from pinfold.core.errors import InvariantViolation
from pinfold.core.evolve import evolve
from pinfold.core.ids import CopyId, NodeName, Tier
from pinfold.core.node import Node
from pinfold.loops.client import CallFailed, ClientLoop
from pinfold.loops.directory import DirectoryLoop, Identity
from pinfold.loops.logs import Log
from pinfold.loops.node import NodeLoop
from pinfold.transport.inproc import Faults, InprocWire
from pinfold.transport.virtual_time import VirtualTime
from pinfold.verify.history.record import Recorder
from pinfold.verify.simulator.checks import store_has_what_was_committed
from pinfold.verify.simulator.config import (
    CLUSTER,
    DIRECTORY,
    STORE,
    Chance,
    Shape,
    client_config,
    directory_config,
    node_config,
)
from pinfold.verify.simulator.faulty_io import Clock, Counts, SimCeiling, SimStore, SimTier
from pinfold.verify.simulator.monitor import Watched
from pinfold.verify.simulator.process import Member, SlowByteWork
from pinfold.verify.simulator.recovery import begins_anew, port
from pinfold.verify.simulator.trace import Trace

SILENT = Log("simulator", threshold=1_000)
READ_AGAIN_MS = 1_000
DEPOSED_SHARE = 4
"""One in this many messages to the directory goes to the superseded directory instead."""


class World(VirtualTime):
    """A simulated cluster: its processes, transport, stores and scheduled callbacks.

    `on_reply(client, call, outcome)` receives the result of every call. `on_message` holds the
    handlers of peers that are not simulated processes, such as the engine that holds guards.
    """

    STEPS_MAX = 3_000
    WHOLE_EVERY = 200
    """The number of steps between checks of the whole cluster, including unchanged state."""

    def __init__(
        self, shape: Shape, on_reply: Callable[[str, Any, Any], None], trace: Trace
    ) -> None:
        self.shape = shape
        self.trace = trace
        self.counts = Counts()
        self.recorder = Recorder()
        self.chance = Chance(shape.seed)
        self.config = directory_config(shape)
        self.wire = InprocWire(
            seed=shape.seed, faults=shape.wire, through_codec=shape.through_codec
        )
        self.commit_ms = shape.commit_ms
        self.store = SimStore(RECORD_TYPES, store_id="model", sync=shape.memory)
        self.store.counts, self.store.commits = self.counts, int if shape.memory else self.commits
        self.anew: Callable[[], object] = int
        """Called when a directory starts without records, at revision `blank_start_revision`.

        No earlier revision is that high.
        """
        self.anew_at = -1
        self.members: dict[str, Member] = {}
        self.deposed: Member | None = None
        """A superseded directory, unaware of its successor, that still gets some messages."""
        self.boots: dict[str, int] = {}
        self.disks: dict[str, SimTier] = {}
        # Copies whose data an injected fault corrupted, deleted or made unreadable.
        self.damaged: dict[CopyId, None] = {}
        self.remote = SimTier(self.counts, self.damaged, durable=True)
        self.checks: list[Callable[[], None]] = []
        self.on_reply = on_reply
        self.on_message: dict[str, Callable[[Any], None]] = {}
        self.plans: list[tuple[int, int, Callable[[], object], bool]] = []
        """Scheduled callbacks: (time in ms, tiebreaker, callback, whether `heal` runs it)."""
        self.durable: DirectoryState | None = None
        """The latest state that the directory knows to be committed.

        Each update calls `on_durable`.
        """
        self.on_durable: Callable[[], object] = int
        self.committed: list[DirectoryState] = []
        """The states of commits after `durable`, each of which may or may not survive a crash."""
        self.backup: SimStore | None = None  # an operator's backup of the metadata
        self.restores = 0
        self._answered: deque[tuple[str, int, Future[Done]]] = deque()

    def start(self) -> None:
        """Start the directory and all nodes."""
        self.start_directory()
        for name in self.shape.names:
            self.start_node(name)

    def _enter(self, address: str) -> Member:
        """Create a process with a random clock offset and, if enabled, random clock drift."""
        local, drift = self.chance.below(100_000), self.chance.below(201) - 100
        clock = Clock(local, self.now, 1_000 + (drift if self.shape.drift else 0))
        member = self.members[address] = Member(
            address, self.wire.port(address), clock, lambda: self.now
        )
        return member

    def _leave(self, member: Member) -> None:
        """Remove a dead process and discard its unsent outputs."""
        if member is self.deposed:
            self.deposed = None
            return
        self.wire.remove(member.address)
        del self.members[member.address]
        if member.work is not None:
            member.work.die()

    def lives(self, member: Member) -> bool:
        return self.members.get(member.address) is member or self.deposed is member

    def _drive(self, member: Member, machine: Any, **ports: Any) -> Driver:
        """Build a driver that monitors every step of `machine`."""
        driver = Driver(machine, **ports)
        if isinstance(machine, Client):
            self.recorder.watch(member.address, driver)
        if isinstance(machine, Directory) and member is not self.deposed:
            (begins_anew if self.shape.memory else store_has_what_was_committed)(
                self, machine.state
            )
        driver.machine = Watched(self, member, driver.machine)
        return driver

    @property
    def directory(self) -> Directory | None:
        member = self.members.get(DIRECTORY)
        return None if member is None else member.machine

    def start_directory(self) -> None:
        """Start a directory from the metadata store.

        Its first commit may fail like any other, which stops the directory again.
        """
        member = self._enter(DIRECTORY)
        member.loop = DirectoryLoop(
            self.config,
            member,
            member,
            partial(self._open_store, member),
            SILENT,
            identity=Identity(cluster=CLUSTER),
            limits=self.shape.directory_loop,
            drive=partial(self._drive, member),
        )
        self.store.waits = member.pause
        try:
            member.turn(lambda: member.loop.begin(port(self, member, self.store)))
        except (TermEnded, StoreError) as error:
            self._directory_ends(member, error)

    def _open_store(self, member: Member) -> SimStore | SimCeiling:
        """Reopen the store after a commit with an unknown outcome, which settles that outcome."""
        self.counts.note("terms ended by a commit")
        store = member.loop.store.inner if self.shape.memory else member.loop.store
        store.sync()
        store.reopen()
        return port(self, member, store)

    def _directory_ends(self, member: Member, error: Exception) -> None:
        """Remove a directory that cannot continue, and schedule a restart as a supervisor would.

        Only a superseded directory may encounter a later term.
        """
        if member is self.deposed:
            self.counts.note("deposed directories stopped by the store")
        elif isinstance(error, StoreFenced):
            raise InvariantViolation(
                "EPOCH-1", f"no other directory is active, but {error}"
            ) from error
        if self.lives(member):
            self.crash_directory() if member is not self.deposed else self._leave(member)
        self.after(1 + self.chance.below(200), self.revive_directory)

    def commits(self) -> int:
        """Check and record the state being committed, and return the commit's duration in ms."""
        assert self.directory is not None
        check_all(self.directory.state, self.config)
        self.committed.append(self.directory.state.copy())
        return self.chance.below(self.commit_ms + 1)

    def _is_durable(self) -> None:
        """Make the directory's latest commit durable, and record that the directory knows this."""
        if self.committed:
            self.durable = self.committed[-1]
            self.committed.clear()
            self.store.sync()
            self.on_durable()

    def revive_directory(self) -> None:
        """Start a directory if none is running. A failed start schedules another attempt."""
        if DIRECTORY not in self.members:
            self.start_directory()

    def crash_directory(self) -> None:
        """Crash the directory. A commit in flight may or may not survive."""
        self._leave(self.members[DIRECTORY])
        self.store.crash(self.chance.pick((0, self.store.unsynced)))

    def depose(self) -> None:
        """Start a second directory on the same metadata store.

        The superseded directory is unaware of this, and keeps exchanging messages for a while.
        """
        old = self.members.pop(DIRECTORY)
        self.wire.remove(DIRECTORY)
        old.fuse = None
        self.deposed = old
        self.store.sync()
        self.store = self.store.successor()
        self.start_directory()

    def start_node(self, name: str, address: str = "") -> None:
        """Boot a node, with empty DRAM and the published copies still on its disk.

        A duplicate node (with another `address`) has its own disk, declared as ephemeral. Otherwise
        the unmarked disk alone would get the duplicate refused.
        """
        address = address or f"node/{name}"
        boot = self.boots[name] = self.boots.get(name, 0) + 1
        member = self._enter(address)
        disk = self.disks.setdefault(address, SimTier(self.counts, self.damaged, durable=True))
        disk.crash()
        member.tiers = {
            tier: SimTier(self.counts, self.damaged) for tier in (Tier.HBM, Tier.DRAM)
        } | {Tier.SSD: disk}
        stores = {STORE: self.remote} if self.shape.with_store else {}
        luck = Chance(self.chance.below(1 << 30))
        places = TierSet(member.tiers, stores)
        member.work = SlowByteWork(
            places, luck, self.shape.work_ms, lambda: self.now, self.counts, member.says
        )
        found: deque[Found] = deque()
        member.loop = NodeLoop(
            Node(node_config(self.shape, name, address), f"{name}-{boot}"),
            member,
            member,
            member.work,
            SILENT,
            folders={NodeName(name): disk, **stores},
            found=found,
            drive=partial(self._drive, member),
            limits=evolve(self.shape.node_loop, ephemeral=address.endswith("x")),
            read_again=lambda unread: self.after(
                READ_AGAIN_MS, partial(self._read_again, disk, unread, found)
            ),
        )
        member.turn(member.loop.begin)

    def _read_again(self, disk: SimTier, unread: list[CopyId], found: deque[Found]) -> None:
        found.extend(each for each in disk.scan().found if each.copy in unread)

    def crash_node(self, address: str) -> None:
        self._leave(self.members[address])

    def _node_ends(self, member: Member) -> None:
        """Remove a node that exited, and schedule a restart unless it is a duplicate node."""
        self.crash_node(member.address)
        if not member.address.endswith("x"):
            self.after(
                1 + self.chance.below(200), partial(self.revive_node, member.machine.config.name)
            )

    def revive_node(self, name: str) -> None:
        if f"node/{name}" not in self.members:
            self.start_node(name)

    def nodes(self) -> list[Member]:
        return [member for member in self.members.values() if isinstance(member.machine, Node)]

    def clients(self) -> list[Member]:
        return [member for member in self.members.values() if isinstance(member.machine, Client)]

    def start_client(self, client: str) -> None:
        life = self.boots[client] = self.boots.get(client, 0) + 1
        member = self._enter(client)
        member.loop = ClientLoop(client_config(self.shape, client, life), member.now_ms)
        member.loop.begin(member, partial(self._drive, member))

    def crash_client(self, client: str) -> None:
        self._leave(self.members[client])

    def call(self, client: str, number: int, op: Any, timeout_ms: int) -> Future[Done]:
        """Submit a call to a client. `on_reply` receives the result unless the call is canceled."""
        member = self.members[client]
        future: Future[Done] = member.loop.submit(op, timeout_ms)
        future.add_done_callback(lambda done: self._answered.append((client, number, done)))
        self._serve(member)
        return future

    def _tell(self) -> None:
        """Pass finished calls to `on_reply`.

        This runs outside the client's loop, so that an exception from a caller's check propagates.
        """
        while self._answered:
            client, number, future = self._answered.popleft()
            if future.cancelled():
                continue
            error = future.exception()
            if error is not None and not isinstance(error, CallFailed):
                raise error
            done = (
                future.result()
                if error is None
                else Failed(error.refusal, error.definite, error.action)
            )
            self.on_reply(client, number, done)

    def resume(self, member: Member) -> None:
        """Resume a paused process, which then receives all queued messages at once."""
        if member.paused and self.lives(member):
            if self.now - member.paused_at > self.config.node_lease_ms:
                self.counts.note("pauses longer than a lease")
            member.paused = False

    def pause(self, member: Member) -> None:
        """Pause a process. Messages to it are queued."""
        self.counts.note("pauses")
        member.paused, member.paused_at = True, self.now

    def after(self, ms: int, what: Callable[[], object], *, surely: bool = False) -> None:
        """Schedule the callback `what` to run in `ms`, typically to end a fault.

        `heal` discards pending callbacks, but runs those with `surely` set.
        """
        self.plans.append((self.now + ms, self.steps, what, surely))

    def _round(self) -> bool:
        busy = False
        for plan in sorted(
            (plan for plan in self.plans if plan[0] <= self.now), key=lambda plan: plan[:2]
        ):
            busy = True
            self.plans.remove(plan)
            plan[2]()
        while (delivery := self.wire.deliver_next(self.now)) is not None:
            busy = True
            target: Member | None = self.members.get(delivery.target)
            if delivery.target in self.on_message:
                self.on_message[delivery.target](delivery.message)
                continue
            if (
                delivery.target == DIRECTORY
                and self.deposed is not None
                and self.chance.below(DEPOSED_SHARE) == 0
            ):
                target = self.deposed
            if target is not None:
                target.inbox.append((delivery.source, delivery.message))
                self._serve(target)
        for member in [*self.members.values(), self.deposed]:
            if member is not None:
                busy |= self._serve(member)
        return busy

    def _serve(self, member: Member) -> bool:
        """If a process is due, send its pending outputs and run its next iteration.

        Return whether the process was due.
        """
        due = member.due if self.lives(member) else None
        if due is None or due > self.now:
            return False
        self._speak(member)
        if self.lives(member):
            self._turn(member)
        if self.lives(member) and member.busy_until <= self.now:
            self._speak(member)
        if self.lives(member):
            self._tell()
        self._answered.clear()  # results die with a crashed process
        return True

    def _turn(self, member: Member) -> None:
        loop = member.loop
        try:
            member.turn(loop.turn)
            # Run another iteration, so that checks never see decisions whose commit failed.
            if isinstance(loop, DirectoryLoop) and not loop.begun:
                member.turn(loop.turn)
        except (TermEnded, StoreError) as error:
            self._directory_ends(member, error)
        except TierError:
            self.counts.note("nodes without their disk")
            self._node_ends(member)

    def _speak(self, member: Member) -> None:
        """End an iteration: make its commit durable, then send its outputs."""
        # An exiting directory may not know the outcome of its last commit.
        if self.members.get(DIRECTORY) is member and member.code is None:
            self._is_durable()
        if not member.speak():
            self.counts.note("deaths between two outputs")
        elif member.code is not None:
            self._ends(member)

    def _ends(self, member: Member) -> None:
        """Restart a process that exited, as its supervisor would."""
        if isinstance(member.machine, Node):
            self._node_ends(member)
        else:
            self._directory_ends(member, TermEnded(f"it ended with {member.code}"))

    def _instants(self) -> Iterable[int]:
        if self.wire.next_ms is not None:
            yield self.wire.next_ms
        for at, *_ in self.plans:
            yield at
        for member in [*self.members.values(), self.deposed]:
            if member is not None and (due := member.due) is not None:
                yield due

    def heal(self) -> None:
        """Stop all faults, restart dead nodes and the directory, and remove duplicate nodes."""
        plans, self.plans = self.plans, []
        for *_, what, surely in plans:
            if surely:
                what()
        self.deposed = None
        self.wire.set_all_faults(Faults(delay_ms=(0, 2)))
        self.wire.heal_all()
        self.commit_ms = self.shape.commit_ms
        self.store.repair()
        self.remote.repair()
        for member in list(self.members.values()):
            member.fuse = None
            member.clock.set(self.now, rate=1_000)
            if member.work is not None:
                member.work.most_ms = self.shape.work_ms
            for tier in member.tiers.values():
                tier.repair()
            self.resume(member)
            if member.address.endswith("x"):
                self._leave(member)
        for name in self.shape.names:
            self.revive_node(name)
        self.revive_directory()
