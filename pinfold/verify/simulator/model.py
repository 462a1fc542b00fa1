"""What callers of a cluster may rely on, as a dictionary: which bytes each group may have, which
holds are whose.

A `Run` is one cluster with its callers. Every answer of a client machine is compared with the
dictionary the moment it comes; `end.py` ends a run and says what must be true then.
"""

from __future__ import annotations

import zlib
from collections import deque
from concurrent.futures import Future
from typing import Any

from attrs import define, frozen

from pinfold.core import answers as a
from pinfold.core import commands as c
from pinfold.core import requests as r
from pinfold.core.client.calls import (
    Ask,
    Do,
    Done,
    Failed,
    GetGroup,
    GotGroup,
    PutDone,
    PutGroup,
    ReadRoute,
)
from pinfold.core.client.get import needs_pin
from pinfold.core.client.routes import is_news
from pinfold.core.events import ProcessExited
from pinfold.core.evolve import evolve
from pinfold.core.ids import (
    NO_COPY,
    CopyId,
    GroupId,
    HoldId,
    HoldKind,
    Key,
    Layout,
    NodeName,
    Peer,
    Role,
    SessionId,
    State,
    Tier,
    group_id,
    manifest_hash,
)
from pinfold.core.reports import Condition
from pinfold.verify.history import Verdict
from pinfold.verify.simulator.checks import broken
from pinfold.verify.simulator.config import SHELLS, STORE, Shape
from pinfold.verify.simulator.process import Lent, give_back
from pinfold.verify.simulator.trace import Trace
from pinfold.verify.simulator.world import World

BLOCK = 16
GROUPS = 6
CLIENTS = ("client/a", "client/b")
ENGINE = Peer("client/engine")
"""Touches bytes itself, under guards."""
CROWD = Peer("client/crowd")
"""Strangers who ask much at once."""
WHOLE = GetGroup | PutGroup | ReadRoute
SENSELESS = frozenset(
    {"BadRequest", "Early", "Fenced", "Incomplete", "SequenceConflict", "StaleReport", "WindowFull"}
)
"""Refusals of single messages, of which the caller of a whole operation knows nothing."""


def spec_of(number: int) -> c.Spec:
    """Groups of one to three blocks; each third begins a chain of prefixes."""
    key = Key("t", "m", "1", Layout(), f"g{number}", 1 + number % 3, root=f"g{number - number % 3}")
    parent = spec_of(number - 1).group if number % 3 else None
    blocks = tuple(f"g{number}.{block}" for block in range(key.blocks))
    return c.Spec(
        group_id(key),
        key,
        (BLOCK,) * key.blocks,
        blocks,
        f"r{number % 2}",
        parent=parent,
        recompute_cost=number,
    )


SPECS = tuple(spec_of(number) for number in range(GROUPS))
NUMBER_OF = {spec.group: number for number, spec in enumerate(SPECS)}


def content(number: int, version: int) -> tuple[bytes, ...]:
    """What put `version` writes: no two puts of a group write the same, so that a read shows what
    it saw.
    """
    return tuple(
        f"{number}/{version}/{block}".encode().ljust(BLOCK, b".")
        for block in range(SPECS[number].key.blocks)
    )


def checksums(data: tuple[bytes, ...]) -> tuple[int, ...]:
    return tuple(zlib.crc32(buffer) for buffer in data)


def manifest(number: int, version: int) -> bytes:
    return manifest_hash("crc32", SPECS[number].sizes, checksums(content(number, version)))


@frozen
class Asked:
    """A call without an answer.

    `seals`: how often its group had been sealed when it was asked; `seen`: (term, revision).
    """

    client: str
    life: int
    op: Any
    begun: int
    timeout_ms: int
    seals: int
    seen: tuple[int, int]


@define
class Kept:
    """A hold that a caller was given and has to give back.

    `route` is where a PIN's bytes are, None for a REF.
    """

    hold: HoldId
    kind: HoldKind
    group: GroupId
    request: str
    copy: CopyId = NO_COPY
    route: a.Route | None = None
    releasing: bool = False


@frozen
class Guarded:
    """A guard that the engine has, and the bytes that it must see until it lets go."""

    address: str
    boot: str
    number: r.Guarded
    data: dict[Any, bytes]


class Run:
    """One cluster, its callers, and what they were told."""

    def __init__(self, shape: Shape, trace_tail: int | None = 400) -> None:
        self.calls = self.versions = self.tokens = 0
        self.asked: dict[int, Asked] = {}
        self.futures: dict[int, Future[Done]] = {}
        self.answers: dict[str, int] = {}
        self.kept: dict[str, dict[HoldId, Kept]] = {client: {} for client in (*CLIENTS, *SHELLS)}
        self.released: dict[HoldId, None] = {}
        self.moves: dict[str, dict[GroupId, CopyId]] = {client: {} for client in self.kept}
        self.first: dict[GroupId, CopyId] = {}
        """The copy that the first put has told: soon there are others in its place."""
        self.purges: dict[str, int] = {}
        """By name: the revision at which the last one was accepted."""
        self.known: dict[tuple[str, int, GroupId], int] = {}
        """The newest seal of a group that a client has put or read, by its name and life."""
        self.seen: dict[str, tuple[int, int]] = dict.fromkeys(self.kept, (0, 0))
        self.sealed: dict[GroupId, list[bytes]] = {spec.group: [] for spec in SPECS}
        """Manifests in the order in which they became readable."""
        self.sealed_as: dict[tuple[GroupId, int], CopyId] = {}
        """The owner's copy at each of these seals."""
        self.version_of: dict[bytes, int] = {}
        self.gone: dict[GroupId, int] = dict.fromkeys(self.sealed, 0)
        """Seals that an accepted eviction has ended: a call that is made later may not read
        them.
        """
        self.before: dict[GroupId, int] = {}
        """Seals of before the metadata were lost: any of them may be what is there now."""
        self.owners: dict[tuple[GroupId, int], Any] = {}
        self.coming: deque[tuple[int, tuple[GroupId, int, bytes, int, Any]]] = deque()
        """What the directory has decided and not yet committed, by revision: group, creation,
        manifest, epoch, owner.
        """
        self.creations: dict[GroupId, tuple[int, bytes]] = {}
        self.guards: dict[tuple[str, str, int], Guarded] = {}
        self.let: dict[tuple[str, str, int], None] = {}
        """Guards that the engine has let go: a late second answer does not give them back."""
        self.directory: Any = None
        self.revision = -1
        self.faults: dict[str, int] = {}
        """What had gone wrong, and how often, when faults stopped."""
        self.verdict: Verdict | None = None
        """Of the history, once it has been judged."""
        self.world = World(shape, self.on_reply, Trace((spec.group for spec in SPECS), trace_tail))
        self.world.anew = self.goes_back
        self.world.on_durable = self._take_in
        self.world.on_message[ENGINE] = self.on_guard
        self.engine = self.world.wire.port(ENGINE)
        self.world.on_message[CROWD] = lambda _: None
        self.crowd = self.world.wire.port(CROWD)
        self.shells: list[SessionId] = []
        """Sessions of shells that have ended: what they leave belongs to the name."""
        self.world.checks += [self.follow, self.guarded_bytes_stay]

    def start(self) -> None:
        """Everybody comes to life; most nodes have joined when the first caller comes."""
        self.world.start()
        self.world.advance(50)
        for client in CLIENTS:
            self.world.start_client(client)

    # ---- asking

    def ask(self, client: str, op: Any, timeout_ms: int) -> int:
        """Give a client machine a call."""
        self.calls += 1
        group: Any = getattr(op, "group", None) or getattr(getattr(op, "spec", None), "group", None)
        seals = len(self.sealed.get(group, ()))
        floor = max(seals - 1, self.gone[group]) if seals > self.before.get(group, 0) else 0
        if (
            isinstance(op, GetGroup)
            and not needs_pin(op)
            and group in self.world.members[client].machine.state.routes
        ):
            floor = 0  # by a known route: it may show what was sealed before
        life = self.world.boots[client]
        self._looks_nearby(client, life)
        self.asked[self.calls] = Asked(
            client, life, op, self.world.now, timeout_ms, floor, self.seen[client]
        )
        number = self.calls
        self.futures[number] = self.world.call(client, number, op, timeout_ms)
        return number

    def _looks_nearby(self, client: str, life: int) -> None:
        """In the memory of a node on its own machine it may read without asking: never what is
        older than what it knows.
        """
        state = self.world.members[client].machine.state
        for copy_id, copy in [
            each for member in self.world.nodes() for each in member.machine.state.copies.items()
        ]:
            group = copy.spec.group
            if (
                copy.condition is not Condition.VERIFIED
                or group not in self.sealed
                or not is_news(state, group, copy_id)
            ):
                continue
            if copy.writer and copy_id.revision > self.creations.get(group, (0,))[0]:
                # Its seal is not durable yet: bytes that were there before are no older for that.
                continue
            known = self.known.get((client, life, group), 0)
            if self.before and copy_id > self.sealed_as.get((group, known), copy_id):
                # A rebuild adopted older content first: this copy is the newer one (rule 10).
                continue
            if 0 <= self._last_seal(group, copy.manifest) < known:
                raise broken(
                    "LIN-1",
                    f"{client} may read {copy_id} of g{NUMBER_OF[group]}, and has seen a newer "
                    "content",
                )

    def _last_seal(self, group: GroupId, sealed: bytes) -> int:
        """Which of the group's seals, -1 for none."""
        return max(
            (index for index, each in enumerate(self.sealed[group]) if each == sealed), default=-1
        )

    def _knows(self, asked: Asked, group: GroupId, sealed: bytes) -> None:
        key = asked.client, asked.life, group
        self.known[key] = max(self.known.get(key, 0), self._last_seal(group, sealed))

    def cancel(self, number: int) -> None:
        """Nobody waits for this call any more: what it brings all the same, the client gives
        back.
        """
        if number in self.futures and self.futures[number].cancel():
            del self.futures[number], self.asked[number]

    def put(
        self, client: str, number: int, node: Any, keep: bool, timeout_ms: int, copies: int = 1
    ) -> None:
        self.versions += 1
        data = tuple([Lent(block) for block in content(number, self.versions)])
        self.version_of[manifest(number, self.versions)] = self.versions
        tier = Tier.HBM if self.world.shape.hbm and number % 2 else Tier.DRAM
        op = PutGroup(
            SPECS[number],
            checksums(data),
            data,
            node,
            tier,
            self.request(),
            keep_pin=keep,
            copies=copies,
        )
        call = self.ask(client, op, timeout_ms)
        if call in self.futures:
            self.futures[call].add_done_callback(lambda _: give_back(data))

    def goes_back(self) -> None:
        """The metadata were restored: sessions and holds have ended, and what had been evicted or
        replaced may be back.
        """
        self.before = {group: len(seals) for group, seals in self.sealed.items()}
        self.gone = dict.fromkeys(self.sealed, 0)
        self.known.clear()
        if not self.world.shape.memory:
            self.purges.clear()  # a backup is older; a directory without records remembers
        self.creations.clear()
        self.asked = {number: evolve(asked, seals=0) for number, asked in self.asked.items()}
        for kept in [kept for holds in self.kept.values() for kept in holds.values()]:
            kept.releasing = True

    def shell_ends(self, name: str) -> None:
        """It is gone without a word, and what it was asked for has no answer."""
        if name not in self.world.members:
            return
        self.shells.append(SessionId(self.world.members[name].machine.state.session.id))
        self.world.crash_client(name)
        self.asked = {number: asked for number, asked in self.asked.items() if asked.client != name}
        self.kept[name].clear()

    def request(self) -> str:
        """A request id that a few calls in a row share."""
        return f"q{self.calls // 3}"

    def token(self) -> str:
        self.tokens += 1
        return f"engine.{self.tokens}"

    # ---- answers

    def on_reply(self, client: str, number: int, outcome: Any) -> None:
        self.follow()
        self.futures.pop(number, None)
        asked = self.asked.pop(number, None)
        if asked is None:
            raise broken("ANSWER-1", f"call {number} is answered twice: {outcome}")
        word = type(outcome.value).__name__ if isinstance(outcome, Done) else outcome.refusal.reason
        name = f"{type(getattr(asked.op, 'body', asked.op)).__name__}:{word}"
        self.answers[name] = self.answers.get(name, 0) + 1
        if isinstance(outcome, Failed):
            self._failed(asked, outcome)
            return
        value: Any = outcome.value
        body: Any = getattr(asked.op, "body", None)
        if isinstance(asked.op, Ask) and (outcome.term, outcome.revision) < asked.seen:
            raise broken(
                "LIN-1",
                f"call {number}: {outcome.term, outcome.revision} is older than {asked.seen}",
            )
        if isinstance(asked.op, Ask | Do):
            self.seen[client] = max(self.seen[client], (outcome.term, outcome.revision))
        if isinstance(value, a.Awaited) and value.outcome == "purged":
            awaited: Any = asked.op
            self._purged(self.purges.get(awaited.query.node, -1))
        if isinstance(value, a.BatchAnswer):
            for each, item in zip(body.items, value.items, strict=True):
                self._item(client, each, item)
        elif isinstance(asked.op, Do):
            self._item(client, body, value)
        elif isinstance(value, GotGroup):
            self._got(asked, value)
        elif isinstance(value, PutDone):
            self._was_put(asked, value)

    def _failed(self, asked: Asked, outcome: Failed) -> None:
        if (
            isinstance(asked.op, WHOLE)
            and outcome.refusal.reason in SENSELESS
            and getattr(asked.op, "near", "") != STORE
        ):
            raise broken(
                "ANSWER-1", f"{asked.client} made a valid call but received {outcome.refusal}"
            )
        body = getattr(asked.op, "body", None)
        if isinstance(body, c.Unpin | c.Unref):
            kept = self.kept[asked.client].get(body.hold)
            reason = outcome.refusal.reason
            if reason in ("AlreadyDone", "UnknownHold", "HoldLost", "SessionEnded"):
                if kept is not None and reason != "HoldLost" and not self._may_be_over(asked, kept):
                    raise broken(
                        "HOLD-1",
                        f"{body.hold} was granted to {asked.client} and not released: {outcome}",
                    )
                self.kept[asked.client].pop(body.hold, None)

    def _may_be_over(self, asked: Asked, kept: Kept) -> bool:
        """Whether the session has ended, or the hold was lost, or another call gave it back."""
        if kept.releasing or asked.life != self.world.boots[asked.client]:
            return True
        member = self.world.members[asked.client]
        return kept.hold not in member.machine.state.holds

    def _item(self, client: str, body: Any, answer: Any) -> None:
        kept = self.kept[client]
        if isinstance(answer, a.Pinned) and getattr(body, "copy", NO_COPY) not in (
            NO_COPY,
            answer.route.copy,
        ):
            raise broken(
                "HOLD-1",
                f"{client} asked for a pin on {body.copy}, and has one on {answer.route.copy}",
            )
        if isinstance(answer, a.Pinned | a.Exists) and answer.hold is not None:
            self._keep(
                client,
                Kept(
                    answer.hold,
                    HoldKind.PIN,
                    answer.group,
                    body.request,
                    answer.route.copy,
                    answer.route,
                ),
            )
        elif isinstance(answer, a.PrefixPinned):
            for route, hold in zip(answer.routes, answer.holds, strict=True):
                self._keep(
                    client, Kept(hold, HoldKind.PIN, route.group, body.request, route.copy, route)
                )
        elif isinstance(answer, a.Created) and answer.hold is not None:
            self._keep(
                client, Kept(answer.hold, HoldKind.PIN, answer.group, body.request, answer.copy)
            )
        elif isinstance(answer, a.Referred):
            self._keep(client, Kept(answer.hold, HoldKind.REF, answer.group, body.request))
        elif isinstance(answer, a.Released):
            if answer.hold in self.released:
                raise broken("HOLD-1", f"{answer.hold} has ended twice")
            self.released[answer.hold] = None
            kept.pop(answer.hold, None)
        elif isinstance(answer, a.RequestReleased):
            holds = self.world.members[client].machine.state.holds
            for hold in [
                one.hold
                for one in kept.values()
                if one.request == answer.request and one.hold not in holds
            ]:
                del kept[hold]
        elif isinstance(answer, a.MoveAccepted):
            self.moves[client][answer.group] = answer.move
        elif isinstance(answer, a.EvictAccepted) and not answer.waiting:
            self._evicted(answer)
        elif isinstance(answer, a.PurgeAccepted):
            self.purges[answer.purge] = answer.revision
            self.world.counts.note("purges")
            wait = c.Await(Peer(""), "", "purged", node=NodeName(answer.purge))
            self.ask(client, Ask(wait), self.world.shape.ms(10_000))

    def _purged(self, since: int) -> None:
        """Nothing that was there when the purge began is left anywhere, also where nobody hears of
        it now.
        """
        self.world.counts.note("purges to the last byte")
        places = {
            f"the memory of {member.address}": member.tiers[Tier.DRAM]
            for member in self.world.nodes()
        }
        for place, tier in {**places, **self.world.disks, "the store": self.world.remote}.items():
            old = [copy for copy in tier.copies() if copy.revision <= since]
            if old:
                raise broken("LIN-1", f"a purge is reported complete, but {place} has {old}")

    def _evicted(self, answer: a.EvictAccepted) -> None:
        """What was sealed before the eviction is not readable by asking any more. (A replayed
        answer may be old.)
        """
        directory = self.world.directory
        state = None if directory is None else directory.state
        group = None if state is None else state.groups.get(answer.group)
        if group is None or group.created <= answer.epoch:
            self.gone[answer.group] = max(self.gone[answer.group], len(self.sealed[answer.group]))

    def _keep(self, client: str, kept: Kept) -> None:
        if kept.hold in self.kept[client]:
            raise broken("HOLD-1", f"{kept.hold} is given twice")
        self.kept[client][kept.hold] = kept

    def _got(self, asked: Asked, got: GotGroup) -> None:
        """A read shows exactly what one put has sealed, and nothing that was over before it was
        asked for.
        """
        number = NUMBER_OF[got.group]
        version = self.version_of.get(got.route.manifest)
        wanted = (
            ()
            if version is None
            else tuple(content(number, version)[block] for block in got.blocks)
        )
        if (
            tuple(bytes(buffer) for buffer in got.data) != wanted
            or checksums(wanted) != got.checksums
        ):
            raise broken(
                "BYTES-1",
                f"g{number} read as {got.data} from {got.route.copy}, sealed was {wanted}",
            )
        if isinstance(asked.op, GetGroup):
            last = self._last_seal(got.group, got.route.manifest)
            if last < 0:
                raise broken("COPY-1", f"g{number}: version {version} was read and is not sealed")
            if last < asked.seals:
                raise broken(
                    "LIN-1",
                    f"g{number}: read version {version}, which was obsolete when the read began",
                )
            self._knows(asked, got.group, got.route.manifest)
        if got.hold is not None:
            self._keep(
                asked.client,
                Kept(
                    got.hold, HoldKind.PIN, got.group, asked.op.request, got.route.copy, got.route
                ),
            )

    def _was_put(self, asked: Asked, done: PutDone) -> None:
        op: PutGroup = asked.op
        mine = manifest_hash(op.spec.checksum, op.spec.sizes, op.checksums)
        if mine not in self.sealed[done.group]:
            raise broken(
                "COPY-1",
                f"g{NUMBER_OF[done.group]} is reported to exist, but this data was never sealed",
            )
        self._knows(asked, done.group, mine)
        self.first.setdefault(done.group, done.copy)
        if done.hold is not None:
            self._keep(
                asked.client, Kept(done.hold, HoldKind.PIN, done.group, op.request, done.copy)
            )

    # ---- the engine

    def on_guard(self, message: Any) -> None:
        """From now on these bytes must not change, whatever the directory says."""
        if not isinstance(message, r.Guarded):
            return
        for member in self.world.nodes():
            copy = member.machine.state.copies.get(message.copy)
            guard = member.machine.state.guards.get(message.guard)
            if (
                copy is None
                or guard is None
                or guard.copy != message.copy
                or copy.condition is not Condition.VERIFIED
            ):
                continue
            tier = member.tiers[message.tier]
            data = tier.bytes_of(message.copy)
            key = (member.address, member.machine.boot, message.guard)
            if key not in self.let:
                self.guards[key] = Guarded(member.address, member.machine.boot, message, data)

    def let_go(self, guarded: Guarded) -> None:
        key = (guarded.address, guarded.boot, guarded.number.guard)
        self.guards.pop(key, None)
        self.let[key] = None
        self.engine.send(guarded.address, r.Let(ENGINE, self.token(), guarded.number.guard))

    def engine_exits(self) -> None:
        """The kernel's word at every node."""
        self.guards.clear()
        for member in self.world.nodes():
            member.loop.step(ProcessExited("process:engine"))

    # ---- checks after every step

    def follow(self) -> None:
        """What has been decided, and, once it is durable, who sealed what and who owns which epoch
        (OWN-1).
        """
        directory = self.world.directory
        if directory is not self.directory:
            self.directory, self.revision = directory, -1
            self.coming.clear()
        if directory is not None and directory.state.meta.revision != self.revision:
            self.revision = directory.state.meta.revision
            # What was evicted since may come back from a node that had not told all.
            if self.before:
                self.creations = {
                    of: made for of, made in self.creations.items() if of in directory.state.groups
                }
            for of, group in directory.state.groups.items():
                copies = directory.state.copies[of]
                owner = next(
                    ((x.node, x.incarnation, x.id) for x in copies if x.role is Role.AUTHORITATIVE),
                    None,
                )
                sealed = group.manifest if group.state is not State.WRITING else b""
                self.coming.append((self.revision, (of, group.created, sealed, group.epoch, owner)))
            self._take_in()

    def _take_in(self) -> None:
        """What is durable now. At once: its directory may die over its next word."""
        durable = self.world.durable
        while durable is not None and self.coming and self.coming[0][0] <= durable.meta.revision:
            self._is_durable(*self.coming.popleft()[1])

    def _is_durable(
        self, group: GroupId, created: int, sealed: bytes, epoch: int, owner: Any
    ) -> None:
        # After a restore an older one may come back.
        if sealed and self.creations.get(group) != (created, sealed):
            self.creations[group] = created, sealed
            if owner is not None:
                self.sealed_as[group, len(self.sealed[group])] = owner[2]
            self.sealed[group].append(sealed)
        known = self.owners.setdefault((group, epoch), owner)
        if known != owner:
            raise broken(
                "OWN-1", f"epoch {epoch} of g{NUMBER_OF[group]} has owners {known} and {owner}"
            )

    def guarded_bytes_stay(self) -> None:
        """USE-1: under a guard nothing is freed, reused or overwritten."""
        for key, guarded in list(self.guards.items()):
            member = self.world.members.get(guarded.address)
            if member is None or member.machine.boot != guarded.boot:
                del self.guards[key]
                continue
            tier = member.tiers[guarded.number.tier]
            for where, kept in guarded.data.items():
                if tier.byte_at(where) != kept and where[0] not in self.world.damaged:
                    raise broken(
                        "USE-1", f"{guarded.number.copy} changed under guard {guarded.number.guard}"
                    )
