"""Where the blocks of a client's read belong in the caller's buffers, and which are verified."""

from __future__ import annotations

from typing import Any

from attrs import define, field

from pinfold.backends.checksums import Fill, fill_and_compute_checksums
from pinfold.backends.tier import TierRefused
from pinfold.core.ids import CopyId
from pinfold.core.requests import Blocks, Payload
from pinfold.transport.buffers import copy_blocks


class VerifiedPayload(tuple[Any, ...]):
    """The blocks of a read whose checksums have been compared."""


@define(eq=False)
class ReadAttempt:
    """One call's read of one copy."""

    copy: CopyId
    first_block: int
    """As in `Route`."""
    buffers: Payload
    """`GetGroup.buffers`, or () to leave the blocks in the transport's memory."""
    offsets: dict[int, int] = field(factory=lambda: {0: 0})
    """Where each block starts in a single buffer, as far as the earlier blocks' sizes are known."""
    verified: dict[int, Any] = field(factory=dict)
    """The blocks that matched their checksums, by `id`."""

    def find_target(self, block: int, size: int) -> memoryview | None:
        """Return the caller's memory for a block, or None if it is unknown or has another size."""
        block -= self.first_block
        target: memoryview
        if len(self.buffers) == 1:
            start = self.offsets.get(block)
            # A node that changes its sizes must not make two blocks overlap.
            if start is None or self.offsets.setdefault(block + 1, start + size) != start + size:
                return None
            target = self.buffers[0][start : start + size]
        elif block < len(self.buffers):
            target = self.buffers[block]
        else:
            return None
        return target if len(target) == size else None

    def move_to_targets(self, response: Blocks) -> None:
        """Copy the blocks of a message to the caller's buffers, which frees the transport's."""
        data = list(response.data)
        for position, block in enumerate(response.blocks[: len(data)]):
            if (target := self.find_target(block, len(data[position]))) is not None:
                copy_blocks([data[position]], target)
                data[position] = target
        response.data = tuple(data)

    def verify(self, response: Blocks, fill: Fill = lambda *_: None) -> bool:
        """Return whether the blocks of a response match their checksums, and remember if so.

        `fill` receives their bytes, unless those have already arrived.
        """
        try:
            if (
                fill_and_compute_checksums(response.checksum, response.data, fill)
                != response.checksums
            ):
                return False
        except TierRefused:  # the algorithm is not installed, which the caller's own check reports
            return False
        if not self.buffers:
            response.data = tuple(
                [b.toreadonly() if type(b) is memoryview else b for b in response.data]
            )
        self.verified.update(zip(map(id, response.data), response.data, strict=True))
        return True
