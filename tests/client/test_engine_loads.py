"""The pipeline through which a vLLM worker loads: threads, overlap, fairness and failures."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from itertools import cycle
from threading import Barrier, Event, Thread

import pytest

pytest.importorskip("torch", reason="needs torch: make torch")

import torch

from pinfold.embed.local import LocalCache
from pinfold.engines.chunks import Chunks
from pinfold.engines.transfer import loads
from pinfold.engines.transfer.jobs import Shard, WorkerJob
from pinfold.engines.transfer.paged import CpuCopier, Piece
from tests.support.engine_cluster import make_engines_connect_to_cache
from tests.support.engine_windows import TEMPLATE, StepEnd, make_transfers_in_threads
from tests.support.waiting import wait_until

SIZE = 4_096
STORED = 8
WAIT_S = 30
SHARDS = [Shard(bytes([n]), 0, Piece(0, 0, [n])) for n in range(STORED + 1)]
"""Shard n is filled with n + 1, and belongs into block n. The last one is not stored."""


def list_shards(numbers, sources="a"):
    return list(zip(cycle(sources), [SHARDS[n] for n in numbers]))


class Worker:
    def __init__(self, threads, rows):
        self.layer = torch.zeros(len(SHARDS), SIZE, dtype=torch.int8)
        with closing(Chunks("the-endpoint")) as chunks:
            keys = [TEMPLATE.make_key(shard.chunk) for shard in SHARDS]
            chunks.store([(keys[n], [bytes([n + 1]) * SIZE]) for n in range(STORED)])
        self.copier = CpuCopier([[self.layer]], 1)
        self.transfers = make_transfers_in_threads(threads, rows, SIZE)
        self.window = self.transfers.load_window
        self.pipeline = loads.LoadPipeline(self.transfers, self.copier)

    def load(self, numbers, sources="a", after=None):
        self.job = WorkerJob("request", True, after)
        return self.pipeline.start(self.job, TEMPLATE, list_shards(numbers, sources))

    def list_loaded_blocks(self):
        return [n for n, block in enumerate(self.layer) if (block == n + 1).all()]

    def take_times(self):
        return [(each.source, each.chunks, each.seconds) for each in self.pipeline.take_samples()]

    def close(self):
        self.pipeline.close()
        self.transfers.close()
        assert len(self.window._free) == self.window.rows


@pytest.fixture
def make_worker(monkeypatch):
    monkeypatch.setattr(loads, "BATCH_BYTES_MIN", SIZE)
    with LocalCache("16MiB") as cache, ExitStack() as stack:
        make_engines_connect_to_cache(cache, monkeypatch)
        yield lambda threads, rows: stack.enter_context(closing(Worker(threads, rows)))


def call_before(owner, name, hook):
    """Pass the first argument of each call of a method to `hook`."""
    method = getattr(owner, name)
    setattr(owner, name, lambda first, *args: (hook(first), method(first, *args))[1])


def test_one_load_fetches_in_all_threads_at_once(make_worker):
    worker = make_worker(threads=4, rows=64)
    together = Barrier(4)

    def wait_for_other_threads(batch):
        assert len(batch) == STORED // 4
        together.wait(WAIT_S)

    call_before(worker.transfers, "load", wait_for_other_threads)
    assert worker.load(range(STORED)).result()
    assert worker.list_loaded_blocks() == list(range(STORED))
    assert worker.job.size_bytes == STORED * SIZE


def test_next_batch_is_fetched_during_an_upload(make_worker):
    worker = make_worker(threads=1, rows=2)
    fetched = []

    def wait_for_second_fetch(batch):
        assert len(batch) == 1
        wait_until(lambda: len(fetched) == 2, "the second batch is fetched")

    call_before(worker.transfers, "load", fetched.append)
    call_before(worker.copier, "copy_blocks_from_host", wait_for_second_fetch)
    assert worker.load([0, 1]).result()


def test_load_is_complete_if_batches_get_too_few_rows(make_worker):
    worker = make_worker(threads=2, rows=12)
    taken = worker.window.take(11, lambda: False)
    assert worker.load(range(STORED)).result()
    worker.window.release(taken)
    assert worker.list_loaded_blocks() == list(range(STORED))


def test_short_load_overtakes_a_long_one(make_worker):
    worker = make_worker(threads=1, rows=2)
    order = []
    queued = Event()
    worker.transfers.load_threads.submit(queued.wait)
    call_before(worker.transfers, "load", lambda batch: order.append(batch[0].chunk[0]))
    results = worker.load([0, 1, 2]), worker.load([7])
    queued.set()
    assert all(result.result() for result in results)
    assert order == [0, 7, 1, 2]


def test_failed_load_stops_fetching_and_ends_after_its_uploads(make_worker):
    worker = make_worker(threads=1, rows=3)
    may_upload = Event()
    worker.pipeline.upload_thread.submit(may_upload.wait)
    result = worker.load([0, STORED, 1])
    for _ in range(4):  # each lets one queued task end
        worker.transfers.load_threads.submit(int).result()
    ended_early = result.done()
    may_upload.set()
    assert (ended_early, result.result(), worker.list_loaded_blocks()) == (False, False, [0])


def test_dropped_load_writes_no_block(make_worker):
    worker = make_worker(threads=1, rows=2)
    call_before(worker.transfers, "load", lambda _: setattr(worker.job, "is_dropped", True))
    assert (worker.load([0]).result(), worker.list_loaded_blocks()) == (False, [])


@pytest.mark.parametrize("has_event", [False, True])
def test_load_that_awaits_the_device_delays_no_load_or_probe(make_worker, has_event):
    worker = make_worker(threads=1, rows=1)
    passed = StepEnd()
    passed.set()
    with StepEnd() as step:
        waiting = worker.load([0, 1], after=step)
        worker.pipeline.start_probe(TEMPLATE, list_shards([2]))
        wait_until(worker.pipeline.take_samples, "the probe ends")
        assert worker.load([3, 4], after=passed if has_event else None).result(WAIT_S)
        assert (waiting.done(), worker.list_loaded_blocks()) == (False, [3, 4])
    assert waiting.result(WAIT_S)
    assert worker.list_loaded_blocks() == [0, 1, 3, 4]


def test_each_load_waits_only_for_its_own_step(make_worker):
    worker = make_worker(threads=2, rows=2)
    with StepEnd() as first, StepEnd() as second:
        older = worker.load(range(6), after=first)
        newer = worker.load([7], after=second)
        first.set()
        assert older.result(WAIT_S)
        assert worker.list_loaded_blocks() == list(range(6))
    assert newer.result(WAIT_S)


def test_load_dropped_during_its_step_fetches_nothing(make_worker):
    worker = make_worker(threads=1, rows=2)
    with StepEnd() as step:
        result = worker.load([0], after=step)
        worker.job.is_dropped = True
    assert (result.result(WAIT_S), worker.transfers.take_counts()) == (False, {})


def test_closing_does_not_wait_for_the_device(make_worker):
    worker = make_worker(threads=1, rows=2)
    with ThreadPoolExecutor(1) as engine, StepEnd() as step:
        results = [worker.load([n], after=step) for n in range(2)]
        engine.submit(worker.pipeline.close).result(WAIT_S)
        assert [result.result(0) for result in results] == [False, False]
    assert worker.list_loaded_blocks() == []


def test_device_error_ends_a_waiting_load(make_worker):
    worker = make_worker(threads=1, rows=2)
    broken = StepEnd()
    broken.synchronize = lambda: 1 / 0
    worker.copier.copy_blocks_from_host = lambda _, after: after.synchronize()
    assert isinstance(worker.load([0], after=broken).exception(WAIT_S), ZeroDivisionError)


def test_load_without_shards_fails(make_worker):
    assert make_worker(threads=1, rows=2).load([]).result() is False


@pytest.mark.parametrize(
    ("part", "method"), [("transfers", "load"), ("copier", "copy_blocks_from_host")]
)
def test_exception_fails_the_load(make_worker, part, method):
    worker = make_worker(threads=2, rows=2)
    call_before(getattr(worker, part), method, lambda _: 1 / 0)
    assert isinstance(worker.load(range(STORED)).exception(), ZeroDivisionError)


@pytest.fixture
def pass_time(monkeypatch):
    steps = []
    monkeypatch.setattr(loads, "monotonic", lambda: sum(steps))
    return steps.append


def test_each_source_is_charged_its_own_time(make_worker, pass_time):
    worker = make_worker(threads=1, rows=16)
    call_before(worker.transfers, "load", lambda batch: pass_time(batch[0].chunk[0]))
    assert worker.load([1, 7, 2], "ab").result()
    assert worker.take_times() == [("a", 2, 1), ("b", 1, 7)]


def test_concurrent_fetches_share_their_time(make_worker, pass_time):
    worker = make_worker(threads=2, rows=16)
    together = Barrier(2, lambda: pass_time(8))
    call_before(worker.transfers, "load", lambda _: together.wait(WAIT_S))
    assert all(result.result() for result in [worker.load([0]), worker.load([1])])
    assert worker.take_times() == 2 * [("a", 1, 4)]


def test_timeout_is_a_slow_sample_and_a_miss_is_none(make_worker, pass_time):
    worker = make_worker(threads=1, rows=2)
    assert not worker.load([STORED]).result()
    call_before(worker.transfers, "load", lambda _: pass_time(60))
    assert not worker.load([STORED, 0, 1]).result()
    assert not worker.load([0]).result(), "loads fail at once after a timeout"
    [sample] = worker.pipeline.take_samples()
    assert (sample.chunks, sample.seconds, sample.has_timed_out) == (3, 180, True)


@pytest.fixture
def stalled_worker(make_worker, pass_time):
    """Its last load from the source "a" has timed out, as does any of the shard `STORED`."""
    worker = make_worker(threads=1, rows=2)
    call_before(worker.transfers, "load", lambda batch: pass_time(60 * (SHARDS[STORED] in batch)))
    assert not worker.load([STORED], "a").result()
    return worker


def test_timeout_fails_only_its_source_for_two_seconds(stalled_worker, pass_time):
    assert [stalled_worker.load([0], source).result() for source in "aba"] == [False, True, False]
    pass_time(2)
    assert stalled_worker.load([0], "a").result()


@pytest.mark.parametrize("has_success_between", [False, True])
def test_timeouts_of_two_sources_in_a_row_fail_all(stalled_worker, has_success_between):
    assert not has_success_between or stalled_worker.load([0], "c").result()
    assert not stalled_worker.load([STORED], "b").result()
    assert stalled_worker.load([0], "c").result() == has_success_between


def test_successful_probe_lets_its_source_load_at_once(stalled_worker):
    pipeline = stalled_worker.pipeline
    pipeline.take_samples()
    pipeline.start_probe(TEMPLATE, list_shards([0]))
    wait_until(lambda: not pipeline._running, "the probe ends")
    [sample] = pipeline.take_samples()
    assert (sample.is_probe, sample.has_timed_out) == (True, False)
    assert stalled_worker.load([1]).result()


@pytest.mark.parametrize(("batch_s", "times"), [(0.2, []), (0.5, [("a", 2, 1)])])
def test_long_load_reports_its_rate_while_it_runs(make_worker, pass_time, batch_s, times):
    worker = make_worker(threads=1, rows=2)
    is_fetching = Event()
    may_end = Event()

    def fetch(batch):
        if batch == [SHARDS[1]]:
            is_fetching.set()
            may_end.wait(WAIT_S)
        pass_time(batch_s)

    call_before(worker.transfers, "load", fetch)
    result = worker.load([0, 1])
    is_fetching.wait(WAIT_S)
    early = worker.pipeline.take_samples() + worker.pipeline.take_samples()
    may_end.set()
    assert result.result()
    [last] = worker.pipeline.take_samples()
    assert [(each.source, each.chunks, each.seconds) for each in early] == times
    assert all(each.load == last.load for each in early)
    assert worker.load([2]).result()
    assert worker.pipeline.take_samples()[0].load != last.load


def test_hung_probe_delays_no_load(make_worker):
    worker = make_worker(threads=1, rows=2)
    may_end = Event()
    call_before(worker.transfers, "load", lambda batch: SHARDS[0] in batch and may_end.wait())
    worker.pipeline.start_probe(TEMPLATE, list_shards([0]))
    try:
        assert worker.load([1, 2], "b").result(WAIT_S)
    finally:
        may_end.set()


def test_one_probe_per_source_writes_no_block_and_fails_no_load(make_worker, pass_time):
    worker = make_worker(threads=1, rows=2)
    queued = Event()
    worker.transfers.probe_threads.submit(queued.wait)
    call_before(worker.transfers, "load", lambda _: pass_time(60))
    worker.pipeline.start_probe(TEMPLATE, list_shards([0, STORED]))
    worker.pipeline.start_probe(TEMPLATE, list_shards([2]))
    worker.pipeline.start_probe(TEMPLATE, list_shards([3], "b"))
    queued.set()
    wait_until(lambda: not worker.pipeline._running, "the probes end")
    assert sorted(worker.take_times()) == [("a", 2, 120), ("b", 1, 60)]
    assert (worker.load([1]).result(), worker.list_loaded_blocks()) == (True, [1])


def test_batch_with_one_missing_shard_writes_no_block(make_worker):
    worker = make_worker(threads=1, rows=16)
    assert (worker.load([0, STORED]).result(), worker.list_loaded_blocks()) == (False, [])
    assert worker.transfers.take_counts()["loaded"] == 1


def test_engine_waits_until_the_last_write_of_a_dropped_load_has_ended():
    job = WorkerJob("request", True, None)
    waits = []
    call_before(job._changed, "wait", waits.append)
    engine = Thread(target=job.wait_for_writes, daemon=True)
    with job.write_blocks():
        with job.write_blocks():
            job.is_dropped = True
            engine.start()
            wait_until(lambda: waits or not engine.is_alive(), "the engine waits")
        wait_until(lambda: len(waits) == 2 or not engine.is_alive(), "the engine is woken")
        assert engine.is_alive()
    wait_until(lambda: not engine.is_alive(), "the engine continues")


class DirectPath:
    """Stands in for a worker's device path. The `shared` shards are in this host's memory."""

    def __init__(self, worker, shared):
        worker.transfers.direct = self
        self._layer = worker.layer
        self._shared = shared
        self.batches = []
        self.followed = []
        self.follow_nodes = self.followed.append

    def has_local_node(self):
        return bool(self._shared)

    def load(self, shards, _template):
        numbers = [shard.chunk[0] for shard in shards]
        self.batches.append(numbers)
        for n in set(numbers).intersection(self._shared):
            self._layer[n] = n + 1
        return [n in self._shared for n in numbers]

    def close(self):
        pass


@pytest.mark.parametrize(
    ("shared", "batches"), [([], []), ([0, 2, 3], [[0, 1, 2], [3, 4]])], ids=["remote", "mixed"]
)
def test_shards_outside_shared_memory_take_the_window(make_worker, monkeypatch, shared, batches):
    monkeypatch.setattr(loads, "DIRECT_BATCH_BYTES", 3 * SIZE)
    worker = make_worker(threads=1, rows=2)
    direct = DirectPath(worker, shared)
    assert worker.load(range(5)).result()
    assert (worker.list_loaded_blocks(), direct.batches) == (list(range(5)), batches)
    assert (worker.job.size_bytes, worker.transfers.take_counts()) == (5 * SIZE, {"loaded": 5})
    assert len(direct.followed) == 5 - len(shared), "each fetch reports this host's nodes"


def test_direct_load_reports_its_rate(make_worker, pass_time):
    worker = make_worker(threads=1, rows=2)
    call_before(DirectPath(worker, [0, 1]), "load", lambda _: pass_time(3))
    assert worker.load([0, 1]).result()
    assert worker.take_times() == [("a", 2, 3)]


@pytest.mark.parametrize(
    ("template", "is_dropped"), [(None, False), (TEMPLATE, True)], ids=["no keys", "dropped"]
)
def test_direct_load_that_may_not_write_fails(make_worker, template, is_dropped):
    worker = make_worker(threads=1, rows=2)
    DirectPath(worker, [0])
    job = WorkerJob("request", True, None, is_dropped=is_dropped)
    assert worker.pipeline.start(job, template, list_shards([0])).result() is False
    assert worker.list_loaded_blocks() == []


def test_direct_load_starts_no_batch_after_a_failure(make_worker, monkeypatch):
    monkeypatch.setattr(loads, "DIRECT_BATCH_BYTES", SIZE)
    worker = make_worker(threads=2, rows=2)
    call_before(DirectPath(worker, [0, 1]), "load", lambda batch: 1 / batch[0].chunk[0])
    with StepEnd() as busy:
        worker.transfers.load_threads.submit(busy.wait)  # so the two batches run in turn
        assert isinstance(worker.load([0, 1]).exception(WAIT_S), ZeroDivisionError)
    assert worker.list_loaded_blocks() == []
