"""The cluster that runs a transcript: a directory, nodes, and a scripted network.

The directory and the nodes are the real state machines. There are no client state machines: the
script sends messages on behalf of named clients.
"""

from __future__ import annotations

from typing import Any

from attrs import define

from pinfold.backends.metadata.memory import MemoryStore
from pinfold.core import answers, commands, events, orders, reports, requests
from pinfold.core.directory import Directory
from pinfold.core.directory.invariants import check_all, check_state_never_regresses
from pinfold.core.directory.recovery import restoration
from pinfold.core.directory.state import RECORD_TYPES, DirectoryConfig, StoreSpec
from pinfold.core.effects import GROUPS, Instance, Ready
from pinfold.core.ids import CopyId, NodeName, Peer, Tier
from pinfold.core.node.state import TierRoom
from pinfold.transport.virtual_time import VirtualTime
from tests.support.node_harness import NodeHarness, make_config
from tests.support.transcript_format import TranscriptFormatter

DIRECTORY = Peer("directory/0")


@define
class Packet:
    """A message in flight, with its text in transcript notation."""

    source: str
    target: str
    message: Any
    text: str


class TranscriptNode(NodeHarness):
    """A node that keeps its blocks in a dictionary common to all nodes, to model a shared store."""

    def __init__(
        self,
        name: str,
        slots: int,
        stores: tuple[NodeName, ...],
        shared: dict[Any, bytes],
        objects: dict[CopyId, Any],
        boot: str,
    ) -> None:
        config = make_config(
            name=NodeName(name),
            address=Peer(f"node/{name}"),
            directories=(DIRECTORY,),
            stores=stores,
            tiers=(TierRoom(Tier.DRAM, slots),),
        )
        super().__init__(config, boot)
        self.name = name
        self.bytes = shared
        self.objects = objects
        self.stalled = False
        self.crashed = False

    def storage_keys(self, instance: Instance, blocks: int) -> list[tuple[Any, ...]]:
        keys = super().storage_keys(instance, blocks)
        return keys if instance.place else [(self.name, self.node.boot, *key) for key in keys]


class TranscriptCluster(VirtualTime):
    """The state machines and the network of a transcript.

    Invariants are checked after every step. Each step is printed to `lines`, unless `quiet` is set
    or the event is in `IDLE_EVENTS` and has no output.
    """

    def __init__(
        self, nodes: dict[str, int], stores: dict[str, int], config: dict[str, Any]
    ) -> None:
        specs = tuple(StoreSpec(NodeName(name), slots) for name, slots in stores.items())
        self.config = DirectoryConfig(stores=specs, **config)
        self.formatter = TranscriptFormatter()
        self.store = MemoryStore(RECORD_TYPES, store_id="story")
        self.blocks: dict[tuple[Any, ...], bytes] = {}
        self.objects: dict[CopyId, Any] = {}
        self.backup_tables: dict[str, dict[Any, Any]] = {}
        self.slots = nodes
        self.lines: list[str] = []
        self.quiet = True
        self.wire: list[Packet] = []
        self.delayed: list[Packet] = []
        self.filters: list[tuple[str, tuple[str, ...]]] = []
        self.partitioned: set[str] = set()
        self.alarms: dict[str, int | None] = {}
        self.directory: Directory | None = None
        self.inbox: list[Any] = []
        self.nodes: dict[str, TranscriptNode] = {}
        self.boots = dict.fromkeys(nodes, 0)
        self.start_directory()
        for name in nodes:
            self.boot_node(name)
        self.settle()
        self.quiet = False

    def start_directory(self) -> None:
        tables = self.store.load()
        state = Directory.load(tables) if tables.get("meta") else Directory.blank("story")
        self.directory = Directory(self.config, state)
        self.begin_term(self.directory, self.directory.start(self.now))

    def back_up(self) -> None:
        self.backup_tables = self.store.load()

    def restore(self) -> None:
        """Replace the metadata with the last backup, or with nothing if there is no backup."""
        state = (
            Directory.load(self.backup_tables) if self.backup_tables else Directory.blank("story")
        )
        self.store = MemoryStore(RECORD_TYPES, store_id="story")
        self.store.commit(
            [
                (table, *item)
                for table, records in self.backup_tables.items()
                for item in records.items()
            ]
        )
        self.directory = Directory(self.config, state)
        self.begin_term(
            self.directory,
            self.directory.restore(self.now, restoration.revision_upper_bound_for_time(1)),
        )

    def begin_term(self, directory: Directory, ready: Ready) -> None:
        self.store.fence(directory.state.meta.term)
        self.store.commit(ready.persist)
        self.alarms[DIRECTORY] = ready.alarm
        self.print_lines(f"directory: begins term {directory.state.meta.term}")
        for text in (self.formatter.format_write(*write) for write in ready.persist):
            if text:
                self.print_lines(f"  persist {text}")

    def crash_directory(self) -> None:
        self.directory = None
        self.alarms[DIRECTORY] = None
        self.store.reopen()

    def boot_node(self, name: str) -> None:
        self.boots[name] += 1
        stores = tuple(spec.name for spec in self.config.stores)
        self.nodes[name] = TranscriptNode(
            name, self.slots[name], stores, self.blocks, self.objects, f"{name}-{self.boots[name]}"
        )
        self.step_node(name, events.Tick())

    def crash_node(self, name: str) -> None:
        self.nodes[name].crashed = True
        self.alarms[f"node/{name}"] = None

    def step_directory(self, event: Any, source: str = "") -> None:
        directory = self.directory
        if directory is None:
            return
        before = directory.state.copy()
        ready = directory.step(event, self.now)
        self.store.commit(ready.persist)
        check_all(directory.state, self.config)
        check_state_never_regresses(before, directory.state)
        for table, _, record in ready.persist:
            if table == GROUPS and record is not None:
                self.formatter.register_copies(record)
        self.record_session_names(ready)
        self.alarms[DIRECTORY] = ready.alarm
        self.print_step("directory", source, event, ready)
        self.route_outputs(DIRECTORY, ready)

    def record_session_names(self, ready: Ready) -> None:
        for reply in ready.reply:
            answer = getattr(reply.message, "answer", None)
            if isinstance(answer, answers.SessionOpened):
                self.formatter.sessions.setdefault(
                    answer.session, reply.target.removeprefix("client/")
                )

    def step_node(self, name: str, event: Any, source: str = "") -> None:
        node = self.nodes[name]
        if node.crashed:
            return
        node.now = self.now
        ready = node.step(event)
        self.alarms[f"node/{name}"] = ready.alarm
        self.print_step(name, source, event, ready)
        self.route_outputs(f"node/{name}", ready)

    def print_step(self, machine: str, source: str, event: Any, ready: Ready) -> None:
        """Print a step: the event, then its outputs in execution order."""
        shown: list[str] = []
        for table, key, record in ready.persist:
            text = self.formatter.format_write(table, key, record)
            shown += [f"  persist {text}"] if text else []
        for send in ready.send:
            if not isinstance(
                send.message, reports.Heartbeat | reports.Inventory | orders.HeartbeatSeen
            ):
                shown.append(
                    f"  send {short_peer_name(send.target)}: "
                    f"{self.formatter.format_message(send.message)}"
                )
        shown += [
            f"  work {self.formatter.format_message(operation)}" for operation in ready.transfer
        ]
        for reply in ready.reply:
            shown.append(
                f"  reply {short_peer_name(reply.target)}: "
                f"{self.formatter.format_message(reply.message)}"
            )
        if shown or not isinstance(event, IDLE_EVENTS):
            self.print_lines(f"{machine}: {self.format_event(source, event)}", *shown)

    def format_event(self, source: str, event: Any) -> str:
        text = self.formatter.format_message(event)
        return (
            f"{short_peer_name(source)} {text}"
            if source and not isinstance(event, commands.Command)
            else text
        )

    def print_lines(self, *lines: str) -> None:
        if not self.quiet:
            self.lines += lines

    def route_outputs(self, source: str, ready: Ready) -> None:
        for sent in (*ready.send, *ready.reply):
            self.send_message(source, sent.target, sent.message)

    def send_message(self, source: str, target: str, message: Any) -> Packet | None:
        """Put a message in flight, unless a partition or filter intercepts it.

        Return its packet, or None if it was intercepted or is addressed to a client.
        """
        text = (
            f"{short_peer_name(source)} {short_peer_name(target)} "
            f"{self.formatter.format_message(message)}"
        )
        if target.startswith("client/"):
            self.inbox.append(message)
            return None
        if self.is_partitioned(source) or self.is_partitioned(target):
            return None
        packet = Packet(source, target, message, text)
        verdict = next(
            (verb for verb, words in self.filters if all(word in text.split() for word in words)),
            "",
        )
        if verdict == "keep":
            self.delayed.append(packet)
            self.print_lines(f"  (kept: {text})")
        elif verdict == "lose":
            self.print_lines(f"  (lost: {text})")
        elif verdict == "twice":
            self.wire += [packet, packet]
        else:
            self.wire.append(packet)
            return packet
        return None

    def is_partitioned(self, peer: str) -> bool:
        return short_peer_name(peer) in self.partitioned

    def deliver(self, packet: Packet) -> None:
        self.wire.remove(packet)
        if self.is_partitioned(packet.source) or self.is_partitioned(packet.target):
            return
        if packet.target == DIRECTORY:
            self.step_directory(packet.message, packet.source)
        else:
            name = short_peer_name(packet.target)
            if name in self.nodes:
                self.step_node(name, packet.message, packet.source)

    def complete_next_operation(self) -> bool:
        for name, node in self.nodes.items():
            if node.operations and not node.stalled and not node.crashed:
                self.complete_operation(name, next(iter(node.operations.values())))
                return True
        return False

    def complete_operation(self, name: str, operation: Any, event: Any = None) -> None:
        node = self.nodes[name]
        del node.operations[operation.job]
        self.step_node(name, node.perform_io(operation) if event is None else event)

    def fire_due_alarms(self) -> bool:
        for peer, alarm in list(self.alarms.items()):
            if alarm is not None and alarm <= self.now:
                self.tick(peer)
                next_alarm = self.alarms.get(peer)
                if self.wire or next_alarm is None or next_alarm > self.now:
                    return True
        return False

    def tick(self, peer: str) -> None:
        if peer == DIRECTORY:
            self.step_directory(events.Tick())
        else:
            self.step_node(short_peer_name(peer), events.Tick())

    def _run_due_events(self) -> bool:
        """Run one event, preferring a message, then a storage operation, then a due alarm."""
        self.steps += 1
        if self.wire:
            self.deliver(self.wire[0])
            return True
        return self.complete_next_operation() or self.fire_due_alarms()

    def _iter_scheduled_times(self) -> list[int]:
        return [alarm for alarm in self.alarms.values() if alarm is not None]


IDLE_EVENTS = (
    events.Tick,
    events.BlocksLoaded,
    reports.Heartbeat,
    reports.Inventory,
    orders.HeartbeatSeen,
    requests.Blocks,
    commands.KeepAlive,
)
"""Events that are printed only if they produce output."""


def short_peer_name(peer: str) -> str:
    return "directory" if peer == DIRECTORY else peer.partition("/")[2] or peer


def find_copy_by_name(formatter: TranscriptFormatter, text: str) -> CopyId:
    """Return the ID of the copy that the transcript calls `text`."""
    return next(copy for copy, name in formatter.copies.items() if name == text)
