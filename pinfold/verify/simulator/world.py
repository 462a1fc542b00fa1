"""A whole cluster on virtual time, turned by the very loops of production, and everything that may
go wrong with it.

Each process has a clock of its own (an offset from virtual time), byte work takes time and ends in
another order than it was asked for, a commit takes time in which the directory hears nothing, and a
crash loses what was not durable. SSD tiers and remote stores outlive their processes. After every
step: the machine's invariants, what may never go back, and the records of the directory against
what the nodes really have (`checks`).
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
"""One in so many messages for the directory goes to the deposed one."""


class World(VirtualTime):
    """The cluster.

    `on_reply(client, call, outcome)` is told every answer to a caller; `on_message` what comes for
    a peer that is no process of ours (the engine that holds guards).
    """

    STEPS_MAX = 3_000
    WHOLE_EVERY = 200
    """Every so many steps the whole state is checked, also what the last step did not touch."""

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
        """Told when a directory begins that has no records of before, at `anew_at`: no number had
        come so far.
        """
        self.anew_at = -1
        self.members: dict[str, Member] = {}
        self.deposed: Member | None = None
        """A directory that does not know that another one has its store. It hears some of what is
        for the directory.
        """
        self.boots: dict[str, int] = {}
        self.disks: dict[str, SimTier] = {}
        # Copies whose bytes were damaged, lost or unreadable on purpose.
        self.damaged: dict[CopyId, None] = {}
        self.remote = SimTier(self.counts, self.damaged, durable=True)
        self.checks: list[Callable[[], None]] = []
        self.on_reply = on_reply
        self.on_message: dict[str, Callable[[Any], None]] = {}
        self.plans: list[tuple[int, int, Callable[[], object], bool]] = []
        """What ends by itself: `(when, order, what to do)`."""
        self.durable: DirectoryState | None = None
        """What the directory has committed, and knows that it has; `on_durable` is told each
        time.
        """
        self.on_durable: Callable[[], object] = int
        self.committed: list[DirectoryState] = []
        """What commits have made since: a crash may have come before them or after them."""
        self.backup: SimStore | None = None  # of the metadata, as an operator has made it
        self.restores = 0
        self._answered: deque[tuple[str, int, Future[Done]]] = deque()

    def start(self) -> None:
        """All that the shape names comes to life."""
        self.start_directory()
        for name in self.shape.names:
            self.start_node(name)

    def _enter(self, address: str) -> Member:
        """A process that starts now.

        Clocks differ in their time and, where they drift, in their rate.
        """
        local, drift = self.chance.below(100_000), self.chance.below(201) - 100
        clock = Clock(local, self.now, 1_000 + (drift if self.shape.drift else 0))
        member = self.members[address] = Member(
            address, self.wire.port(address), clock, lambda: self.now
        )
        return member

    def _leave(self, member: Member) -> None:
        """It is dead, with all that it had not said."""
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
        """The driver of a machine whose steps are watched."""
        driver = Driver(machine, **ports)
        if isinstance(machine, Client):
            self.recorder.watch(member.address, driver)
        if isinstance(machine, Directory) and member is not self.deposed:
            (begins_anew if self.shape.memory else store_has_what_was_committed)(
                self, machine.state
            )
        driver.machine = Watched(self, member, driver.machine)
        return driver

    # ---- the directory

    @property
    def directory(self) -> Directory | None:
        member = self.members.get(DIRECTORY)
        return None if member is None else member.machine

    def start_directory(self) -> None:
        """From what the store has. Its first commit may fail as any other: then it is down
        again.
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
        """Once more, after a commit of unknown end. What became of it is now decided."""
        self.counts.note("terms ended by a commit")
        store = member.loop.store.inner if self.shape.memory else member.loop.store
        store.sync()
        store.reopen()
        return port(self, member, store)

    def _directory_ends(self, member: Member, error: Exception) -> None:
        """A process that can't go on ends, and its supervisor starts it again.

        Only a deposed one may meet a later term.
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
        """A commit is being made of all that the directory has decided. Returns how long it
        takes.
        """
        assert self.directory is not None
        check_all(self.directory.state, self.config)
        self.committed.append(self.directory.state.copy())
        return self.chance.below(self.commit_ms + 1)

    def _is_durable(self) -> None:
        """What the directory has committed is there to stay, and it knows that."""
        if self.committed:
            self.durable = self.committed[-1]
            self.committed.clear()
            self.store.sync()
            self.on_durable()

    def revive_directory(self) -> None:
        """Until a start succeeds."""
        if DIRECTORY not in self.members:
            self.start_directory()

    def crash_directory(self) -> None:
        """A commit that is under way has happened, or not."""
        self._leave(self.members[DIRECTORY])
        self.store.crash(self.chance.pick((0, self.store.unsynced)))

    def depose(self) -> None:
        """A second directory starts on the store; the first does not know it, goes on, and is heard
        for a while.
        """
        old = self.members.pop(DIRECTORY)
        self.wire.remove(DIRECTORY)
        old.fuse = None
        self.deposed = old
        self.store.sync()
        self.store = self.store.successor()
        self.start_directory()

    # ---- nodes

    def start_node(self, name: str, address: str = "") -> None:
        """A new boot: DRAM is empty, the disk has what was published on it.

        A twin (another address) has a disk of its own, and says that it comes with the machine:
        else it would be refused for that alone.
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
        """A node that has stopped by itself is started again, as a supervisor does; but not a
        twin.
        """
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

    # ---- clients

    def start_client(self, client: str) -> None:
        life = self.boots[client] = self.boots.get(client, 0) + 1
        member = self._enter(client)
        member.loop = ClientLoop(client_config(self.shape, client, life), member.now_ms)
        member.loop.begin(member, partial(self._drive, member))

    def crash_client(self, client: str) -> None:
        self._leave(self.members[client])

    def call(self, client: str, number: int, op: Any, timeout_ms: int) -> Future[Done]:
        """Give a client a call; `on_reply` is told how it ends, unless it is cancelled."""
        member = self.members[client]
        future: Future[Done] = member.loop.submit(op, timeout_ms)
        future.add_done_callback(lambda done: self._answered.append((client, number, done)))
        self._serve(member)
        return future

    def _tell(self) -> None:
        """Callers are told outside of the loop: what they do about it may be wrong, and has to be
        heard.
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

    # ---- faults that end by themselves

    def resume(self, member: Member) -> None:
        """What came meanwhile is there at once."""
        if member.paused and self.lives(member):
            if self.now - member.paused_at > self.config.node_lease_ms:
                self.counts.note("pauses longer than a lease")
            member.paused = False

    def pause(self, member: Member) -> None:
        """It stops where it is; messages for it wait."""
        self.counts.note("pauses")
        member.paused, member.paused_at = True, self.now

    def after(self, ms: int, what: Callable[[], object], *, surely: bool = False) -> None:
        """Plan something: faults end by themselves.

        `surely`: it happens at the latest when all is healed.
        """
        self.plans.append((self.now + ms, self.steps, what, surely))

    # ---- time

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
        """Let a process say what its last turn has brought, and take another one, if that is due.

        Was it?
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
        self._answered.clear()  # nobody hears what a process was told that has died over it
        return True

    def _turn(self, member: Member) -> None:
        loop = member.loop
        try:
            member.turn(loop.turn)
            # What was decided and not written is no state to look at.
            if isinstance(loop, DirectoryLoop) and not loop.begun:
                member.turn(loop.turn)
        except (TermEnded, StoreError) as error:
            self._directory_ends(member, error)
        except TierError:
            self.counts.note("nodes without their disk")
            self._node_ends(member)

    def _speak(self, member: Member) -> None:
        """Its turn is over: what was committed is durable, and its words leave."""
        # One that ends may not know what became of its commit.
        if self.members.get(DIRECTORY) is member and member.code is None:
            self._is_durable()
        if not member.speak():
            self.counts.note("deaths between two outputs")
        elif member.code is not None:
            self._ends(member)

    def _ends(self, member: Member) -> None:
        """Its supervisor starts it again."""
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

    # ---- the end of faults

    def heal(self) -> None:
        """From now on nothing goes wrong: dead processes are replaced, and twins are gone."""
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
