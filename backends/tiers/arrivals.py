"""A run on its way from a disk or a shared store into DRAM, which readers need not wait for.

The clone and the loads of its source share the work. Each thread claims the blocks that it needs
and that no other has claimed, and copies them to the target. So every block is read once, in the
order of demand.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from threading import Condition
from typing import TYPE_CHECKING, Final

from pinfold.backends.checksums import get_checksum_function
from pinfold.backends.tier import (
    ByteTier,
    TierCorrupt,
    TierLost,
    check_blocks,
    split_into_adjacent_blocks,
)
from pinfold.backends.tiers.filetier import RUN_BYTES_MAX
from pinfold.backends.tiers.ssd import SsdTier
from pinfold.core.effects import CloneInstance
from pinfold.core.ids import Tier
from pinfold.core.requests import Payload
from pinfold.system.clock import monotonic

if TYPE_CHECKING:
    from pinfold.backends.tiers.dram import DramTier

PIECES_MIN: Final = 8
PIECE_BYTES_MIN: Final = 128 << 10
"""A reader may wait for one piece of the clone, so a piece is a small share of the run."""


class ArrivingRun:
    """The progress of one clone. It serves loads until `close`, also after the clone has ended."""

    def __init__(self, clone: CloneInstance, source: ByteTier, target: DramTier) -> None:
        self.clone = clone
        self._source = source
        self._target = target
        self._changed = Condition()
        self._claimed: set[int] = set()
        self._arrived: dict[int, int] = {}
        """The source's checksum of each block that is in the target."""
        self._is_closed = False
        share = max(PIECE_BYTES_MIN, clone.spec.size_bytes // PIECES_MIN)
        self._piece_bytes = min(share, getattr(source, "run_bytes", RUN_BYTES_MAX))

    def complete(self, yield_to_readers: Callable[[], None]) -> tuple[int, ...]:
        """Copy the remaining blocks, seal the target, and return all checksums."""
        spec = self.clone.spec
        blocks = range(len(spec.sizes))
        for piece in split_into_adjacent_blocks(spec.sizes, blocks, self._piece_bytes):
            if not all(block in self._arrived for block in piece):
                yield_to_readers()
                self._bring(piece)
        self._target.end_exposure(self.clone.target)
        self._target.verify(self.clone.target, spec, self.clone.manifest)
        return tuple([self._arrived[block] for block in blocks])

    def load(self, blocks: Sequence[int]) -> tuple[tuple[int, ...], Payload]:
        """Like `ByteTier.load`. After an error, only the source can tell whether it is damaged."""
        spec = self.clone.spec
        check_blocks(self.clone.source, spec, blocks)
        self._bring(blocks)
        with self._changed:  # the load has no guard on the target, so keep `close` waiting
            self._check_open()
            data = self._target.copy_written_blocks(self.clone.target, spec, blocks)
        checksums = tuple(map(get_checksum_function(spec.checksum), data))
        if checksums != tuple([self._arrived[block] for block in blocks]):
            raise TierCorrupt(f"blocks of {self.clone.source.copy} arrived damaged")
        return checksums, data

    def close(self) -> None:
        """End all access to the target, which may then be released (USE-1)."""
        with self._changed:
            self._is_closed = True
            self._changed.wait_for(lambda: not self._claimed)

    def _check_open(self) -> None:
        if self._is_closed:
            raise TierLost(f"{self.clone.target.copy} has left memory")

    def _bring(self, blocks: Sequence[int]) -> None:
        """Return once `blocks` are in the target. Retry those that another thread fails on."""
        while piece := self._claim_piece(blocks):
            copied: dict[int, int] = {}
            try:
                copied = dict(zip(piece, self._copy_piece(piece), strict=True))
            finally:
                with self._changed:
                    self._arrived |= copied
                    self._claimed.difference_update(piece)
                    self._changed.notify_all()

    def _claim_piece(self, blocks: Sequence[int]) -> list[int]:
        """Claim the first missing blocks that are adjacent, or return [] once none is missing."""
        with self._changed:
            while missing := [block for block in blocks if block not in self._arrived]:
                self._check_open()
                if free := [block for block in missing if block not in self._claimed]:
                    piece = next(
                        split_into_adjacent_blocks(self.clone.spec.sizes, free, self._piece_bytes)
                    )
                    self._claimed.update(piece)
                    return piece
                self._changed.wait()
        return []

    def _copy_piece(self, piece: list[int]) -> tuple[int, ...]:
        clone = self.clone
        source = self._source
        started_s = monotonic()
        if type(source) is SsdTier:  # this shortcut would bypass the `load` of a subclass
            sealed = source.read_sealed_checksums(clone.source.copy, clone.spec)
            checksums = tuple([sealed[block] for block in piece])
            with self._changed:  # the first call creates the instance
                views, data = self._target.expose(clone.target, clone.spec, piece)
            source.read_unverified(clone.source.copy, clone.spec, views, piece[0])
            self._target.mark_written(clone.target, piece)
        else:
            checksums, data = source.load(clone.source, clone.spec, piece)
        self._target.write(clone.target, clone.spec, piece, checksums, data)
        if clone.source.tier is Tier.SSD:
            size_bytes = sum([clone.spec.sizes[block] for block in piece])
            self._target.promotions.record_piece(size_bytes, monotonic() - started_s)
        return checksums
