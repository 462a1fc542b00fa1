"""Sends and receives batches of writes on a direct socket.

A batch consists of a `WriteRun` header, followed by the raw bytes of the blocks. The bytes are sent
from the caller's buffers and received where the node chooses, normally in the reserved DRAM slots.
Blocks in a shared memory region (`regions.py`) do not pass through the socket at all.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from typing import Final

from attrs import define

from pinfold.core.ids import Peer
from pinfold.core.requests import Payload, Write
from pinfold.loans import Loan
from pinfold.transport.base import MIB, BadBytes, Limits, Oversize
from pinfold.transport.codec import Block
from pinfold.transport.direct import Pipe
from pinfold.transport.envelope import RunItem, WriteRun
from pinfold.transport.movers import MOVER_BYTES_MIN
from pinfold.transport.polled import monotonic_ms
from pinfold.transport.regions import (
    LIVE_REGIONS,
    REGIONS_MAX,
    SharedRegion,
    find_shared_memory_region_of_buffer,
    map_region,
)

RUN_WRITES_MAX: Final = 128
DELIVERY_DELAY_MS: Final = 50
"""How long a fully received write may be delayed while the rest of its batch arrives.

Writes that are delivered together need only one report to the directory and one commit.
"""

_DISCARD: Final = memoryview(bytearray(MIB // 4))


@define(eq=False)
class Destination:
    """The buffers that receive the bytes of one write.

    `views` are filled in order, and `data` becomes the write's payload. The event loop calls
    `is_valid` before it reads the socket or starts a mover. Once that is false or `loan` is
    recalled, the remaining bytes are discarded and the payload is empty.
    """

    views: list[memoryview]
    data: Payload
    is_valid: Callable[[], bool] = lambda: True
    loan: Loan | None = None

    def discard_remaining_bytes(self) -> None:
        remaining = sum(map(len, self.views))
        self.views = [_DISCARD[: remaining - at] for at in range(0, remaining, len(_DISCARD))]
        self.data, self.loan = (), None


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


class WriteBatchSender:
    """Sends batches of writes (`WriteRun`) on the client's end of one direct socket."""

    def __init__(self, pipe: Pipe) -> None:
        self.pipe = pipe
        # The numbers of the shared memory regions that the node has mapped.
        self._regions: list[int] = []
        # References to newly shared regions, which keep their file descriptors open until they are
        # sent.
        self._attached: list[SharedRegion] = []
        # For each write in the last batch, by request token: how many bytes of the batch follow it.
        self._bytes_after: dict[str, int] = {}

    def has_peer_mapped_freed_shared_memory(self) -> bool:
        if not self.pipe.is_full:
            self._attached = []
        return any(number not in LIVE_REGIONS for number in self._regions)

    def is_sending_write(self, token: str) -> bool:
        return token in self._bytes_after and self.pipe.unsent > self._bytes_after[token]

    def stop_using_caller_buffers(self, token: str) -> None:
        if self.is_sending_write(token):
            self.pipe.detach_from_caller_buffers()
            self._bytes_after = {}

    def send(
        self,
        writes: Sequence[tuple[Write, list[Block]]],
        encode: Callable[[WriteRun], bytes],
        *,
        share: bool,
    ) -> int:
        """Start sending a `WriteRun` on an idle pipe, and return its size on the socket.

        If `encode` raises, the error propagates and nothing is sent.
        """
        regions = [number for number in self._regions if number in LIVE_REGIONS]
        items, stream, attached, ends, total = [], list[Block](), list[SharedRegion](), {}, 0
        for write, blocks in writes:
            sizes = tuple(map(len, blocks))
            locations = (
                [
                    location
                    for block in blocks
                    if (location := find_shared_memory_region_of_buffer(block))
                ]
                if share and LIVE_REGIONS
                else []
            )
            new_regions = {
                region.number: region for region, _ in locations if region.number not in regions
            }
            if len(locations) == len(blocks) and len(regions) + len(new_regions) <= REGIONS_MAX:
                regions += new_regions
                attached += new_regions.values()
                items.append(
                    RunItem(
                        write,
                        sizes,
                        tuple([(region.number, offset) for region, offset in locations]),
                    )
                )
            else:
                items.append(RunItem(write, sizes))
                stream += blocks
                ends[write.token] = total = total + sum(sizes)
        header = encode(WriteRun(tuple(items), tuple(regions)))
        self._regions, self._bytes_after = (
            regions,
            {token: total - end for token, end in ends.items()},
        )
        self.pipe.send_with_payload(header, stream, [region.descriptor for region in attached])
        self._attached = attached
        return len(header) + total


class WriteBatchReceiver:
    """Receives batches of writes (`WriteRun`) on the node's end of one direct socket.

    `memory` is any memfd of the node. `map_region` needs it to validate a client's shared memory.
    `start_mover` makes a thread call `receive_available_bytes`.
    """

    def __init__(
        self, pipe: Pipe, source: Peer, limits: Limits, memory: int, start_mover: Callable[[], None]
    ) -> None:
        self.pipe = pipe
        self.source = source
        self.items: deque[RunItem] = deque()
        self.is_paused = False
        """Whether reading is paused because the node has no buffer for the next write yet."""
        self.active_ms = 0
        """When bytes last arrived, or when the sender last had to wait for the node to find a
        buffer.
        """
        self.is_mover_receiving = False
        self._start_mover = start_mover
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
            if (
                not item.sizes
                or min(item.sizes) < 0
                or len(item.shared) not in (0, len(item.sizes))
            ):
                raise BadBytes("a write in a run has invalid block sizes")
            if (
                sum(item.sizes) > self._limits.frame_bytes_max
                or len(item.sizes) > self._limits.blocks_max
            ):
                raise Oversize(
                    f"a write of {sum(item.sizes)} bytes in a run exceeds frame_bytes_max or "
                    "blocks_max"
                )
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
        complete, self._complete, self._delivered_ms = self._complete, [], now_ms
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
        if self.is_mover_receiving:
            return False
        destination = self._destination
        if destination is None:
            destination = self._destination = sink(
                self.source, item.write, item.sizes, now_ms - self._started_ms
            )
            self.is_paused, self.active_ms = destination is None, now_ms
            if destination is None:
                return False
        elif not destination.is_valid():
            destination.discard_remaining_bytes()
        if sum(map(len, destination.views)) >= MOVER_BYTES_MIN:
            self.is_mover_receiving = True
            self._start_mover()
            return False
        if self.receive_available_bytes() or destination.views:
            return False
        item.write.data, self._destination = destination.data, None
        return True

    def receive_available_bytes(self) -> bool:
        """Read what has arrived of the current write, and return whether more is expected."""
        destination = self._destination
        assert destination is not None
        with destination.loan or nullcontext(True) as is_valid:
            if not is_valid:
                destination.discard_remaining_bytes()
            if self.pipe.read_into(destination.views):
                self.active_ms = monotonic_ms()
        return bool(destination.views) and not self.pipe.is_closed

    @property
    def awaits_bytes(self) -> bool:
        return self._destination is not None and bool(self._destination.views)
