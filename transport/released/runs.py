"""Receives the batches of writes that clients of releases 0.3 and 0.4 send on a direct socket.

A batch consists of a `WriteRun` header, followed by the raw bytes of the blocks. Blocks in a shared
memory region (`regions.py`) do not pass through the socket.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import cached_property
from typing import Final

from pinfold.core.errors import PeerError
from pinfold.core.ids import Peer
from pinfold.core.requests import Write
from pinfold.system.clock import monotonic_ms
from pinfold.transport.base import BadBytes, Destination, Limits, Oversize
from pinfold.transport.direct import Pipe
from pinfold.transport.envelope import REGIONS_MAX, Envelope, RunItem, WriteRun, check_block_sizes
from pinfold.transport.listener import Listener
from pinfold.transport.queues import InboundLink
from pinfold.transport.reactor import ConnectionKey
from pinfold.transport.released.regions import map_region

RUN_WRITES_MAX: Final = 128
STALL_MS = 2_000
"""A client that stalls mid-write for this long is disconnected if others are waiting for a
buffer.
"""
DELIVERY_DELAY_MS: Final = 50
"""How long a fully received write may be delayed while the rest of its batch arrives.

Writes that are delivered together need only one report to the directory and one commit.
"""


Sink = Callable[[Peer, Write, Sequence[int], int], Destination | None]
"""A callback that chooses the buffers for an incoming write, or returns None to make it wait.

Its arguments are the sender, the write, the block sizes and the milliseconds since the write's
batch began to arrive.
"""


def allocate_new_buffer_per_block(
    source: Peer, write: Write, sizes: Sequence[int], waited_ms: int
) -> Destination:
    """Allocate a new buffer for each block of a write. This is the default `Sink`."""
    views = [memoryview(bytearray(size)) for size in sizes]
    return Destination(views, tuple(views))


class WriteBatchReceiver:
    """Receives batches of writes (`WriteRun`) on the node's end of one direct socket.

    `memory` is any memfd of the node. `map_region` needs it to validate a client's shared memory.
    """

    def __init__(self, pipe: Pipe, source: Peer, limits: Limits, memory: int) -> None:
        self.pipe = pipe
        self.source = source
        self.items: deque[RunItem] = deque()
        self.is_paused = False
        """Whether reading is paused because the node has no buffer for the next write yet."""
        self.active_ms = 0
        """When bytes last arrived, or when the sender last had to wait for the node to find a
        buffer.
        """
        self._limits = limits
        self._memory = memory
        self._regions: dict[int, memoryview] = {}
        self._destination: Destination | None = None
        self._complete: list[Write] = []
        self._delivered_ms = self._started_ms = 0

    def begin_write_batch(self, run: WriteRun, now_ms: int) -> None:
        """Validate a `WriteRun` header and start receiving its writes.

        Raise `BadBytes` or `Oversize` for an invalid header, after which the socket is unusable.
        """
        if self.items:
            raise BadBytes("a run began before the previous one ended")
        if len(run.items) > RUN_WRITES_MAX or len(run.regions) > REGIONS_MAX:
            raise Oversize(
                f"a run is limited to {RUN_WRITES_MAX} writes and {REGIONS_MAX} shared regions"
            )
        self._regions = {
            number: self._regions.get(number) or self._map_next_shared_memory_region()
            for number in run.regions
        }
        for item in run.items:
            check_block_sizes(item, self._limits)
            for (number, offset), size in zip(item.shared, item.sizes, strict=False):
                if (
                    number not in self._regions
                    or not 0 <= offset <= len(self._regions[number]) - size
                ):
                    raise BadBytes("a block lies outside the client's shared memory")
        self.items.extend(run.items)
        self.active_ms = self._delivered_ms = self._started_ms = now_ms

    def _map_next_shared_memory_region(self) -> memoryview:
        if not self.pipe.descriptors:
            raise BadBytes("a shared region arrived without its descriptor")
        return map_region(self.pipe.descriptors.pop(0), self._memory)

    def receive(self, sink: Sink, now_ms: int) -> list[Write]:
        """Read the bytes that have arrived, and return the writes that are due for delivery."""
        while self.items and self._receive_payload(self.items[0], sink, now_ms):
            self._complete.append(self.items.popleft().write)
        if self.items and not self.is_paused and now_ms - self._delivered_ms < DELIVERY_DELAY_MS:
            return []
        complete = self._complete
        self._complete = []
        self._delivered_ms = now_ms
        return complete

    def _receive_payload(self, item: RunItem, sink: Sink, now_ms: int) -> bool:
        """Continue receiving one write's payload, and return whether it is complete."""
        if item.shared:
            locations = zip(item.shared, item.sizes, strict=True)
            item.write.data = tuple(
                [
                    self._regions[number][offset : offset + size]
                    for (number, offset), size in locations
                ]
            )
            return True
        destination = self._destination
        if destination is None:
            destination = self._destination = sink(
                self.source, item.write, item.sizes, now_ms - self._started_ms
            )
            self.is_paused = destination is None
            self.active_ms = now_ms
            if destination is None:
                return False
        if self.pipe.read_into(destination.views):
            self.active_ms = now_ms
        if destination.views:
            return False
        item.write.data = destination.data
        self._destination = None
        return True


class WriteRunListener(Listener):
    """A `Listener`, with the same arguments, that also receives batches of writes.

    `poll` returns their items as individual messages, so each is authorized and limited as usual.
    """

    sink: Sink | None = None

    @cached_property
    def _write_receivers_by_pipe(self) -> dict[Pipe, WriteBatchReceiver]:
        return {}

    @cached_property
    def _paused_pipes(self) -> dict[Pipe, InboundLink]:
        return {}

    def get_in_progress_write_token_by_client(self) -> dict[Peer, str]:
        """Return the token of the write that each client is currently sending."""
        return {
            receiver.source: receiver.items[0].write.token
            for receiver in self._write_receivers_by_pipe.values()
            if receiver.items
        }

    def _screen_message_and_identify_sender(
        self, connection: ConnectionKey, envelope: Envelope
    ) -> Peer | None:
        source = super()._screen_message_and_identify_sender(connection, envelope)
        if source is None or not isinstance(envelope.message, WriteRun):
            return source
        inbound = (
            self._inbound.find_by_routing_id(connection) if isinstance(connection, bytes) else None
        )
        if inbound is None or inbound.direct is None:
            raise BadBytes("a run of writes needs a direct socket")
        pipe = inbound.direct
        if pipe not in self._write_receivers_by_pipe:
            self._write_receivers_by_pipe[pipe] = WriteBatchReceiver(
                pipe, source, self.limits, self._memory
            )
        try:
            self._write_receivers_by_pipe[pipe].begin_write_batch(envelope.message, self._now_ms)
        except PeerError:
            self._detach_direct_socket(inbound, pipe)
            raise
        self.counters.bytes_received += sum(
            [sum(item.sizes) for item in envelope.message.items if not item.shared]
        )
        self._receive_write_batch(inbound, pipe)
        return None

    def _receive_write_batch(self, inbound: InboundLink, pipe: Pipe) -> None:
        receiver = self._write_receivers_by_pipe[pipe]
        self._inbox += [
            (receiver.source, write)
            for write in receiver.receive(
                self.sink or allocate_new_buffer_per_block, monotonic_ms()
            )
        ]
        pipe.is_raw = bool(receiver.items)
        if receiver.is_paused:
            self._paused_pipes[pipe] = inbound
        else:
            self._paused_pipes.pop(pipe, None)
        self._selector.set_paused(pipe.fd, receiver.is_paused)

    def _read_inbound_pipe(self, inbound: InboundLink, pipe: Pipe) -> None:
        if pipe.is_raw:
            self._receive_write_batch(inbound, pipe)
        super()._read_inbound_pipe(inbound, pipe)

    def _flush_outboxes(self) -> bool:
        for pipe, inbound in list(self._paused_pipes.items()):
            remaining = len(self._write_receivers_by_pipe[pipe].items)
            self._read_inbound_pipe(inbound, pipe)
            if (
                pipe in self._paused_pipes
                and len(self._write_receivers_by_pipe[pipe].items) != remaining
            ):
                # This sender has made progress, so move it to the end of the round-robin order.
                self._paused_pipes[pipe] = self._paused_pipes.pop(pipe)
        return super()._flush_outboxes()

    def _run_timers(self, now_ms: int) -> None:
        super()._run_timers(now_ms)
        for pipe, receiver in list(self._write_receivers_by_pipe.items()):
            if receiver.items:
                # Force another read of the socket. If the sender has stalled mid-batch, that read
                # delivers the writes that have already arrived completely.
                self._selector.recheck_socket_before_next_wait(pipe.fd)
                if now_ms - receiver.active_ms >= (
                    STALL_MS if self._paused_pipes else self.limits.assembly_ms
                ):
                    pipe.is_closed = True

    def _close_pipe(self, pipe: Pipe) -> None:
        self.counters.incomplete += pipe.is_raw
        self._write_receivers_by_pipe.pop(pipe, None)
        self._paused_pipes.pop(pipe, None)
        super()._close_pipe(pipe)

    def _close_inbound_connections(self) -> int:
        self.sink = None
        self._write_receivers_by_pipe.clear()
        return super()._close_inbound_connections()
