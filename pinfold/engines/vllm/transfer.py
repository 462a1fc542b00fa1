"""What the scheduler tells the workers about a load or a store."""

from __future__ import annotations

from typing import Any

from attrs import define, field

from pinfold.engines.lookups import CachedShards, KeyTemplate
from pinfold.engines.transfer.framing import PackedRoute
from pinfold.engines.transfer.paged import Piece

LateAnswers = dict[int, CachedShards | None]
"""The results of the stores' lookups, by `TransferPlan.late_answer`. None drops a store."""


@define
class TransferPlan:
    """The chunks of one load or store, as the scheduler sends them to every worker."""

    request: str
    template: KeyTemplate | None
    """None if the request bypasses pinfold, which fails the transfer."""
    chunks: list[bytes]
    parents: dict[bytes, bytes] = field(factory=dict)
    """For a store, the predecessor of each chunk that has one."""
    pieces: list[Piece] = field(factory=list)
    """The device blocks of each chunk."""
    sources: dict[bytes, str] = field(factory=dict)
    """For a load, where the lookup found each chunk."""
    routes: dict[tuple[bytes, int], PackedRoute] = field(factory=dict)
    """For a load, the route of each shard, by chunk and number."""
    cached: CachedShards = field(factory=dict)
    """For a store, the shards to skip."""
    late_answer: int = 0
    """If nonzero, the store's lookup is pending, and a later step sends `cached` under this ID."""
    repeats: dict[int, int] = field(factory=dict)
    """For the groups of `pieces` in which consecutive shards are equal, the number of those shards.
    Only the first is stored, and their workers all load that one.
    """

    def assign_blocks(self, blocks: Any, blocks_per_chunk: int) -> None:
        """Divide the blocks of vLLM's `GPULoadStoreSpec` among the chunks."""
        ids = blocks.block_ids.tolist()
        start = 0
        for group, count in enumerate(blocks.group_sizes):
            # A load can begin or end in the middle of a chunk.
            first = blocks.block_indices[group] % blocks_per_chunk
            end = start + count
            while start < end:
                taken = min(end - start, blocks_per_chunk - first)
                self.pieces.append(Piece(group, first, ids[start : start + taken]))
                start += taken
                first = 0
