"""The pipeline through which a vLLM worker stores, while the engine wants blocks back."""

from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing
from threading import Event, Semaphore
from unittest.mock import Mock

import pytest

pytest.importorskip("torch", reason="needs torch: make torch")

import torch

from pinfold.embed.local import LocalCache
from pinfold.engines.chunks import Chunks
from pinfold.engines.transfer import stores
from pinfold.engines.transfer.jobs import Shard, WorkerJob
from pinfold.engines.transfer.paged import CpuCopier, Piece
from pinfold.engines.transfer.stores import StorePipeline
from tests.support.engine_cluster import make_engines_connect_to_cache
from tests.support.engine_windows import TEMPLATE, StepEnd, make_transfers_in_threads
from tests.support.waiting import wait_until

SIZE = 4_096
BLOCKS = 8
WAIT_S = 60


class GatedCopier(CpuCopier):
    """Copies one block for each permit, on a device that is busy until `device_idle` is set."""

    def __init__(self, layer):
        super().__init__([[layer]], 1)
        self.permits = Semaphore(0)
        self.device_idle = Event()
        self.was_polled = Event()
        self.started = []

    def record_cuda_event(self):
        return self

    def query(self):
        self.was_polled.set()
        return self.device_idle.is_set()

    def _download(self, piece, *args):
        self.started += piece.block_ids
        assert self.permits.acquire(timeout=WAIT_S)
        super()._download(piece, *args)


class Worker:
    """Block n is filled with n + 1, and is the chunk n."""

    def __init__(self):
        self.layer = torch.arange(1, BLOCKS + 1, dtype=torch.int8)[:, None].repeat(1, SIZE)
        self.chunks = Chunks("the-endpoint")
        self.copier = GatedCopier(self.layer)
        self.transfers = make_transfers_in_threads(4, BLOCKS, SIZE)
        self.window = self.transfers.store_window
        self.pipeline = StorePipeline(self.transfers, self.copier, BLOCKS, 600_000)
        self.engine_thread = ThreadPoolExecutor(1)
        self.jobs = []

    def store(self, blocks, *, is_answered=True, after=None):
        job = WorkerJob("request", False, after)
        self.jobs.append(job)
        shards = [Shard(bytes([n]), 0, Piece(0, 0, [n])) for n in blocks]
        self.pipeline.start(job, TEMPLATE, shards)
        if is_answered:
            self.pipeline.skip_cached(job, {})
        return job

    def reuse(self, job, blocks):
        """Start a step that waits for no copy once the device is idle, and overwrites blocks."""

        def run_step():
            self.pipeline.reclaim({job: blocks}, 0)
            self.layer[list(range(BLOCKS) if blocks is None else blocks)] = 0

        return self.engine_thread.submit(run_step)

    def finish(self):
        """Return the blocks that were stored, after checking their bytes."""
        self.copier.permits.release(BLOCKS)
        for job in self.jobs:
            job.steps[0].result(WAIT_S)
            assert not wait(job.steps, WAIT_S).not_done
        targets = [(TEMPLATE.make_key(bytes([n])), bytearray(SIZE)) for n in range(BLOCKS)]
        stored = [n for n, is_loaded in enumerate(self.chunks.load(targets)) if is_loaded]
        assert all(targets[n][1] == bytes([n + 1]) * SIZE for n in stored)
        return stored

    def await_copy_of(self, block):
        wait_until(lambda: block in self.copier.started, f"block {block} is being copied")

    def close(self):
        self.pipeline.reclaim(dict.fromkeys(self.jobs), 0, awaits_device=False)
        self.engine_thread.shutdown()
        self.pipeline.close()
        self.transfers.close()
        self.chunks.close()
        assert len(self.window._free) == self.window.rows


@pytest.fixture
def worker(monkeypatch):
    with LocalCache("16MiB") as cache:
        make_engines_connect_to_cache(cache, monkeypatch)
        with closing(Worker()) as worker:
            yield worker


def test_wanted_blocks_are_copied_first_while_the_device_is_busy(worker):
    worker.store(range(4))
    later = worker.store(range(4, 8))
    worker.await_copy_of(0)
    step = worker.reuse(later, {5, 7})
    assert worker.copier.was_polled.wait(WAIT_S)
    worker.copier.permits.release(3)
    step.result(WAIT_S)
    assert worker.copier.started[:3] == [0, 5, 7]
    assert worker.finish() == list(range(8))
    assert "dropped" not in worker.transfers.take_counts()


def test_only_reused_blocks_are_dropped_once_the_device_is_idle(worker):
    job = worker.store(range(8))
    worker.await_copy_of(0)
    worker.copier.device_idle.set()
    worker.reuse(job, {2, 3}).result(WAIT_S)
    assert worker.finish() == [0, 1, 4, 5, 6, 7]
    assert worker.transfers.take_counts()["dropped"] == 2
    assert not job.steps[0].result()


def test_step_waits_for_the_copy_of_a_block_that_it_reuses(worker):
    job = worker.store(range(8))
    worker.await_copy_of(0)
    worker.copier.device_idle.set()
    step = worker.reuse(job, None)
    wait_until(lambda: worker.transfers.take_counts()["dropped"] == 7, "the others are dropped")
    assert not step.done()
    assert worker.finish() == [0]


def test_store_that_awaits_its_lookup_copies_only_wanted_blocks(worker):
    waiting = worker.store(range(4), is_answered=False)
    worker.copier.permits.release(BLOCKS)
    assert worker.store([4]).steps[0].result(WAIT_S), "it does not hold up a later store"
    worker.reuse(waiting, {1}).result(WAIT_S)
    assert worker.copier.started == [4, 1]
    worker.pipeline.skip_cached(waiting, {bytes([2]): [0]})
    assert worker.finish() == [0, 1, 3, 4]
    assert worker.transfers.take_counts()["existed"] == 1


def test_failed_copy_ends_only_its_own_store(worker):
    broken = worker.store([BLOCKS, 0])
    worker.jobs.remove(broken)
    worker.store([1])
    assert worker.finish() == [1]
    assert broken.steps[0].exception(WAIT_S)


@pytest.mark.parametrize("is_wanted", [False, True])
def test_store_that_awaits_the_device_delays_no_other(worker, is_wanted):
    worker.copier.permits.release(BLOCKS)
    older = worker.store(range(4), is_answered=False)
    with StepEnd() as step:
        newer = worker.store(range(4, 8), after=step)
        if is_wanted:
            worker.reuse(newer, {5})
            assert worker.copier.was_polled.wait(WAIT_S)
        worker.pipeline.skip_cached(older, {})
        assert older.steps[0].result(WAIT_S)
        wait_until(lambda: len(worker.window._free) == BLOCKS, "no store has a row")
        assert worker.copier.started == [0, 1, 2, 3]
    assert worker.finish() == list(range(8))


def test_timeout_of_a_store_begins_after_its_step(worker, monkeypatch):
    worker.copier.permits.release(BLOCKS)
    unanswered = worker.store([0], is_answered=False)
    with StepEnd() as step:
        worker.store([1], after=step)
        monkeypatch.setattr(stores, "monotonic", lambda: unanswered.started_s + 3_600)
        assert unanswered.steps[0].result(WAIT_S) is False
    assert worker.finish() == [1]


def test_store_counts_the_bytes_that_it_has_copied(worker):
    job = worker.store(range(3))
    assert (worker.finish(), job.size_bytes) == ([0, 1, 2], 3 * SIZE)


def test_partly_filled_chunk_is_not_stored(worker):
    worker.copier.permits.release()
    job = WorkerJob("request", False, None)
    worker.pipeline.start(job, TEMPLATE, [Shard(b"\0", 0, Piece(0, 0, []))])
    worker.pipeline.skip_cached(job, {})
    with pytest.raises(ValueError, match="partly filled chunk"):
        job.steps[0].result(WAIT_S)
    assert worker.finish() == []


@pytest.mark.parametrize(("is_pinned", "lengths"), [(True, [3, 3, 2]), (False, [])])
def test_device_path_gets_several_shards_but_only_for_a_pinned_window(
    worker, monkeypatch, is_pinned, lengths
):
    monkeypatch.setattr(stores, "DIRECT_COPY_BYTES", 3 * SIZE)
    monkeypatch.setattr(worker.window, "is_pinned", is_pinned)
    worker.transfers.direct = direct = Mock()
    direct.download.return_value = None  # which leaves the shards to the copier
    worker.pipeline.close()
    worker.pipeline = StorePipeline(worker.transfers, worker.copier, BLOCKS, 600_000)
    worker.store(range(BLOCKS))
    assert worker.finish() == list(range(BLOCKS))
    assert [len(call.args[0]) for call in direct.download.call_args_list] == lengths
