"""The batches of a vLLM worker's stores while the link is slower than the prefill.

A run never spans two batches, so each further batch is a further record of the directory.
"""

import random
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import count
from threading import Condition, Event
from typing import NamedTuple

import pytest

pytest.importorskip("torch", reason="needs torch: make torch")

import torch

from pinfold.engines.transfer import paged
from pinfold.engines.transfer.jobs import Shard, WorkerJob
from pinfold.engines.transfer.paged import CpuCopier, Piece, TransferWindow
from pinfold.engines.transfer.stores import StorePipeline
from tests.support.engine_windows import TEMPLATE, StepEnd
from tests.support.waiting import WAIT_S, wait_until

ROW_BYTES = 64
BLOCKS = 8_192
NEVER_S = 3_600
PAUSE_S = 0.001
QUICK_SEEDS = range(4)
SLOW_SEEDS = range(4, 40)


class WatchedCondition(Condition):
    """Shows whether a thread waits, and has not been notified since."""

    is_awaited = False

    def wait(self, timeout=None):
        self.is_awaited = True
        return super().wait(timeout)

    def notify_all(self):
        self.is_awaited = False
        super().notify_all()


class HookedCopier(CpuCopier):
    """Calls `before_copy[block]` in the copy thread."""

    def __init__(self):
        super().__init__([[torch.zeros(BLOCKS, ROW_BYTES, dtype=torch.int8)]], 1)
        self.before_copy = {}

    def _download(self, piece, *args):
        if hook := self.before_copy.get(piece.block_ids[0]):
            hook()
        super()._download(piece, *args)


class HeldTransfers:
    """Keeps each batch in flight until the test ends it. A batch is the list of its blocks."""

    direct = None

    def __init__(self, window_rows):
        self.store_window = TransferWindow(window_rows, ROW_BYTES, pinned=False)
        self.store_window._changed = WatchedCondition()
        self.store_threads = ThreadPoolExecutor(window_rows)
        self.batches = []
        self.in_flight = {}
        self.outcomes = []
        self.count_outcomes = self.outcomes.extend
        self.is_holding = True

    def store(self, shards, *_):
        blocks = [shard.piece.block_ids[0] for shard in shards]
        may_end = Event()
        self.in_flight[blocks[0]] = may_end
        self.batches.append(blocks)
        return not self.is_holding or may_end.wait(NEVER_S)

    def end_batch(self, first_block):
        self.in_flight.pop(first_block).set()

    def stop_holding(self):
        self.is_holding = False
        for first_block in list(self.in_flight):
            self.end_batch(first_block)


class Worker:
    """Each shard has a block of its own. The blocks count from 0, through all stores."""

    def __init__(self, window_rows, batch_rows, parts=1, **options):
        self.transfers = HeldTransfers(window_rows)
        self.window = self.transfers.store_window
        self.copier = HookedCopier()
        self.pipeline = StorePipeline(
            self.transfers, self.copier, batch_rows, NEVER_S * 1_000, **options
        )
        self.engine_thread = ThreadPoolExecutor(1)
        self.parts = parts
        self.blocks = count()
        self.jobs = []

    def store(self, chunks, *, is_answered=True, after=None):
        job = WorkerJob("request", False, after)
        shards = [
            Shard(b"%d/%d" % (len(self.jobs), chunk), part, Piece(0, 0, [next(self.blocks)]))
            for chunk in range(chunks)
            for part in range(self.parts)
        ]
        self.jobs.append(job)
        self.pipeline.start(job, TEMPLATE, shards)
        if is_answered:
            self.pipeline.skip_cached(job, {})
        return job

    def reclaim(self, job, blocks):
        return self.engine_thread.submit(self.pipeline.reclaim, {job: blocks}, NEVER_S)

    def has_copied_all(self):
        return all(job.steps[0].done() for job in self.jobs)

    def await_stall(self):
        """Wait until nothing more is copied, unless a batch in flight ends."""

        def is_stalled():
            return self.window._changed.is_awaited or self.has_copied_all()

        wait_until(is_stalled, "the copy thread waits for rows", pause_s=PAUSE_S)

    def await_batches(self, *expected):
        wait_until(lambda: len(self.transfers.batches) >= len(expected), "the batches are sent")
        assert sorted(self.transfers.batches) == sorted(map(list, expected))

    def finish(self):
        """Return all batches, in the order of their blocks."""
        self.transfers.stop_holding()
        for job in self.jobs:
            assert job.steps[0].result(WAIT_S)
            assert all(step.result(WAIT_S) for step in job.steps)
        assert not self.transfers.outcomes
        assert len(self.window._free) == self.window.rows
        return sorted(self.transfers.batches)

    def close(self):
        self.transfers.stop_holding()
        self.pipeline.reclaim(dict.fromkeys(self.jobs), 0)
        self.engine_thread.shutdown()
        self.pipeline.close()
        self.transfers.store_threads.shutdown()
        self.window.close()


@pytest.fixture(autouse=True)
def window_never_polls(monkeypatch):
    """A shard that only the window's next poll would notice then never leaves."""
    monkeypatch.setattr(paged, "CANCEL_POLL_S", NEVER_S)


class Workload(NamedTuple):
    window_rows: int
    batch_rows: int
    parts: int
    steps: list[int]
    """The number of chunks in each step's store."""


def draw_workload(rng):
    parts = rng.choice([1, 1, 2, 4])
    batch_rows = rng.choice([4, 8, 32, 64]) * parts
    window_rows = max(1, int(batch_rows * 2 ** rng.uniform(-2, 2)))
    step_chunks = rng.choice([2, 8, 32, 64])
    steps = []
    while len(steps) < 20:
        whole_steps, rest = divmod(rng.randint(1, 3 * step_chunks), step_chunks)
        steps += [step_chunks] * whole_steps
        steps += [rest] if rest else []
    return Workload(window_rows, batch_rows, parts, steps)


def start_worker(workload):
    return closing(Worker(workload.window_rows, workload.batch_rows, workload.parts))


def list_batches_without_backlog(workload):
    with start_worker(workload) as worker:
        for chunks in workload.steps:
            worker.store(chunks)
            worker.finish()
        return worker.finish()


def list_batches_with_backlog(workload, rng):
    """Queue all steps, and end one random batch whenever the pipeline is stalled."""
    with start_worker(workload) as worker:
        transfers = worker.transfers
        for chunks in workload.steps:
            worker.store(chunks)
        while not worker.has_copied_all():
            worker.await_stall()
            wait_until(
                lambda: transfers.in_flight or worker.has_copied_all(),
                "the batch that has the rows is in flight",
                pause_s=PAUSE_S,
            )
            if in_flight := sorted(transfers.in_flight.copy()):
                transfers.end_batch(rng.choice(in_flight))
        return worker.finish()


@pytest.mark.parametrize(
    "seed", [*QUICK_SEEDS, *(pytest.param(seed, marks=pytest.mark.slow) for seed in SLOW_SEEDS)]
)
def test_backlog_does_not_change_the_batches(seed):
    rng = random.Random(seed)
    workload = draw_workload(rng)
    batches = list_batches_with_backlog(workload, rng)
    assert batches == list_batches_without_backlog(workload)
    longest = min(workload.batch_rows, workload.window_rows)
    fewest = sum(-(-chunks * workload.parts // longest) for chunks in workload.steps)
    assert len(batches) == fewest


@pytest.fixture
def stalled():
    """A worker with blocks 0 to 7 in flight, whose store of 8 to 15 finds only 3 free rows."""
    with closing(Worker(window_rows=11, batch_rows=8)) as worker:
        worker.store(8)
        worker.store(8)
        worker.await_batches(range(8))
        worker.await_stall()
        yield worker


def test_wanted_shard_leaves_at_once_and_alone(stalled):
    stalled.reclaim(stalled.jobs[1], {15}).result(WAIT_S)
    stalled.await_batches(range(8), [15])
    assert stalled.finish() == [list(range(8)), list(range(8, 15)), [15]]


@pytest.mark.parametrize("is_answered", [True, False])
def test_wanted_shard_of_another_store_leaves_at_once(stalled, is_answered):
    later = stalled.store(4, is_answered=is_answered)
    stalled.await_stall()
    stalled.reclaim(later, {18, 19}).result(WAIT_S)
    stalled.await_batches(range(8), [18, 19])
    stalled.pipeline.skip_cached(later, {})
    assert stalled.finish() == [list(range(8)), list(range(8, 16)), [16, 17], [18, 19]]


def test_wanted_shard_leaves_as_soon_as_it_is_computed(stalled):
    with StepEnd() as step_end:
        later = stalled.store(2, after=step_end)
        step = stalled.reclaim(later, None)
        wait_until(lambda: stalled.pipeline._stores[later].urgent, "the blocks are wanted")
        stalled.await_stall()
    step.result(WAIT_S)
    stalled.await_batches(range(8), [16, 17])


def test_wanted_shards_need_only_one_free_row(stalled):
    step = stalled.reclaim(stalled.jobs[1], {12, 13, 14, 15})
    stalled.await_batches(range(8), [12, 13, 14])
    stalled.transfers.end_batch(12)
    step.result(WAIT_S)
    stalled.await_batches(range(8), [12, 13, 14], [15])


def test_late_lookup_lets_a_store_that_fits_proceed():
    with closing(Worker(window_rows=11, batch_rows=8)) as worker:
        older = worker.store(2, is_answered=False)
        worker.store(16)
        worker.await_batches(range(2, 10))
        worker.await_stall()
        worker.pipeline.skip_cached(older, {})
        worker.await_batches([0, 1], range(2, 10))


def test_late_lookup_does_not_cut_another_stores_batch():
    with closing(Worker(window_rows=16, batch_rows=8)) as worker:
        older = worker.store(2, is_answered=False)
        worker.copier.before_copy[5] = lambda: worker.pipeline.skip_cached(older, {})
        worker.store(8)
        assert worker.finish() == [[0, 1], list(range(2, 10))]


def test_batch_above_one_run_leaves_half_of_the_window_to_the_next():
    with closing(Worker(window_rows=24, batch_rows=32, run_rows=16)) as worker:
        worker.store(32)
        worker.await_batches(range(12), range(12, 24))
        worker.store(16)
        assert list(map(len, worker.finish())) == [12, 12, 8, 16]


@pytest.mark.parametrize(("shard_mib", "window_rows"), [(20, 43), (32, 24), (36, 21), (80, 9)])
@pytest.mark.parametrize("step_chunks", [8, 16, 32, 64])
def test_overlap_adds_at_most_a_fifth_to_the_records(shard_mib, window_rows, step_chunks):
    """The windows are the defaults. Each prompt fills up to three steps."""
    run_rows = 512 // shard_mib
    rng = random.Random(0)
    steps = []
    for _ in range(20):
        whole_steps, rest = divmod(rng.randint(1, 3 * step_chunks), step_chunks)
        steps += filter(None, [step_chunks] * whole_steps + [rest])

    def count_records(**options):
        with closing(Worker(window_rows, batch_rows=32, **options)) as worker:
            worker.transfers.stop_holding()
            for chunks in steps:
                worker.store(chunks)
            return sum(-(-len(batch) // run_rows) for batch in worker.finish())

    assert count_records(run_rows=run_rows) <= 1.2 * count_records()
