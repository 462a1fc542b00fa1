"""A random walk of a copy of the directory, which plays its clients and its nodes.

Most steps of a run are ticks and renewals. Nearly every step of a walk is a request, a report or a
fault. Each is checked against a copy of the reference model, so the walk does not affect the run.
"""

from __future__ import annotations

from typing import Any, Final

from attrs import fields

from pinfold.core import commands, reports
from pinfold.core.directory import Directory
from pinfold.core.directory.state import Copy, Group, Node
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
    manifest_hash,
    session_id,
)
from pinfold.core.reports import Condition, Part
from pinfold.verify.simulator.config import STORE, Rng
from pinfold.verify.simulator.drawing import BODIES, QUERIES, Draw
from pinfold.verify.simulator.model import CLIENTS, GROUP_NUMBERS, SPECS, Run
from pinfold.verify.simulator.probes import PROBE, explained_by, step_directory

STEPS: Final = 90
SETTINGS: Final = {"move_ms": 3_000, "unreadable_limit_ms": 0, "backoff_ms": 0, "repair_ms": 50}
"""Settings with which a short walk reaches slow transfers, lost objects, retries and repairs."""
GARBAGE: Final = CopyId(0, 0, 7)
"""A copy that has no record, and whose ID does not prove a rollback."""
USUAL: Final = (commands.Pin, commands.PinPrefix, commands.Unpin, commands.Move, commands.Replicate)


class DirectoryWalk:
    def __init__(self, run: Run, directory: Directory, rng: Rng) -> None:
        settings: dict[str, Any] = {k: v for k, v in SETTINGS.items() if rng.random_below(2)}
        self.directory = Directory(evolve(directory.config, **settings), directory.state)
        self.source, self.rng = run, rng
        self.state, self.model = directory.state, run.world.model.copy()
        self.model.settings = self.directory.config
        self.model.offers = {key: dict(each) for key, each in self.model.offers.items()}
        self.model.followers = set(self.model.followers)
        self.now = directory.state.last_now or 0
        self.favorites = [rng.pick((*BODIES, *USUAL, commands.Drain)) for _ in range(3)]
        self.taken: list[Any] = []

    def run(self) -> None:
        kinds = [self._command, self._report] * 5 + [self._put, self._tick] * 2
        kinds += [self._query, self._manage_session, self._beat, self._rejoin, self._list_store]
        kinds += [self.rng.pick(kinds)] * 4
        with explained_by(self.taken, self.source.world.trace.describe):
            if self.rng.random_below(2):
                self._shrink_nodes()
                kinds += [self._put] * 3
            while len(self.taken) < STEPS and not self.state.halted:
                self.rng.pick(kinds)()

    def _step(self, event: Any) -> None:
        self.taken.append(event)
        self.directory = step_directory(self.directory, self.model, event, self.now)
        self.state = self.directory.state

    def _tick(self) -> None:
        self.now += self.rng.mostly(self.rng.pick((0, 1, 50, 100)), 300, 900)
        self._step(Tick())

    # Clients.

    def _draw(self, kind: Any, session: SessionId) -> Any:
        """Return a request, usually about a cached group, and sometimes with an overlong text."""
        rng, state = self.rng, self.state
        cached = [GROUP_NUMBERS[key] for key in (*state.groups, *[*state.unsettled] * 3)]
        draw = Draw(self.source, CLIENTS[0], rng, rng.pick([*cached, 0]), state)
        own = [*self.model.holds.list_owned(session)] * 4
        draw.values |= {
            "client": [PROBE],
            "token": [f"walk{len(self.taken)}"],
            "groups": [*draw.values["groups"], *[list(state.groups)[-3:]] * 3],
            "session": [0, session],
            "hold": [
                *own,
                *self.model.holds.holds,
                HoldId(rng.mostly(session, session_id(1, 1)), rng.random_below(3), 0),
            ],
            "Await.node": [*state.nodes, *state.purges, "n9"],
            "target": [*state.nodes, STORE, STORE, ""],
        }
        request = draw.build(kind)
        texts = [each.name for each in fields(kind) if each.type in ("str", "NodeName")]
        if texts and not rng.random_below(16):
            length = self.directory.config.key_chars_max + rng.mostly(1, 0)
            return evolve(request, **{rng.pick(texts): "x" * length})
        return request

    def _pick_session(self) -> SessionId:
        if not self.state.sessions:
            self._step(commands.OpenSession(PROBE, f"walk{len(self.taken)}"))
        return self.rng.pick(list(self.state.sessions)[-3:])

    def _send(self, session: SessionId, body: Any) -> None:
        state, rng = self.state, self.rng
        waiting = state.deferred[session].commands if session in state.deferred else ()
        sequence = max([state.progress[session][0], *[each.sequence for each in waiting]]) + 1
        command = commands.Command(
            state.sessions[session].client, session, sequence, sequence, body
        )
        if not waiting and not rng.random_below(20):
            ahead = rng.pick((1, self.directory.config.window - 1, self.directory.config.window))
            command.sequence += ahead
        tenant, slash, _ = state.sessions[session].name.partition("/")
        self._step(ForTenant(tenant, command) if slash else command)

    def _command(self) -> None:
        session = self._pick_session()
        kinds = [
            self.rng.pick((*BODIES, *USUAL * 2, *self.favorites * 5))
            for _ in range(self.rng.mostly(1, 3))
        ]
        items = tuple([self._draw(kind, session) for kind in kinds])
        self._send(session, commands.Batch(items) if items[1:] else items[0])

    def _put(self) -> None:
        rng = self.rng
        node = rng.pick([NodeName(""), *self.state.nodes])
        puts = [
            commands.Create(spec, node, pin=rng.mostly(False, True), wait=rng.mostly(True, False))
            for spec in SPECS[rng.random_below(18) :][: rng.pick((1, 1, 3))]
        ]
        if not rng.random_below(8):
            spec, limit = puts[0].spec, self.directory.config.key_chars_max + rng.random_below(2)
            ids = ("x" * limit, *[""] * (len(spec.sizes) - 1))
            wrong = (
                evolve(spec, block_ids=ids),
                evolve(spec, checksum="sum"),
                evolve(spec, parent=spec.group),
            )
            puts[0].spec = rng.pick(wrong)
        self._send(self._pick_session(), commands.Batch(tuple(puts)) if puts[1:] else puts[0])

    def _query(self) -> None:
        query = self._draw(self.rng.pick((*QUERIES, commands.Await)), self._pick_session())
        self._step(query)
        for tenant in "tu":
            self._step(ForTenant(tenant, evolve(query, token=query.token + tenant)))

    def _manage_session(self) -> None:
        rng, config, number = self.rng, self.directory.config, self._pick_session()
        session, token = self.state.sessions[number], f"walk{len(self.taken)}"
        low, high = config.session_lease_ms_min, config.session_lease_ms_max
        long = "x" * (config.name_chars_max + rng.random_below(2))
        opening = commands.OpenSession(
            PROBE,
            rng.mostly(token, "", long),
            rng.mostly(session.name or "walk", "", long),
            rng.mostly(2_000, low - 1, low, high, high + 1),
            SessionId(number - rng.random_below(2)),
            rng.mostly(True, False),
        )
        is_known = any(opening.token == each.token for each in self.state.sessions.values())
        head = rng.mostly(session.client, PROBE), token, rng.mostly(number, session_id(1, 1))
        others = commands.KeepAlive(*head), commands.CloseSession(*head, rng.pick((False, True)))
        self._step(rng.pick([*others, *[opening] * (0 if is_known else 3)]))

    # Nodes.

    def _pick_node(self, location: str = "") -> Node | None:
        nodes = [n for n in self.state.nodes.values() if location in ("", n.name, *n.stores)]
        return self.rng.pick(nodes) if nodes else None

    def _list_copies(self, location: str = "") -> list[tuple[Group, Copy]]:
        groups = self.state.groups.values()
        return [(g, c) for g in groups for c in self.state.copies[g.id] if location in ("", c.node)]

    def _find_manifest(self, group: Group) -> bytes:
        """Return the manifest that a node would report. A write gets a content of its own."""
        if group.state is not WRITING:
            return group.manifest
        spec, checksums = group.spec, (group.epoch % 2**32,) * len(group.spec.sizes)
        self.model.offer(spec, checksums)
        return manifest_hash(spec.checksum, spec.sizes, checksums)

    def _report(self) -> None:
        rng, copies = self.rng, self._list_copies()
        busy = [each for each in copies if each[1].role in (INCOMING, FREEING)]
        if not (copies := rng.mostly(busy, copies)):
            return
        group, copy = rng.pick(copies)
        fact: Any = reports.Freed(copy.id)
        if copy.role is INCOMING:
            done = reports.Sealed if group.state is WRITING else reports.CopyDone
            failures = [reports.CopyFailed(copy.id, each) for each in (Reason.FAILED, Reason.LOST)]
            fact = rng.mostly(
                done(copy.id, self._find_manifest(group)), done(copy.id, b""), *failures
            )
        elif copy.role is not FREEING:
            lost = reports.CopyLost(copy.id, rng.pick((Reason.LOST, Reason.CORRUPT)))
            moved = reports.TierChanged(copy.id, rng.pick((Tier.DRAM, Tier.SSD)))
            fact = lost if copy.store else rng.pick((lost, moved))
        if node := self._pick_node(rng.mostly(copy.node, "")):
            self._step(reports.Report(node.name, node.incarnation, (fact,)))

    def _beat(self) -> None:
        rng, state, node, peer = self.rng, self.state, self._pick_node(), self._pick_node()
        if node and peer:
            part = rng.pick(tuple(Part))
            subject = {Part.STORE: STORE, Part.PEER: peer.address}.get(part, "")
            is_unreadable = part in (Part.DISK, Part.STORE) and rng.pick((False, True))
            heartbeat = reports.Heartbeat(
                *(
                    node.name,
                    node.incarnation,
                    state.meta.term,
                    max(0, state.numbers.get(node.name, 0) - rng.mostly(0, 1)),
                ),
                tiers=(reports.TierFill(Tier.DRAM, node.capacity, 0, rng.mostly(0, 1, -1)),),
                peers=((peer.name, peer.incarnation - rng.random_below(2)),),
                last=rng.mostly(False, True),
                symptoms=rng.pick(((), (reports.Symptom(part, subject, "", is_unreadable),))),
                listing=rng.pick(((), node.stores)),
                erased=rng.pick((0, state.meta.revision)),
            )
            self._step(heartbeat)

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
            self._step(register)

    def _rejoin(self) -> None:
        """Register a node if it is dead or new, and send its inventory, with a few differences."""
        rng, new = self.rng, Node(NodeName("n4"), Peer("node/n4"), "walk", 0, 4, (), alive=False)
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
            self._step(register)
        entries = [reports.InventoryEntry(GARBAGE, rng.pick(tuple(Condition)), b"?", Tier.DRAM, 1)]
        entries = rng.mostly([], entries)
        for group, copy in sorted(self._list_copies(node.name), key=lambda each: each[1].id):
            condition = rng.mostly(Condition.VERIFIED, Condition.RESERVED, Condition.FREEING, None)
            manifest = self._find_manifest(group)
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
            limit = self.directory.config.inventory_parts_max
            self._step(
                reports.Inventory(
                    *head, 0, *rng.pick(((0, 0), (1, 1), (-1, 1), (0, limit + 1))), ()
                )
            )
        snapshot = 10**6 + len(self.taken)
        for at, part in [*enumerate(parts)][:: rng.pick((1, -1))]:
            self._step(reports.Inventory(*head, snapshot, at, len(parts), tuple(part)))

    def _list_store(self) -> None:
        """Answer a scan with one page of the shared store, which has up to two."""
        rng, scan = self.rng, self.state.scans.get(STORE)
        if scan and (node := self.state.nodes.get(scan.node)):
            keys = [copy.id for _, copy in self._list_copies(STORE) if rng.mostly(True, False)]
            page = scan.listing.page if scan.listing else 1
            fact = reports.StoreScanned(
                *(STORE, self.state.meta.term, scan.number - rng.mostly(0, 1)),
                (*keys, *rng.mostly((), (GARBAGE,))),
                page=page,
                more=page == 1 and rng.pick((False, True)),
            )
            self._step(reports.Report(node.name, node.incarnation, (fact,)))
