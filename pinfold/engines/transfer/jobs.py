"""The state of one store or load, shared by an engine's thread and the transfer threads."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from threading import Condition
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
    checksums: tuple[int, ...] = ()
    """For a store, those of its blocks, if the device has computed them."""


@define(eq=False)
class WorkerJob:
    request: str
    is_load: bool
    after: Any
    """The event behind the engine's last use of the blocks, or None on a CPU."""
    started_s: float = field(factory=monotonic)
    size_bytes: int = 0
    is_dropped: bool = False
    """The engine has taken its blocks back, so they must not be accessed any more."""
    steps: list[Future[Any]] = field(factory=list)
    """The first copies blocks. For a store, it appends one for each batch that it sends."""
    _writers: int = field(default=0, init=False)
    _changed: Condition = field(factory=Condition, init=False)

    @contextmanager
    def write_blocks(self) -> Iterator[bool]:
        """Yield whether a load may write to its blocks. Several threads may do so at once."""
        with self._changed:
            self._writers += 1
        try:
            yield not self.is_dropped
        finally:
            with self._changed:
                self._writers -= 1
                self._changed.notify_all()

    def wait_for_writes(self) -> None:
        """Wait for the copies in flight. Once the job is dropped, no other one begins."""
        with self._changed:
            self._changed.wait_for(lambda: not self._writers)
