"""Support for the custom transports and the clients of earlier releases.

A custom transport may have only the six methods of `LoopWire`.

Clients of releases 0.3 and 0.4 send batches of writes on a direct socket: a `WriteRun` header,
followed by the raw bytes of the blocks. Blocks in a region do not pass through the socket.

A region is a memfd sealed against shrinking, because reading a truncated mapping would crash the
node. The node maps the region read-only, copies the blocks, and verifies the copied bytes. A client
that changes the bytes meanwhile therefore only fails its own write.
"""

from __future__ import annotations

import mmap
import os
from collections import deque
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final, Protocol

from pinfold.core.events import PeerUnreachable
from pinfold.core.ids import Peer
from pinfold.core.requests import Write
from pinfold.transport.base import BadBytes, Counters, Destination, Limits, Oversize, Problem
from pinfold.transport.envelope import RunItem, WriteRun, check_block_sizes
from pinfold.transport.interface import Transport

if TYPE_CHECKING:
    from pinfold.transport.direct import Pipe

REGIONS_MAX: Final = 64
"""Maximum shared memory regions per connection. Blocks in further regions use the socket."""

# Defined here because Python builds for an old libc, such as conda-forge's, lack these constants.
_GET_SEALS = 1034
_SEAL_SHRINK = 2

RUN_WRITES_MAX: Final = 128
DELIVERY_DELAY_MS: Final = 50
"""How long a fully received write may be delayed while the rest of its batch arrives.

Writes that are delivered together need only one report to the directory and one commit.
"""


class LoopWire(Protocol):
    """The least that `connect(make_wire=...)` needs. `base.PolledWire` describes the methods."""

    def send(self, target: str, message: Any) -> None: ...

    def poll(self, timeout_ms: int) -> Sequence[tuple[Any, Any]]: ...

    def unreachable(self) -> Sequence[PeerUnreachable]: ...

    def take_problems(self) -> Sequence[Problem]: ...

    def wake(self) -> None: ...

    def close(self) -> Any: ...


class _AdaptedWire(Transport):
    """A `LoopWire` as a transport without optional parts."""

    def __init__(self, wire: LoopWire) -> None:
        self._wire = wire
        self.counters = Counters()
        self.ready_fds = ()

    def send(self, target: str, message: Any) -> None:
        self._wire.send(target, message)

    def poll(self, timeout_ms: int, fds: Sequence[int] = ()) -> list[tuple[Peer, Any]]:
        assert not fds, "only servers wait for descriptors"
        return list(self._wire.poll(timeout_ms))

    def unreachable(self) -> list[PeerUnreachable]:
        return list(self._wire.unreachable())

    def take_problems(self) -> list[Problem]:
        return list(self._wire.take_problems())

    def wake(self) -> None:
        self._wire.wake()

    def close(self) -> int:
        self._wire.close()
        return 0


def adapt_wire(wire: LoopWire) -> Transport:
    return wire if isinstance(wire, Transport) else _AdaptedWire(wire)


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


def shared_buffer(size_bytes: int) -> memoryview:
    """Allocate zeroed, writable, page-aligned memory, which a forked child shares.

    Puts from it are no faster than from any other buffer. It is freed with its last view.

    Raises ValueError unless `size_bytes` is positive, and OSError if the memory cannot be
    allocated.
    """
    if size_bytes < 1:
        raise ValueError(f"size_bytes must be positive, got {size_bytes}")
    return memoryview(mmap.mmap(-1, size_bytes))


def map_region(descriptor: int, own_memfd: int) -> memoryview:
    """Map a client's region read-only and close its descriptor.

    `own_memfd` is any memfd of this process. Raise `BadBytes` if the region is unsafe to map.
    """
    import fcntl  # which a browser lacks

    try:
        # Accept only an ordinary memfd, because reading a hole in huge pages can raise SIGBUS.
        is_ordinary_memfd = os.fstat(descriptor).st_dev == os.fstat(own_memfd).st_dev
        if not (is_ordinary_memfd and fcntl.fcntl(descriptor, _GET_SEALS) & _SEAL_SHRINK):
            raise BadBytes("shared memory must be a memfd sealed against shrinking")
        return memoryview(mmap.mmap(descriptor, 0, mmap.MAP_SHARED, mmap.PROT_READ))
    except (OSError, ValueError) as error:
        raise BadBytes(f"cannot map the client's shared memory: {error}") from None
    finally:
        os.close(descriptor)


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
