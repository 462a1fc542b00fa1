"""A batch of a client's reads or writes, whose bytes one thread moves on one stream.

A node does not hash what it streams (`Read.unverified`). After a mismatch, the read is repeated as
an ordinary one, with which the node finds real corruption and falls back to another tier.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from threading import Lock
from typing import Any, Final

from attrs import define

from pinfold.core.client.calls import CallId
from pinfold.core.errors import PeerError
from pinfold.core.evolve import evolve
from pinfold.core.ids import Peer
from pinfold.core.requests import Blocks, Read
from pinfold.loops.callers import Caller
from pinfold.loops.reads import ReadAttempt
from pinfold.transport.base import LIMITS, MIB, BadBytes
from pinfold.transport.buffers import allocate_buffer
from pinfold.transport.channel import split_into_pieces
from pinfold.transport.direct import drop_leading_bytes
from pinfold.transport.envelope import RunItem
from pinfold.transport.streams import (
    Batch,
    Done,
    Grant,
    Response,
    Stream,
    StreamAddress,
    connect_stream,
)

SLAB_PIECE_BYTES: Final = 16 * MIB
"""The longest direct write, for which the end of its call has to wait."""


@define(eq=False)
class Transfer:
    """A `Read` or `Write` of the client's state machine, which knows it by `token`."""

    token: str
    node: Peer
    call: CallId
    message: Any
    size: int
    caller: Caller | None
    attempt: ReadAttempt | None
    job: StreamJob | None = None
    answer: Any = None


class StreamJob:
    """Moves the bytes of `transfers`. Only `cancel` may be called while another thread runs it.

    `wake` tells the client's loop to look at `answered` and `is_finished`.
    """

    def __init__(
        self,
        transfers: list[Transfer],
        address: StreamAddress,
        stream: Stream | None,
        wake: Callable[[], None],
    ) -> None:
        self.transfers = transfers
        self.address = address
        self.stream = stream
        self.node = transfers[0].node
        self.caller = transfers[0].caller
        self.answered: list[Transfer] = []
        """The transfers that need their buffers no longer. Those of reads have an `answer`."""
        self.is_open = stream is not None
        self.is_cancelled = self.is_aborted = self.is_complete = self.is_finished = False
        self.error: BaseException | None = None
        self._wake = wake
        self._buffers_in_use = Lock()

    def cancel(self) -> None:
        """Return once the job no longer accesses the callers' buffers (LENT-1)."""
        self.is_cancelled = True
        if self._buffers_in_use.locked() and self.stream is not None:
            self.is_aborted = True
            self.stream.abort()
        with self._buffers_in_use:
            self.transfers = []

    def run(self, *, in_caller: bool = False) -> None:
        try:
            if self.stream is None:
                self.stream = connect_stream(self.address, LIMITS.plain_ms / 1_000)
            self.stream.on_stall = self._on_stall
            if not self.is_open:
                self.stream.authenticate_to_node(self.address.offer)
                self.is_open = True
            self._move_bytes(self.stream)
            self.is_complete = True
        except (OSError, PeerError) as error:
            if in_caller and isinstance(error, TimeoutError) and error.errno is None:
                raise  # a signal handler's time limit
            # A traceback would keep the callers' buffers alive.
            self.error = type(error)(*error.args)
        except Exception as error:
            if in_caller:
                raise
            self.error = error  # the loop raises it
        finally:
            if self.stream is not None:
                self.stream.on_stall = bool
                if not self.is_complete:
                    self.stream.close()
            self.is_finished = True
            self._wake()

    def _on_stall(self) -> None:
        if self.is_cancelled:
            raise ConnectionAbortedError("the call has ended")
        if self.answered:
            self._wake()

    def _move_bytes(self, stream: Stream) -> None:
        with self._buffers_in_use:
            if self.is_cancelled:
                return
            if type(self.transfers[0].message) is Read:
                self._read(stream, self._read(stream, self.transfers, True), False)
            else:
                self._write(stream)

    def _write(self, stream: Stream) -> None:
        waiting = list(self.transfers)
        items = [RunItem(each.message, tuple(map(len, each.message.data))) for each in waiting]
        stream.send_message(Batch(writes=tuple(items)))
        while waiting:
            grant = stream.receive_message(Grant)
            granted = waiting[: grant.count]
            waiting = waiting[grant.count :]
            _write_blocks(stream, [each.message.data for each in granted], grant.ranges)
            self.answered += granted
            for each in granted:
                each.message.data = ()
            stream.send_message(Done())

    def _read(self, stream: Stream, transfers: list[Transfer], unverified: bool) -> list[Transfer]:
        """Read blocks, and return the transfers that have to be repeated."""
        waiting = dict(enumerate(transfers))
        mismatched = []
        if transfers:
            reads = [evolve(each.message, unverified=unverified) for each in transfers]
            stream.send_message(Batch(tuple(reads)))
        while waiting:
            response = stream.receive_message(Response)
            positions = range(response.first, response.first + response.count)
            if not positions or not all(position in waiting for position in positions):
                raise BadBytes("a node has answered a read that was not requested")
            answered = [waiting.pop(position) for position in positions]
            for transfer, answer in _split_response(answered, response.answer):
                if type(answer) is Blocks:
                    assert transfer.attempt is not None
                    if not _receive_blocks(stream, transfer.attempt, answer) and unverified:
                        mismatched.append(transfer)
                        continue
                transfer.answer = answer
                self.answered.append(transfer)
        return mismatched


def _write_blocks(stream: Stream, payloads: list[Any], ranges: Any) -> None:
    blocks = [block for payload in payloads for block in payload]
    if not ranges:
        stream.send(blocks)
    elif sum([end - start for start, end in ranges]) != sum(map(len, blocks)):
        raise BadBytes("a node has granted ranges of another size than the blocks")
    for start, end in ranges:
        offset = start
        while offset < end:
            piece = next(split_into_pieces(blocks, min(end - offset, SLAB_PIECE_BYTES)))
            count = stream.write_to_slab(piece, offset)
            drop_leading_bytes(blocks, count)
            offset += count


def _split_response(transfers: list[Transfer], answer: Any) -> Iterator[tuple[Transfer, Any]]:
    """Yield each transfer with its part of a response."""
    if type(answer) is not Blocks:
        yield from [(each, evolve(answer, token=each.token)) for each in transfers]
        return
    blocks = tuple([block for each in transfers for block in each.message.blocks])
    sizes = answer.sizes
    start = 0
    if answer.blocks != blocks or not 0 < len(blocks) == len(sizes) == len(answer.checksums):
        raise BadBytes("a node has sent other blocks than requested")
    if min(sizes) < 0 or sum(sizes) > LIMITS.message_bytes_max:
        raise BadBytes("a node has announced invalid block sizes")
    for each in transfers:
        part = slice(start, start := start + len(each.message.blocks))
        head = answer.node, each.token, answer.copy, blocks[part], sizes[part]
        yield each, Blocks(*head, answer.checksum, answer.checksums[part], answer.tier)


def _receive_blocks(stream: Stream, attempt: ReadAttempt, answer: Blocks) -> bool:
    """Receive the data of a response, and return whether it matches the checksums."""
    blocks = zip(answer.blocks, answer.sizes, strict=True)
    answer.data = tuple([attempt.find_target(*each) or allocate_buffer(each[1]) for each in blocks])
    return attempt.verify(answer, lambda *views: stream.receive_into(views))
