"""Receives the batches of writes that clients of releases 0.3 and 0.4 send on a direct socket.

A batch consists of a `WriteRun` header, followed by the raw bytes of the blocks. Blocks in a shared
memory region (`regions.py`) do not pass through the socket.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

from attrs import define

from pinfold.core.ids import Peer
from pinfold.core.requests import Payload, Write
from pinfold.transport.base import BadBytes, Limits, Oversize
from pinfold.transport.direct import Pipe
from pinfold.transport.envelope import RunItem, WriteRun
from pinfold.transport.regions import (
    REGIONS_MAX,
    map_region,
)

RUN_WRITES_MAX: Final = 128
DELIVERY_DELAY_MS: Final = 50
"""How long a fully received write may be delayed while the rest of its batch arrives.

Writes that are delivered together need only one report to the directory and one commit.
"""


@define(eq=False)
class Destination:
    """The `views` that receive the bytes of one write, and its payload `data`."""

    views: list[memoryview]
    data: Payload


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


def check_block_sizes(item: RunItem, limits: Limits) -> None:
    if not item.sizes or min(item.sizes) < 0 or len(item.shared) not in (0, len(item.sizes)):
        raise BadBytes("a write has invalid block sizes")
    if sum(item.sizes) > limits.frame_bytes_max or len(item.sizes) > limits.blocks_max:
        raise Oversize(f"a write of {sum(item.sizes)} bytes exceeds frame_bytes_max or blocks_max")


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
