"""A node's event loop, which connects its state machine to a transport, storage I/O and disk.

One iteration:

    poll -> messages from authorized senders -> storage I/O completions -> Tick, if due

At startup, the node reads the header of each file on its disk. Every completely published copy
becomes an `InstanceFound` before the first `Tick` registers the node. Contents are verified when
they are read.

On a stop request, the node flushes its memory-only copies to SSD for at most `Limits.stop_ms`, and
keeps serving meanwhile.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, Protocol

from attrs import frozen

from pinfold.backends.tier import Damage, FolderTier, Found, TierError, TierIo
from pinfold.core import events, orders, requests
from pinfold.core.driver import ByteWork, Driver
from pinfold.core.effects import Instance, Ready, Reply, Transfer
from pinfold.core.errors import Refusal
from pinfold.core.evolve import evolve
from pinfold.core.ids import NO_COPY, CopyId, NodeName, Peer, Tier
from pinfold.core.node import DONE, HANDLERS, Node
from pinfold.core.node.tiering import in_memory_alone, is_written_down
from pinfold.loops.health import Health
from pinfold.loops.host import TURN_MS_MAX, Host
from pinfold.loops.isolation import Isolation
from pinfold.loops.logs import Log, fields_of
from pinfold.loops.roles import Roles
from pinfold.loops.sender import ReportBatcher
from pinfold.loops.stats import NodeFigures, named
from pinfold.transport.base import PolledWire

if TYPE_CHECKING:
    from pinfold.loops.flow_control import Intake

ROUNDS_MAX: Final = 64
"""Maximum rounds of submitting storage I/O and polling its completions, between network polls."""

ROUTINE: Final = frozenset({orders.Order, requests.Write, requests.Read, *DONE})
"""Events that are logged only at debug level."""
REQUESTS = requests.NodeRequest | requests.HaveRead

MESSAGES_MAX: Final = 16
"""Messages stepped before their storage I/O is started.

This keeps a burst from exceeding the limits on in-flight operations.
"""

SILENCE_MS: Final = 10_000
"""A warning is logged each time a directory has been silent for this long."""

READ_TIMES_MAX: Final = 2**24
"""The largest plausible read count that a client reports for one copy.

Larger counts are rejected, because a sum too large to encode would block all heartbeats.
"""


class PolledWork(ByteWork, Protocol):
    """A storage I/O port whose completions are polled. `fileno` is readable when some are ready.

    `on_timing` receives each operation with its queueing time and its duration, in microseconds.
    """

    worked: Callable[[Transfer, int, int], None] | None
    urgency: Callable[[Transfer], tuple[int, bool]] | None

    def poll(self) -> Sequence[events.Completion]: ...

    def fileno(self) -> int: ...


@frozen
class Limits:
    """Limits of the node loop, in addition to the state machine's configuration."""

    stop_ms: int = 20_000
    """How long a stopping node may flush its memory to SSD. 0 disables the flush."""
    ephemeral: bool = False
    """Whether a new host gets an empty disk, so that an unmarked disk is new, not unavailable."""


class NodeLoop:
    """Runs a node state machine with its transport, storage I/O and data folders.

    `folders` maps the node's own name to its disk, and the name of each shared store to that store.

    `retry_unreadable` receives the copies that cannot be read at startup. Those that become
    readable later arrive in `found`.
    """

    def __init__(
        self,
        machine: Node,
        host: Host,
        wire: PolledWire,
        bytework: PolledWork,
        log: Log,
        *,
        folders: Mapping[NodeName, FolderTier],
        found: deque[Found],
        read_again: Callable[[list[CopyId]], None],
        limits: Limits = Limits(),
        drive: Callable[..., Driver] = Driver,
        roles: Roles | None = None,
        intake: Intake | None = None,
    ) -> None:
        self._roles = roles
        self.machine = machine
        self.log = log
        self.figures = NodeFigures()
        self._intake = intake
        self._is_verbose = log.enabled("debug")
        self._speaker = ReportBatcher(wire, log)
        self._health = Health(machine, self._speaker, lambda: host.clock_us() // 1_000)
        self.driver = drive(machine, wire=self._health, bytework=bytework)
        self._name = machine.config.name
        self._host = host
        self._wire = wire
        self._bytework = bytework
        bytework.worked = self.figures.worked
        self._folders = folders
        self._found = found
        self._read_again = read_again
        self._limits = limits
        self._damaged: tuple[Damage, ...] = ()
        self._isolation = isolation = Isolation(machine, self._answer)
        self._health.demands, bytework.urgency = isolation.demands, isolation.urgency
        if intake is not None:
            intake.isolation = isolation
        self._incarnation = 0
        self._holder = Peer("")
        self._heard_ms = dict.fromkeys(machine.config.directories, self.now())
        """When each directory last sent a message, or was last logged as silent."""
        self._awake_ms = self.now()
        self._end_by: int | None = None

    def now(self) -> int:
        """Return the state machine's time in milliseconds."""
        return self._host.clock_us() // 1_000

    def begin(self) -> None:
        """Recover the copies on disk and register. Raise TierError if the disk cannot be listed."""
        if self._name in self._folders:
            self._recover(self._folders[self._name])
        self.step(events.Tick())
        self.driver.flush()

    def _recover(self, ssd: FolderTier) -> None:
        """Report the copies on disk to the state machine.

        Only headers are read, because the directory would give up on a node that first read all its
        data.
        """
        report = ssd.scan(verify_bytes=False)
        for found in report.found:
            self.step(found.event(Tier.SSD, compared=False))
        for damage in report.unread:
            self.log.warning(
                "copy temporarily unreadable",
                copy=damage.copy,
                device=Tier.SSD.name,
                reason=damage.sentence,
            )
            self.step(events.InstanceUnread(damage.copy, Tier.SSD))
        self._damaged = report.damaged
        if report.unread:
            self._read_again([damage.copy for damage in report.unread])
        for damage in report.refused:
            self.log.warning(
                "unreadable copy kept",
                copy=damage.copy,
                device=Tier.SSD.name,
                reason=damage.sentence,
            )
        if report.foreign:
            self.log.warning(
                "unrecognized files ignored",
                device=Tier.SSD.name,
                count=len(report.foreign),
                first=report.foreign[0],
            )
        self.log.info(
            "recovered",
            device=Tier.SSD.name,
            copies=len(report.found),
            damaged=len(report.damaged),
            unread=len(report.unread),
            unpublished=len(report.removed),
        )

    def _release_damaged(self) -> None:
        """Free the corrupt copies found at startup, which the directory treats as missing."""
        for damage in self._damaged:
            self.log.warning(
                "damaged copy released",
                copy=damage.copy,
                device=Tier.SSD.name,
                reason=damage.sentence,
            )
            try:
                self._folders[self._name].release(Instance(damage.copy, Tier.SSD))
            except TierError as error:
                self.log.warning(
                    "damaged copy not released",
                    copy=damage.copy,
                    device=Tier.SSD.name,
                    reason=str(error),
                )
        self._damaged = ()

    def _claim(self, told: orders.OtherCluster) -> None:
        """Check the marks of the node's folders against the cluster that it is about to join.

        Raise TierError if a folder belongs to another cluster, or if the node's disk is
        unavailable. An unavailable shared store does not stop the node: operations on it fail until
        it returns.
        """
        for name, folder in self._folders.items():
            marked = name in told.marked and not (name == told.node and self._limits.ephemeral)
            try:
                folder.claim(f"{told.cluster} {name}", marked=marked, used=name in told.used)
            except TierIo as error:
                if name == told.node:
                    raise
                self.log.warning("shared store unavailable", store=name, reason=str(error))
        self._release_damaged()

    def turn(self) -> int | None:
        """Run one loop iteration, and return an exit code, or None to continue.

        The code is 0 after a stop request, and 5 if another process holds the node's name. Raise
        TierError if the disk is unavailable or belongs to another cluster.
        """
        self._turn()
        state = self.machine.state
        if state.fenced and self._end_by is None:
            self._tell_why_fenced()
            return 5
        if self._end_by is None:
            if not self._host.reason:
                return None
            self._end_by = self.now() + self._limits.stop_ms
            self.log.info(
                "stopping", reason=self._host.reason, in_memory_alone=len(in_memory_alone(state))
            )
            self.step(events.EndAsked())
            self._finish()
        if not is_written_down(state) and not state.fenced and self.now() < self._end_by:
            return None
        left = len(in_memory_alone(state))
        if left:
            self.log.warning("groups not flushed to SSD are lost", count=left)
        self.driver.hold(self.machine.end(self.now()))
        self.driver.flush()
        return 0

    def _tell_why_fenced(self) -> None:
        if self._incarnation:
            self.log.error(
                "lease expired and another node has taken this name", incarnation=self._incarnation
            )
        else:
            self.log.error(
                "registration refused: a live node has this name; choose another --name",
                peer=self._holder,
            )

    @property
    def due_ms(self) -> int | None:
        """When the loop must run even without input, or None if nothing is scheduled."""
        if self._isolation.background or (
            self._intake is not None and self._intake.has_paused_bulk
        ):
            return 0
        alarm, throttled = self.driver.alarm, self._isolation.throttle.due_ms
        if throttled is not None:
            alarm = throttled if alarm is None else min(alarm, throttled)
        return alarm if self._end_by is None or alarm is None else min(alarm, self._end_by)

    def _turn(self) -> None:
        wire, host, due = self._wire, self._host, self.due_ms
        wait = TURN_MS_MAX if due is None else min(max(0, due - self.now()), TURN_MS_MAX)
        if self._intake is not None:
            self._intake.begin_turn()
        messages = wire.poll(wait, (self._bytework.fileno(), *host.fds))
        host.look(wire.ready_fds)
        self.figures.turn_us = host.clock_us()
        while self._found:
            self.step(self._found.popleft().event(Tier.SSD, compared=False))
        isolation, now = self._isolation, self.figures.turn_us // 1_000
        for count, (source, message) in enumerate(messages, 1):
            if type(message) is requests.Read:
                if not isolation.table or isolation.admits(
                    source, message, self._caller(source), now
                ):
                    self._schedule(source, message, now)
            elif not (
                isolation.table
                and type(message) is requests.Write
                and isolation.defers(source, message, now)
            ):
                self._take(source, message)
            if count % MESSAGES_MAX == 0:
                self._work()
        for source, message in (
            isolation.throttle.released(now) if isolation.throttle.buckets else ()
        ):
            self._schedule(source, message, now)
        self._serve_reads()
        for source, message in isolation.deferred(now) if isolation.background else ():
            self._start(source, message)
        for unreachable in wire.unreachable():
            self.step(unreachable)
        for problem in wire.take_problems():
            self.log.sparse(
                problem.kind, "refused a message", peer=problem.peer, detail=problem.detail
            )
        self._finish()
        if self.driver.alarm is not None and self.driver.alarm <= self.now():
            self.step(events.Tick())
            self._finish()
            self._tell_silence()
        if self._intake is not None:
            self._serve_reads()
            self._finish()
            self._intake.reassure(self.now())

    def _serve_reads(self) -> None:
        for source, message in (
            self._intake.admitted(self.now()) if self._intake is not None else ()
        ):
            self._take(source, message)

    def _caller(self, source: Peer) -> str:
        return "" if self._roles is None else self._roles.tenant_of(source)

    def _schedule(self, source: Peer, read: requests.Read, now: int) -> None:
        if not (
            (read.patient or self._isolation.table) and self._isolation.defers(source, read, now)
        ):
            self._start(source, read)

    def _start(self, source: Peer, request: requests.Read | requests.Write) -> None:
        if self._intake is not None and type(request) is requests.Read and not request.patient:
            self._intake.queue(source, request)
        else:
            self._take(source, request)

    def _answer(self, source: Peer, message: Any, refusal: Refusal) -> None:
        refused = requests.NodeRefused(
            self._name, message.token, getattr(message, "copy", NO_COPY), refusal
        )
        self.driver.hold(Ready(reply=(Reply(source, refused),), alarm=self.driver.alarm))

    def _tell_silence(self) -> None:
        """Warn about each directory that has been silent for `SILENCE_MS`.

        This helps an operator who started the node with a wrong endpoint, or before its directory.
        """
        now = self.now()
        # This process has stalled, so the directory's messages may simply be unread.
        if now - self._awake_ms >= SILENCE_MS:
            self._heard_ms = dict.fromkeys(self._heard_ms, now)
        self._awake_ms = now
        for peer, heard_ms in self._heard_ms.items():
            if now - heard_ms >= SILENCE_MS:
                why = (
                    "the directory is not responding: check node.directories and its #KEY, and "
                    "that the directory can reach node.advertise. Addresses of standbys belong "
                    "in node.standbys"
                )
                self.log.warning(why, peer=peer, advertise=self.machine.config.address)
                self._heard_ms[peer] = now

    def _finish(self) -> None:
        self._work()
        self._speaker.flush()

    def _work(self) -> None:
        """Flush outputs and step storage I/O completions, which are immediate for memory."""
        for _ in range(ROUNDS_MAX):
            self.driver.flush()
            done = self._bytework.poll()
            if not done:
                return
            if self._intake is not None:
                self._intake.has_worked = True
            for completion in done:
                self.step(completion)
        self.driver.flush()

    def _take(self, source: Peer, message: Any) -> None:
        if type(message) not in HANDLERS:
            why = "not a node message"
        elif not self._may_say(source, message):
            why = "not permitted for this peer"
        elif isinstance(message, requests.HaveRead) and not all(
            0 < times <= READ_TIMES_MAX for _, times in message.reads
        ):
            why = "implausible read count"
        elif self._roles is not None and isinstance(message, REQUESTS):
            self._serve(source, message, self._roles)
            return
        else:
            if isinstance(message, orders.OtherCluster) and message.boot == self.machine.boot:
                self._claim(message)
            if source in self._heard_ms:
                # A node that waits for its name retries only when the holder's lease ends, so
                # silence until then is expected.
                self._heard_ms[source] = self.now() + getattr(message, "left_ms", 0)
                if type(message) is orders.HeartbeatSeen:
                    self._isolation.update(message)
            self._health.received(source, message)
            self.step(message)
            return
        self._refuse(source, message, "dropped a message", why)

    def _refuse(self, source: Peer, message: Any, what: str, why: str) -> None:
        self.figures.count("dropped")
        self.log.sparse(type(message).__name__, what, why=why, peer=source)

    def _serve(self, source: Peer, message: Any, roles: Roles) -> None:
        """Serve a request to the extent that the role of the sender's access key permits."""
        heard = roles.at_node(source, message, self._tenant_of)
        if isinstance(heard, Refusal):
            self._refuse(
                source,
                message,
                "refused a request",
                f"{heard.reason}: not permitted for the sender's key",
            )
            if not isinstance(message, requests.HaveRead):
                self._answer(source, message, heard)
        elif isinstance(message, requests.NodeStat) and not roles.sees_all(source):
            ready = self.machine.step(message, self.now())
            told = [
                Reply(source, evolve(reply.message, guards=(), jobs=())) for reply in ready.reply
            ]
            self.driver.hold(evolve(ready, reply=tuple(told)))
        else:
            self.step(heard)

    def _tenant_of(self, copy: CopyId) -> str | None:
        found = self.machine.state.copies.get(copy)
        return None if found is None else found.spec.key.tenant

    def _may_say(self, source: Peer, message: Any) -> bool:
        """Return whether `source` may send this message.

        A client may send only its own requests, and a node only the blocks that it was asked for.
        All other messages must come from the directory.
        """
        state = self.machine.state
        if isinstance(message, REQUESTS):
            return message.client == source
        if isinstance(message, (requests.Blocks, requests.NodeRefused)):
            copy = state.tokens.get(message.token)
            return copy is None or state.jobs[copy].source_address == source
        link = state.links.get(message.shard)
        return link is not None and link.peer == source

    def step(self, event: Any) -> None:
        """Step the state machine. Its outputs are sent in this loop iteration or the next."""
        now_us, links = self._host.clock_us(), self.machine.state.links
        kind = type(event)
        shard = event.shard if kind is orders.Order else None
        before = links.get(-1 if shard is None else shard)
        if kind is requests.NodeStat:
            ready = self._with_counters(self.driver.machine.step(event, now_us // 1_000))
            self.driver.hold(ready)
        else:
            ready = self.driver.handle(event, now_us // 1_000)
        # An accepted order updates the link with its number, so an unchanged link means it was
        # fenced.
        if shard is not None and links.get(shard) is before:
            self.figures.count("fenced.order")
        self.figures.hear(event, ready, now_us)
        self._health.stepped(event, ready, now_us // 1_000)
        if kind not in ROUTINE or self._is_verbose:
            self._log_step(event, ready)

    def _log_step(self, event: Any, ready: Ready) -> None:
        if isinstance(event, events.WorkFailed):
            self.log.sparse(
                event.reason.name, "storage I/O failed", copy=event.copy, detail=event.detail
            )
        if isinstance(event, orders.NameTaken) and event.holder and not self._holder:
            self._holder = event.holder
            self.log.warning(
                "waiting for the lease of the previous node with this name to expire",
                peer=event.holder,
                left_ms=event.left_ms,
            )
        incarnation = max(
            (link.incarnation for link in self.machine.state.links.values()), default=0
        )
        if incarnation != self._incarnation:
            self._incarnation = incarnation
            self.log = self.log.bind(incarnation=incarnation)
            self.log.info("registered", cluster=self.machine.state.links[0].cluster)
        if self.log.enabled("debug") and not isinstance(event, events.Tick):
            self._tell(event, ready)

    def _tell(self, event: Any, ready: Ready) -> None:
        self.log.debug("received", **fields_of(event))
        for reply in ready.reply:
            self.log.debug("responded", **(fields_of(reply.message) | {"peer": reply.target}))

    def why_not_ready(self) -> str:
        """Return why the node is not ready to serve, or "" if it is."""
        if self._end_by is not None or self.machine.state.fenced:
            return "shutting down"
        registered = all(link.registered for link in self.machine.state.links.values())
        return self._health.why_not_ready() if registered else "not registered with the directory"

    def flat(self) -> dict[str, int]:
        """Return all counters and gauges of the loop and the transport."""
        own, queued = (
            self.figures.all(self.machine.state),
            self._intake.waiting if self._intake else 0,
        )
        own |= {
            "waiting": len(self._isolation.background) + queued,
            "ready": int(not self.why_not_ready()),
        }
        return named(own, self._wire.counters)

    def _with_counters(self, ready: Ready) -> Ready:
        """Add the process's counters to a `NodeStatus` response."""
        told = tuple(sorted(self.flat().items()))
        replies = [
            Reply(reply.target, evolve(reply.message, counters=told))
            if isinstance(reply.message, requests.NodeStatus)
            else reply
            for reply in ready.reply
        ]
        return evolve(ready, reply=tuple(replies))
