"""On a GPU, a request that is alone loads only what shortens its wait. The tests set the clocks."""

import os
from contextlib import ExitStack

import pytest

from pinfold.processes.cluster import ClusterOptions, LocalCluster
from tests.engines.helpers import require_engine
from tests.support.waiting import wait_until

pytestmark = [*require_engine("vllm"), pytest.mark.usefixtures("long_lookup_timeouts")]
STEP_S = 0.012
CHUNK_PREFILL_S = 0.005
FIXED_S = 0.01
"""What a load takes beyond its transfer, which is instant."""


class TimedEngine:
    def __init__(self, engine, monkeypatch, *, is_gpu):
        self.engine = engine
        self.now_s = 0.0
        self.fixed_s = FIXED_S
        self.probes = 0
        monkeypatch.setattr("pinfold.engines.transfer.loads.monotonic", lambda: 0.0)
        monkeypatch.setattr("pinfold.engines.vllm.recompute.monotonic", lambda: self.now_s)
        policy = engine.scheduler.connector._path.recompute
        assert not policy._counts_fixed_costs
        policy._counts_fixed_costs = is_gpu
        engine.forward = self._forward

    def _forward(self, step):
        from tests.engines.modelless import CHUNK_TOKENS

        meta = step.kv_connector_metadata
        self.probes += len(meta.probes)
        self.now_s += self.fixed_s * len(meta.load_jobs)
        if tokens := step.total_num_scheduled_tokens:
            self.now_s += max(STEP_S, tokens / CHUNK_TOKENS * CHUNK_PREFILL_S)

    def serve_repeatedly(self, chunks, count):
        """Return the chunks that each request of one prompt has loaded."""
        loaded = []
        for _ in range(count):
            loaded += self.engine.serve_cold([chunks] * chunks)
            pipeline = self.engine.workers[0]._worker._loads
            wait_until(lambda pipeline=pipeline: not pipeline._running, "the probes have ended")
        return loaded


@pytest.fixture(scope="module")
def endpoint(tmp_path_factory):
    with LocalCluster(ClusterOptions(("n1",), tmp_path_factory.mktemp("n1"))) as cluster:
        yield cluster.endpoint


@pytest.fixture
def start(endpoint, monkeypatch):
    from tests.engines.modelless import Model, start_modelless_engine

    def start_engine(*, is_gpu=True):
        options = {"timeout": "600s", "transfer_process": False, "recompute_slow_loads": True}
        started = start_modelless_engine(
            Model(device_prompts=2), endpoint=endpoint, tenant=os.urandom(8).hex(), **options
        )
        return TimedEngine(stack.enter_context(started), monkeypatch, is_gpu=is_gpu)

    with ExitStack() as stack:
        yield start_engine


@pytest.mark.parametrize(("chunks", "gains"), [(1, False), (3, False), (4, True), (30, True)])
def test_lone_hit_is_declined_unless_it_repays_its_fixed_cost(start, chunks, gains):
    """Three chunks save 3 ms of their 15, and four chunks 8 ms, which is within the tolerance."""
    assert start().serve_repeatedly(chunks, 6) == [0, *[chunks] * 3, *[chunks * gains] * 2]


def test_cpu_loads_every_short_hit(start):
    assert start(is_gpu=False).serve_repeatedly(1, 6) == [0, 1, 1, 1, 1, 1]


def test_declined_hit_is_loaded_beside_another_request(start):
    timed = start()
    assert timed.serve_repeatedly(1, 5)[-1] == 0
    assert timed.probes == 1
    other = timed.engine.add([], max_tokens=200)
    assert timed.engine.scheduler.kv_cache_manager.reset_prefix_cache()
    assert timed.engine.finish(timed.engine.add([1]), other)[0] == 1


def test_fixed_cost_is_measured_again_after_a_minute(start):
    timed = start()
    assert timed.serve_repeatedly(3, 5)[-1] == 0
    timed.now_s += 60
    assert timed.serve_repeatedly(3, 2) == [3, 0]
    timed.now_s += 60
    timed.fixed_s = 0.001
    assert timed.serve_repeatedly(3, 3) == [3, 3, 3]


def serve_with_interruption(engine, monkeypatch, prompt):
    """Serve a hit, while another request begins and ends during its load."""
    from vllm.v1.outputs import KVConnectorOutput

    assert engine.scheduler.kv_cache_manager.reset_prefix_cache()
    request = engine.make_request(prompt)
    name = engine.add_request(request)
    with monkeypatch.context() as patch:
        patch.setattr(engine, "collect_transfer_results", lambda _: KVConnectorOutput())
        wait_until(lambda: engine.step() or request.num_computed_tokens, "the load has begun")
        other = engine.add([])
        wait_until(lambda: engine.step() or other not in engine.scheduler.requests, "it has ended")
    return engine.finish(name)


def test_load_that_another_request_interrupts_measures_no_fixed_cost(start, monkeypatch):
    timed = start()
    assert timed.serve_repeatedly(1, 3) == [0, 1, 1]
    assert serve_with_interruption(timed.engine, monkeypatch, [1]) == [1]
    assert timed.serve_repeatedly(1, 2) == [1, 0], "the third measurement is still to come"
