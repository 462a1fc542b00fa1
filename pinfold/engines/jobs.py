"""The state of one store or load, shared by an engine's thread and the transfer threads."""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import Future
from threading import Lock
from typing import Any

from attrs import define, field

from pinfold.core.ids import Key
from pinfold.engines.paged import BlockCopier, Piece
from pinfold.system.clock import monotonic

Shard = tuple[Key, Piece]
"""One worker's part of a chunk: its cache key and its blocks."""


@define(eq=False)
class Job:
    request: str
    is_load: bool
    after: Any
    """The event behind the engine's last use of the blocks, or None on a CPU."""
    started_s: float = field(factory=monotonic)
    size_bytes: int = 0
    is_dropped: bool = False
    """The engine has taken its blocks back, so they must not be accessed any more."""
    block_lock: Lock = field(factory=Lock)
    """Held while a load writes to the blocks."""
    steps: list[Future[Any]] = field(factory=list)
    """The first copies blocks. For a store, it appends one for each batch that it sends."""


def pair_keys_with_rows(
    copier: BlockCopier, batch: Sequence[Shard], rows: Sequence[Any]
) -> list[tuple[Key, list[memoryview]]]:
    """Return the argument of `Chunks.store` or `Chunks.load` for shards in these rows."""
    pairs = zip(batch, rows, strict=True)
    return [(key, [copier.view_chunk(piece.group, row)]) for (key, piece), row in pairs]
