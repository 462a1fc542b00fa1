"""Limits the reads that a node relays from shared stores.

They have buffers of their own, so that a slow or hung store delays no read of DRAM or SSD.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Container, Iterator, Sequence
from typing import Final

from pinfold.backends.tiers.executor import RELAYED_READS_MAX
from pinfold.core.ids import CopyId, NodeName, Peer
from pinfold.core.node import Node
from pinfold.core.node.state import OpKind, StorageOp
from pinfold.core.requests import Read

BUFFER_BYTES_MIN: Final = 64 << 20
BUFFER_BYTES_MAX: Final = 1 << 30
"""The limits of the running reads of each shared store. One request may exceed them."""
DRAM_PER_BUFFER_BYTE: Final = 16
SPARE_MEMORY_PER_BUFFER_BYTE: Final = 4


def choose_buffer_bytes(dram_bytes: int, spare_bytes: int | None, stores: int) -> int:
    """Return the bytes in flight per store, which with its latency decide its rate.

    `spare_bytes` is the memory that the node may use beside its DRAM tier, or None if unknown.
    """
    budget = dram_bytes // DRAM_PER_BUFFER_BYTE
    if spare_bytes is not None:
        budget = min(budget, spare_bytes // SPARE_MEMORY_PER_BUFFER_BYTE)
    return min(max(budget // max(1, stores), BUFFER_BYTES_MIN), BUFFER_BYTES_MAX)


class RelayQueue:
    """The relayed reads that wait, by store and client."""

    def __init__(
        self, machine: Node, sum_bytes: Callable[[CopyId, Sequence[int]], int], buffer_bytes: int
    ) -> None:
        self._buffer_bytes = buffer_bytes
        self._machine = machine
        self._sum_bytes = sum_bytes
        self.queues: dict[tuple[NodeName, Peer], dict[str, Read]] = {}
        self._given_up: set[int] = set()

    def list_running(self) -> list[StorageOp]:
        return [op for op in self._machine.state.ops.values() if op.kind is OpKind.RELAY]

    def cancel(self, client: Peer, token: str) -> None:
        for store in self._machine.config.stores:
            reads = self.queues.get((store, client), {})
            if reads.pop(token, None) and not reads:
                del self.queues[store, client]

    def take_admitted(self, blocked: Container[str]) -> Iterator[tuple[Peer, Read]]:
        """Yield the reads that fit, one per client in turn, except those of `blocked` clients."""
        running = self.list_running()
        tokens = {(op.client, op.token) for op in running}
        counts = Counter([op.store for op in running])
        sizes: Counter[NodeName] = Counter()
        for op in running:
            sizes[op.store] += self._sum_bytes(op.copy, op.blocks)
        reads_max = min(RELAYED_READS_MAX, self._machine.config.reads_max)
        turns = list(self.queues)
        for store, client in turns:
            is_full = counts[store] >= reads_max or sizes[store] >= self._buffer_bytes
            if is_full or client in blocked:
                continue
            reads = self.queues.pop((store, client))
            read = reads.pop(next(iter(reads)))
            if reads:
                self.queues[store, client] = reads
                turns.append((store, client))
            if (client, read.token) not in tokens:
                counts[store] += 1
                sizes[store] += self._sum_bytes(read.copy, read.blocks)
                yield client, read

    def take_hopeless(
        self, unreadable: Container[NodeName]
    ) -> Iterator[tuple[Peer, Read | StorageOp]]:
        """Yield each running or queued read of these stores once, with its client."""
        hung = [op for op in self.list_running() if op.store in unreadable]
        yield from [(op.client, op) for op in hung if op.job not in self._given_up]
        self._given_up = {op.job for op in hung}
        for store, client in list(self.queues):
            if store in unreadable:
                yield from [(client, read) for read in self.queues.pop((store, client)).values()]

    def map_waiting_tokens(self) -> dict[Peer, str]:
        """Return the token of the latest read of each client that waits for a store."""
        tokens = {op.client: op.token for op in self.list_running()}
        return tokens | {
            client: next(reversed(reads)) for (_, client), reads in self.queues.items()
        }
