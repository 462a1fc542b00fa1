"""The state of one store or load, shared by an engine's thread and the transfer threads."""

from __future__ import annotations

from concurrent.futures import Future
from threading import Lock
from typing import Any, NamedTuple

from attrs import define, field

from pinfold.engines.transfer.framing import PackedRoute
from pinfold.engines.transfer.paged import Piece
from pinfold.system.clock import monotonic


class Shard(NamedTuple):
    """One worker's part of a chunk. Its cache key is made only where it is transferred."""

    chunk: bytes
    number: int
    piece: Piece
    route: PackedRoute | None = None
    """For a load, where the lookup has found it."""
    parent: bytes | None = None
    """For a store, the chunk's predecessor."""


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
