"""Compares loaded blocks with stored ones, with none of pinfold's checksums or copy code."""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Lock
from typing import Any, NamedTuple

import torch

from benchmarks.measure import log_progress


class Snapshot(NamedTuple):
    """A copy of consecutive blocks of one chunk."""

    group: int
    chunk: bytes
    first: int
    """The position of the first block in the chunk."""
    rows: torch.Tensor
    """For each block, its bytes in all layers."""

    @property
    def end(self) -> int:
        return self.first + len(self.rows)

    def select(self, start: int, end: int) -> torch.Tensor:
        return self.rows[start - self.first : end - self.first]


class BlockChecker:
    """Keeps every stored version of each chunk, because recomputing one can change its low bits.

    The engine's thread only queues copies. A wait for the device there could hide a race.
    """

    def __init__(self, groups: Sequence[Sequence[torch.Tensor]], tally_file: Path) -> None:
        """`groups` has the model's KV tensors of each KV cache group, indexed by block."""
        self._groups = groups
        self._device = groups[0][0].device
        self._tally_file = tally_file
        self._tally = Counter[str]()
        self._tally_lock = Lock()
        self._versions = defaultdict[tuple[int, bytes], list[Snapshot]](list)
        self._thread = ThreadPoolExecutor(1, "block-checks")

    def record_store(self, transfer: Any) -> None:
        self._submit(self._keep_versions, transfer)

    def check_load(self, transfer: Any) -> None:
        self._submit(self._compare_with_versions, transfer)

    def plant_wrong_byte(self, transfer: Any) -> None:
        piece = transfer.pieces[-1]
        value = self._groups[piece.group][-1][piece.block_ids[-1]]
        while value.dim() > 1:
            value = value[-1]
        value.view(torch.uint8)[-1:].bitwise_xor_(1)

    def close(self) -> None:
        self._thread.shutdown()

    def _submit(self, handle: Any, transfer: Any) -> None:
        pairs = zip(transfer.chunks, transfer.pieces, strict=True)
        snapshots = [self._copy_blocks(chunk, piece) for chunk, piece in pairs]
        copied = None
        if self._device.type == "cuda":
            copied = torch.cuda.current_stream(self._device).record_event()
        self._add_to_tally(pending=1)
        self._thread.submit(self._handle_snapshots, handle, snapshots, copied)

    def _copy_blocks(self, chunk: bytes, piece: Any) -> Snapshot:
        ids = torch.tensor(piece.block_ids, device="cpu").to(self._device, non_blocking=True)
        layers = [layer[ids].flatten(1).contiguous() for layer in self._groups[piece.group]]
        rows = torch.cat([layer.view(torch.uint8) for layer in layers], dim=1)
        return Snapshot(piece.group, chunk, piece.first, rows)

    def _handle_snapshots(self, handle: Any, snapshots: list[Snapshot], copied: Any) -> None:
        try:
            if copied is not None:
                copied.synchronize()
            handle(snapshots)
        except Exception as error:  # noqa: BLE001  # the future would swallow it
            log_progress(f"cannot compare blocks: {error!r}")
            self._add_to_tally(errors=1)
        self._add_to_tally(pending=-1)

    def _add_to_tally(self, **counts: int) -> None:
        with self._tally_lock:
            self._tally.update(counts)
            # Another process reads the file at any time.
            unfinished = self._tally_file.with_suffix(".part")
            unfinished.write_text(json.dumps(self._tally))
            unfinished.rename(self._tally_file)

    def _keep_versions(self, snapshots: list[Snapshot]) -> None:
        for stored in snapshots:
            if not all(self._match_blocks(stored)):
                self._versions[stored.group, stored.chunk].append(stored)

    def _compare_with_versions(self, snapshots: list[Snapshot]) -> None:
        matches = [match for loaded in snapshots for match in self._match_blocks(loaded)]
        if wrong := [at for at, is_equal in enumerate(matches) if not is_equal]:
            log_progress(f"of a load's {len(matches)} blocks, these are wrong: {wrong}")
        self._add_to_tally(compared=len(matches), wrong=len(wrong))

    def _match_blocks(self, snapshot: Snapshot) -> list[bool]:
        """Return for each block whether some stored version of it has the same bytes."""
        matches = [False] * len(snapshot.rows)
        for version in self._versions[snapshot.group, snapshot.chunk]:
            start = max(snapshot.first, version.first)
            end = min(snapshot.end, version.end)
            if start < end:
                are_equal = (snapshot.select(start, end) == version.select(start, end)).all(dim=1)
                for at, is_equal in enumerate(are_equal.tolist(), start - snapshot.first):
                    matches[at] |= is_equal
        return matches
