"""Flow control at a node: where incoming writes are received, and when reads start.

A write is normally received directly into its DRAM slots. All other payloads need buffers, which
are limited in each direction. Beyond the limit, writes stay in their sockets and reads wait in a
queue, so overload causes no repeated work.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate, pairwise
from typing import TYPE_CHECKING, Any, Final

from pinfold.core.errors import Refusal
from pinfold.core.ids import NO_COPY, CopyId, Peer, Tier
from pinfold.core.node import Node
from pinfold.core.node.guards import why_unwritable
from pinfold.core.node.io import bad_blocks
from pinfold.core.node.state import Kind
from pinfold.core.requests import QUEUED, NodeRefused, Read, Write
from pinfold.loops.isolation import ONLINE, Isolation, delay_ms
from pinfold.transport.base import MIB
from pinfold.transport.buffers import Spots
from pinfold.transport.envelope import VERSION
from pinfold.transport.runs import Destination

if TYPE_CHECKING:
    from pinfold.backends.tiers.dram import DramTier
    from pinfold.transport.server import ServerWire

WRITE_BYTES: Final = 32 * MIB
READ_BYTES: Final = 64 * MIB
"""Limits on buffered write and read payloads outside the tiers. One request may exceed each."""
CLIENT_BYTES: Final = 8 * MIB
"""The most read buffer space that one client may use."""
QUEUE_MAX: Final = 4_096
"""Maximum queued reads per client."""
PATIENCE_MS: Final = {"copy_known": 50, "has_space": 500}
"""How long a write waits for its DRAM slots before it uses a buffer and an extra copy.

The key is the failed check: the write has overtaken its reservation, or waits for a demotion.
"""
NOTICE_MS: Final = 250
STALL_MS: Final = 1_000
"""How long the read buffers may stay full and unchanged before responses are dropped.

The responses of the client with the most unsent bytes are dropped.
"""


class _Buffered(tuple[Any, ...]):
    """A payload that returns its size to the buffer budget when it is freed, in any thread."""

    returned: Callable[[int], None]

    def __del__(self) -> None:
        self.returned(sum(map(len, self)))


class Intake:
    """Chooses the buffers for a node's incoming writes, and admits its queued reads.

    It runs in the thread that steps `machine`, so the state cannot change between a check and a
    socket read.
    """

    def __init__(self, machine: Node, wire: ServerWire, dram: DramTier | None) -> None:
        self._machine = machine
        self._wire = wire
        self._dram = dram
        self._spots = Spots(WRITE_BYTES // 2)
        self._buffered = 0
        self._returned: deque[int] = deque()
        self._reads: dict[Peer, dict[str, Read]] = {}
        self._notice_ms = self._moved_ms = self._held = 0
        self.has_worked = False
        """Whether any storage I/O has completed since the last progress notices."""
        self.isolation: Isolation | None = None
        self.has_paused_bulk = False
        self._bulk_bytes = 0
        self._waiting_since: dict[Peer, int] = {}
        wire.sink = self._destination

    def begin_turn(self) -> None:
        self._bulk_bytes, self.has_paused_bulk = 0, False

    def _destination(
        self, source: Peer, write: Write, sizes: Sequence[int], waited_ms: int
    ) -> Destination | None:
        """Choose a write's destination, or return None to make the write wait.

        Low-priority tenants together get one slice of `fetch_bytes` per loop iteration.
        """
        if not (
            self.isolation
            and self.isolation.table
            and self.isolation.limits(write).priority == "low"
        ):
            return self._place(source, write, sizes, waited_ms)
        self.has_paused_bulk = self._bulk_bytes >= self._machine.config.fetch_bytes
        destination = None if self.has_paused_bulk else self._place(source, write, sizes, waited_ms)
        self._bulk_bytes += sum(sizes) if destination else 0
        return destination

    def _place(
        self, source: Peer, write: Write, sizes: Sequence[int], waited_ms: int
    ) -> Destination | None:
        """Return a write's reserved DRAM slots or a temporary buffer, or None to make it wait."""
        copies = self._machine.state.copies
        copy = copies.get(write.copy)
        reason, check = why_unwritable(copy, source)
        if copy is not None and not reason and self._dram is not None:
            instance, spec = copy.places[0].instance, copy.spec
            fits = not bad_blocks(write.blocks, len(spec.sizes)) and [
                spec.sizes[block] for block in write.blocks
            ] == list(sizes)
            if instance.tier is Tier.DRAM and fits:

                def is_reserved() -> bool:
                    now = copies.get(write.copy)
                    return (
                        now is not None
                        and not why_unwritable(now, source)[0]
                        and now.places[0].instance == instance
                    )

                return Destination(*self._dram.expose(instance, spec, write.blocks), is_reserved)
        if waited_ms < PATIENCE_MS.get(check, 0):
            return None
        while self._returned:
            self._buffered -= self._returned.popleft()
        if self._buffered >= WRITE_BYTES:
            return None
        buffer = self._spots.take(sum(sizes))
        self._buffered += len(buffer)
        data = _Buffered(
            [buffer[start:end] for start, end in pairwise(accumulate(sizes, initial=0))]
        )
        data.returned = self._returned.append
        return Destination([buffer], data)

    @property
    def waiting(self) -> int:
        return sum(map(len, self._reads.values()))

    def queue(self, source: Peer, read: Read) -> None:
        """Queue a read. A retry replaces the original request."""
        reads = self._reads.setdefault(source, {})
        if len(reads) < QUEUE_MAX:
            reads[read.token] = read
        else:
            self._refuse(source, read.token, "reads_max")

    def admitted(self, now_ms: int) -> Iterator[tuple[Peer, Read]]:
        """Yield the queued reads that may start now, serving clients round-robin."""
        if not self._reads:
            return
        loads = [work for work in self._machine.state.works.values() if work.kind is Kind.LOAD]
        running = {(work.client, work.token) for work in loads}
        unsent = self._wire.unsent()
        held = Counter(unsent)
        for work in loads:
            held[work.client] += self._size(work.copy, work.loaded)
        total, free = held.total(), self._machine.config.reads_max - len(loads)
        if total != self._held or total < READ_BYTES or loads:
            self._held, self._moved_ms = total, now_ms
        elif now_ms - self._moved_ms >= STALL_MS:
            stalled = max(unsent, key=unsent.__getitem__)
            if self._reads.keys() != {stalled}:
                self._wire.shed(stalled)
                self._reads.pop(Peer(stalled), None)
        for client in self._in_order(now_ms):
            if total >= READ_BYTES or free <= 0:
                break
            reads = self._reads.pop(client)
            self._waiting_since.pop(client, None)
            while reads and free > 0 and total < READ_BYTES and held[client] < CLIENT_BYTES:
                read = reads.pop(next(iter(reads)))
                if (client, read.token) not in running:
                    size = self._size(read.copy, read.blocks)
                    held[client] += size
                    total, free = total + size, free - 1
                    yield client, read
            if reads:
                self._reads[client] = reads
        self._wire.reports_sending = bool(self._reads)

    def _in_order(self, now_ms: int) -> list[Peer]:
        """Return the waiting clients, ordered by the deadline of their next read."""
        if not (self.isolation and self.isolation.table):
            return list(self._reads)
        since = self._waiting_since = {
            client: self._waiting_since.get(client, now_ms) for client in self._reads
        }
        limits = {
            client: self.isolation.limits(next(iter(reads.values())))
            for client, reads in self._reads.items()
        }
        return sorted(since, key=lambda client: since[client] + delay_ms(ONLINE, limits[client]))

    def _size(self, copy_id: CopyId, blocks: Sequence[int]) -> int:
        copy = self._machine.state.copies.get(copy_id)
        sizes = () if copy is None else copy.spec.sizes
        return sum([sizes[block] for block in blocks if 0 <= block < len(sizes)])

    def reassure(self, now_ms: int) -> None:
        """Notify waiting clients that their requests are queued, while storage I/O progresses.

        The clients would otherwise consider the node dead.
        """
        if now_ms < self._notice_ms or not self.has_worked:
            return
        self._notice_ms, self.has_worked = now_ms + NOTICE_MS, False
        tokens = {
            client: next(iter(reads)) for client, reads in self._reads.items()
        } | self._wire.receiving()
        for client, token in tokens.items():
            if self._wire.version_of(client) == VERSION:
                self._refuse(client, token, QUEUED)

    def _refuse(self, client: Peer, token: str, check: str) -> None:
        self._wire.send(
            client,
            NodeRefused(
                self._machine.config.name, token, NO_COPY, Refusal("Overloaded", check=check)
            ),
        )
