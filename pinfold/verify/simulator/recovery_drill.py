"""A rollback and a restore of a copy of the directory, judged by the files that the nodes have.

The drill invents the writes of a lost history, so it does not use the reference model.
"""

from __future__ import annotations

from operator import itemgetter
from typing import Any, Final, NamedTuple

from pinfold.core import commands, orders, reports
from pinfold.core.directory import Directory
from pinfold.core.directory.recovery import restoration
from pinfold.core.directory.state import DirectoryState, Node
from pinfold.core.effects import Ready
from pinfold.core.events import Tick, UsageSaved
from pinfold.core.evolve import evolve
from pinfold.core.ids import AUTHORITATIVE, REPLICA, CopyId, GroupId, NodeName, Peer, Tier
from pinfold.core.reports import Condition, InventoryEntry
from pinfold.verify.constants import replace_constants
from pinfold.verify.promises.records import is_awaited, list_readable
from pinfold.verify.reference import require
from pinfold.verify.reference.view import is_selected
from pinfold.verify.simulator.config import STORE, Rng
from pinfold.verify.simulator.model import SPECS
from pinfold.verify.simulator.walker import Walker

UNIX_TIME: Final = 1_800_000_000
NODES: Final = (NodeName("n1"), NodeName("n2"))
STEPS_MAX: Final = 250


class Content(NamedTuple):
    """A content of a key at one location."""

    group: GroupId
    manifest: bytes
    location: NodeName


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
        if self.rng.one_in(3):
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
        register = reports.Register(
            name,
            boot="drill",
            address=Peer(f"node/{name}"),
            capacity=self.rng.mostly(99, 2),
            stores=self.stores,
            cluster=self.state.cluster,
        )
        self.step(register)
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
        for number in range(1, 7):
            spec = rng.pick([*specs, evolve(SPECS[-1], ttl_ms=9_000)])
            key = CopyId(0, self.state.meta.revision + number, rng.mostly(0, 2))
            location = rng.pick(list(self.files))
            new = bytes([number])
            write(location, key, spec, rng.pick((new, contents.get(spec.group, new))))

    def _check_rollback(self, node: Node) -> None:
        """ROLLBACK-1: exactly the IDs and orders of a lost history halt the directory, for good."""
        issued = self.state.meta.revision
        floor = restoration.starting_revision_for_time(UNIX_TIME * 10**9)
        self.restart(floor)
        if self.rng.flip_coin():
            floor += 9
            self.restart(floor)
        never_issued = self.rng.pick((issued + 1, floor, floor + 1))
        beat = reports.Heartbeat(*self.stamp(node), address=node.address)
        harmless = [
            beat,
            evolve(beat, term=beat.term - 1, number=9),
            evolve(beat, number=1, address=Peer("node/other")),
            *self._list_messages_with_revision(node, issued),
        ]
        evidence = [
            evolve(beat, number=1),
            evolve(beat, term=beat.term + 1),
            *self._list_messages_with_revision(node, never_issued),
        ]
        for event in harmless:
            after, _ = self._try_event(event)
            require(not after.halted, "ROLLBACK-1", f"{event} halts the directory: {after.halted}")
        for event in evidence:
            after, ready = self._try_event(event)
            is_explained = node.name in after.halted and "pinfold restore" in after.halted
            require(
                is_explained, "ROLLBACK-1", f"after {event}, the reason to halt is {after.halted!r}"
            )
            require(not ready.send, "ROLLBACK-1", f"after {event}, the directory sends a message")
        self.step(self.rng.pick(evidence))
        self.restart(floor + 99)
        require(self.state.halted, "ROLLBACK-1", "a restart forgets a rollback")

    def _list_messages_with_revision(self, node: Node, revision: int) -> list[Any]:
        """Return the messages in which a node can show an incarnation or a copy of a revision."""
        stamp = self.stamp(node)
        entry = InventoryEntry(CopyId(0, revision, 7), Condition.VERIFIED, b"?", Tier.SSD, 1)
        messages: list[Any] = [
            reports.Heartbeat(*stamp._replace(incarnation=revision), address=node.address),
            reports.Inventory(*stamp, snapshot=1, part=0, parts=2, entries=(entry,)),
        ]
        if not is_awaited(self.state, node.name):
            sealed = reports.Sealed(entry.copy, entry.manifest)
            messages.append(reports.Report(node.name, node.incarnation, (sealed,)))
        return messages

    def _try_event(self, event: Any) -> tuple[DirectoryState, Ready]:
        """Return the state and the effects that an event would lead to."""
        directory = self.directory.copy()
        ready = directory.step(event, self.now)
        return directory.state, ready

    def _check_restore(self, *, adopt: bool) -> None:
        """COPY-2: a restore recovers each key's newest content, and deletes all other files."""
        self.reload()
        last_revision = self.state.meta.revision
        self._restore(adopt=adopt)
        self._check_old_history_is_fenced(last_revision)
        while self.state.membership.expiring_nodes and len(self.taken) < STEPS_MAX:
            self.step(Tick())
        nodes = [self._register(name) for name in NODES]
        self.now += self.config.repair_ms
        self.step(Tick())
        expected = self._list_newest()
        hint = self._draw_saved_usage(last_revision)
        self.step(hint)
        in_order = self._sort_by_last_use(hint)
        self._report_files(nodes, adopt=adopt)
        if adopt:
            found = {
                Content(group.id, group.manifest, copy.node)
                for group in self.state.groups.values()
                for copy in list_readable(self.state, group.id)
            }
            lost = sorted(expected - found)
            surplus = sorted(found - expected)
            require(not lost, "COPY-2", f"a restore loses {lost}")
            require(not surplus, "COPY-2", f"a restore keeps the outdated or purged {surplus}")
            ranked = [key for key, _ in self.directory.capture_usage().uses if key in in_order]
            is_sorted = ranked == [key for key in in_order if key in self.state.groups]
            require(is_sorted, "EVICT-3", "adopted groups are out of order")
        self._check_locations_are_reconciled()
        self.reload()

    def _draw_saved_usage(self, revision: int) -> UsageSaved:
        """Return no order, one that is older than all files, or a random one of their groups."""
        groups = {entry.spec.group for files in self.files.values() for entry in files.values()}
        uses = [(group, self.rng.pick(range(9))) for group in sorted(groups)]
        shuffled = tuple(sorted(uses, key=itemgetter(1)))
        hints = UsageSaved(revision, ()), UsageSaved(0, shuffled), UsageSaved(revision, shuffled)
        return self.rng.pick(hints)

    def _sort_by_last_use(self, hint: UsageSaved) -> list[GroupId]:
        """EVICT-3: return the unrecorded groups that have one file, least recently used first."""
        written = [
            (key.content_revision, entry.spec.group)
            for files in self.files.values()
            for key, entry in files.items()
        ]
        groups = [group for _, group in sorted(written)]
        order = [group for group, _ in hint.uses] if hint.revision and hint.uses else groups
        return [key for key in order if groups.count(key) == 1 and key not in self.state.groups]

    def _restore(self, *, adopt: bool) -> None:
        beyond = restoration.revision_upper_bound_for_time(UNIX_TIME + 1)
        if self.rng.one_in(4):  # the metadata is lost
            self.tables = {name: {} for name in self.tables}
            self.directory = Directory(self.config, Directory.blank("drill"))
        self.orders.clear()
        if not adopt:  # an earlier restore has adopted
            self.commit(self.directory.restore(self.now, beyond - 9_999))
        self.commit(self.directory.restore(self.now, beyond, adopt=adopt))
        self.restart(self.rng.pick((0, beyond + 10**6)))

    def _check_old_history_is_fenced(self, last_revision: int) -> None:
        """EPOCH-1: a restore ends all sessions and registrations, and issues only higher IDs."""
        state = self.state
        require(
            not state.sessions
            and not state.halted
            and not self.list_live_nodes()
            and restoration.is_restored_term(state.meta.term)
            and all(group.epoch > last_revision for group in state.groups.values())
            and all(node.incarnation > last_revision for node in state.nodes.values()),
            "EPOCH-1",
            "a restore continues the old history",
        )

    def _report_files(self, nodes: list[Node], *, adopt: bool) -> None:
        """Send both nodes' inventories. The second may supersede content that is being moved."""
        first, second = reversed(nodes) if self.rng.flip_coin() else nodes
        if adopt:
            self._check_unfinished_copies(first)
            self._check_slow_identification(first)
        self._send_inventory(first, orders.Identify(()))
        self._execute_orders()
        if self.stores:
            for group, _ in self.list_copies(first.name)[-3:]:
                if len(self.state.copies[group.id]) == 1:
                    self.send(self.pick_session(), commands.Move(group.id, STORE))
        self._send_inventory(second, orders.Identify(()))
        self._execute_orders()
        awaited = [node for node in nodes if is_awaited(self.state, node.name)]
        for node in awaited:
            self._send_inventory(node, orders.Identify(()))

    def _check_locations_are_reconciled(self) -> None:
        """CAP-1: once its files are compared, a location is ready and has only recorded copies."""
        state = self.state
        for name, files in self.files.items():
            if name in state.inventories.comparing:
                continue
            is_ready = name == STORE or state.membership.links[name].ready
            require(is_ready and not is_awaited(state, name), "CAP-1", f"{name} is not reconciled")
            for key in files:
                require(key in state.group_of, "CAP-1", f"{name} keeps {key} without a record")

    def _list_newest(self) -> set[Content]:
        """Return the files that a restore must recover."""
        freed = [getattr(order.body, "copy", None) for order in self.orders]
        wanted: dict[CopyId, Content] = {}
        for location, entries in self.files.items():
            for key, entry in entries.items():
                if key not in freed and not self._is_purged(key, entry.spec):
                    wanted[key] = Content(entry.spec.group, entry.manifest, location)
        newest = {each.group: each.manifest for _, each in sorted(wanted.items())}
        return {each for each in wanted.values() if each.manifest == newest[each.group]}

    def _is_purged(self, key: CopyId, spec: commands.Spec) -> bool:
        """Return whether a purge forbids the adoption of a file."""
        if key in self.state.group_of:
            return False
        for purge in self.state.purges.values():
            is_written_later = 0 < purge.last < key.revision
            if is_selected(spec, purge) and not is_written_later:
                return True
        return False

    def _check_unfinished_copies(self, node: Node) -> None:
        """COPY-2: adoption waits for a file that cannot be read, and frees an abandoned write."""
        unreadable = InventoryEntry(CopyId(0, 1, 7), Condition.RESERVED, b"", Tier.SSD, slots=0)
        abandoned = [evolve(unreadable, slots=1), evolve(unreadable, tier=Tier.HBM)]
        for entry in unreadable, *abandoned:
            inventory = reports.Inventory(
                *self.stamp(node), snapshot=1, part=0, parts=1, entries=(entry,)
            )
            after, ready = self._try_event(inventory)
            waits = is_awaited(after, node.name)
            if entry is unreadable:
                require(waits and not ready.send, "COPY-2", f"a restore does not wait for {entry}")
            else:
                require(ready.send and not waits, "COPY-2", f"a restore does not free {entry}")

    def _check_slow_identification(self, node: Node) -> None:
        """LIVE-1: the order to identify a file is repeated, and a late response still counts."""
        unknown = InventoryEntry(CopyId(0, 1, 7), Condition.VERIFIED, b"?", Tier.SSD, slots=1)
        directory = self.directory.copy()
        stamp = self.stamp(node)  # no order arrives during the first two inventories
        for snapshot in 1, 2:
            inventory = reports.Inventory(*stamp, snapshot, part=0, parts=1, entries=(unknown,))
            sent = [each.message for each in directory.step(inventory, self.now).send]
            kinds = [type(each.body) for each in sent if type(each) is orders.Order]
            require(orders.Identify in kinds, "LIVE-1", "a restore does not ask about a file")
        after_first_order = stamp._replace(number=stamp.number + 1)
        identified = evolve(unknown, spec=SPECS[0], slots=SPECS[0].slots)
        response = reports.Inventory(
            *after_first_order, snapshot=3, part=0, parts=1, entries=(identified,)
        )
        directory.step(response, self.now)
        is_ignored = is_awaited(directory.state, node.name)
        require(not is_ignored, "LIVE-1", "a restore never ends if a node responds slowly")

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
        stamp = self.stamp(node)._replace(number=self.numbers[node.name])
        snapshot = len(self.taken)
        parts = [entries] if asked.page or self.rng.flip_coin() else [entries[:2], entries[2:]]
        for index, part in enumerate(parts):
            self.step(reports.Inventory(*stamp, snapshot, index, len(parts), part, page=asked.page))
