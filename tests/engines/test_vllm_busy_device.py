"""vLLM's real scheduler and connector, on a device whose work ends when the test says so."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from threading import Event

import pytest

from tests.engines.helpers import require_engine
from tests.support.waiting import WAIT_S, wait_until

pytestmark = [*require_engine("vllm"), pytest.mark.usefixtures("long_lookup_timeouts")]
LONG = [1] * 40
SHORT = [2] * 2


class Device:
    """A worker's event follows the work that was queued last, and its copies wait for it."""

    def __init__(self, stack, monkeypatch):
        from pinfold.engines.transfer.paged import CpuCopier

        self._stack = stack
        self.uploaded = []
        self.queue_work().set()
        monkeypatch.setattr(CpuCopier, "record_cuda_event", lambda _: self._last_end)
        monkeypatch.setattr(CpuCopier, "copy_blocks_from_host", self._upload)
        monkeypatch.setattr(CpuCopier, "_download", self._download)

    def queue_work(self):
        from tests.support.engine_windows import StepEnd

        self._last_end = self._stack.enter_context(StepEnd())
        return self._last_end

    def _upload(self, batch, after):
        after.synchronize()
        self.uploaded += [after] * len(batch)

    def _download(self, _piece, _row, after):
        after.synchronize()


@pytest.fixture
def engine(empty_tenant_options):
    """Both prompts are cached, and the window holds only a part of the long one."""
    from tests.engines.modelless import Model, start_modelless_engine

    model = Model()
    options = {"cpu_bytes_to_use": 16 * model.shard_bytes, "timeout": "60s"}
    options |= empty_tenant_options | {"transfer_process": False}
    with start_modelless_engine(model, **options) as engine:
        engine.serve_cold(LONG, SHORT)
        assert engine.scheduler.kv_cache_manager.reset_prefix_cache()
        yield engine


@pytest.fixture
def device(engine, monkeypatch):
    with ExitStack() as stack:
        yield Device(stack, monkeypatch)


def run_first_step(engine, prompt):
    name = engine.add(prompt)
    engine.scheduler.connector._catalog.get_lookup(name).current.result.result()
    engine.step()
    return name


def call_in_thread(function):
    """Fail instead of hanging, so that the device's work can end afterwards."""
    thread = ThreadPoolExecutor(1)
    result = thread.submit(function)
    thread.shutdown(wait=False)
    result.result(WAIT_S)


def test_hit_arrives_while_a_newer_load_awaits_its_step(engine, device):
    first = device.queue_work()
    older = run_first_step(engine, LONG)
    second = device.queue_work()
    newer = run_first_step(engine, SHORT)
    first.set()
    wait_until(lambda: engine.step() or older not in engine.scheduler.requests, "the hit is used")
    second.set()
    assert engine.finish(older, newer) == [len(LONG), len(SHORT)]
    assert device.uploaded == [first] * len(LONG) + [second] * len(SHORT)


def test_load_follows_the_zeroing_of_blocks_but_not_the_forward_pass(engine, device, monkeypatch):
    [worker] = engine.workers
    handle_preemptions = worker.handle_preemptions
    zeroings = []

    def handle_preemptions_and_zero_blocks(metadata):
        handle_preemptions(metadata)
        zeroings.append(device.queue_work())

    monkeypatch.setattr(worker, "handle_preemptions", handle_preemptions_and_zero_blocks)
    engine.forward = lambda _: device.queue_work()
    run_first_step(engine, SHORT)
    [zeroing] = zeroings
    zeroing.set()
    wait_until(lambda: device.uploaded == [zeroing] * len(SHORT), "the hit is uploaded")


def test_flush_of_a_load_does_not_wait_for_the_device(engine, device):
    step = device.queue_work()
    run_first_step(engine, LONG)
    worker = engine.workers[0]._worker
    [(job_id, job)] = worker._jobs.items()
    call_in_thread(lambda: worker.wait({job_id}))
    step.set()
    assert (job.steps[0].result(WAIT_S), device.uploaded) == (False, [])


def test_flush_of_a_load_outlasts_its_copy_in_flight(engine, monkeypatch):
    """vLLM gives the blocks to another request as soon as the flush returns."""
    is_copying, may_end = Event(), Event()

    def copy_slowly(*_):
        is_copying.set()
        may_end.wait()

    copier = "pinfold.engines.transfer.paged.CpuCopier"
    monkeypatch.setattr(f"{copier}.copy_blocks_from_host", copy_slowly)
    monkeypatch.setattr("pinfold.engines.vllm.worker.FLUSH_WAIT_S", 0)
    worker = engine.workers[0]._worker
    with ThreadPoolExecutor(1) as thread, ExitStack() as stack:
        stack.callback(may_end.set)
        run_first_step(engine, SHORT)
        wait_until(is_copying.is_set, "the copy has begun")
        [(job_id, job)] = worker._jobs.items()
        flush = thread.submit(worker.wait, {job_id})
        wait_until(lambda: flush.done() or job._changed._waiters, "the flush ends or waits")
        assert not flush.done()
    flush.result()


def test_shutdown_does_not_wait_for_the_device(engine, device):
    device.queue_work()
    run_first_step(engine, [3] * 4)
    run_first_step(engine, LONG)
    worker = engine.workers[0]._worker
    jobs = list(worker._jobs.values())
    assert [job.is_load for job in jobs] == [False, True]
    call_in_thread(worker.shutdown)
    assert [job.steps[0].result(0) for job in jobs] == [False, False]
