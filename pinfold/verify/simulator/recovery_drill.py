"""A rollback and a restore of a copy of the directory, judged by the files that the nodes have.

The drill invents the writes of a lost history, so it does not use the reference model.
"""

from __future__ import annotations

from typing import Any, Final

from pinfold.core import commands, orders, reports
from pinfold.core.directory import Directory
from pinfold.core.directory.recovery import restoration
from pinfold.core.directory.state import Node
from pinfold.core.effects import Ready
from pinfold.core.events import Tick
from pinfold.core.evolve import evolve
from pinfold.core.ids import AUTHORITATIVE, REPLICA, CopyId, GroupId, NodeName, Peer, Tier
from pinfold.core.reports import Condition, InventoryEntry
from pinfold.verify.constants import replace_constants
from pinfold.verify.promises.inventories import is_awaited
from pinfold.verify.promises.step import list_readable
from pinfold.verify.reference import require
from pinfold.verify.reference.view import is_selected
from pinfold.verify.simulator.config import STORE, Rng
from pinfold.verify.simulator.model import SPECS
from pinfold.verify.simulator.walker import Walker

UNIX_TIME: Final = 1_800_000_000
NODES: Final = (NodeName("n1"), NodeName("n2"))
STEPS_MAX: Final = 250


class RecoveryDrill(Walker):
    def __init__(self, directory: Directory, rng: Rng) -> None:
        super().__init__(
            Directory(evolve(directory.config, backoff_ms=0), directory.state), None, rng
        )
        self.stores = tuple([store.name for store in self.config.stores])
        self.files: dict[NodeName, dict[CopyId, Any]] = {name: {} for name in NODES + self.stores}
        self.orders: list[orders.Order] = []
        self.numbers = dict.fromkeys(NODES, 0)

    def run(self) -> None:
        if not self.rng.random_below(3):
            self.send(self.pick_session(), commands.Purge(self.rng.pick("tu")))
        node = self._register(NodeName("n5"))
        self._write_files()
        self._check_rollback(node)
        with replace_constants(
            {"directory.recovery.adoption.IDENTIFY_PAGE_MAX": self.rng.pick((2, 99))}
        ):
            self._check_restore(adopt=self.rng.mostly(True, False))

    def step(self, event: Any) -> Ready:
        ready = super().step(event)
        self.orders += [each.message for each in ready.send if type(each.message) is orders.Order]
        return ready

    def _register(self, name: NodeName) -> Node:
        head = name, "drill", Peer(f"node/{name}"), self.rng.mostly(99, 2), (), self.stores
        self.step(reports.Register(*head, cluster=self.state.cluster))
        node = self.state.nodes.get(name)
        require(node and node.alive, "LIVE-1", f"{name} cannot register")
        return self.state.nodes[name]

    def _write_files(self) -> None:
        """Store the recorded copies, and newer ones with the same or with another content."""
        rng = self.rng
        contents = dict[GroupId, bytes]()

        def write(name: NodeName, key: CopyId, spec: commands.Spec, content: bytes) -> None:
            tier = Tier.REMOTE_SSD if name == STORE else Tier.SSD
            contents[spec.group] = content
            self.files[name][key] = InventoryEntry(
                key, Condition.VERIFIED, content, tier, spec.slots, spec
            )

        for group, copy in self.list_copies():
            if copy.node in self.files and copy.role in (AUTHORITATIVE, REPLICA):
                write(copy.node, copy.id, group.spec, group.manifest)
        in_runs = self.state.runs_of
        alone = [g.spec for g in self.state.groups.values() if g.spec.chunks[0] not in in_runs]
        specs = [rng.pick([SPECS[0], *alone]) for _ in NODES]
        for at in range(1, 7):
            spec = rng.pick([*specs, evolve(SPECS[-1], ttl_ms=9_000)])
            new = bytes([at])
            key = CopyId(0, self.state.meta.revision + at, rng.mostly(0, 2))
            write(
                rng.pick([*self.files]), key, spec, rng.pick((new, contents.get(spec.group, new)))
            )

    def _check_rollback(self, node: Node) -> None:
        """ROLLBACK-1: exactly the IDs and orders of a lost history halt the directory, for good."""
        issued = self.state.meta.revision
        floor = restoration.starting_revision_for_time(UNIX_TIME * 10**9)
        self.restart(floor)
        if self.rng.random_below(2):
            self.restart(floor := floor + 9)
        name, incarnation, term, _ = head = self.stamp(node)
        beat = reports.Heartbeat(*head, address=node.address)
        evidence: list[Any] = [evolve(beat, number=1), evolve(beat, term=term + 1)]
        harmless: list[Any] = [
            beat,
            evolve(beat, term=term - 1, number=9),
            evolve(beat, number=1, address=Peer("node/other")),
        ]
        for revision in issued, self.rng.pick((issued + 1, floor, floor + 1)):
            entry = InventoryEntry(CopyId(0, revision, 7), Condition.VERIFIED, b"?", Tier.SSD, 1)
            sealed = reports.Report(name, incarnation, (reports.Sealed(entry.copy, b"?"),))
            (harmless if revision == issued else evidence).extend(
                (
                    evolve(beat, incarnation=revision),
                    reports.Inventory(*head, 1, 0, 2, (entry,)),
                    *[sealed] * (not is_awaited(self.state, name)),
                )
            )
        for event in harmless + evidence:
            after = self.directory.copy()
            ready = after.step(event, self.now)
            reason = after.state.halted
            is_right = (
                name in reason and "pinfold restore" in reason and not ready.send
                if event in evidence
                else not reason
            )
            require(is_right, "ROLLBACK-1", f"after {event}, the reason to halt is {reason!r}")
        self.step(self.rng.pick(evidence))
        self.restart(floor + 99)
        require(self.state.halted, "ROLLBACK-1", "a restart forgets a rollback")

    def _check_restore(self, *, adopt: bool) -> None:
        """COPY-2: a restore recovers each key's newest content, and deletes all other files."""
        self.reload()
        last = self.state.meta.revision
        beyond = restoration.revision_upper_bound_for_time(UNIX_TIME + 1)
        if not self.rng.random_below(4):  # the metadata is lost
            self.tables = {name: {} for name in self.tables}
            self.directory = Directory(self.config, Directory.blank("drill"))
        self.orders.clear()
        if not adopt:  # an earlier restore has adopted
            self.commit(self.directory.restore(self.now, beyond - 9_999))
        self.commit(self.directory.restore(self.now, beyond, adopt=adopt))
        self.restart(self.rng.pick((0, beyond + 10**6)))
        state = self.state
        issued = [g.epoch for g in state.groups.values()] + [
            n.incarnation for n in state.nodes.values()
        ]
        is_fenced = not (state.sessions or state.halted or self.list_live_nodes())
        is_fenced &= restoration.is_restored_term(state.meta.term) and all(
            each > last for each in issued
        )
        require(is_fenced, "EPOCH-1", "a restore continues the old history")
        while self.state.expiring_nodes and len(self.taken) < STEPS_MAX:
            self.step(Tick())
        nodes = [self._register(name) for name in NODES]
        self.now += self.config.repair_ms
        self.step(Tick())
        expected = self._list_newest() if adopt else set[Any]()
        first, second = nodes[:: self.rng.pick((1, -1))]
        if adopt:
            self._check_unfinished_copies(first)
        for node in first, second:
            self._send_inventory(node, orders.Identify(()))
            self._execute_orders()
            if self.stores and node is first:
                for group, _ in self.list_copies(node.name)[-3:]:
                    if len(self.state.copies[group.id]) == 1:
                        self.send(self.pick_session(), commands.Move(group.id, STORE))
        self._execute_orders()
        for node in [each for each in nodes if is_awaited(self.state, each.name)]:
            self._send_inventory(node, orders.Identify(()))
        state = self.state
        found = {
            (g.id, g.manifest, c.node)
            for g in state.groups.values()
            for c in list_readable(state, g.id)
        }
        require(expected <= found, "COPY-2", f"a restore loses {sorted(expected - found)}")
        is_right = not adopt or found <= expected
        require(
            is_right, "COPY-2", f"a restore keeps the outdated or purged {sorted(found - expected)}"
        )
        for name, files in self.files.items():
            is_done = not is_awaited(state, name) and (name == STORE or state.links[name].ready)
            is_done &= all(key in state.group_of for key in files)
            require(is_done or name in state.comparing, "CAP-1", f"{name} is not reconciled")
        self.reload()

    def _list_newest(self) -> set[Any]:
        """Return the key, content and location of each file that must be recovered."""
        freed = [getattr(order.body, "copy", None) for order in self.orders]
        files = [
            (entry, name)
            for name, entries in self.files.items()
            for key, entry in entries.items()
            if key not in freed
            if key in self.state.group_of
            or not any(
                is_selected(entry.spec, purge) and not 0 < purge.last < key.revision
                for purge in self.state.purges.values()
            )
        ]
        files.sort(key=lambda each: each[0].copy)
        newest = {entry.spec.group: entry.manifest for entry, _ in files}
        return {
            (e.spec.group, e.manifest, name)
            for e, name in files
            if newest[e.spec.group] == e.manifest
        }

    def _check_unfinished_copies(self, node: Node) -> None:
        """COPY-2: adoption waits for a file that cannot be read, and frees an abandoned write."""
        for tier, slots in (Tier.SSD, 0), (Tier.SSD, 1), (Tier.HBM, 0):
            entry = InventoryEntry(CopyId(0, 1, 7), Condition.RESERVED, b"", tier, slots)
            after = self.directory.copy()
            ready = after.step(reports.Inventory(*self.stamp(node), 1, 0, 1, (entry,)), self.now)
            is_unread = (tier, slots) == (Tier.SSD, 0)
            is_right = is_awaited(after.state, node.name) == is_unread != bool(ready.send)
            require(is_right, "COPY-2", f"a restore mishandles {entry}")

    def _execute_orders(self) -> None:
        while self.orders:
            require(len(self.taken) < STEPS_MAX, "LIVE-1", "a restore does not end")
            self._execute(self.orders.pop(0))

    def _execute(self, order: orders.Order) -> None:
        (node,) = [n for n in self.list_live_nodes() if n.incarnation == order.incarnation]
        body = order.body
        self.numbers[node.name] = order.number
        if isinstance(body, orders.Free | orders.FreeObject):
            is_used = any(c.id == body.copy and c.role <= REPLICA for _, c in self.list_copies())
            require(not is_used, "COPY-2", f"{body.copy} is adopted and deleted")
            self.files[getattr(body, "store", node.name)].pop(body.copy, None)
        elif type(body) is orders.Identify:
            self._send_inventory(node, body)
        elif type(body) is orders.Scan:
            files = self.files[body.store]
            found = tuple([files[key] for key in body.sought if key in files])
            self.report(
                node.name,
                reports.StoreScanned(body.store, order.term, order.number, tuple(files), found),
            )

    def _send_inventory(self, node: Node, asked: orders.Identify) -> None:
        entries = tuple(
            entry if key in asked.copies else evolve(entry, spec=None)
            for key, entry in sorted(self.files[node.name].items())
            if key in asked.copies or not asked.page
        )
        head = (*self.stamp(node)[:3], self.numbers[node.name])
        snapshot = len(self.taken)
        parts = [entries] if asked.page or self.rng.random_below(2) else [entries[:2], entries[2:]]
        for at, part in enumerate(parts):
            self.step(reports.Inventory(*head, snapshot, at, len(parts), part, page=asked.page))
