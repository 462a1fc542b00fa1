"""Production connections to a cluster on virtual time. A blocking call runs the cluster."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from functools import partial
from itertools import permutations
from typing import Any, Final

from pinfold.backends.tiers.executor import InlineExecutor
from pinfold.backends.tiers.memory_tier import MemoryTier
from pinfold.client.connecting import build_client_config
from pinfold.client.connection import Connection
from pinfold.client.loop import LoopRunner
from pinfold.core.client.state import ClientConfig, audit_client_state
from pinfold.core.directory.state import DirectoryConfig, StoreSpec
from pinfold.core.errors import InvariantViolation
from pinfold.core.evolve import evolve
from pinfold.core.ids import NodeName, Peer, Tier
from pinfold.core.node import Node
from pinfold.embedded import DIRECTORY, EmbeddedCluster, EmbeddedConfig, Member
from pinfold.loops.client.future import CallFuture
from pinfold.loops.node.health import COMPLETION_TYPES
from pinfold.loops.node.write_monitor import WriteMonitor
from pinfold.transport.inproc import NO_FAULTS, Faults
from pinfold.verify.reference.view import require
from pinfold.verify.simulator.calls.callers import CLIENTS
from pinfold.verify.simulator.calls.model import Fault
from pinfold.verify.simulator.calls.prompts import NODES, STORE
from pinfold.verify.simulator.config import Rng
from pinfold.verify.simulator.faulty_io import Clock, FaultCounts, SimTier
from pinfold.verify.simulator.process import SimProcess
from pinfold.verify.simulator.streams import JOBS_PER_FAULT, SimStreams
from pinfold.verify.simulator.trace import Trace

SLOTS: Final = 4_096
RECOVERY_MS: Final = 25_000
"""Longer than a client's timeout and lease together, and than the wait before a repair."""
CALL_MS_MAX: Final = 120_000
NODE_ADDRESSES: Final = tuple(f"node/{name}" for name in NODES)
SLOW: Final = Faults(duplicate=0.1, reorder=0.2, reorder_ms=10, delay_ms=(0, 5))
LOSSY: Final = Faults(loss=0.2, duplicate=0.1, reorder=0.2, reorder_ms=300, delay_ms=(0, 5))
JOBS_PER_FAULT_WHILE_HANGING: Final = 3


class _ClientProcess(SimProcess):
    sim_streams: SimStreams | None = None

    @property
    def next_run_ms(self) -> int | None:
        if self.sim_streams is not None and self.sim_streams.is_due:
            return self._now()
        return super().next_run_ms

    def send(self, target: str, message: Any) -> None:
        if getattr(message, "data", ()):  # a transport has copied the bytes when `send` returns
            message = evolve(message, data=tuple(map(bytes, message.data)))
        self.port.send(target, message)


class _VirtualLoop(LoopRunner):
    """A connection's loop without a thread. Its calls have ended when they are submitted."""

    def __init__(self, config: ClientConfig, cluster: VirtualCluster, process: SimProcess) -> None:
        super().__init__(config, process.now_ms)
        self._cluster = cluster
        self.attach_wire(process)
        self.detect_broken_links(warn=lambda *_: None)

    def submit_all(self, *arguments: Any, **options: Any) -> list[CallFuture]:
        futures = super().submit_all(*arguments, **options)
        self._cluster.run_calls(futures)
        return futures

    def reply(self, target: Any, message: Any) -> None:
        future = self._futures.get(target)
        if future is not None and future in self._cluster.late_cancels:
            future.cancel()
        super().reply(target, message)

    def close(self, *, end_session: bool, timeout_ms: int) -> None:
        self.stop(end_session=end_session, timeout_ms=timeout_ms)
        self._cluster.settle()


class VirtualCluster(EmbeddedCluster):
    """A `Deployment` in which messages and storage take no time, unless a fault delays them.

    `trace`, unless it is None, records each delivered message.
    """

    STEPS_MAX = 20_000
    is_virtual = True

    def __init__(self, rng: Rng, trace: Trace | None = None) -> None:
        self.counts = FaultCounts()
        self._trace = trace
        self._stream_rng: Rng | None = None
        """None while clients have no streams."""
        self._are_streams_hanging = False
        self._clients: dict[str, _ClientProcess] = {}
        self._addresses: dict[str, str] = {}
        self._connections = 0
        self._collected: list[CallFuture] | None = None
        """The calls that must not run yet. None while a new call blocks."""
        self._interrupts: list[tuple[int, Callable[[], object]]] = []
        self.late_cancels: list[Future[Any]] = []
        """The calls whose callers cancel them just as their results arrive."""
        self._deliveries = 0
        self._damaged_link = ("", "")
        self.disks: dict[str, SimTier] = {}
        self._write_monitors: dict[str, WriteMonitor] = {}
        super().__init__(self._draw_config(rng))
        self.settle()

    def _draw_config(self, rng: Rng) -> EmbeddedConfig:
        directory = DirectoryConfig((StoreSpec(NodeName(STORE), SLOTS),), eviction="ttl")
        return EmbeddedConfig(
            NODES,
            tuple((tier, SLOTS) for tier in (Tier.HBM, Tier.DRAM, Tier.SSD)),
            group_slots=rng.mostly(64, 9),
            directory=directory,
            seed=rng.random_below(2**32),
            heartbeat_ms=directory.node_lease_ms // 3,
            inventory_ms=RECOVERY_MS,
            with_bytes=True,
            checks=False,
        )

    def _make_storage_executor(self, name: str) -> InlineExecutor:
        self.disks[name] = SimTier(self.counts, {})
        tiers = {Tier.HBM: MemoryTier(), Tier.DRAM: MemoryTier(), Tier.SSD: self.disks[name]}
        self._tiers_of = lambda _: tiers
        self._write_monitors.pop(f"node/{name}", None)
        return super()._make_storage_executor(name)

    def _step_state_machine(self, member: Member, event: Any) -> None:
        """Step a state machine. A node's writes are monitored as in its production loop."""
        if not isinstance(member.machine, Node) or member.bytework is None:
            super()._step_state_machine(member, event)
            return
        monitor = self._write_monitors.get(member.port.name)
        if monitor is None:
            monitor = WriteMonitor(member.machine, member.bytework)
            self._write_monitors[member.port.name] = monitor
        if type(event) not in COMPLETION_TYPES or not monitor.consume_probe_result(event):
            self.count_step()
            ready = member.driver.handle(event, self.now)
            monitor.observe_state_machine_step(event, ready, self.now)
            member.driver.flush()
        if change := monitor.find_change():
            self._step_state_machine(member, change)

    def connect(self, name: str, **settings: Any) -> Connection:
        self._connections += 1
        address = self._addresses[name] = f"client/{name}{self._connections}"
        settings |= {"seed": self._connections, "host": name}
        config = build_client_config(DIRECTORY, address, address, settings)
        clock = Clock(0, 0, 1_000)
        process = _ClientProcess(address, self.wire.port(address), clock, lambda: self.now)
        process.loop = _VirtualLoop(config, self, process)
        self._clients[address] = process
        self._update_streams()
        cache = Connection(process.loop)
        cache._finalizer.detach()  # the garbage collector must not run the cluster
        return cache

    def use_streams(self, rng: Rng) -> None:
        """Give present and future clients streams, which are sometimes reset."""
        self._stream_rng = rng
        self._update_streams()

    def hang_streams(self) -> None:
        """Until `recover`, make streams fail more often, and half of those silently."""
        self._are_streams_hanging = True
        self._update_streams()

    def _update_streams(self) -> None:
        if self._stream_rng is None:
            return
        is_hanging = self._are_streams_hanging
        for process in self._clients.values():
            streams = process.sim_streams
            if streams is None:
                streams = SimStreams(process, self._stream_rng, self.counts.increment)
                process.sim_streams = streams
                process.loop.use_streams(streams, streams, warn=lambda _: None)
            # A reset costs no time, so the model needs no fault to excuse it.
            streams.may_hang = is_hanging
            streams.jobs_per_fault = JOBS_PER_FAULT_WHILE_HANGING if is_hanging else JOBS_PER_FAULT

    @contextmanager
    def together(self) -> Iterator[None]:
        collected = self._collected = list[CallFuture]()
        yield
        self._collected = None
        self.run_calls(collected)

    def run_calls(self, futures: Sequence[CallFuture]) -> None:
        """Run until the calls have ended. Their background work overlaps the next calls."""
        if self._collected is not None:
            self._collected += futures
            return
        limit_ms = self.now + CALL_MS_MAX
        self._steps_at_settle = self.steps
        for future in futures:
            while not future.done():
                self.run_next_event(limit_ms)

    def run_next_event(self, limit_ms: int, *, may_wait: bool = True) -> None:
        """Run what is due, or else let time pass until the next timer."""
        if not self._run_due_events() and may_wait:
            self.now = self.next_ms() or limit_ms
            self._steps_at_settle = self.steps
            require(self.now < limit_ms, "CALL-4", "a call never ends")

    @contextmanager
    def blocking_calls(self, are_blocking: bool) -> Iterator[None]:
        """Decide whether a call runs the cluster, or leaves that to `run_next_event`."""
        outer = self._collected
        self._collected = None if are_blocking else []
        try:
            yield
        finally:
            self._collected = outer

    def _run_due_events(self) -> bool:
        """Run the clients that are due, or deliver one message, or else run the servers."""
        self.wire.now_ms = self.now
        for process in self._clients.values():
            due_ms = process.next_run_ms
            if due_ms is not None and due_ms <= self.now:
                self._run_client(process)
                return True
        return self._deliver_message() or super()._run_due_events() or self._deliver_message()

    def _run_client(self, process: SimProcess) -> None:
        self.count_step()
        self._collected = []  # the loop's own calls, such as releases, do not block it
        if process.loop.run_once() is not None:
            self._remove_client(process.address)
        self._collected = None

    def _deliver_message(self) -> bool:
        delivery = self.wire.deliver_next(self.now)
        if delivery is None:
            return False
        message = delivery.message
        blocks: Sequence[bytes] = getattr(message, "data", ())
        if blocks and (delivery.source, delivery.target) == self._damaged_link:
            *intact, last = blocks
            message = evolve(message, data=(*intact, bytes(len(last))))
        if self._trace is not None:
            self._trace.record_message(self.now, delivery.target, message)
        if delivery.target in self._clients:
            self._clients[delivery.target].inbox.append((delivery.source, message))
        else:
            self._deliver_to_server(delivery.source, delivery.target, message)
        self._deliveries += 1
        for due, action in self._interrupts:
            if due == self._deliveries:
                action()
        return True

    def _deliver_to_server(self, source: Peer, target: str, message: Any) -> None:
        self._step_state_machine(self.members[target], message)

    def _iter_scheduled_times(self) -> Iterator[int]:
        yield from super()._iter_scheduled_times()
        yield from filter(None, [process.next_run_ms for process in self._clients.values()])

    def cancel(self, rng: Rng, future: Future[Any]) -> None:
        if rng.one_in(3):
            self.late_cancels.append(future)
        else:
            self._interrupt(rng, future.cancel)

    def crash(self, cache: Connection) -> None:
        self._remove_client(cache.config.client)
        cache.close()  # which stops its copy threads, and can send nothing

    def _remove_client(self, address: str) -> None:
        self._clients.pop(address).loop.shut_down()
        self.wire.remove(address)

    def _interrupt(self, rng: Rng, action: Callable[[], object]) -> None:
        """Run an action at some point of the next calls, or of their background work."""
        if messages := rng.pick((0, rng.random_below(10), rng.random_below(40))):
            self._interrupts.append((self._deliveries + messages, action))
        else:
            action()

    def inject_fault(self, rng: Rng, may_lose_data: bool) -> Fault:
        clients = [self._addresses[name] for name in CLIENTS]
        client = rng.pick(clients)
        fullest = max(NODES, key=lambda name: len(self.node(name).state.copies))
        name = rng.pick((fullest, rng.pick(NODES)))
        node = f"node/{name}"
        faults: list[tuple[Fault, Callable[[], object]]] = [
            (Fault.DELAY, partial(self.wire.set_all_faults, SLOW)),
            (Fault.DELAY, partial(self.wire.set_all_faults, SLOW)),
            (Fault.ERRORS, self._restart_directory),
            (Fault.ERRORS, partial(self._cut_off, NODE_ADDRESSES, NODE_ADDRESSES)),
            (Fault.ERRORS, partial(self._damage_bytes, node, client)),
            (Fault.CUT, partial(self._cut_off, [node], clients)),
            (Fault.CUT, partial(self._cut_off, [node], [*clients, *NODE_ADDRESSES])),
            (Fault.CUT, partial(self._cut_off, [node], [*clients, *NODE_ADDRESSES])),
            (Fault.CUT, partial(self._lose_messages, [*clients, *NODE_ADDRESSES])),
            (Fault.EXPIRY, partial(self._lose_messages, [*clients, DIRECTORY])),
            (Fault.EXPIRY, partial(self._cut_off, [client], [DIRECTORY])),
            (Fault.READ_ONLY, partial(self._set_read_only, rng.pick((NODES, [name])), True)),
        ]
        if may_lose_data:
            faults.append((Fault.NODE_LOSS, partial(self.restart_node, name)))
        fault, begin = rng.pick(faults)
        self.counts.increment(f"{fault.name.lower()} faults".replace("_", " "))
        self._interrupt(rng, begin)
        return fault

    def _set_read_only(self, names: Sequence[str], is_read_only: bool) -> None:
        for name in names:
            self.disks[name].is_read_only = is_read_only

    def _restart_directory(self) -> None:
        self.crash_directory()
        self.start_directory()

    def _damage_bytes(self, source: str, target: str) -> None:
        self._damaged_link = (source, target)

    def _cut_off(self, peers: Sequence[str], others: Sequence[str]) -> None:
        for peer in peers:
            for other in others:
                self.wire.partition_peers(peer, other)

    def _lose_messages(self, peers: Sequence[str]) -> None:
        for source, target in permutations(peers, 2):
            self.wire.set_faults(source, target, LOSSY)

    def recover(self, rng: Rng) -> None:
        self.advance(rng.pick((0, RECOVERY_MS // 2)))  # the faults may outlast background work
        self._interrupts.clear()
        self._damage_bytes("", "")
        self._set_read_only(NODES, False)
        self._are_streams_hanging = False
        self._update_streams()
        self.wire.heal_all_partitions()
        self.wire.set_all_faults(NO_FAULTS)
        self.advance(RECOVERY_MS)

    def wait_until_passes(self, check: Callable[[], None]) -> None:
        self.settle()
        for wait_ms in (1_000, 2 * RECOVERY_MS):
            with suppress(InvariantViolation):
                check()
                return
            self.advance(wait_ms)
        check()

    def check(self) -> None:
        super().check()
        for process in self._clients.values():
            problems = audit_client_state(process.machine.state, process.machine.config)
            require(not problems, "ANSWER-1", f"{process.address}: {problems}")
