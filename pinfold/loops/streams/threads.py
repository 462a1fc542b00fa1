"""The thread of a node that serves one stream. It only moves bytes: the node's loop decides."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from queue import Empty, SimpleQueue
from time import monotonic, sleep
from typing import Any, Final

from attrs import define, field

from pinfold.core.errors import PeerError
from pinfold.core.ids import CopyId, Peer
from pinfold.core.limits import PRIORITIES
from pinfold.core.requests import Read, Write
from pinfold.loans import LentBlock
from pinfold.transport.base import LIMITS, MIB, Oversize
from pinfold.transport.channel import split_into_pieces
from pinfold.transport.codec import flatten_buffers
from pinfold.transport.envelope import RunItem, check_block_sizes
from pinfold.transport.streams import (
    BATCH_REQUESTS_MAX,
    NODE_STALL_S,
    Batch,
    Done,
    Grant,
    Response,
    Stream,
)

IDLE_S: Final = LIMITS.link_idle_ms / 1_000
STALL_S: Final = LIMITS.untaken_ms / 1_000
"""How long a transfer may stall. One that occupies the node's buffers gets `NODE_STALL_S`."""
YIELD_S: Final = 0.002
"""The pause per MiB of a stream, while one of a tenant with a higher priority moves bytes."""


@define(eq=False)
class Round:
    """The next writes of a batch, and the memory for their bytes."""

    writes: list[Write] = field(factory=list)
    views: list[memoryview] = field(factory=list)
    guarded: dict[CopyId, int] = field(factory=dict)
    """The copies in whose slots the views are, with their sizes. Empty for temporary buffers."""
    ranges: list[tuple[int, int]] = field(factory=list)
    """The views' ranges in the slab's file if the client writes them, and otherwise empty."""
    rank: int | None = None
    """The position of the tenant's priority in `PRIORITIES`, or None if no tenant has limits."""


@define(eq=False)
class Outgoing:
    """A response to send. `size` is what it counts toward its stream's window."""

    response: Response
    size: int
    rank: int | None
    buffered_bytes: int = 0


@define
class Ended:
    error: Exception | None


class Pacer:
    """Slows the streams of tenants while a tenant with a higher priority uses one."""

    def __init__(self) -> None:
        self._active_s = [0.0] * len(PRIORITIES)

    def pace(self, views: list[Any], rank: int | None) -> Iterator[list[Any]]:
        if rank is None:
            yield views
            return
        for piece in split_into_pieces(views, MIB):
            if rank and monotonic() - max(self._active_s[:rank]) < 2 * YIELD_S:
                sleep(YIELD_S)
            self._active_s[rank] = monotonic()
            yield piece


class ServedStream:
    """A stream at a node.

    Its thread passes a `Batch`, a finished `Round` or `Outgoing`, and at last `Ended` to `report`.
    The loop answers through `orders`, and alone uses the attributes from `reads` on.
    """

    def __init__(
        self, stream: Stream, client: Peer, pacer: Pacer, report: Callable[[Any, Any], None]
    ) -> None:
        self.stream = stream
        self.client = client
        self._pacer = pacer
        self._report = report
        self._patience_s = LIMITS.handshake_ms / 1_000
        self.orders: SimpleQueue[Any] = SimpleQueue()
        self.has_slab = self.is_idle = False
        self.reads: deque[tuple[int, Read]] = deque()
        self.writes: deque[RunItem] = deque()
        self.round: Round | None = None
        self.began_ms = self.window_bytes = self.buffered_bytes = 0
        self.is_closing = False

    def run(self, authenticate: Callable[[], bool]) -> None:
        error = None
        try:
            self.stream.on_stall = self._on_stall
            self.has_slab = authenticate()
            while True:
                count, serve = self._receive_batch()
                while count:
                    count -= serve()
        except (OSError, MemoryError):
            pass
        except Exception as caught:  # noqa: BLE001  # the loop logs a peer's error and raises a bug
            error = caught.with_traceback(None) if isinstance(caught, PeerError) else caught
        finally:
            self.stream.on_stall = bool
            self._report(self, Ended(error))

    def _on_stall(self) -> None:
        if monotonic() - self.stream.active_s >= self._patience_s:
            raise TimeoutError

    def _receive_batch(self) -> tuple[int, Callable[[], int]]:
        """Return the number of requests in the next batch, and a function that serves some."""
        self.is_idle = True
        self._patience_s = IDLE_S
        batch = self.stream.receive_message(Batch)
        self.is_idle, count = False, len(batch.reads or batch.writes)
        if count > BATCH_REQUESTS_MAX or (batch.reads and batch.writes):
            raise Oversize(f"a batch is limited to {BATCH_REQUESTS_MAX} reads or writes")
        for item in batch.writes:
            check_block_sizes(item, LIMITS)
        self._report(self, batch)
        return count, self._send_response if batch.reads else self._receive_round

    def _take_order(self) -> Any:
        while not self.is_closing:
            with suppress(Empty):
                if order := self.orders.get(timeout=NODE_STALL_S):
                    self.stream.active_s = monotonic()
                    return order
            if self.stream.has_input():
                break
        raise ConnectionAbortedError

    def _send_response(self) -> int:
        outgoing: Outgoing = self._take_order()
        self._patience_s = NODE_STALL_S if self.buffered_bytes else STALL_S
        data = getattr(outgoing.response.answer, "data", ())
        loan = data[0].loan if data and type(data[0]) is LentBlock else None
        views = [piece for each in data for piece in each.pieces] if loan else flatten_buffers(data)
        self.stream.send_message(outgoing.response)
        for piece in self._pacer.pace(views, outgoing.rank):
            self.stream.send(piece, loan)
        self._report(self, outgoing)
        return outgoing.response.count

    def _receive_round(self) -> int:
        current: Round = self._take_order()
        self._patience_s = STALL_S if current.guarded else NODE_STALL_S
        self.stream.send_message(Grant(len(current.writes), tuple(current.ranges)))
        if current.ranges:
            self._await_direct_writer()
        else:
            for piece in self._pacer.pace(current.views, current.rank):
                self.stream.receive_into(piece)
            self.stream.receive_message(Done)
        self._report(self, current)
        return len(current.writes)

    def _await_direct_writer(self) -> None:
        """Wait until the client has finished or has closed its end. Nothing else stops it."""
        self._patience_s = float("inf")
        try:
            self.stream.receive_message(Done)
        except PeerError:
            while True:
                self.stream.receive(4_096)
