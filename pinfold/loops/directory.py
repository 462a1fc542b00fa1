"""The loop of a directory: one shard's machine between a store and a wire.

    turn:  poll -> shed what is too much -> step all renewals, then up to `batch_max` other inputs,
           for a bounded time -> Tick if it is due -> one commit, then the outputs

All steps of a turn share one commit (group commit, rule 10). Heartbeats and renewals are stepped
first, so that one which has arrived is never overtaken by the end of its lease, however much waits
before it. A commit with an unknown end ends the term: the machine is dropped and a new one starts
from what the store has, under the same wire, a bounded number of times.

A commit that surely did not happen (a full disk) ends the term, never the process. For a while new
groups are refused (`NotStored`), and what needs little or gives back is taken. If not even the
beginning of the new term can be written, the process answers queries alone, from what the store
has, until it can.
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
"""The messages that a directory takes. Any other one is a peer's mistake, and must not end the
process.
"""

RENEWALS: Final = (reports.Heartbeat, commands.KeepAlive)

READ_MS_MAX: Final = 100
"""So long a turn goes on reading what has arrived; then it steps."""

STEP_MS_MAX: Final = 100
"""And so long it steps: one input may be of hundreds of commands, and whoever renews a lease
meanwhile waits for them all.
"""

HOLD_MS: Final = 100
"""How long a throttled request waits here."""

RESTART_PAUSE_MS: Final = 100
"""Before the first new start after a failed commit; it doubles."""

UNSTORED_PAUSE_MS: Final = 1_000
UNSTORED_SHARE: Final = 10
"""How long new groups are refused after a commit that did not happen: at least so many times as
long as the way back took.
"""

LASTING_MS: Final = 60_000
"""A term that has lasted this long starts the count of restarts anew."""


@frozen
class Limits:
    """What bounds the loop, beside the machine's own configuration."""

    inbox_max: int = 4_096
    """Messages that wait; above, only what gives back is taken."""
    batch_max: int = 256
    """Steps in one commit."""
    restarts_max: int = 3
    """Terms in a row that may end by a failed commit before the process ends."""


@frozen
class Identity:
    """What a new store is made for. `cluster` "": a new one."""

    shard: int = 0
    shards: int = 1
    cluster: str = ""
    floor: Callable[[], int] = int
    """Returns the lowest revision to continue from after opening the store (`Directory.start`)."""


def is_reserved(message: Any) -> bool:
    """Whether a message only gives something back or keeps it alive: those of nodes do, and of
    sessions all but the opening. An overloaded directory takes such a message too (rule 13).
    """
    if isinstance(message, commands.Command):
        return isinstance(message.body, commands.Cancel) or gives_back(message.body)
    return not isinstance(message, commands.Query | commands.OpenSession)


def asks_for_room(message: Any) -> bool:
    """Whether a message would make the store larger for good."""
    body = message.body if isinstance(message, commands.Command) else None
    items = body.items if isinstance(body, commands.Batch) else (body,)
    return any(isinstance(item, commands.Create) for item in items)


class DirectoryLoop:
    """See the module.

    `open_store` gives the store again after a commit of unknown end; `drive` makes the machine's
    driver.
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
        """What has come, from whom, and when (us)."""
        self._renewals: list[tuple[Peer, Any, int]] = []
        self._throttle = Throttle(
            HOLD_MS,
            lambda own, message: request_cost(self.machine.state, own, message),
            self._answer,
        )
        self._failed = 0
        """Terms in a row that have ended by a commit of unknown end."""
        self._claimed = 0
        """Our last term."""
        self.begun = False
        """Whether this term is in the store. Until then nothing may change, and time stands
        still.
        """
        self._trouble = ""
        """Why the store takes no changes; from `_trouble_until` on, the next new group is a try."""
        self._trouble_until = 0
        self._tries_room = False

    def now(self) -> int:
        """The machine's time, in ms."""
        return self._host.clock_us() // 1_000

    # ---- a term

    def begin(self, store: MetadataStore, *, even_if_full: bool = False) -> None:
        """Start a term from what `store` has.

        Raises TermEnded or StoreError if that can't be written. With `even_if_full`, a full store
        serves queries until it has space.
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
        """A machine in the state that is durable.

        Until its term is claimed it answers queries only.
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
        """Fence a predecessor before loading, or its last commits would be missed.

        Returns the term, or why it is not ours.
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
        """Begin the machine's term. Its first words leave after they are durable (DUR-1)."""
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
        """Raises StoreFenced if another directory has begun a later term: it leads, and what we
        know may be old. A commit would tell, but not every answer needs one; and a new term of ours
        would take the store back.
        """
        claimed = self.store.term
        if claimed > self._claimed > 0:
            raise StoreFenced(
                f"term {claimed} has claimed this store, superseding this directory's term "
                f"{self._claimed}"
            )
        return claimed

    def turn(self) -> int | None:
        """One turn.

        Returns the exit code if the process is to end: 0 asked to, 3 commits keep failing, 5 the
        store has gone back in time. Raises StoreFenced if a later term has the store, another
        StoreError if it can't be opened again.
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
        """A commit surely did not happen.

        What was held for it has not been said, and callers repeat it.
        """
        if not self._trouble:
            self.log.error(
                "refusing new groups until the metadata store is writable", reason=reason
            )
        self._count("commits_not_done")
        self._trouble, self._trouble_until = reason, 0
        self.begun = self._tries_room = False

    def _go_back(self) -> None:
        """To what the store has, and on in a new term; or, if even its beginning can't be written,
        with queries alone.
        """
        began = self.now()
        self._read_store()
        try:
            self._claim_term()
            # Space has appeared since the last attempt: do not wait for a put.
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
        """A new term in this process.

        What has been read and not answered is dropped: callers repeat it.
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

    # ---- one turn

    @property
    def waiting(self) -> Iterator[tuple[Peer, Any]]:
        """What has been read and not stepped."""
        yield from (entry[:2] for entry in (*self._renewals, *self._inbox))

    @property
    def due_ms(self) -> int | None:
        """When the loop wants a turn though nothing has arrived; None: not for itself."""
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
        # On the way out: what has been read is done, nothing more is taken.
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
        """False: the throttle has the message.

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
        """One commit for all that was stepped, and how long it took."""
        begun_us = self._host.clock_us()
        self._ask_store()
        self.driver.flush()
        self.figures.took("commit", self._host.clock_us() - begun_us)
        if self._trouble and self._tries_room:
            self._trouble = ""
            self.log.info("accepting new groups again")
        self._tries_room = False

    def _read(self, wait_ms: int) -> None:
        """Take what has arrived, as far as there is room; more stays in the sockets and holds its
        senders up.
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
        """Above the limit, answer new requests with `Overloaded`; their numbers stay unused.

        These answers may leave at once: no step is held now, so they depend on nothing that is not
        durable yet.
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

    # ---- who may say what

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
        if not self.begun:
            return not isinstance(message, commands.Query)
        if not asks_for_room(message):
            return False
        self._tries_room = now >= self._trouble_until
        return not self._tries_room

    def _withhold(self, source: Peer, message: Any) -> None:
        """Refuse a caller, whose number stays unused.

        Nodes and renewals get no answer: they repeat.
        """
        self._count("withheld")
        if isinstance(message, commands.Command | commands.OpenSession):
            refusal = Refusal(
                "NotStored", self._trouble, check="store_has_room", retry_after_ms=UNSTORED_PAUSE_MS
            )
            self._answer(source, message, refusal)

    def _answer(self, source: Peer, message: Any, refusal: Refusal) -> None:
        """Refuse a caller here: the machine hears nothing of it."""
        self.driver.hold(
            Ready(reply=(Reply(source, self._refused(message, refusal)),), alarm=self.driver.alarm)
        )

    def _is_its_own(self, source: Peer, message: Any) -> bool:
        """Whether a node speaks from the address that it gives, and from the one on record if it
        says to be what is on record.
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
        """Status tells what the process and its wire count, too.

        The machine's own state is not touched.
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

    # ---- what is told

    def _count(self, name: str) -> None:
        self.figures.count(name)

    def why_not_ready(self) -> str:
        """Why it can't commit now; "" if it can."""
        return self._trouble or ("" if self.begun else "no term has started")

    def flat(self) -> dict[str, int]:
        """All that machine, loop and wire count, and how much there is of what."""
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
