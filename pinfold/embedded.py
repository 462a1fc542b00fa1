"""A deterministic in-process cluster on virtual time, running the production state machines."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from attrs import define, field

from pinfold.backends.metadata.memory import MemoryStore
from pinfold.backends.tiers.executor import InlineExecutor
from pinfold.backends.tiers.memory_tier import MemoryTier, PhantomTier
from pinfold.core.audit import Finding, audit_cluster
from pinfold.core.client import Client, calls
from pinfold.core.client.state import ClientConfig
from pinfold.core.directory import Directory, invariants
from pinfold.core.directory.state import DURABLE, RECORD_TYPES, DirectoryConfig, DirectoryState
from pinfold.core.driver import Driver
from pinfold.core.effects import META
from pinfold.core.errors import InvariantViolation, WorldError
from pinfold.core.events import Tick
from pinfold.core.ids import NodeName, Peer, Tier
from pinfold.core.node import Node
from pinfold.core.node.invariants import check_node
from pinfold.core.node.state import NodeConfig, TierRoom
from pinfold.transport.inproc import NO_FAULTS, Faults, InprocWire, Port
from pinfold.transport.virtual_time import VirtualTime

DIRECTORY = Peer("directory/0")


@define(frozen=True)
class EmbeddedConfig:
    """Cluster configuration. `tiers` lists every node's `(tier, slots)`, fastest first.

    `group_slots` is that of `NodeConfig`: pass 0 for groups above 32 KiB.
    """

    nodes: tuple[str, ...] = ("n1",)
    tiers: tuple[tuple[Tier, int], ...] = ((Tier.DRAM, 1_024),)
    group_slots: int = 8
    directory: DirectoryConfig = DirectoryConfig()
    seed: int = 0
    faults: Faults = NO_FAULTS
    through_codec: bool = False
    heartbeat_ms: int = 500
    inventory_ms: int = 2_000
    with_bytes: bool = False
    checks: bool = True


@define
class Member:
    """One state machine with its driver and transport port."""

    driver: Driver
    port: Port
    machine: Any
    bytework: InlineExecutor | None = None
    replies: list[tuple[Any, Any]] = field(factory=list)


class _Replies(list[tuple[Any, Any]]):
    """A client state machine's replies to its caller."""

    def reply(self, target: str, message: Any) -> None:
        self.append((target, message))


class EmbeddedCluster(VirtualTime):
    """An in-process cluster of one directory, its nodes and any number of clients.

    `tiers_of(node name)` supplies a node's tiers and `stores` the shared stores. By default no data
    is stored.

    ```python
    from pinfold import ClientConfig
    from pinfold.core.client.calls import Ask
    from pinfold.core.commands import Status
    from pinfold.embedded import DIRECTORY, EmbeddedCluster, EmbeddedConfig

    cluster = EmbeddedCluster(EmbeddedConfig(nodes=("n1", "n2")))
    cluster.add_client(ClientConfig("client/a", (DIRECTORY,), boot="a"))
    cluster.restart_node("n1")
    cluster.advance(5_000)
    assert len(cluster.call("client/a", Ask(Status("", ""))).value.nodes) == 2
    cluster.check()  # every invariant
    ```

    The same seed and calls give identical results.
    """

    def __init__(
        self,
        config: EmbeddedConfig,
        *,
        store: MemoryStore | None = None,
        tiers_of: Callable[[str], Mapping[Tier, Any]] | None = None,
        stores: Mapping[NodeName, Any] | None = None,
    ) -> None:
        self.config = config
        self.wire = InprocWire(
            seed=config.seed, faults=config.faults, through_codec=config.through_codec
        )
        self.store = (
            store
            if store is not None
            else MemoryStore(RECORD_TYPES, store_id="embedded", check=config.checks)
        )
        self.members: dict[str, Member] = {}
        self.boots: dict[str, int] = {}
        self._tiers_of = tiers_of
        self._shared_stores = dict(stores) if stores is not None else None
        self.start_directory()
        for name in config.nodes:
            self.start_node(name)

    def start_directory(self) -> None:
        """Start the directory from its metadata store, in a new term."""
        tables = self.store.load()
        state = (
            Directory.load(tables)
            if tables.get(META)
            else Directory.blank(self.store.identity.store_id)
        )
        directory = Directory(self.config.directory, state)
        port = self.wire.port(DIRECTORY)
        member = Member(Driver(directory, store=self.store, wire=port), port, directory)
        self.members[DIRECTORY] = member
        member.driver.hold(directory.start(self.now, self.store.term))
        self.store.fence(directory.state.meta.term)
        member.driver.flush()

    def crash_directory(self) -> None:
        """Discard the directory's memory. The metadata store keeps what was committed."""
        self.wire.remove(DIRECTORY)
        del self.members[DIRECTORY]
        if hasattr(self.store, "reopen"):  # any other store keeps its handle
            self.store.reopen()

    def start_node(self, name: str) -> None:
        """Start a node with empty volatile tiers."""
        boot = self.boots[name] = self.boots.get(name, 0) + 1
        node = Node(self.node_config(name), f"{name}-{boot}")
        bytework = self._make_storage_executor(name)
        port = self.wire.port(f"node/{name}")
        self.members[f"node/{name}"] = member = Member(
            Driver(node, wire=port, bytework=bytework), port, node, bytework
        )
        self._step_state_machine(member, Tick())

    def node_config(self, name: str) -> NodeConfig:
        """Return the configuration with which a node starts. Override this for nodes that
        differ.
        """
        tiers = tuple(TierRoom(tier, slots) for tier, slots in self.config.tiers)
        stores = tuple(spec.name for spec in self.config.directory.stores)
        return NodeConfig(
            NodeName(name),
            Peer(f"node/{name}"),
            (DIRECTORY,),
            tiers,
            stores,
            group_slots=self.config.group_slots,
            heartbeat_ms=self.config.heartbeat_ms,
            inventory_ms=self.config.inventory_ms,
        )

    def _make_storage_executor(self, name: str) -> InlineExecutor:
        """Build a node's storage I/O executor, and the shared stores on first use."""
        make_tier = MemoryTier if self.config.with_bytes else PhantomTier
        if self._shared_stores is None:
            self._shared_stores = {spec.name: make_tier() for spec in self.config.directory.stores}
        if self._tiers_of is not None:
            return InlineExecutor(self._tiers_of(name), self._shared_stores)
        tiers = {tier: make_tier() for tier, _ in self.config.tiers}
        return InlineExecutor(tiers, self._shared_stores)

    def crash_node(self, name: str) -> None:
        self.wire.remove(f"node/{name}")
        del self.members[f"node/{name}"]

    def restart_node(self, name: str) -> None:
        if f"node/{name}" in self.members:
            self.crash_node(name)
        self.start_node(name)

    def add_client(self, config: ClientConfig) -> None:
        client = Client(config)
        port = self.wire.port(config.client)
        replies = _Replies()
        driver = Driver(client, wire=port, replies=replies)
        self.members[config.client] = Member(driver, port, client, replies=replies)

    def remove_client(self, client: str) -> None:
        """Crash a client. Its holds are released when its lease expires."""
        self.wire.remove(client)
        del self.members[client]

    def _run_due_events(self) -> bool:
        busy = False
        while (delivery := self.wire.deliver_next(self.now)) is not None:
            busy = True
            member = self.members.get(delivery.target)
            if member is not None:
                self._step_state_machine(member, delivery.message)
        for member in list(self.members.values()):
            if member.bytework is not None:
                for completion in member.bytework.poll():
                    busy = True
                    self._step_state_machine(member, completion)
            for unreachable in member.port.unreachable():
                if member.port.name != DIRECTORY:
                    self._step_state_machine(member, unreachable)
            alarm = member.driver.alarm
            if alarm is not None and alarm <= self.now:
                busy |= self._deliver_timer_tick(member)
        return busy

    def _deliver_timer_tick(self, member: Member) -> bool:
        """Deliver a `Tick` to a state machine whose timer is due. Return whether it made
        progress.
        """
        self._step_state_machine(member, Tick())
        alarm = member.driver.alarm
        return (
            alarm is None
            or alarm > self.now
            or member.driver.holding > 0
            or self.wire.in_flight > 0
        )

    def _step_state_machine(self, member: Member, event: Any) -> None:
        self.count_step()
        member.driver.handle(event, self.now)
        member.driver.flush()
        if self.config.checks and isinstance(member.machine, Node):
            check_node(member.machine.state, member.machine.config)

    def _iter_scheduled_times(self) -> Iterator[int]:
        if self.wire.next_arrival_ms is not None:
            yield self.wire.next_arrival_ms
        for member in self.members.values():
            if member.driver.alarm is not None:
                yield member.driver.alarm

    def tell(self, client: str, event: Any) -> None:
        """Deliver an event (`Call`, `CancelCall`) to a client."""
        self._step_state_machine(self.members[client], event)

    def call(self, client: str, op: Any, timeout_ms: int = 10_000) -> calls.Done | calls.Failed:
        """Run one call to completion, advancing virtual time only as needed."""
        return self.call_all(client, [op], timeout_ms)[0]

    def call_all(
        self, client: str, ops: Sequence[Any], timeout_ms: int = 10_000
    ) -> list[calls.Done | calls.Failed]:
        """Start several calls together, and return their results in order."""
        member = self.members[client]
        call_id = self.steps
        batch = [
            calls.Call(f"{call_id}.{at}" if at else call_id, op, timeout_ms)
            for at, op in enumerate(ops)
        ]
        self._step_state_machine(member, batch[0] if len(batch) == 1 else calls.Calls(tuple(batch)))
        while True:
            self.settle()
            replies = dict(member.replies)
            if all(each.call in replies for each in batch):
                results = [replies.pop(each.call) for each in batch]
                member.replies[:] = [each for each in member.replies if each[0] in replies]
                return results
            next_ms = self.next_ms()
            if next_ms is None:
                raise WorldError(
                    f"deadlock: call {call_id} has no response and no events are pending"
                )
            self.now = next_ms

    @property
    def directory(self) -> Directory:
        machine = self.members[DIRECTORY].machine
        assert isinstance(machine, Directory)
        return machine

    @property
    def state(self) -> DirectoryState:
        return self.directory.state

    def node(self, name: str) -> Node:
        machine = self.members[f"node/{name}"].machine
        assert isinstance(machine, Node)
        return machine

    def check(self) -> None:
        """Check all invariants, and that the metadata store matches the directory's state
        (DUR-1).
        """
        invariants.check_all(self.state, self.config.directory)
        for member in self.members.values():
            if isinstance(member.machine, Node):
                check_node(member.machine.state, member.machine.config)
        reloaded = Directory.load(self.store.load())
        for table in DURABLE:
            if getattr(reloaded, table) != getattr(self.state, table):
                raise InvariantViolation(
                    "DUR-1", f"{table} in the store differ from those in memory"
                )

    def findings(self) -> list[Finding]:
        """Return inconsistencies between the directory and the nodes. Empty at quiescence."""
        nodes = {
            NodeName(member.machine.config.name): member.machine.inventory()
            for member in self.members.values()
            if isinstance(member.machine, Node)
        }
        return audit_cluster(self.state, nodes, self.config.directory)
