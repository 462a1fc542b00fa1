"""Loads into a paged KV cache: several threads fetch batches into a window, and one uploads.

With the device path, the threads first try each shard in the shared memory of this host's nodes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from functools import partial
from itertools import count
from math import inf
from threading import Lock
from typing import Any, Final, NamedTuple

from attrs import define, field

from pinfold.engines.batching import BATCH_BYTES_MAX, BATCH_BYTES_MIN
from pinfold.engines.lookups import KeyTemplate
from pinfold.engines.rates import LoadSample
from pinfold.engines.stalls import Stalls
from pinfold.engines.transfer.gate import DeviceGate
from pinfold.engines.transfer.jobs import Shard, WorkerJob
from pinfold.engines.transfer.paged import BlockCopier
from pinfold.engines.transfer.transfers import LOAD_TIMEOUT_MS, WorkerTransfers
from pinfold.system.clock import monotonic

PROGRESS_S: Final = 0.25
"""A longer load reports its rate while it runs, so that others do not pile up behind it."""
DIRECT_BATCH_BYTES: Final = 256 * 2**20
"""A batch of the device path needs no rows, and is larger, because each one takes the GIL."""


def count_useful_rows(row_bytes: int, threads: int) -> int:
    """Return the size of a window in which each thread fetches a batch while its last uploads."""
    return 2 * threads * max(1, BATCH_BYTES_MAX // row_bytes)


class _SharedClock:
    """Divides time equally among the fetches in flight, so that concurrency is not slowness."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._fetches = 0
        self._changed_s = 0.0
        self._share_s = 0.0

    def add_fetches(self, count: int) -> float:
        """Return the time that a fetch would have been charged if it had always been in flight."""
        with self._lock:
            now_s = monotonic()
            if self._fetches:
                self._share_s += (now_s - self._changed_s) / self._fetches
            self._fetches = self._fetches + count
            self._changed_s = now_s
            return self._share_s


@define
class _Part:
    """The shards of a load that have one source."""

    source: str
    shards: list[Shard] = field(factory=list)
    timed_shards: int = 0
    """Those of the batches that were fetched or have timed out."""
    fetch_s: float = 0.0
    has_timed_out: bool = False
    has_news: bool = False
    """Whether a batch was timed since the last sample."""


class _Batch(NamedTuple):
    part: _Part
    shards: list[Shard]
    is_direct: bool = False


@define(eq=False)
class _Load:
    job: WorkerJob
    template: KeyTemplate | None
    number: int
    probed_source: str | None = None
    """None unless this is a probe."""
    parts: Sequence[_Part] = ()
    started_s: float = inf
    batches: deque[_Batch] = field(factory=deque)
    """Those that no thread has taken yet."""
    result: Future[bool] = field(factory=Future)
    tasks: int = 0
    """The number of queued and running tasks. The last one sets `result`."""
    fetchers: int = 1
    """The number of those tasks that fetch."""
    has_failed: bool = False
    error: Exception | None = None

    @property
    def is_probe(self) -> bool:
        return self.probed_source is not None


class LoadPipeline:
    """Spreads each load over the load threads of `transfers`. Loads take turns by batch."""

    def __init__(self, transfers: WorkerTransfers, copier: BlockCopier) -> None:
        self._transfers = transfers
        self._window = transfers.load_window
        self._copier = copier
        self._threads = transfers.threads
        self.upload_thread = ThreadPoolExecutor(1, "pinfold-upload")
        self._gate = DeviceGate()
        self._stalls = Stalls()
        self._numbers = count()
        self._lock = Lock()  # guards the running loads and the samples
        self._running: set[_Load] = set()
        self._clock = _SharedClock()
        self._samples: list[LoadSample] = []

    def start(
        self, job: WorkerJob, template: KeyTemplate | None, shards: Iterable[tuple[str, Shard]]
    ) -> Future[bool]:
        """Load shards, each given after its source, into their blocks. Stop at the first failure.

        The load takes no thread or row until the job's event has passed. It fails without shards
        or without a `template`. Once the result is set, no thread accesses the blocks.
        """
        # Its first task is the wait at the gate.
        load = _Load(job, template, next(self._numbers), tasks=1)
        with self._lock:
            self._running.add(load)
        self._gate.admit(job, partial(self._run_task, self._enter_pipeline, load, shards))
        return load.result

    def _enter_pipeline(self, load: _Load, shards: Iterable[tuple[str, Shard]]) -> None:
        self._submit_fetch(self._plan_batches, load, shards)

    def start_probe(
        self, template: KeyTemplate | None, shards: Sequence[tuple[str, Shard]]
    ) -> None:
        """Fetch shards of one source only to time it, unless it is being probed already."""
        source, _ = shards[0]
        with self._lock:
            if any(load.probed_source == source for load in self._running):
                return
        probe = _Load(
            WorkerJob("", True, None), template, next(self._numbers), probed_source=source
        )
        self._submit_fetch(self._plan_batches, probe, shards)

    def take_samples(self) -> list[LoadSample]:
        """Return the new samples of finished loads, long ones and probes.

        They count shards instead of chunks, and do not name their worker.
        """
        with self._lock:
            for load in self._running:
                if load.is_probe or monotonic() - load.started_s > PROGRESS_S:
                    self._add_samples(load)
            samples = self._samples
            self._samples = []
        return samples

    def _add_samples(self, load: _Load) -> None:
        for part in load.parts:
            if not part.has_news:
                continue
            part.has_news = False
            sample = LoadSample(
                worker=0,
                source=part.source,
                chunks=len(part.shards),
                seconds=len(part.shards) * part.fetch_s / part.timed_shards,
                load=load.number,
                has_timed_out=part.has_timed_out,
                is_probe=load.is_probe,
            )
            self._samples.append(sample)

    def _submit_fetch(self, task: Callable[..., None], load: _Load, *args: Any) -> None:
        # The probes of hung sources would otherwise keep the load threads from healthy ones.
        threads = self._transfers.probe_threads if load.is_probe else self._transfers.load_threads
        self._submit(threads.submit, task, load, *args)

    def _submit(
        self, submit: Callable[..., object], task: Callable[..., None], load: _Load, *args: Any
    ) -> None:
        with self._lock:
            submit(self._run_task, task, load, *args)
            self._running.add(load)
            load.tasks += 1

    def _run_task(self, task: Callable[..., None], load: _Load, *args: Any) -> None:
        try:
            task(load, *args)
        except Exception as error:  # noqa: BLE001  # reported through the result
            load.has_failed = True
            load.error = error
        with self._lock:
            load.tasks -= 1
            if load.tasks:
                return
            self._running.remove(load)
            self._add_samples(load)
        if load.error is None:
            load.result.set_result(not load.has_failed and not load.batches)
        else:
            load.result.set_exception(load.error)

    def _plan_batches(self, load: _Load, shards: Iterable[tuple[str, Shard]]) -> None:
        parts: dict[str, _Part] = {}
        for source, shard in shards:
            if source not in parts:
                parts[source] = _Part(source)
            parts[source].shards.append(shard)
        load.parts = list(parts.values())
        load.started_s = monotonic()
        direct = self._transfers.direct
        is_direct = direct is not None and direct.has_local_node()
        for part in load.parts:
            load.batches += self._split_into_batches(part, part.shards, is_direct=is_direct)
        load.has_failed = not load.batches
        self._replace_fetcher(load)

    def _split_into_batches(
        self, part: _Part, shards: list[Shard], *, is_direct: bool
    ) -> list[_Batch]:
        if is_direct:
            size = max(1, DIRECT_BATCH_BYTES // self._copier.row_bytes)
        else:
            size = self._choose_batch_size(len(shards))
        firsts = range(0, len(shards), size)
        return [_Batch(part, shards[first : first + size], is_direct) for first in firsts]

    def _replace_fetcher(self, load: _Load) -> None:
        """End this fetching task, and queue others up to the limit, behind those of other loads."""
        with self._lock:
            load.fetchers -= 1
            added = max(0, min(self._threads - load.fetchers, len(load.batches)))
            load.fetchers += added
        for _ in range(added):
            self._submit_fetch(self._fetch_next_batch, load)

    def _choose_batch_size(self, shards: int) -> int:
        """Give every thread a batch, and leave rows for the one that is uploading."""
        row_bytes = self._copier.row_bytes
        share = max(-(-shards // self._threads), BATCH_BYTES_MIN // row_bytes)
        limit = min(BATCH_BYTES_MAX // row_bytes, self._window.rows // (self._threads + 1))
        return max(1, min(share, limit))

    def _fetch_next_batch(self, load: _Load) -> None:
        try:
            part, batch, is_direct = load.batches.popleft()
        except IndexError:  # other threads have taken the rest
            self._replace_fetcher(load)  # one of them may have put shards back since
            return
        if is_direct:
            self._load_directly(load, part, batch)
        else:
            self._fetch_into_window(load, part, batch)

    def _load_directly(self, load: _Load, part: _Part, batch: list[Shard]) -> None:
        with load.job.write_blocks() as may_write:
            if load.template is None or load.has_failed or not may_write:
                load.has_failed = True
                return
            share_s = self._clock.add_fetches(1)
            try:
                rest = self._transfers.load_directly(batch, load.template)
            finally:
                elapsed_s = self._clock.add_fetches(-1) - share_s
        if len(rest) < len(batch):
            self._record_time(part, len(batch) - len(rest), elapsed_s, has_timed_out=False)
            self._record_bytes(load.job, self._count_bytes(batch) - self._count_bytes(rest))
        load.batches.extendleft(self._split_into_batches(part, rest, is_direct=False)[::-1])
        self._replace_fetcher(load)

    def _fetch_into_window(self, load: _Load, part: _Part, batch: list[Shard]) -> None:
        def is_cancelled() -> bool:
            is_stalled = not load.is_probe and self._stalls.is_stalled(part.source, monotonic())
            return is_stalled or load.has_failed or load.job.is_dropped

        rows = self._window.take(len(batch), is_cancelled)
        if rest := batch[len(rows) :]:
            load.batches.appendleft(_Batch(part, rest))
        batch = batch[: len(rows)]
        is_fetched = False
        try:
            is_fetched = bool(rows) and self._fetch(load, part, batch, rows)
        finally:
            if not is_fetched:
                load.has_failed = True
                self._window.release(rows)
        if is_fetched:
            self._submit(self.upload_thread.submit, self._upload, load, batch, rows)
            self._replace_fetcher(load)

    def _fetch(self, load: _Load, part: _Part, batch: Sequence[Shard], rows: Sequence[Any]) -> bool:
        if load.template is None:
            return False
        deadline_s = monotonic() + self._transfers.load_timeout_ms / 1_000
        share_s = self._clock.add_fetches(1)
        try:
            is_fetched = self._transfers.load(batch, rows, load.template)
        finally:
            elapsed_s = self._clock.add_fetches(-1) - share_s
        has_timed_out = not is_fetched and monotonic() > deadline_s - 0.1
        if is_fetched or has_timed_out:
            self._record_time(part, len(batch), elapsed_s, has_timed_out=has_timed_out)
        if is_fetched:
            self._stalls.record_success(part.source)
        elif has_timed_out and not load.is_probe:
            until_s = deadline_s + LOAD_TIMEOUT_MS / 1_000
            self._stalls.record_timeout(part.source, monotonic(), until_s)
        return is_fetched

    def _record_time(
        self, part: _Part, shards: int, elapsed_s: float, *, has_timed_out: bool
    ) -> None:
        with self._lock:
            part.timed_shards += shards
            part.fetch_s += elapsed_s
            part.has_timed_out |= has_timed_out
            part.has_news = True

    def _count_bytes(self, shards: Iterable[Shard]) -> int:
        return sum(self._copier.chunk_bytes[shard.piece.group] for shard in shards)

    def _record_bytes(self, job: WorkerJob, size_bytes: int) -> None:
        with self._lock:
            job.size_bytes += size_bytes

    def _upload(self, load: _Load, batch: Sequence[Shard], rows: Sequence[Any]) -> None:
        job = load.job
        pieces = [shard.piece for shard in batch]
        try:
            if load.is_probe:
                return
            with job.write_blocks() as may_write:
                if not may_write:
                    load.has_failed = True
                    return
                self._copier.copy_blocks_from_host(list(zip(pieces, rows, strict=True)), job.after)
            self._record_bytes(job, self._count_bytes(batch))
        finally:
            self._window.release(rows)

    def close(self) -> None:
        """Drop the running loads, and wait for their batches in flight, but for no event."""
        with self._lock:
            running = list(self._running)
        for load in running:
            load.job.is_dropped = True
        self._gate.close()
        wait([load.result for load in running])
        self.upload_thread.shutdown()
