"""A random walk of a copy of the directory, which plays its clients and its nodes.

Most steps of a run are ticks and renewals. Nearly every step of a walk is a request, a report or a
fault. Each is checked against a copy of the reference model, so the walk does not affect the run.
"""

from __future__ import annotations

from typing import Any, Final

from attrs import fields

from pinfold.core import commands, reports
from pinfold.core.directory import Directory
from pinfold.core.directory.state import Node
from pinfold.core.events import ForTenant, Tick
from pinfold.core.evolve import evolve
from pinfold.core.ids import (
    FREEING,
    INCOMING,
    WRITING,
    CopyId,
    HoldId,
    NodeName,
    Peer,
    Reason,
    SessionId,
    Tier,
    session_id,
)
from pinfold.core.reports import Condition, Part
from pinfold.verify.simulator.config import STORE, Rng
from pinfold.verify.simulator.drawing import BODIES, QUERIES, Draw
from pinfold.verify.simulator.episodes import EPISODES
from pinfold.verify.simulator.model import CLIENTS, SPECS, Run, list_chunk_numbers
from pinfold.verify.simulator.probes import PROBE, explained_by
from pinfold.verify.simulator.recovery_drill import RecoveryDrill
from pinfold.verify.simulator.runs import overlap_runs
from pinfold.verify.simulator.swarm import has_runs
from pinfold.verify.simulator.walker import Walker

STEPS: Final = 80
SETTINGS: Final = {
    "move_ms": 3_000,
    "unreadable_limit_ms": 0,
    "backoff_ms": 0,
    "repair_ms": 50,
    "housekeeping_items": 1,
    "waiters_max": 8,
    "group_blocks_max": 3,
    "placement": "affinity",
    "client_sessions_max": 3,
    "session_holds_max": 12,
}
"""Settings with which a short walk reaches slow transfers, lost objects, retries and limits."""
GARBAGE: Final = CopyId(0, 0, 7)
"""A copy that has no record, and whose ID does not prove a rollback."""
USUAL: Final = (commands.Pin, commands.PinPrefix, commands.Unpin, commands.Move, commands.Replicate)


class DirectoryWalk(Walker):
    def __init__(self, run: Run, directory: Directory, rng: Rng) -> None:
        settings: dict[str, Any] = {k: v for k, v in SETTINGS.items() if rng.random_below(2)}
        if any(
            g.move_after > directory.state.meta.clock_ms for g in directory.state.groups.values()
        ):
            settings.pop("backoff_ms", None)
        config, model = evolve(directory.config, **settings), run.world.model.copy()
        super().__init__(Directory(config, directory.state), model, rng)
        self.source, self.reference = run, model
        model.settings, model.followers = config, set(model.followers)
        model.offers = {key: dict(each) for key, each in model.offers.items()}
        self.favorites = [rng.pick((*BODIES, *USUAL, commands.Drain)) for _ in range(3)]

    def run(self) -> None:
        kinds = [self._command, self._report] * 5 + [self._put, self._tick] * 2
        kinds += [self._query, self._manage_session, self._beat, self._rejoin, self._list_store]
        kinds += [self.rng.pick(kinds)] * 4
        with explained_by(self.taken, self.source.world.trace.describe):
            for _ in range(2 * has_runs(self.source.world.shape.seed)):
                overlap_runs(self)
            self.rng.pick(EPISODES)(self)
            if self.rng.random_below(2):
                self._shrink_nodes()
                kinds += [self._put] * 3
            while len(self.taken) < STEPS and not self.state.halted:
                self.rng.pick(kinds)()
                if not self.rng.random_below(40):
                    self.rng.pick(EPISODES)(self)
            if not (self.state.halted or self.rng.random_below(4)):
                drill = RecoveryDrill(self.directory, self.rng)
                drill.taken = self.taken
                drill.run()
            if not self.state.halted:
                self._stop_node()
            self.reload()

    def _stop_node(self) -> None:
        """Let a stopping node ask twice for space, and repeat one request."""
        for node in self.list_live_nodes()[:1]:
            for request in (1, 1), (1, 1), (2, 4):
                self.step(reports.Heartbeat(*self.stamp(node), evict=request))

    def _tick(self) -> None:
        deadlines = [each.due for each in self.state.deferred.values()] or [self.state.alarm_at]
        left_ms = min(300, max(0, deadlines[0] - self.state.meta.clock_ms))
        self.now += self.rng.mostly(self.rng.pick((0, 1, 50, 100, left_ms)), 300, 900)
        self.step(Tick())

    # Clients.

    def _draw(self, kind: Any, session: SessionId) -> Any:
        """Return a request, usually about a cached group, and sometimes with an overlong text."""
        rng, state = self.rng, self.state
        cached = list_chunk_numbers(state, [*state.groups, *[*state.unsettled] * 3])
        draw = Draw(self.source, CLIENTS[0], rng, rng.pick([*cached, 0]), state)
        own = [*self.reference.holds.list_owned(session)] * 4
        draw.values |= {
            "client": [PROBE],
            "token": [self.token],
            "groups": [*draw.values["groups"], *[list(state.groups)[-3:]] * 3],
            "session": [0, session],
            "hold": [
                *own,
                *self.reference.holds.holds,
                HoldId(rng.mostly(session, session_id(1, 1)), rng.random_below(3), 0),
            ],
            "Await.node": [*state.nodes, *state.purges, "n9"],
            "target": [*state.nodes, STORE, STORE, ""],
        }
        request = draw.build(kind)
        texts = [each.name for each in fields(kind) if each.type in ("str", "NodeName")]
        if texts and not rng.random_below(16):
            length = self.config.key_chars_max + rng.mostly(1, 0)
            return evolve(request, **{rng.pick(texts): "x" * length})
        return request

    def _send(self, session: SessionId, body: Any) -> None:
        ahead = self.rng.pick((1, self.config.window - 1, self.config.window))
        self.send(session, body, 0 if self.rng.random_below(20) else ahead)

    def _command(self) -> None:
        session = self.pick_session()
        kinds = [
            self.rng.pick((*BODIES, *USUAL * 2, *self.favorites * 5))
            for _ in range(self.rng.mostly(1, 3))
        ]
        items = tuple([self._draw(kind, session) for kind in kinds])
        if hasattr(items[0], "group"):
            self.dry_run(session, items[0])
        self._send(session, commands.Batch(items) if items[1:] else items[0])

    def _put(self) -> None:
        rng = self.rng
        node = rng.pick([NodeName(""), *self.state.nodes])
        puts = [
            commands.Create(spec, node, pin=rng.mostly(False, True), wait=rng.mostly(True, False))
            for spec in SPECS[rng.random_below(18) :][: rng.pick((1, 1, 3))]
        ]
        if not rng.random_below(3):
            writing = [group.spec for group in self.state.groups.values() if group.state is WRITING]
            puts[0].spec, puts[0].promise = rng.pick([puts[0].spec, *writing[:1]]), self.token
            puts[0].write_ms, puts[0].tier = rng.pick((0, 1, 900, 9_000)), rng.pick(tuple(Tier))
        if not rng.random_below(3):
            puts[0].node, puts[0].avoid, puts[0].host = NodeName(""), rng.mostly("", node), "h1"
            puts[0].beside = rng.pick([None, *self.state.groups])
        if not rng.random_below(8):
            spec, limit = puts[0].spec, self.config.key_chars_max + rng.random_below(2)
            ids = ("x" * limit, *[""] * (len(spec.sizes) - 1))
            wrong = (
                evolve(spec, block_ids=ids),
                evolve(spec, checksum="sum"),
                evolve(spec, parent=spec.group),
            )
            puts[0].spec = rng.pick(wrong)
        self._send(self.pick_session(), commands.Batch(tuple(puts)) if puts[1:] else puts[0])

    def _query(self) -> None:
        query = self._draw(self.rng.pick((*QUERIES, commands.Await)), self.pick_session())
        if type(query) is commands.Locate:
            query.knows_runs = len(self.taken) % 4 > 0
        self.step(query)
        for tenant in "tu":
            self.step(ForTenant(tenant, evolve(query, token=query.token + tenant)))

    def _manage_session(self) -> None:
        rng, config, number = self.rng, self.config, self.pick_session()
        session, token = self.state.sessions[number], self.token
        low, high = config.session_lease_ms_min, config.session_lease_ms_max
        long = "x" * (config.name_chars_max + rng.random_below(2))
        opening = commands.OpenSession(
            PROBE,
            rng.mostly(token, "", long),
            rng.mostly(session.name or "walk", "", long),
            rng.mostly(2_000, low - 1, low, high, high + 1),
            SessionId(number - rng.random_below(2)),
            rng.pick((True, False)),
        )
        repeated = commands.OpenSession(session.client, session.token, "", session.lease_ms)
        is_known = any(opening.token == each.token for each in self.state.sessions.values())
        head = rng.mostly(session.client, PROBE), token, rng.mostly(number, session_id(1, 1))
        others = commands.KeepAlive(*head), commands.CloseSession(*head, rng.pick((False, True)))
        self.step(rng.pick([*others, repeated, *[opening] * (0 if is_known else 3)]))

    # Nodes.

    def _pick_node(self, location: str = "") -> Node | None:
        nodes = [n for n in self.state.nodes.values() if location in ("", n.name, *n.stores)]
        return self.rng.pick(nodes) if nodes else None

    def _report(self) -> None:
        rng, copies = self.rng, self.list_copies()
        busy = [each for each in copies if each[1].role in (INCOMING, FREEING)]
        if not (copies := rng.mostly(busy, copies)):
            return
        group, copy = rng.pick(copies)
        fact: Any = reports.Freed(copy.id)
        if copy.role is INCOMING:
            done = reports.Sealed if group.state is WRITING else reports.CopyDone
            failures: list[Any] = [
                reports.CopyFailed(copy.id, each) for each in (Reason.FAILED, Reason.LOST)
            ]
            failures += [reports.CopyLost(copy.id, Reason.LOST)]
            fact = rng.mostly(
                done(copy.id, self.find_manifest(group)), done(copy.id, b""), *failures
            )
        elif copy.role is not FREEING:
            lost = reports.CopyLost(copy.id, rng.pick((Reason.LOST, Reason.CORRUPT)))
            moved = reports.TierChanged(copy.id, rng.pick((Tier.DRAM, Tier.SSD)))
            fact = lost if copy.store else rng.pick((lost, moved))
        if node := self._pick_node(rng.mostly(copy.node, "")):
            self.step(reports.Report(node.name, node.incarnation, (fact,)))

    def _beat(self) -> None:
        rng, state, node, peer = self.rng, self.state, self._pick_node(), self._pick_node()
        if node and peer:
            part = rng.pick(tuple(Part))
            subject = {Part.STORE: STORE, Part.PEER: peer.address}.get(part, "")
            is_unreadable = part in (Part.DISK, Part.STORE) and rng.pick((False, True))
            unusable = rng.mostly((0, 0, 0), (1, 0, 0), (0, 1, 0), (0, 0, 1), (-1, 0, 0))
            heartbeat = reports.Heartbeat(
                *(
                    node.name,
                    node.incarnation,
                    state.meta.term - rng.mostly(0, 1),
                    max(0, state.numbers.get(node.name, 0) - rng.mostly(0, 1)),
                ),
                tiers=(reports.TierFill(Tier.DRAM, node.capacity, 0, *unusable),),
                peers=((peer.name, peer.incarnation - rng.random_below(2)),),
                last=rng.mostly(False, True),
                symptoms=rng.pick(((), (reports.Symptom(part, subject, "", is_unreadable),))),
                reads=rng.mostly(
                    (), tuple([(c.id, 2) for _, c in self.list_copies(node.name)][:2])
                ),
                demands=rng.pick(((), (("t", 100, 2),))),
                listing=rng.pick(((), node.stores)),
                erased=rng.pick((0, state.meta.revision)),
            )
            self.step(heartbeat)

    def _shrink_nodes(self) -> None:
        """Let each live node repeat its registration with little free space, and a new address."""
        rng, state = self.rng, self.state
        for node in [each for each in state.nodes.values() if each.alive]:
            capacity = max(2, state.used.get(node.name, 0) + rng.random_below(3))
            register = reports.Register(
                node.name,
                node.boot,
                rng.mostly(node.address, f"{node.address}b"),
                capacity,
                stores=node.stores,
                group_slots=rng.mostly(node.group_slots, 0, 1),
                cluster=state.cluster,
                copies_max=node.copies_max,
                host=node.host,
            )
            self.step(register)

    def _rejoin(self) -> None:
        """Register a node if it is dead or new, and send its inventory, with a few differences."""
        rng, new = self.rng, Node(NodeName("n4"), Peer("node/n4"), "walk", 0, 4, (), alive=False)
        new.host, new.copies_max = "h1", rng.pick((0, 3))
        if not rng.random_below(8):
            name = NodeName(rng.pick(("", STORE, "n" * 255, "n" * 256)))
            self.step(reports.Register(name, "walk", Peer("node/long"), 4, cluster="other"))
        dead = [each for each in self.state.nodes.values() if not each.alive]
        node = rng.pick(
            [self.state.nodes.get(new.name, new), *self.state.nodes.values(), *dead * 4]
        )
        if not node.alive:
            register = reports.Register(
                *(node.name, "walk", Peer(f"node/{node.name}"), rng.mostly(node.capacity, 3, -1)),
                *((), node.stores, node.group_slots, rng.mostly(node.incarnation, 0)),
                *(self.state.cluster, node.copies_max, rng.mostly(node.host, "x" * 255, "x" * 256)),
            )
            self.step(register)
        entries = [reports.InventoryEntry(GARBAGE, rng.pick(tuple(Condition)), b"?", Tier.DRAM, 1)]
        entries = rng.mostly([], entries)
        for group, copy in sorted(self.list_copies(node.name), key=lambda each: each[1].id):
            condition = rng.mostly(Condition.VERIFIED, Condition.RESERVED, Condition.FREEING, None)
            manifest = self.find_manifest(group)
            manifest = manifest if group.state is WRITING or rng.random_below(16) else b"?"
            if condition is not None:
                tier = rng.mostly(copy.tier, Tier.SSD)
                entries.append(
                    reports.InventoryEntry(copy.id, condition, manifest, tier, copy.slots)
                )
        state = self.state
        number = max(0, state.numbers.get(node.name, 0) - rng.mostly(0, 1))
        head = node.name, state.nodes.get(node.name, node).incarnation, state.meta.term, number
        parts = rng.pick(([entries], [entries[:2], entries[2:]]))
        if not rng.random_below(12):
            limit = self.config.inventory_parts_max
            self.step(
                reports.Inventory(
                    *head, 0, *rng.pick(((0, 0), (1, 1), (-1, 1), (0, limit + 1))), ()
                )
            )
        snapshot = 10**6 + len(self.taken)
        for at, part in [*enumerate(parts)][:: rng.pick((1, -1))]:
            self.step(
                reports.Inventory(
                    *head, snapshot, at, len(parts), tuple(part), run_slots=snapshot % 4
                )
            )
            if node.name in self.state.partial_inventories and not rng.random_below(3):
                self.step(
                    reports.Inventory(*head, snapshot - rng.random_below(2), at, 2, tuple(part))
                )

    def _list_store(self) -> None:
        """Answer a scan with one page of the shared store, which has up to two."""
        rng, scan = self.rng, self.state.scans.get(STORE)
        if scan and (node := self.state.nodes.get(scan.node)):
            keys = [copy.id for _, copy in self.list_copies(STORE) if rng.mostly(True, False)]
            page = scan.listing.page if scan.listing else 1
            fact = reports.StoreScanned(
                *(STORE, self.state.meta.term, scan.number - rng.mostly(0, 1)),
                (*keys, *rng.mostly((), (GARBAGE,))),
                page=page,
                more=page == 1 and rng.pick((False, True)),
            )
            halves = [
                evolve(fact, objects=fact.objects[at::2], part=at, parts=2) for at in (1, 1, 0)
            ]
            for part in rng.pick(([fact], halves)):
                self.step(reports.Report(node.name, node.incarnation, (part,)))
