"""A random walk of one directory with simulated nodes, under every fault that the protocol allows.

Messages are lost, duplicated and reordered. Nodes lose their leases, rejoin with the same or a new
boot ID, and lose copies. The directory restarts. `DirectoryHarness` checks every step. At the end
the faults stop, and the system must quiesce with the directory and the nodes in agreement (LIVE-1).
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any

from attrs import define, field

from pinfold.core import commands as commands
from pinfold.core import orders, reports
from pinfold.core.directory.records.table import READABLE
from pinfold.core.directory.records.transitions import is_readable
from pinfold.core.ids import (
    CopyId,
    GroupId,
    HoldId,
    MovePolicy,
    NodeName,
    Peer,
    Reason,
    SessionId,
    Tier,
)
from pinfold.core.reports import Condition, InventoryEntry
from tests.support.directory_harness import (
    CLIENT,
    N1,
    N2,
    N3,
    STORE,
    DirectoryHarness,
    group_id_of,
    make_spec,
)

NODES = (N1, N2, N3)
NAMES = ("A", "B", "C", "D")


@define
class NodeCopy:
    """A simulated node's state for one copy.

    `job` is true while the node is still creating the copy, until it reports success or failure.
    """

    condition: Condition
    manifest: bytes
    job: bool = False
    store: bool = False


@define
class NodeStub:
    """A simulated node, which executes the directory's orders in sequence and reports
    truthfully.
    """

    name: NodeName
    boot: int = 1
    incarnation: int = 0  # 0 until this boot has registered
    over: int = 0
    term: int = 0
    number: int = 0
    cut_off: bool = False
    held: dict[CopyId, NodeCopy] = field(factory=dict)
    scans: list[tuple[int, int]] = field(factory=list)


class DirectoryWalk:
    """A random walk determined by `seed`. Call `run(steps)`, then `settle()`."""

    def __init__(
        self,
        seed: int,
        restarts: bool = True,
        restores: bool = False,
        stores: int = 6,
        remote: float = 0.25,
        **config: Any,
    ) -> None:
        self.random = Random(seed)
        self.store_probability = remote
        self.harness = DirectoryHarness(
            *NODES,
            capacity=8,
            stores=stores,
            absent_limit_ms=8_000,
            move_ms=4_000,
            write_ms=4_000,
            **config,
        )
        self.nodes = {
            name: NodeStub(name, incarnation=self.harness.incarnation_of(name), term=1)
            for name in NODES
        }
        self.objects: dict[CopyId, bytes] = {}
        self.orders: list[tuple[NodeName, orders.Order]] = []
        self.reports: list[Any] = []
        self.routed_count = 0
        self.holds: list[tuple[SessionId, HoldId, bool]] = []
        self.sessions = [
            self.harness.session,
            self.harness.open_session(),
            self.harness.open_session("named"),
        ]
        self.commands: list[commands.Command] = []
        self.content_count = 0
        self.restarts, self.restores = restarts, restores
        self.specs: dict[CopyId, commands.Spec] = {}
        self.backup: dict[str, dict[Any, Any]] = {}
        self.trace: list[str] = []

    def run(self, steps: int) -> None:
        actions: list[tuple[int, Callable[[], None]]] = [
            (8, self.create),
            (8, self.pin),
            (4, self.ref),
            (8, self.release_hold),
            (6, self.move),
            (2, self.cancel_move),
            (4, self.replicate),
            (2, self.drop_replica),
            (3, self.evict),
            (1, self.drain),
            (2, self.resend_command),
            (1, self.replace_session),
            (2, self.run_queries),
            (12, self.deliver_order),
            (12, self.finish_random_job),
            (12, self.deliver_report),
            (25, self.deliver_messages_and_finish_jobs),
            (2, self.lose_copy),
            (6, self.send_heartbeats),
            (3, self.queue_random_inventory),
            (10, self.advance_clock),
            (2, self.reconnect_node),
            (2, self.partition_node),
            (1, self.reboot_node),
            (1 if self.restarts else 0, self.restart_directory),
            (1 if self.restores else 0, self.back_up),
            (1 if self.restores else 0, self.restore),
        ]
        weights = [weight if weight > 1 else weight / 3 for weight, _ in actions]
        for _ in range(steps):
            action = self.random.choices([action for _, action in actions], weights)[0]
            self.trace.append(action.__name__)
            action()
            self.route_messages()

    def route_messages(self) -> None:
        """Route the directory's new messages to the nodes, dropping or duplicating some orders."""
        while self.routed_count < len(self.harness.sent):
            target, message = self.harness.sent[self.routed_count]
            self.routed_count += 1
            self.on_directory_message(self.nodes[NodeName(target[5:])], message)

    def on_directory_message(self, node: NodeStub, message: Any) -> None:
        if isinstance(message, orders.Order):
            for _ in range(self.random.choice((0, 1, 1, 1, 1, 1, 2))):
                self.orders.append((node.name, message))
        elif isinstance(message, orders.Registered):
            self.update_registration(node, message.term, message.incarnation)
            self.queue_inventory(node)
        elif isinstance(message, orders.HeartbeatSeen) and not node.cut_off:
            self.update_registration(node, message.term, message.incarnation)
            if message.inventory:
                self.queue_inventory(node)
        elif isinstance(message, orders.RegisterAgain) and not node.cut_off:
            self.register(node)
        elif isinstance(message, orders.NameTaken) and not node.incarnation:
            node.over = message.incarnation
            if not message.holder:
                self.register(node)

    def update_registration(self, node: NodeStub, term: int, incarnation: int) -> None:
        if (
            term >= node.term
            and incarnation >= node.incarnation
            and (term, incarnation) != (node.term, node.incarnation)
        ):
            node.term, node.incarnation, node.number = term, incarnation, 0

    def pick_queue_index(self, queue: list[Any]) -> int:
        """Pick the index of the next message to deliver.

        It is usually the oldest message, because the system makes no progress if all are reordered.
        """
        return 0 if self.random.random() < 0.8 else self.random.randrange(len(queue))

    def pick_or_none(self, items: Any) -> Any:
        found = list(items)
        return self.random.choice(found) if found else None

    def execute(self, body: Any) -> Any:
        session = self.pick_or_none(
            session for session in self.sessions if session in self.harness.state.sessions
        )
        if session is None:
            self.sessions.append(self.harness.open_session())
            return None
        self.commands.append(self.harness.next_command(body, session))
        answer = self.harness.execute(body, session)
        hold = getattr(answer, "hold", None)
        if isinstance(hold, HoldId) and not isinstance(body, commands.Unpin | commands.Unref):
            self.holds.append((session, hold, isinstance(body, commands.Ref)))
        return answer

    def pick_group_name(self) -> str:
        return self.random.choice(NAMES)

    def create(self) -> None:
        self.execute(
            commands.Create(
                make_spec(self.pick_group_name(), 2), self.random.choice((*NODES, NodeName("")))
            )
        )

    def pin(self) -> None:
        policy = self.random.choice(list(MovePolicy))
        copy = (
            self.pick_or_none(self.harness.state.group_of) if self.random.random() < 0.3 else None
        )
        group = (
            group_id_of(self.pick_group_name(), 2)
            if copy is None
            else self.harness.state.group_of[copy]
        )
        body = (
            commands.Pin(group, policy=policy)
            if copy is None
            else commands.Pin(group, copy, policy)
        )
        self.execute(
            body
            if self.random.random() < 0.8
            else commands.PinPrefix(tuple(group_id_of(name, 2) for name in NAMES))
        )

    def ref(self) -> None:
        self.execute(commands.Ref(group_id_of(self.pick_group_name(), 2)))

    def release_hold(self) -> None:
        if not self.holds:
            return
        session, hold, ref = self.holds.pop(self.random.randrange(len(self.holds)))
        if session in self.harness.state.sessions:
            self.harness.execute(commands.Unref(hold) if ref else commands.Unpin(hold), session)

    def move(self) -> None:
        target = (
            STORE if self.random.random() < self.store_probability else self.random.choice(NODES)
        )
        self.execute(
            commands.Move(
                group_id_of(self.pick_group_name(), 2),
                target,
                allow_pinned=self.random.random() < 0.5,
            )
        )

    def cancel_move(self) -> None:
        group = self.pick_or_none(self.harness.state.groups.values())
        if group is not None:
            self.execute(commands.CancelMove(group.id, group.target))

    def replicate(self) -> None:
        self.execute(
            commands.Replicate(group_id_of(self.pick_group_name(), 2), self.random.choice(NODES))
        )

    def drop_replica(self) -> None:
        copy = self.pick_or_none(self.harness.state.group_of)
        if copy is not None:
            self.execute(commands.DropReplica(self.harness.state.group_of[copy], copy))

    def evict(self) -> None:
        self.execute(
            commands.Evict(group_id_of(self.pick_group_name(), 2), wait=self.random.random() < 0.5)
        )

    def drain(self) -> None:
        self.execute(commands.Drain(self.random.choice(NODES), self.random.random() < 0.4))

    def resend_command(self) -> None:
        """Resend an old command. It must change nothing, and return any stored response again."""
        command = self.pick_or_none(self.commands)
        if command is not None:
            stored = self.harness.state.answers.get((command.session, command.sequence))
            ready = self.harness.expect_no_change(command)
            if stored is not None:
                assert [reply.message for reply in ready.reply] == [stored]

    def replace_session(self) -> None:
        session = self.pick_or_none(self.harness.state.sessions)
        if session is not None:
            self.harness.send_request(commands.CloseSession(CLIENT, "close", session))
        self.sessions.append(self.harness.open_session())

    def run_queries(self) -> None:
        self.harness.run_query(
            commands.Locate(CLIENT, "l", tuple(group_id_of(name, 2) for name in NAMES))
        )
        self.harness.run_query(
            commands.Explain(
                CLIENT,
                "e",
                self.harness.session,
                commands.Move(group_id_of(self.pick_group_name(), 2), N2),
            )
        )

    def deliver_order(self, chosen: int | None = None) -> None:
        if not self.orders:
            return
        name, order = self.orders.pop(
            self.pick_queue_index(self.orders) if chosen is None else chosen
        )
        node = self.nodes[name]
        if (
            node.cut_off
            or order.incarnation != node.incarnation
            or (order.term, order.number) <= (node.term, node.number)
        ):
            return
        self.update_registration(node, order.term, order.incarnation)
        node.number = order.number
        body = order.body
        if isinstance(body, orders.Reserve | orders.Fetch | orders.Spill):
            existing = node.held.get(body.copy)
            self.specs[body.copy] = body.spec
            if existing is None:
                manifest = b"" if isinstance(body, orders.Reserve) else body.manifest
                node.held[body.copy] = NodeCopy(
                    Condition.RESERVED, manifest, True, isinstance(body, orders.Spill)
                )
            elif existing.condition is Condition.VERIFIED:
                done = reports.CopyDone if isinstance(body, orders.Fetch) else reports.Sealed
                self.queue_report(node, done(body.copy, existing.manifest))
        elif isinstance(body, orders.Free):
            if body.copy in node.held and self.random.random() < 0.3:
                node.held[body.copy].condition = Condition.FREEING
            else:
                node.held.pop(body.copy, None)
                self.queue_report(node, reports.Freed(body.copy))
        elif isinstance(body, orders.FreeObject):
            self.objects.pop(body.copy, None)
            node.held.pop(body.copy, None)
            self.queue_report(node, reports.Freed(body.copy))
        elif isinstance(body, orders.Identify):
            self.queue_inventory(node, body.copies)
        else:
            found = tuple(
                [
                    self.make_verified_inventory_entry(copy, self.objects[copy], Tier.REMOTE_SSD)
                    for copy in body.sought
                    if copy in self.objects
                ]
            )
            self.queue_report(
                node,
                reports.StoreScanned(
                    STORE, order.term, order.number, tuple(sorted(self.objects)), found
                ),
            )

    def make_verified_inventory_entry(
        self, copy: CopyId, manifest: bytes, tier: Tier
    ) -> InventoryEntry:
        """Build the inventory entry of a verified copy, including its spec."""
        return InventoryEntry(copy, Condition.VERIFIED, manifest, tier, 2, self.specs[copy])

    def deliver_messages_and_finish_jobs(self) -> None:
        """Run a few rounds that deliver messages in flight and complete most pending copies."""
        for _ in range(6):
            self.deliver_order()
            self.deliver_report()
            self.finish_random_job()
            self.route_messages()

    def finish_random_job(self) -> None:
        node = self.nodes[self.random.choice(NODES)]
        working = [
            copy
            for copy, held in node.held.items()
            if held.job or held.condition is Condition.FREEING
        ]
        if working:
            self.finish_job(node, self.random.choice(working), self.random.random() < 0.15)

    def finish_job(self, node: NodeStub, copy: CopyId, fails: bool) -> None:
        held = node.held[copy]
        if held.condition is Condition.FREEING:
            del node.held[copy]
            self.queue_report(node, reports.Freed(copy))
            return
        held.job = False
        if fails:
            if held.store:
                del node.held[copy]
            self.queue_report(node, reports.CopyFailed(copy, Reason.FAILED))
            return
        if held.store:
            self.objects[copy] = held.manifest
            del node.held[copy]
            self.queue_report(node, reports.CopyDone(copy, held.manifest))
            return
        held.condition = Condition.VERIFIED
        if held.manifest:
            self.queue_report(node, reports.CopyDone(copy, held.manifest))
            return
        self.content_count += 1
        held.manifest = self.content_count.to_bytes(16, "big")
        self.queue_report(node, reports.Sealed(copy, held.manifest))

    def queue_report(self, node: NodeStub, fact: Any) -> None:
        for _ in range(self.random.choice((0, 1, 1, 1, 1, 1, 1, 2))):
            self.reports.append(reports.Report(node.name, node.incarnation, (fact,)))

    def lose_copy(self) -> None:
        node = self.nodes[self.random.choice(NODES)]
        copy = self.pick_or_none(
            copy for copy, held in node.held.items() if held.condition is Condition.VERIFIED
        )
        if copy is not None:
            del node.held[copy]
            self.queue_report(node, reports.CopyLost(copy, Reason.LOST))
        elif self.objects and self.random.random() < 0.1:
            del self.objects[self.random.choice(sorted(self.objects))]

    def deliver_report(self) -> None:
        if self.reports:
            report = self.reports.pop(self.pick_queue_index(self.reports))
            if not self.nodes[report.node].cut_off:
                self.harness.step(report)

    def send_heartbeats(self) -> None:
        for node in self.nodes.values():
            if not node.cut_off:
                self.send_heartbeat_or_register(node)

    def queue_random_inventory(self) -> None:
        node = self.nodes[self.random.choice(NODES)]
        if not node.cut_off:
            self.queue_inventory(node)

    def queue_inventory(self, node: NodeStub, unknown: tuple[CopyId, ...] = ()) -> None:
        self.harness.snapshots += 1
        entries = []
        for copy, held in sorted(node.held.items()):
            is_verified = held.condition is Condition.VERIFIED
            if is_verified and copy in unknown:
                entries.append(self.make_verified_inventory_entry(copy, held.manifest, Tier.DRAM))
            elif not held.store:
                entries.append(
                    InventoryEntry(
                        copy, held.condition, held.manifest if is_verified else b"", Tier.DRAM, 2
                    )
                )
        self.reports.append(
            reports.Inventory(
                node.name,
                node.incarnation,
                node.term,
                node.number,
                self.harness.snapshots,
                0,
                1,
                tuple(entries),
            )
        )
        for copy, held in sorted(node.held.items()):
            if held.condition is Condition.RESERVED and not held.job and not held.store:
                self.queue_report(node, reports.CopyFailed(copy, Reason.FAILED))

    def send_heartbeat_or_register(self, node: NodeStub, last: bool = False) -> None:
        if node.incarnation:
            address = Peer(f"node/{node.name}")
            self.harness.step(
                reports.Heartbeat(
                    node.name, node.incarnation, node.term, node.number, address=address, last=last
                )
            )
        elif not last:
            self.register(node)

    def register(self, node: NodeStub) -> None:
        self.harness.step(
            reports.Register(
                node.name, f"b{node.boot}", f"node/{node.name}", 8, (), (STORE,), 0, node.over
            )
        )

    def advance_clock(self) -> None:
        self.harness.tick(self.random.choice((0, 1, 50, 200, 400)))

    def partition_node(self) -> None:
        self.nodes[self.random.choice(NODES)].cut_off = True

    def reconnect_node(self) -> None:
        node = self.nodes[self.random.choice(NODES)]
        node.cut_off = False
        self.send_heartbeat_or_register(node)

    def reboot_node(self) -> None:
        node = self.nodes[self.random.choice(NODES)]
        if self.random.random() < 0.5 and not node.cut_off:
            self.send_heartbeat_or_register(node, last=True)
        node.boot += 1
        node.held.clear()
        node.cut_off = False
        node.number = node.incarnation = node.over = 0
        self.register(node)

    def restart_directory(self) -> None:
        self.harness.restart(self.random.choice((0, 100, 5_000)))

    def back_up(self) -> None:
        self.backup = self.harness.store.load()

    def restore(self) -> None:
        """Restore the directory from the last backup, or from nothing if there is no backup yet."""
        self.harness.restore(self.backup)
        self.sessions.append(self.harness.session)
        self.holds.clear()
        self.commands.clear()

    def settle(self) -> None:
        """Stop all faults, close all sessions, and assert that directory and nodes converge."""
        harness = self.harness
        for session in list(harness.state.sessions):
            harness.send_request(commands.CloseSession(CLIENT, "close", session))
        for name in NODES:
            self.nodes[name].cut_off = False
        session_to_keep = harness.open_session()
        for name in NODES:
            harness.execute(commands.Drain(name, False), session_to_keep)
        for _ in range(120):
            self.run_fault_free_round(session_to_keep)
            if (
                not harness.state.unsettled
                and not harness.state.timed
                and not self.find_copies_that_differ_from_records()
                and not self.has_pending_jobs()
            ):
                return
        raise AssertionError(
            f"no quiescence: differences {self.find_copies_that_differ_from_records()}, unsettled "
            f"{len(harness.state.unsettled)}, timed {harness.state.timed}"
        )

    def has_pending_jobs(self) -> bool:
        return any(
            held.job or held.condition is Condition.FREEING
            for node in self.nodes.values()
            for held in node.held.values()
        )

    def run_fault_free_round(self, session_to_keep: SessionId) -> None:
        harness = self.harness
        harness.tick(500)
        harness.send_request(commands.KeepAlive(CLIENT, "renew", session_to_keep))
        for node in self.nodes.values():
            self.send_heartbeat_or_register(node)
            self.route_messages()
            self.queue_inventory(node)
            for copy in list(node.held):
                if node.held[copy].job or node.held[copy].condition is Condition.FREEING:
                    self.finish_job(node, copy, False)
        while self.orders:
            self.deliver_order(0)
        while self.reports:
            harness.step(self.reports.pop(0))
            self.route_messages()

    def readable_groups(self) -> dict[GroupId, bytes]:
        """Return the manifest hash of each readable group whose recorded copy really exists."""
        state = self.harness.state
        present = {
            copy
            for node in self.nodes.values()
            for copy, held in node.held.items()
            if held.condition is Condition.VERIFIED
        }
        present.update(self.objects)
        return {
            name: group.manifest
            for name, group in state.groups.items()
            if group.state in READABLE
            and any(copy.id in present and is_readable(copy) for copy in state.copies[name])
        }

    def find_copies_that_differ_from_records(self) -> list[str]:
        """List the copies on which the directory's records disagree with the nodes or the store."""
        state = self.harness.state
        found = []
        for name, node in self.nodes.items():
            listed = set(state.copies_at.get(name, {}))
            found += [
                f"{name}: {copy}"
                for copy in sorted(
                    listed ^ {copy for copy, held in node.held.items() if not held.store}
                )
            ]
        found += [
            f"{STORE}: {copy}"
            for copy in sorted(set(state.copies_at.get(STORE, {})) ^ set(self.objects))
        ]
        return found
