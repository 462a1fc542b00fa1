"""The reference model of a simulated run: each group's valid contents and each client's holds.

A `Run` is one cluster with its callers. Every client response is checked against the model on
arrival. `quiescence.py` ends a run and makes the final checks.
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
"""A simulated engine, which accesses node memory directly under guards."""
CROWD = Peer("client/crowd")
"""The sender of request bursts, which ignores all responses."""
WHOLE = GetGroup | PutGroup | ReadRoute
SENSELESS = frozenset(
    {"BadRequest", "Early", "Fenced", "Incomplete", "SequenceConflict", "StaleReport", "WindowFull"}
)
"""Message-level refusals, which must never reach the caller of a get, put or read."""


def spec_of(number: int) -> c.Spec:
    """Build the spec of a group of one to three blocks. Every third group starts a new chain."""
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
    """Return the blocks that put number `version` writes.

    Each put of a group writes different data, so the result of a read identifies its put.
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
    """A client call that has no response yet.

    `oldest_seal` is the index of the group's oldest sealed content that the call may read. `seen`
    is the newest (term, revision) that the client had seen when the call began.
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
    """A hold that a caller was granted and must release.

    `route` locates the pinned copy, and is None for a ref.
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
    """A guard that the engine holds, and the data that must not change until its release."""

    address: str
    boot: str
    number: r.Guarded
    data: dict[Any, bytes]


class Run:
    """One simulated cluster, its callers, and the model that checks their responses."""

    def __init__(self, shape: Shape, trace_tail: int | None = 400) -> None:
        self.calls = self.versions = self.tokens = 0
        self.asked: dict[int, Asked] = {}
        self.futures: dict[int, Future[Done]] = {}
        self.answers: dict[str, int] = {}
        self.kept: dict[str, dict[HoldId, Kept]] = {client: {} for client in (*CLIENTS, *SHELLS)}
        self.released: dict[HoldId, None] = {}
        self.moves: dict[str, dict[GroupId, CopyId]] = {client: {} for client in self.kept}
        self.first: dict[GroupId, CopyId] = {}
        """The copy from each group's first put, which other copies soon replace."""
        self.purges: dict[str, int] = {}
        """The revision at which the latest purge of each name was accepted."""
        self.known: dict[tuple[str, int, GroupId], int] = {}
        """The index of the newest seal put or read, by client, incarnation and group."""
        self.seen: dict[str, tuple[int, int]] = dict.fromkeys(self.kept, (0, 0))
        self.sealed: dict[GroupId, list[bytes]] = {spec.group: [] for spec in SPECS}
        """Each group's manifests, in the order in which they became readable."""
        self.sealed_as: dict[tuple[GroupId, int], CopyId] = {}
        """The authoritative copy at each seal, by group and seal index."""
        self.version_of: dict[bytes, int] = {}
        self.gone: dict[GroupId, int] = dict.fromkeys(self.sealed, 0)
        """The number of each group's seals that an accepted eviction has made obsolete.

        A call that starts later must not read their content.
        """
        self.before: dict[GroupId, int] = {}
        """Each group's seal count when the metadata was lost.

        After the restore, any of those seals may be the current one.
        """
        self.owners: dict[tuple[GroupId, int], Any] = {}
        self.coming: deque[tuple[int, tuple[GroupId, int, bytes, int, Any]]] = deque()
        """The directory's uncommitted decisions, in revision order.

        Each is (revision, (group, creation revision, manifest, epoch, owner)).
        """
        self.creations: dict[GroupId, tuple[int, bytes]] = {}
        self.guards: dict[tuple[str, str, int], Guarded] = {}
        self.let: dict[tuple[str, str, int], None] = {}
        """Guards that the engine has released. A delayed duplicate grant must not revive them."""
        self.directory: Any = None
        self.revision = -1
        self.faults: dict[str, int] = {}
        """How often each fault had occurred when fault injection stopped."""
        self.verdict: Verdict | None = None
        """The history checker's verdict, or None until the history is checked."""
        self.world = World(shape, self.on_reply, Trace((spec.group for spec in SPECS), trace_tail))
        self.world.anew = self.goes_back
        self.world.on_durable = self._take_in
        self.world.on_message[ENGINE] = self.on_guard
        self.engine = self.world.wire.port(ENGINE)
        self.world.on_message[CROWD] = lambda _: None
        self.crowd = self.world.wire.port(CROWD)
        self.shells: list[SessionId] = []
        """Sessions of sibling clients that have exited. Their holds pass to the session name."""
        self.world.checks += [self.follow, self.guarded_bytes_stay]

    def start(self) -> None:
        """Start all processes. Most nodes have registered by the time the clients start."""
        self.world.start()
        self.world.advance(50)
        for client in CLIENTS:
            self.world.start_client(client)

    def ask(self, client: str, op: Any, timeout_ms: int) -> int:
        """Submit a call to a client, and return the call's number."""
        self.calls += 1
        group: Any = getattr(op, "group", None) or getattr(getattr(op, "spec", None), "group", None)
        seals = len(self.sealed.get(group, ()))
        floor = max(seals - 1, self.gone[group]) if seals > self.before.get(group, 0) else 0
        if (
            isinstance(op, GetGroup)
            and not needs_pin(op)
            and group in self.world.members[client].machine.state.routes
        ):
            floor = 0  # a read through a cached route may return older content
        life = self.world.boots[client]
        self._looks_nearby(client, life)
        self.asked[self.calls] = Asked(
            client, life, op, self.world.now, timeout_ms, floor, self.seen[client]
        )
        number = self.calls
        self.futures[number] = self.world.call(client, number, op, timeout_ms)
        return number

    def _looks_nearby(self, client: str, life: int) -> None:
        """Check that a shared-memory read could not return older content than the client has seen.

        A client may read the memory of a node on its own host without asking the directory.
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
                # This copy's seal is not durable yet, so a match with an earlier seal does not make
                # the copy stale.
                continue
            known = self.known.get((client, life, group), 0)
            if self.before and copy_id > self.sealed_as.get((group, known), copy_id):
                # A rebuild adopted older content first, so this copy is the newer one (see
                # "Directory restart and restore" in protocol.md).
                continue
            if 0 <= self._last_seal(group, copy.manifest) < known:
                raise broken(
                    "LIN-1",
                    f"{client} may read {copy_id} of g{NUMBER_OF[group]}, and has seen a newer "
                    "content",
                )

    def _last_seal(self, group: GroupId, sealed: bytes) -> int:
        """Return the index of the group's latest seal with this manifest; -1: none."""
        return max(
            (index for index, each in enumerate(self.sealed[group]) if each == sealed), default=-1
        )

    def _knows(self, asked: Asked, group: GroupId, sealed: bytes) -> None:
        """Record that the calling client has seen the content with this manifest."""
        key = asked.client, asked.life, group
        self.known[key] = max(self.known.get(key, 0), self._last_seal(group, sealed))

    def cancel(self, number: int) -> None:
        """Cancel a call. The client itself releases any hold that the call still obtains."""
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
        """Update the model after a metadata restore.

        All sessions and holds have ended, and evicted or replaced content may reappear.
        """
        self.before = {group: len(seals) for group, seals in self.sealed.items()}
        self.gone = dict.fromkeys(self.sealed, 0)
        self.known.clear()
        if not self.world.shape.memory:
            # A backup may predate the purges, whereas an in-memory directory remembers them.
            self.purges.clear()
        self.creations.clear()
        self.asked = {number: evolve(asked, seals=0) for number, asked in self.asked.items()}
        for kept in [kept for holds in self.kept.values() for kept in holds.values()]:
            kept.releasing = True

    def shell_ends(self, name: str) -> None:
        """Kill a sibling client without closing its session, and forget its pending calls."""
        if name not in self.world.members:
            return
        self.shells.append(SessionId(self.world.members[name].machine.state.session.id))
        self.world.crash_client(name)
        self.asked = {number: asked for number, asked in self.asked.items() if asked.client != name}
        self.kept[name].clear()

    def request(self) -> str:
        """Return a request ID that a few consecutive calls share."""
        return f"q{self.calls // 3}"

    def token(self) -> str:
        self.tokens += 1
        return f"engine.{self.tokens}"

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
        """Return whether the hold may have ended: by session end, by loss or by another release."""
        if kept.releasing or asked.life != self.world.boots[asked.client]:
            return True
        member = self.world.members[asked.client]
        return kept.hold not in member.machine.state.holds

    def _item(self, client: str, body: Any, answer: Any) -> None:
        """Check one command's response, and record the holds, moves, evictions or purges in it."""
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
        """Check that no copy from before a completed purge remains, even on an unreachable node."""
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
        """Record that later lookups must not return content sealed before this eviction.

        A replayed response may predate the group's re-creation, and is then ignored.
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
        """Check that a read returns one put's exact data, current when the read began."""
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

    def on_guard(self, message: Any) -> None:
        """Record the data under a new guard. No directory order may change that data."""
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
        """Notify every node that the engine's process has exited, as the kernel would."""
        self.guards.clear()
        for member in self.world.nodes():
            member.loop.step(ProcessExited("process:engine"))

    def follow(self) -> None:
        """Queue the directory's decisions, and check their owners once durable (OWN-1)."""
        directory = self.world.directory
        if directory is not self.directory:
            self.directory, self.revision = directory, -1
            self.coming.clear()
        if directory is not None and directory.state.meta.revision != self.revision:
            self.revision = directory.state.meta.revision
            # After a restore, an evicted group may reappear from a node whose inventory was
            # incomplete.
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
        """Record the queued decisions that have become durable.

        This must not be deferred, because the directory may crash on its next output.
        """
        durable = self.world.durable
        while durable is not None and self.coming and self.coming[0][0] <= durable.meta.revision:
            self._is_durable(*self.coming.popleft()[1])

    def _is_durable(
        self, group: GroupId, created: int, sealed: bytes, epoch: int, owner: Any
    ) -> None:
        # After a restore, an older creation of the group may reappear.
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
        """Check that no guarded data is freed, reused or overwritten (USE-1)."""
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
