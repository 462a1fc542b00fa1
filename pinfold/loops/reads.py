"""Receives a client's reads into the caller's buffers, and verifies each byte once.

The client asks nodes not to hash what they send (`Read.unverified`). After a mismatch it repeats
the request as an ordinary `Read`, with which the node finds real corruption and falls back to
another tier. The state machine sees only the last response.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate
from typing import Any, Final

from attrs import define, field

from pinfold.backends.checksums import compute_checksums
from pinfold.backends.tier import TierRefused
from pinfold.core.client import Client
from pinfold.core.client.calls import CallId, GotGroup
from pinfold.core.evolve import evolve
from pinfold.core.ids import CopyId
from pinfold.core.requests import Blocks, NodeRefused, Payload, Read
from pinfold.loops.traces import TRACE_SEPARATOR
from pinfold.transport.buffers import copy_blocks

RETRY_PREFIX: Final = "!"
"""Marks the token of a repeated request, because the first one may still be answered again."""


class VerifiedPayload(tuple[Any, ...]):
    """The blocks of a read whose checksums have been compared."""


@define(eq=False)
class _ReadCall:
    buffers: Payload
    """`GetGroup.buffers`, or () to leave the blocks in the transport's memory."""
    requests: dict[str, tuple[str, Read]] = field(factory=dict)
    """The requests in flight with their nodes, by the state machine's token."""
    offsets: dict[tuple[CopyId, int], int] = field(factory=dict)
    """Where each block starts in a single buffer, as far as the earlier blocks' sizes are known."""
    verified: dict[int, Any] = field(factory=dict)
    """The blocks that matched their checksums, by `id`."""
    first_block: int = 0
    """`Route.first_block` of the current attempt."""

    def find_target(self, copy: CopyId, first: int, sizes: Sequence[int]) -> memoryview | None:
        """Return the caller's memory for consecutive blocks, or None unless it is one range."""
        size, first = sum(sizes), first - self.first_block
        target: memoryview
        if len(self.buffers) == 1:
            start = self.offsets.get((copy, first)) if first else 0
            if start is None:
                return None
            for block, end in enumerate(accumulate(sizes, initial=start), first):
                # A node that changes its sizes must not make two blocks overlap.
                if self.offsets.setdefault((copy, block), end) != end:
                    return None
            target = self.buffers[0][start : start + size]
        elif len(sizes) == 1 and first < len(self.buffers):
            target = self.buffers[first]
        else:
            return None
        return target if len(target) == size else None


class ReadReceiver:
    """The reads in flight of one client loop. `wire` is a `ClientWire`."""

    def __init__(self, machine: Client, wire: Any) -> None:
        self._machine, self._wire = machine, wire
        self._calls: dict[CallId, _ReadCall] = {}
        self._calls_by_token: dict[str, _ReadCall] = {}
        wire.set_read_sink(self._choose_frame_buffer)

    def send(self, call_id: CallId, node: str, read: Read) -> None:
        """Send or resend a request of a call that has not ended."""
        state = self._machine.state
        call = self._calls.get(call_id)
        if call is None:
            op = state.calls[call_id].op
            call = self._calls[call_id] = _ReadCall(getattr(op, "buffers", ()))
        # A late response to an abandoned attempt must not overwrite the bytes of this one.
        for token in list(call.requests):
            if token.partition(TRACE_SEPARATOR)[0] not in state.exchanges:
                self._forget_request(token)
        route = state.calls[call_id].route
        call.first_block = route.first_block if route else 0
        self._calls_by_token[read.token] = call
        self._wire.send(
            *call.requests.setdefault(read.token, (node, evolve(read, unverified=True)))
        )

    def _find_call(self, node: str, response: Blocks) -> _ReadCall | None:
        """Return the call whose current request this is the response to, or None."""
        token = response.token.removeprefix(RETRY_PREFIX)
        call = self._calls_by_token.get(token)
        if call is None:
            return None
        asked, read = call.requests[token]
        expected = asked, read.token, read.copy, read.blocks
        return call if expected == (node, response.token, response.copy, response.blocks) else None

    def _choose_frame_buffer(
        self, node: str, response: Blocks, position: int, sizes: Sequence[int]
    ) -> memoryview | None:
        call = self._find_call(node, response)
        if call is None or position + len(sizes) > len(response.blocks):
            return None
        return call.find_target(response.copy, response.blocks[position], sizes)

    def accept_response(self, node: str, response: Blocks | NodeRefused) -> bool:
        """Put a response's blocks into the caller's buffers and verify them.

        Return False if the state machine must not see the response.
        """
        call = self._find_call(node, response) if isinstance(response, Blocks) else None
        token = response.token = response.token.removeprefix(RETRY_PREFIX)
        if isinstance(response, NodeRefused):
            return True
        if call is None:
            # Drop a second response to a request that has been repeated. The state machine rejects
            # or ignores every other unexpected one.
            waiting = self._calls_by_token.get(token)
            return waiting is None or waiting.requests[token][1].unverified
        if call.buffers and len(response.data) == len(response.blocks):
            response.data = tuple(
                [
                    _move_block(data, call.find_target(response.copy, block, (len(data),)))
                    for block, data in zip(response.blocks, response.data, strict=True)
                ]
            )
        read = call.requests[token][1]
        if _has_right_checksums(response):
            call.verified.update({id(block): block for block in response.data})
        elif read.unverified:
            self._wire.reclaim_read_buffer(node, token)
            call.requests[token] = node, evolve(read, token=RETRY_PREFIX + token, unverified=False)
            self._wire.send(*call.requests[token])
            return False
        self._forget_request(token)
        return True

    def end_call(self, call_id: CallId, result: Any = None) -> None:
        """Stop writing to a call's buffers (LENT-1), and mark its result if it is verified."""
        call = self._calls.pop(call_id, None)
        if call is not None:
            for token in list(call.requests):
                self._forget_request(token)
            if isinstance(result, GotGroup) and call.verified.keys() >= set(map(id, result.data)):
                result.data = VerifiedPayload(result.data)

    def _forget_request(self, token: str) -> None:
        node, read = self._calls_by_token.pop(token).requests.pop(token)
        self._wire.reclaim_read_buffer(node, read.token)


def _move_block(data: Any, target: memoryview | None) -> Any:
    """Copy a block into `target`, unless it was received there. Return where it is now."""
    if target is None:
        return data
    # `obj` is None for a view of a raw address, so `bytes` needs its own test.
    if not isinstance(data, memoryview) or data.obj is not target.obj:
        copy_blocks([data], target)
    return target


def _has_right_checksums(response: Blocks) -> bool:
    try:
        return not response.data or (
            compute_checksums(response.checksum, response.data) == response.checksums
        )
    except TierRefused:  # the algorithm is not installed, which the caller's own check reports
        return False
