"""The directory's event loop, which connects its state machine to a store and a transport.

One iteration:

    poll -> shed excess load -> step all renewals
         -> step up to `batch_max` other inputs, for a bounded time
         -> Tick, if due -> one commit, then the outputs

All steps of an iteration share one commit (group commit). Heartbeats and session renewals are
stepped first, so a lease never expires while its renewal waits behind a backlog.

A commit with an unknown outcome ends the term. The state machine is discarded and a new one starts
from the metadata store, on the same transport, a bounded number of times.

A commit that definitely failed (a full disk) ends the term, but never the process. New groups are
then refused with `NotStored` for a while, and requests that need little space or release space are
accepted. If even the start of the new term cannot be persisted, the process serves only queries,
from the stored state, until the store is writable again.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, Final, get_args

from attrs import evolve, frozen

from pinfold.backends.base import MetadataStore, StoreError, StoreFenced, StoreFull
from pinfold.core import answers, commands, events, reports
from pinfold.core.client.sequencing import gives_back
from pinfold.core.directory import Directory
from pinfold.core.directory.context import OF_OTHERS
from pinfold.core.directory.policy.tenants import count_throttled
from pinfold.core.directory.state import DirectoryConfig
from pinfold.core.driver import Driver, TermEnded
from pinfold.core.effects import META, NODES, Ready, Reply
from pinfold.core.errors import Refusal
from pinfold.core.ids import Peer
from pinfold.core.limits import limits_of
from pinfold.loops.host import TURN_MS_MAX, Host
from pinfold.loops.logs import Log, fields_of
from pinfold.loops.roles import FORBIDDEN, REPORTS, Roles
from pinfold.loops.sender import Speaker
from pinfold.loops.stats import DirectoryFigures, may_see, named
from pinfold.loops.throttle import Throttle, request_cost, tenant_named
from pinfold.transport.base import PolledWire

TAKES: Final = frozenset(get_args(events.DirectoryEvent))
"""Message types that a directory accepts. Any other is a peer's error and must not be fatal."""

RENEWALS: Final = (reports.Heartbeat, commands.KeepAlive)

READ_MS_MAX: Final = 100
"""Time budget for reading input in one loop iteration, before stepping begins."""

STEP_MS_MAX: Final = 100
"""Time budget for stepping in one loop iteration.

One input can hold hundreds of commands, and a lease renewal that arrives meanwhile must wait.
"""

HOLD_MS: Final = 100
"""How long a throttled request is queued at the directory before it is refused."""

RESTART_PAUSE_MS: Final = 100
"""Pause before the first restart after a failed commit. It doubles with each further one."""

UNSTORED_PAUSE_MS: Final = 1_000
UNSTORED_SHARE: Final = 10
"""How long new groups are refused after a definitely failed commit.

The pause lasts at least `UNSTORED_PAUSE_MS`, and at least this multiple of the time that reloading
the state took.
"""

LASTING_MS: Final = 60_000
"""A term that lasts this long resets the count of consecutive restarts."""


@frozen
class Limits:
    """Limits of the directory loop, in addition to the state machine's configuration."""

    inbox_max: int = 4_096
    """Maximum queued messages. Above it, only releases, renewals and node messages are kept."""
    batch_max: int = 256
    """Maximum steps in one commit, not counting renewals."""
    restarts_max: int = 3
    """Maximum consecutive terms that may end in a failed commit before the process exits."""


@frozen
class Identity:
    """The shard and cluster for which a new store is created.

    A `cluster` of "" starts a new cluster.
    """

    shard: int = 0
    shards: int = 1
    cluster: str = ""
    floor: Callable[[], int] = int
    """A function that returns the lowest revision to use after opening the store.

    See `Directory.start`.
    """


def is_reserved(message: Any) -> bool:
    """Return whether a message is accepted even under overload (see Limits in protocol.md).

    Such messages only release or renew something: all node messages, releases and cancellations,
    and all session calls except `OpenSession`.
    """
    if isinstance(message, commands.Command):
        return isinstance(message.body, commands.Cancel) or gives_back(message.body)
    return not isinstance(message, commands.Query | commands.OpenSession)


def asks_for_room(message: Any) -> bool:
    """Return whether a message would permanently grow the metadata store."""
    body = message.body if isinstance(message, commands.Command) else None
    items = body.items if isinstance(body, commands.Batch) else (body,)
    return any(isinstance(item, commands.Create) for item in items)


class DirectoryLoop:
    """Runs a directory state machine with group commit, load shedding and term restarts.

    `open_store` reopens the metadata store after a commit with an unknown outcome. `make_driver`
    builds the state machine's driver.
    """

    def __init__(
        self,
        config: DirectoryConfig,
        host: Host,
        wire: PolledWire,
        open_store: Callable[[], MetadataStore],
        log: Log,
        *,
        identity: Identity = Identity(),
        limits: Limits = Limits(),
        drive: Callable[..., Driver] = Driver,
        roles: Roles | None = None,
    ) -> None:
        self.limits = limits
        self._roles = roles
        self.log = log
        self.figures = DirectoryFigures()
        self.more_figures: Callable[[], dict[str, int]] = dict
        self._config = config
        self._identity = identity
        self._host = host
        self._wire = wire
        self._open_store = open_store
        self._drive = drive
        self._inbox: deque[tuple[Peer, Any, int]] = deque()
        """Received messages, as `(source, message, arrival time in microseconds)`."""
        self._renewals: list[tuple[Peer, Any, int]] = []
        self._throttle = Throttle(
            HOLD_MS,
            lambda own, message: request_cost(self.machine.state, own, message),
            self._answer,
        )
        self._failed = 0
        """Consecutive terms that have ended in a commit with an unknown outcome."""
        self._claimed = 0
        """The last term that this process claimed, or 0 for none."""
        self.begun = False
        """Whether the current term is persisted. Until then, state and time are frozen."""
        self._trouble = ""
        """Why the metadata store rejects writes, or "" if it accepts them.

        From `_store_retry_ms` on, the next `Create` is let through to test the store.
        """
        self._trouble_until = 0
        self._tries_room = False

    def now(self) -> int:
        """Return the state machine's time in milliseconds."""
        return self._host.clock_us() // 1_000

    def begin(self, store: MetadataStore, *, even_if_full: bool = False) -> None:
        """Start a term from the state in `store`.

        Raise TermEnded or StoreError if the term cannot be persisted. With `even_if_full`, a
        directory with a full store serves queries until the store has space.
        """
        self.store, self._begun_ms = store, self.now()
        self._floor = self._identity.floor()
        self._read_store()
        try:
            self._claim_term()
        except (TermEnded, StoreFull) as error:
            if not (even_if_full and error.definite):
                raise
            self._note_trouble(str(store.failure or error))

    def _read_store(self) -> None:
        """Build a new state machine from the durable state.

        It serves only queries until its term is claimed.
        """
        self.begun = False
        store, own = self.store, self._identity
        self._early_claim = None if self._claimed else self._claim_early()
        tables = store.load()
        state = (
            Directory.load(tables)
            if tables.get(META)
            else Directory.blank(store.identity.store_id, own.shard, own.shards)
        )
        self.machine = Directory(self._config, state)
        self.figures.begin(state.holds.values(), self._host.clock_us())
        self.driver = self._drive(self.machine, store=store, wire=Speaker(self._wire, self.log))

    def _claim_early(self) -> int | StoreError:
        """Fence the previous directory before loading, so that none of its commits are missed.

        Return the claimed term, or the error that definitely prevented the claim.
        """
        term = self.store.term + 1
        try:
            self.store.fence(term)
        except StoreError as error:
            if not error.definite:
                raise
            return error
        self._claimed = term
        return term

    def _claim_term(self) -> None:
        """Start the state machine's term. Its first messages are sent after the commit (DUR-1)."""
        if isinstance(self._early_claim, StoreError):
            raise self._early_claim
        claimed = self._ask_store()
        previous = claimed - 1 if self._early_claim else claimed
        now, state = self.now(), self.machine.state
        started = self.machine.start(now, previous, self._identity.cluster, self._floor)
        self.store.fence(state.meta.term)
        self._claimed = state.meta.term
        self.driver.hold(started)
        self.driver.flush()
        self.begun = True
        self._begun_ms = now
        self.log = self.log.bind(term=state.meta.term)
        self.log.info(
            "term started",
            revision=state.meta.revision,
            groups=len(state.groups),
            sessions=len(state.sessions),
        )

    def _ask_store(self) -> int:
        """Return the store's term, or raise StoreFenced if another directory has a later one.

        That directory is then the leader, and this one's state may be stale. A commit would detect
        this too, but not every response needs a commit, and starting a new term here would take the
        store back from the leader.
        """
        claimed = self.store.term
        if claimed > self._claimed > 0:
            raise StoreFenced(
                f"term {claimed} has claimed this store, superseding this directory's term "
                f"{self._claimed}"
            )
        return claimed

    def turn(self) -> int | None:
        """Run one loop iteration, and return an exit code, or None to continue.

        The code is 0 after a stop request, 3 if commits keep failing, and 5 if the metadata store
        was rolled back. Raise StoreFenced if a later term owns the store, and another StoreError if
        the store cannot be reopened.
        """
        try:
            if not self.begun and self.now() >= self._trouble_until:
                self._go_back()
            self._turn()
        except (TermEnded, StoreError) as error:
            if isinstance(error, StoreFenced):
                raise
            if isinstance(error, TermEnded) and error.definite:
                self._note_trouble(str(self.store.failure or error))
                return None
            self._failed = 1 if self.now() - self._begun_ms > LASTING_MS else self._failed + 1
            if self._failed > self.limits.restarts_max:
                self.log.error("commits keep failing", reason=str(error), restarts=self._failed - 1)
                return 3
            self._begin_again(error)
        if self.machine.state.halted:
            self.log.error("stopped after a fatal error", reason=self.machine.state.halted)
            return 5
        if self._host.reason and not self._inbox:
            self.log.info("stopping", reason=self._host.reason)
            return 0
        return None

    def _note_trouble(self, reason: str) -> None:
        """Suspend the term after a commit that definitely failed.

        The outputs that waited for the commit were never sent, so callers will retry.
        """
        if not self._trouble:
            self.log.error(
                "refusing new groups until the metadata store is writable", reason=reason
            )
        self._count("commits_not_done")
        self._trouble, self._trouble_until = reason, 0
        self.begun = self._tries_room = False

    def _go_back(self) -> None:
        """Reload the stored state and start a new term, or serve only queries if that fails."""
        began = self.now()
        self._read_store()
        try:
            self._claim_term()
            # If an earlier attempt failed, space has been freed since. Do not wait for a put to
            # test it.
            self._tries_room = self._trouble_until > 0
        except (TermEnded, StoreError) as error:
            if isinstance(error, StoreFenced) or not error.definite:
                raise
            self.log.sparse(
                "store",
                "serving only queries until the metadata store is writable",
                reason=self._trouble,
            )
        now = self.now()
        self._trouble_until = now + max(UNSTORED_PAUSE_MS, UNSTORED_SHARE * (now - began))

    def _begin_again(self, error: Exception) -> None:
        """Reopen the metadata store and start a new term in this process.

        Queued requests are dropped, so callers will retry them.
        """
        self.log.warning("term ended", reason=str(error), restart=self._failed)
        self._count("terms_ended")
        self._inbox.clear()
        self.store.close()
        self._host.pause(RESTART_PAUSE_MS << self._failed - 1)
        try:
            self.begin(self._open_store())
        except (TermEnded, StoreError) as again:
            if isinstance(again, StoreFenced) or self._failed >= self.limits.restarts_max:
                raise
            self._failed += 1
            self._begin_again(again)

    @property
    def waiting(self) -> Iterator[tuple[Peer, Any]]:
        """The messages that have been received but not yet stepped, with their sources."""
        yield from (entry[:2] for entry in (*self._renewals, *self._inbox))

    @property
    def due_ms(self) -> int | None:
        """When the loop must run even without input, or None if nothing is scheduled."""
        if self._inbox:
            return 0
        alarms = self.driver.alarm if self.begun else self._trouble_until, self._throttle.due_ms
        return (
            alarms[0]
            if alarms[1] is None
            else min([alarm for alarm in alarms if alarm is not None])
        )

    def _turn(self) -> None:
        wire = self._wire
        # During shutdown, finish the queued messages but read no new ones.
        if not self._host.reason:
            due = self.due_ms
            self._read(TURN_MS_MAX if due is None else min(max(0, due - self.now()), TURN_MS_MAX))
        for peer in wire.unreachable():
            self.log.debug("peer unreachable", peer=peer.peer)
        for problem in wire.take_problems():
            self._count(f"problem_{problem.kind}")
            self.log.sparse(
                problem.kind, "refused a message", peer=problem.peer, detail=problem.detail
            )
        now = self.now()
        renewals, self._renewals = self._renewals, []
        for source, message, _ in renewals:
            self._take(source, message, now)
        others: list[tuple[Peer, Any, int]] = []
        while (
            self._inbox and len(others) < self.limits.batch_max and self.now() - now <= STEP_MS_MAX
        ):
            source, message, since = self._inbox.popleft()
            others.append((source, message, since))
            if not self.machine.state.tenants or self._is_within_rate(source, message, now):
                self._take(source, message, now)
        for source, message in self._throttle.released(now) if self._throttle.buckets else ():
            self._take(source, message, now)
        alarm = self.driver.alarm if self.begun else None
        if alarm is not None and alarm <= now:
            self._note(events.Tick(), self.driver.handle(events.Tick(), now))
        if self.driver.holding:
            self._flush()
            self.figures.said("renewal", renewals, self._host.clock_us())
            self.figures.said("answer", others, self._host.clock_us())

    def _is_within_rate(self, source: Peer, message: Any, now: int) -> bool:
        """Return True if the message may be stepped now, or False if the throttle has taken it.

        Session calls, releases and empty lookups (health probes) always pass.
        """
        if (
            is_reserved(message)
            or type(message) is commands.OpenSession
            or getattr(message, "groups", None) == ()
        ):
            return True
        state, throttle = self.machine.state, self._throttle
        tenant = (self._roles and self._roles.tenant_of(source)) or tenant_named(state, message)
        limits = limits_of(state.tenants, tenant)
        passes = not (tenant and limits.requests_per_s) or throttle.admits(
            tenant, limits, source, message, now
        )
        count_throttled(state, tenant, throttle.delayed.pop(tenant, 0))
        throttle.spent.clear()
        return passes

    def _flush(self) -> None:
        """Commit all pending steps together, send their outputs, and record the latency."""
        begun_us = self._host.clock_us()
        self._ask_store()
        self.driver.flush()
        self.figures.took("commit", self._host.clock_us() - begun_us)
        if self._trouble and self._tries_room:
            self._trouble = ""
            self.log.info("accepting new groups again")
        self._tries_room = False

    def _read(self, wait_ms: int) -> None:
        """Move received messages into the queues, up to their limit.

        Further input stays in the sockets, which applies backpressure to the senders.
        """
        wire, host = self._wire, self._host
        room = 2 * self.limits.inbox_max
        found = wire.poll(wait_ms, host.fds)
        host.look(wire.ready_fds)
        until_ms = self.now() + READ_MS_MAX
        while found:
            come_us = host.clock_us()
            for source, message in found:
                (self._renewals if isinstance(message, RENEWALS) else self._inbox).append(
                    (source, message, come_us)
                )
            if len(self._inbox) >= room or len(self._renewals) >= room or self.now() >= until_ms:
                break
            found = wire.poll(0, host.fds)
            host.look(wire.ready_fds)
        if len(self._inbox) > self.limits.inbox_max:
            self._shed()

    def _shed(self) -> None:
        """Refuse the requests beyond `inbox_max` with `Overloaded`.

        Their sequence numbers are not consumed. The refusals can be sent immediately, because no
        step awaits a commit, so they reveal only durable state.
        """
        kept: deque[tuple[Peer, Any, int]] = deque()
        overloaded = Refusal(
            "Overloaded", check="inbox_max", retry_after_ms=self._config.retry_after_ms
        )
        for source, message, come_us in self._inbox:
            if len(kept) < self.limits.inbox_max or is_reserved(message):
                kept.append((source, message, come_us))
            elif getattr(message, "client", source) == source:
                self._wire.send(source, self._refused(message, overloaded))
                self._count("shed")
        self._inbox = kept

    def _refused(self, message: Any, refusal: Refusal) -> answers.DirectoryAnswer:
        meta = self.machine.state.meta
        refused = answers.Refused(refusal, meta.revision)
        if isinstance(message, commands.Command):
            return answers.Answered(
                meta.shard, meta.term, message.session, message.sequence, refused
            )
        return answers.Told(meta.shard, meta.term, meta.revision, message.token, refused)

    def _take(self, source: Peer, message: Any, now: int) -> None:
        self._count("inputs")
        if type(message) not in TAKES:
            self._drop(source, message, "not a directory message")
        elif getattr(message, "client", source) != source:
            self._drop(source, message, "sent on behalf of another client")
        elif isinstance(message, REPORTS) and not self._is_its_own(source, message):
            self._drop(source, message, "sent on behalf of another node")
        elif (
            heard := message if self._roles is None else self._roles.at_directory(source, message)
        ) is None:
            self._drop(source, message, "not permitted for the key's role")
            if not isinstance(message, REPORTS):
                self._answer(source, message, FORBIDDEN)
        elif self._trouble and self._is_withheld(message, now):
            self._withhold(source, message)
        elif isinstance(message, commands.Status):
            self.driver.hold(self._with_counters(self.driver.machine.step(heard, now)))
        else:
            counters = self.machine.state.counters
            before = counters.get(OF_OTHERS)
            self._note(message, self.driver.handle(heard, now))
            if counters.get(OF_OTHERS) != before:
                self.log.sparse(
                    OF_OTHERS,
                    "denied access to another tenant's group; reported it as unknown",
                    peer=source,
                )

    def _is_withheld(self, message: Any, now: int) -> bool:
        """Return whether a failing metadata store prevents stepping this message."""
        if not self.begun:
            return not isinstance(message, commands.Query)
        if not asks_for_room(message):
            return False
        self._tries_room = now >= self._trouble_until
        return not self._tries_room

    def _withhold(self, source: Peer, message: Any) -> None:
        """Refuse a client's request with `NotStored`, without consuming its sequence number.

        Node messages and renewals get no response, because their senders repeat them.
        """
        self._count("withheld")
        if isinstance(message, commands.Command | commands.OpenSession):
            refusal = Refusal(
                "NotStored", self._trouble, check="store_has_room", retry_after_ms=UNSTORED_PAUSE_MS
            )
            self._answer(source, message, refusal)

    def _answer(self, source: Peer, message: Any, refusal: Refusal) -> None:
        """Refuse a request in the loop, without stepping the state machine."""
        self.driver.hold(
            Ready(reply=(Reply(source, self._refused(message, refusal)),), alarm=self.driver.alarm)
        )

    def _is_its_own(self, source: Peer, message: Any) -> bool:
        """Return whether a node's message comes from the node's own address.

        The source must match any address in the message. If the message claims the registered
        incarnation, the source must also match the registered address.
        """
        if (getattr(message, "address", "") or source) != source:
            return False
        node = self.machine.state.nodes.get(message.node)
        return (
            node is None
            or getattr(message, "incarnation", 0) != node.incarnation
            or node.address == source
        )

    def _drop(self, source: Peer, message: Any, why: str) -> None:
        self._count("dropped")
        self.log.sparse(type(message).__name__, "dropped a message", why=why, peer=source)

    def _with_counters(self, ready: Ready) -> Ready:
        """Add the process's and the transport's counters to a status response.

        The state machine's own state is not modified.
        """
        replies = []
        for reply in ready.reply:
            told = reply.message
            if isinstance(told, answers.Told) and isinstance(told.answer, answers.StatusReport):
                whose = "" if self._roles is None else self._roles.sessions_of(reply.target)
                holders = self.figures.holders(self.machine.state, self._host.clock_us(), whose)
                flat = {name: value for name, value in self.flat().items() if may_see(name, whose)}
                report = evolve(
                    told.answer,
                    counters=tuple(sorted(flat.items())),
                    trouble=self._trouble,
                    holders=holders,
                )
                told = evolve(told, answer=evolve(report, medium=self.store.identity.medium))
            replies.append(Reply(reply.target, told))
        return evolve(ready, reply=tuple(replies))

    def _count(self, name: str) -> None:
        self.figures.count(name)

    def why_not_ready(self) -> str:
        """Return why the directory cannot commit now, or "" if it can."""
        return self._trouble or ("" if self.begun else "no term has started")

    def flat(self) -> dict[str, int]:
        """Return all counters and gauges of the state machine, the loop and the transport."""
        own = self.figures.all(self.machine.state, self._config, self._host.clock_us())
        own |= {"waiting": len(self._inbox), "ready": int(not self.why_not_ready())}
        return self.machine.state.counters | named(own, self._wire.counters) | self.more_figures()

    def _note(self, event: Any, ready: Ready) -> None:
        self.figures.hear(event, ready, self._host.clock_us())
        for table, _, record in ready.persist:
            if table == NODES and record is not None:
                said = (
                    "node lease expired"
                    if not record.alive
                    else "node draining"
                    if record.draining
                    else "node registered"
                )
                self.log.info(
                    said, node=record.name, incarnation=record.incarnation, peer=record.address
                )
        if self.log.enabled("debug") and not isinstance(event, events.Tick):
            self.log.debug("received", **fields_of(event))
            for reply in ready.reply:
                self.log.debug("responded", **(fields_of(reply.message) | {"peer": reply.target}))
