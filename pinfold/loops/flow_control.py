"""Flow control at a node: where incoming writes are received, and when reads start.

A write is normally received directly into its DRAM slots, and a read is sent from them. All other
payloads need buffers, which are limited in each direction. Beyond the limit, writes stay in their
sockets and reads wait in a queue, so overload causes no repeated work.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate, pairwise
from typing import TYPE_CHECKING, Any, Final

from pinfold.core.errors import Refusal
from pinfold.core.ids import NO_COPY, CopyId, Peer, Tier
from pinfold.core.node import Node
from pinfold.core.node.guards import find_write_refusal
from pinfold.core.node.io import has_invalid_blocks
from pinfold.core.node.state import OpKind
from pinfold.core.requests import QUEUED, NodeRefused, Read, Write
from pinfold.loops.isolation import ONLINE, TenantIsolation, scheduling_delay_ms
from pinfold.transport.base import MIB
from pinfold.transport.buffers import BufferPool
from pinfold.transport.envelope import VERSION
from pinfold.transport.movers import MOVER_BYTES_MIN
from pinfold.transport.runs import Destination

if TYPE_CHECKING:
    from pinfold.backends.tiers.dram import DramTier
    from pinfold.transport.server import ServerWire

WRITE_BUFFER_BYTES: Final = 32 * MIB
READ_BUFFER_BYTES: Final = 64 * MIB
"""Limits on the buffers for incoming writes and for read responses, apart from the tiers.

Each limit may be exceeded by the size of one request.
"""
LENT_BYTES_DIVISOR: Final = 8
"""Responses that are sent from the slots need no buffer, so their size is divided by this.

They must still stay below the transport's limit on all outboxes.
"""
CLIENT_BUFFER_BYTES: Final = 32 * MIB
"""The most read buffer space that one client may use, so that its disk reads overlap its sends."""
QUEUE_MAX: Final = 4_096
"""Maximum queued reads per client."""
SLOT_WAIT_MS: Final = {"copy_known": 50, "has_space": 500}
"""How long a write waits for its DRAM slots before it is received into a temporary buffer.

Each key is the precondition that failed. `copy_known` means that the write arrived before the order
that reserves its slots. `has_space` means that a demotion must first free the slots.
"""
NOTICE_MS: Final = 250
STALL_MS: Final = 1_000
"""How long the read buffers may stay full without progress before the node frees some.

The node then drops the responses of the client with the most unsent bytes.
"""


class _BufferedPayload(tuple[Any, ...]):
    """A payload that returns its size to the buffer budget when it is freed, in any thread."""

    on_release: Callable[[int], None]

    def __del__(self) -> None:
        self.on_release(sum(map(len, self)))


class FlowControl:
    """Chooses the buffers for a node's incoming writes, and admits its queued reads.

    It runs in the thread that steps `machine`. Other threads write to slots only under a loan.
    """

    def __init__(self, machine: Node, wire: ServerWire, dram: DramTier | None) -> None:
        self._machine = machine
        self._wire = wire
        self._dram = dram
        self._buffer_pool = BufferPool(WRITE_BUFFER_BYTES // 2)
        self._buffered_bytes = 0
        self._released_sizes: deque[int] = deque()
        self._reads: dict[Peer, dict[str, Read]] = {}
        self._notice_ms = self._last_progress_ms = self._held_bytes = 0
        self.has_io_progress = False
        """Whether any storage I/O has completed since `send_progress_notices` last notified
        clients.
        """
        self.isolation: TenantIsolation | None = None
        self.has_paused_bulk = False
        self._bulk_bytes = 0
        self._waiting_since: dict[Peer, int] = {}
        wire.sink = self._choose_write_buffers

    def begin_iteration(self) -> None:
        self._bulk_bytes, self.has_paused_bulk = 0, False

    def _choose_write_buffers(
        self, source: Peer, write: Write, sizes: Sequence[int], waited_ms: int
    ) -> Destination | None:
        """Choose the buffers that receive a write's bytes, or return None to make the write wait.

        Low-priority tenants together may write about `fetch_bytes` bytes per loop iteration.
        """
        if not (
            self.isolation
            and self.isolation.tenant_limits
            and self.isolation.limits_for_request(write).priority == "low"
        ):
            return self._allocate_write_buffers(source, write, sizes, waited_ms)
        self.has_paused_bulk = self._bulk_bytes >= self._machine.config.fetch_bytes
        destination = (
            None
            if self.has_paused_bulk
            else self._allocate_write_buffers(source, write, sizes, waited_ms)
        )
        self._bulk_bytes += sum(sizes) if destination else 0
        return destination

    def _allocate_write_buffers(
        self, source: Peer, write: Write, sizes: Sequence[int], waited_ms: int
    ) -> Destination | None:
        """Return a write's reserved DRAM slots or a temporary buffer, or None to make it wait."""
        copies = self._machine.state.copies
        copy = copies.get(write.copy)
        reason, check = find_write_refusal(copy, source)
        if copy is not None and not reason and self._dram is not None:
            instance, spec = copy.places[0].instance, copy.spec
            fits = not has_invalid_blocks(write.blocks, len(spec.sizes)) and [
                spec.sizes[block] for block in write.blocks
            ] == list(sizes)
            if instance.tier is Tier.DRAM and fits:

                def is_still_reserved() -> bool:
                    current = copies.get(write.copy)
                    return (
                        current is not None
                        and not find_write_refusal(current, source)[0]
                        and current.places[0].instance == instance
                    )

                # The event loop receives smaller writes itself, right after `is_still_reserved`.
                loan = self._dram.lend_slots(instance) if sum(sizes) >= MOVER_BYTES_MIN else None
                return Destination(
                    *self._dram.expose(instance, spec, write.blocks), is_still_reserved, loan
                )
        if waited_ms < SLOT_WAIT_MS.get(check, 0):
            return None
        while self._released_sizes:
            self._buffered_bytes -= self._released_sizes.popleft()
        if self._buffered_bytes >= WRITE_BUFFER_BYTES:
            return None
        buffer = self._buffer_pool.acquire(sum(sizes))
        self._buffered_bytes += len(buffer)
        data = _BufferedPayload(
            [buffer[start:end] for start, end in pairwise(accumulate(sizes, initial=0))]
        )
        data.on_release = self._released_sizes.append
        return Destination([buffer], data)

    @property
    def queued_reads(self) -> int:
        return sum(map(len, self._reads.values()))

    def enqueue_read(self, source: Peer, read: Read) -> None:
        """Queue a read. A retry replaces the original request."""
        reads = self._reads.setdefault(source, {})
        if len(reads) < QUEUE_MAX:
            reads[read.token] = read
        else:
            self._send_overloaded_refusal(source, read.token, "reads_max")

    def admit_reads(self, now_ms: int) -> Iterator[tuple[Peer, Read]]:
        """Yield the queued reads that may start now, serving clients round-robin."""
        if not self._reads:
            return
        loads = [
            operation
            for operation in self._machine.state.ops.values()
            if operation.kind is OpKind.LOAD
        ]
        running = {(operation.client, operation.token) for operation in loads}
        unsent = self._wire.unsent_bytes()
        held = Counter(unsent)
        for operation in loads:
            held[operation.client] += self._sum_block_bytes(operation.copy, operation.loaded)
        lent = self._wire.count_lent_bytes() if unsent else 0
        total = held.total() - lent + lent // LENT_BYTES_DIVISOR
        free_reads = self._machine.config.reads_max - len(loads)
        if total != self._held_bytes or total < READ_BUFFER_BYTES or loads:
            self._held_bytes, self._last_progress_ms = total, now_ms
        elif now_ms - self._last_progress_ms >= STALL_MS:
            stalled = max(unsent, key=unsent.__getitem__)
            if self._reads.keys() != {stalled}:
                self._wire.drop_responses(stalled)
                self._reads.pop(Peer(stalled), None)
        for client in self._sort_waiting_clients(now_ms):
            if total >= READ_BUFFER_BYTES or free_reads <= 0:
                break
            reads = self._reads.pop(client)
            self._waiting_since.pop(client, None)
            while (
                reads
                and free_reads > 0
                and total < READ_BUFFER_BYTES
                and held[client] < CLIENT_BUFFER_BYTES
            ):
                read = reads.pop(next(iter(reads)))
                if (client, read.token) not in running:
                    size = self._sum_block_bytes(read.copy, read.blocks)
                    held[client] += size
                    total, free_reads = total + size, free_reads - 1
                    yield client, read
            if reads:
                self._reads[client] = reads
        self._wire.wakes_on_send = bool(self._reads)

    def _sort_waiting_clients(self, now_ms: int) -> list[Peer]:
        """Return the waiting clients, ordered by the deadline of their next read."""
        if not (self.isolation and self.isolation.tenant_limits):
            return list(self._reads)
        since = self._waiting_since = {
            client: self._waiting_since.get(client, now_ms) for client in self._reads
        }
        limits = {
            client: self.isolation.limits_for_request(next(iter(reads.values())))
            for client, reads in self._reads.items()
        }
        return sorted(
            since, key=lambda client: since[client] + scheduling_delay_ms(ONLINE, limits[client])
        )

    def _sum_block_bytes(self, copy_id: CopyId, blocks: Sequence[int]) -> int:
        copy = self._machine.state.copies.get(copy_id)
        sizes = () if copy is None else copy.spec.sizes
        return sum([sizes[block] for block in blocks if 0 <= block < len(sizes)])

    def send_progress_notices(self, now_ms: int) -> None:
        """Notify waiting clients that their requests are queued, while storage I/O progresses.

        The clients would otherwise consider the node dead.
        """
        if now_ms < self._notice_ms or not self.has_io_progress:
            return
        self._notice_ms, self.has_io_progress = now_ms + NOTICE_MS, False
        tokens = {
            client: next(iter(reads)) for client, reads in self._reads.items()
        } | self._wire.get_in_progress_write_token_by_client()
        for client, token in tokens.items():
            if self._wire.protocol_version_of(client) == VERSION:
                self._send_overloaded_refusal(client, token, QUEUED)

    def _send_overloaded_refusal(self, client: Peer, token: str, check: str) -> None:
        self._wire.send(
            client,
            NodeRefused(
                self._machine.config.name, token, NO_COPY, Refusal("Overloaded", check=check)
            ),
        )
