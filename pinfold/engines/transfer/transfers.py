"""A worker's connection to the cluster, which moves shards to and from its two windows."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, Final

from pinfold.engines.chunks import shorten_switch_interval
from pinfold.engines.counters import ChunkCounters
from pinfold.engines.health import Health
from pinfold.engines.lookups import KeyTemplate
from pinfold.engines.transfer.batches import Batch, BatchMover, Row, unpack_failure
from pinfold.engines.transfer.direct import DirectTransfers
from pinfold.engines.transfer.jobs import Shard
from pinfold.engines.transfer.paged import TransferWindow
from pinfold.engines.transfer.process import TransferProcess

LOAD_TIMEOUT_MS: Final = 2_000
"""The timeout for one batch, unless the option `timeout` is set."""


class WorkerTransfers:
    """Moves batches in a transfer process, or without `uses_process` in the calling threads.

    `options` are those of `Chunks`. `chunk_bytes` has the size of a shard for each `Piece.group`.
    `load` and `store` block, so call them in `load_threads`, `probe_threads` and `store_threads`.
    Once they have returned or raised, nothing accesses their rows. `direct` is the device path, if
    the worker has one.
    """

    def __init__(
        self,
        options: Mapping[str, Any],
        windows: tuple[TransferWindow, TransferWindow],
        chunk_bytes: Sequence[int],
        *,
        timeout_ms: int,
        uses_process: bool,
        health: Health,
        log: logging.Logger,
        direct: DirectTransfers | None = None,
    ) -> None:
        shorten_switch_interval()
        self.direct = direct
        self.load_window, self.store_window = windows
        self.threads: int = options["threads"]
        self.load_timeout_ms = timeout_ms or LOAD_TIMEOUT_MS
        self.load_threads = ThreadPoolExecutor(self.threads, "pinfold-load")
        self.probe_threads = ThreadPoolExecutor(self.threads, "pinfold-probe")
        self.store_threads = ThreadPoolExecutor(self.threads, "pinfold-store")
        self._chunk_bytes = chunk_bytes
        self._health = health
        self._counters = ChunkCounters()
        use_threads = partial(BatchMover, options, *(window.memory for window in windows))
        self._mover: TransferProcess | BatchMover
        if uses_process:
            descriptors = [window.descriptor for window in windows]
            timeout_s = self.load_timeout_ms / 1_000
            calls = 3 * self.threads  # one for each thread of the three pools
            self._mover = TransferProcess(options, descriptors, calls, timeout_s, use_threads, log)
        else:
            self._mover = use_threads()

    def load(self, shards: Sequence[Shard], rows: Sequence[Any], template: KeyTemplate) -> bool:
        """Load each shard into its row, and return whether all were verified."""
        places = self._describe_rows(self.load_window, shards, rows)
        return self._move(Batch(True, template, places, self.load_timeout_ms))

    def load_directly(self, shards: Sequence[Shard], template: KeyTemplate) -> list[Shard]:
        """Load shards from shared memory into their blocks. Return those that need `load`."""
        assert self.direct is not None
        with self._counters.measure_time("load"):
            loaded = self.direct.load(shards, template)
        self.count_outcomes(["loaded"] * sum(loaded))
        return [shard for shard, is_loaded in zip(shards, loaded, strict=True) if not is_loaded]

    def store(self, shards: Sequence[Shard], rows: Sequence[Any], template: KeyTemplate) -> bool:
        """Store each row as its shard, and return whether all are in the cache now."""
        places = self._describe_rows(self.store_window, shards, rows)
        is_stored = self._move(Batch(False, template, places))
        if self.direct is not None:
            self.direct.prepare_loads(shards, template)
        return is_stored

    def _describe_rows(
        self, window: TransferWindow, shards: Sequence[Shard], rows: Sequence[Any]
    ) -> list[Row]:
        described = []
        for shard, row in zip(shards, rows, strict=True):
            start = window.locate(row)
            place = start, start + self._chunk_bytes[shard.piece.group]
            described.append(
                (shard.chunk, shard.number, place, shard.route, shard.parent, shard.checksums)
            )
        return described

    def _move(self, batch: Batch) -> bool:
        if (reply := self._mover.move(batch)) is None:
            self.count_outcomes(["lost"] * len(batch.rows))
            return False
        self._counters.add(reply.counts, reply.times_us)
        for results in reply.results:
            self._health.note(list(map(unpack_failure, results)))
        if self.direct is not None:
            self.direct.follow_nodes(reply.local_nodes)
        return reply.is_complete

    def count_outcomes(self, outcomes: Iterable[str]) -> None:
        self._counters.count_outcomes(outcomes)

    def take_counts(self) -> Counter[str]:
        return self._counters.take_counts()

    def take_times_us(self) -> Counter[str]:
        return self._counters.take_times_us()

    def close(self) -> None:
        """Wait for the batches in flight, and disconnect."""
        self.load_threads.shutdown(cancel_futures=True)
        self.probe_threads.shutdown(cancel_futures=True)
        self.store_threads.shutdown(cancel_futures=True)
        self._mover.close()
        if self.direct is not None:
            self.direct.close()
