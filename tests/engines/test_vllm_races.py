"""Transfers beside asynchronous scheduling, with vLLM's real scheduler on late devices.

A seed fixes the model, the options and the prompts, but not the timing of threads. To run others:

    PINFOLD_SEEDS="100 101" tests/engines/run --quick -k test_every_request_finishes
"""

import random
from contextlib import contextmanager
from itertools import count

import pytest

from tests.engines.helpers import list_seeds, require_engine
from tests.support.waiting import Stopwatch

pytestmark = [*require_engine("vllm"), pytest.mark.usefixtures("long_lookup_timeouts")]
LAYERS = [
    {},
    {"window_groups": 1},
    {"recurrent_groups": 1},
    {"window_groups": 2},
    {"recurrent_groups": 2},
    {"window_groups": 1, "recurrent_groups": 1},
]
EVENTS = ("loads", "failed loads", "preemptions", "aborts")
"""A seed adds requests until each of these has happened."""
REQUESTS_MIN = 60
CONCURRENT_MAX = 12
PROMPT_TOKENS_MAX = 400
HANG_S = 300


@contextmanager
def start_steps(options, **layout):
    """Start an engine whose KV cache holds little more than one prompt of 32 chunks."""
    from tests.engines.late_device import OverlappingSteps
    from tests.engines.modelless import Model, start_modelless_engine

    model = Model(prompt_chunks_max=32, is_async=True, **layout)
    with start_modelless_engine(model, **options, timeout="120s", transfer_process=False) as engine:
        steps = OverlappingSteps(engine, model)
        try:
            yield steps
        finally:
            for device in steps.devices:
                device.discard_work()


def abort(steps, request):
    from vllm.v1.request import RequestStatus

    steps.counts["aborts"] += 1
    steps.engine.scheduler.finish_requests(request.request_id, RequestStatus.FINISHED_ABORTED)


def finish(steps):
    stopwatch = Stopwatch()
    while steps.has_work():
        assert stopwatch.elapsed_s < HANG_S, "the engine hangs"
        steps.advance()


def load_into_blocks_of_a_queued_step(options):
    """For a producer, vLLM frees an aborted request's blocks while its step is in flight."""
    with start_steps(options | {"kv_role": "kv_producer"}) as steps:
        engine = steps.engine
        steps.add(engine.make_request([2] * 30))
        finish(steps)
        assert engine.scheduler.kv_cache_manager.reset_prefix_cache()
        steps.add(aborted := engine.make_request([3] * 30, max_offload_tokens=0))
        steps.await_lookups()
        steps.advance()
        assert aborted.num_computed_tokens
        abort(steps, aborted)
        steps.add(hit := engine.make_request([2] * 30))
        steps.await_lookups()
        finish(steps)
        assert engine.finish(hit.request_id) == [30]


def test_load_waits_for_the_step_that_last_used_its_blocks(empty_tenant_options):
    load_into_blocks_of_a_queued_step(empty_tenant_options)


@pytest.mark.parametrize("missing", ["event", "wait"])
def test_load_ahead_of_the_device_is_detected(empty_tenant_options, monkeypatch, missing):
    from pinfold.engines.transfer.gate import DeviceGate
    from tests.engines.late_device import Race

    admit = DeviceGate.admit

    def admit_loads_at_once(gate, job, proceed):
        if not job.is_load:
            return admit(gate, job, proceed)
        if missing == "event":
            job.after = None
        return proceed()

    monkeypatch.setattr(DeviceGate, "admit", admit_loads_at_once)
    with pytest.raises(Race, match="not ordered" if missing == "event" else "wrong KV"):
        load_into_blocks_of_a_queued_step(empty_tenant_options)


def draw_requests(rng, engine):
    """Most prompts repeat or extend an earlier one, or a part of it."""
    history = []
    while True:
        old = rng.choice(history) if history and rng.random() < 0.75 else []
        if rng.random() < 0.2:
            old = old[: rng.randrange(len(old) + 1)]
        new_tokens = rng.choice([0, 1, 16, 50]) if old else rng.randrange(60, 350)
        tokens = (old + rng.choices(range(2, 999), k=new_tokens))[:PROMPT_TOKENS_MAX]
        history.append(tokens)
        yield engine.make_token_request(tokens, rng.choice([1, 3, 20, 90]), rng.randrange(3))


def fail_some_fetches(worker):
    load = worker._transfers.load
    calls = count(1)
    worker._transfers.load = lambda *args: load(*args) and next(calls) % 13 > 0


def abort_some_requests(rng, steps):
    for request in list(steps.engine.scheduler.requests.values()):
        is_loading = request.status.name == "WAITING_FOR_REMOTE_KVS"
        if not request.is_finished() and rng.random() < (0.02 if is_loading else 0.002):
            abort(steps, request)


@pytest.mark.parametrize("seed", list_seeds(12, in_ci=(1, 2)))
def test_every_request_finishes_with_the_right_kv(empty_tenant_options, seed):
    rng = random.Random(seed)
    layers = LAYERS[seed % len(LAYERS)]
    ranks = rng.choice([1, 2])
    blocks_per_chunk = 1 if "recurrent_groups" in layers else rng.choice([1, 2, 4])
    options = empty_tenant_options | {
        "kv_role": rng.choice(["kv_both", "kv_producer"]),
        "blocks_per_chunk": blocks_per_chunk,
        "offload_prompt_only": rng.random() < 0.6,
        "cpu_bytes_to_use": 4_096 * blocks_per_chunk * ranks * rng.choice([16, 256]),
    }
    scheduling = {"step_chunks": rng.choice([4, 8, 32]), "policy": rng.choice(["fcfs", "priority"])}
    with start_steps(options, ranks=ranks, **layers, **scheduling) as steps:
        scheduler = steps.engine.scheduler
        pool = scheduler.kv_cache_manager.block_pool
        free_blocks = pool.get_num_free_blocks()
        fail_some_fetches(steps.engine.workers[-1]._worker)
        arrivals = draw_requests(random.Random(seed), steps.engine)
        requests = []
        stopwatch = Stopwatch()
        while len(requests) < REQUESTS_MIN or not all(steps.counts[each] for each in EVENTS):
            assert stopwatch.elapsed_s < HANG_S, f"the engine hangs after {steps.counts}"
            while len(scheduler.requests) < CONCURRENT_MAX and rng.random() < 0.5:
                requests.append(next(arrivals))
                steps.add(requests[-1])
            abort_some_requests(rng, steps)
            if rng.random() < 0.5:
                steps.await_lookups()
            steps.advance(awaits_loads=rng.random() < 0.5)
        finish(steps)
        print(f"seed {seed}: {len(requests)} requests, {steps.counts}")
        complete = [each for each in requests if each.num_output_tokens == each.max_tokens]
        assert len(complete) == len(requests) - steps.counts["aborts"]
        assert pool.get_num_free_blocks() == free_blocks
        manager = scheduler.connector._catalog
        assert (manager._prompts, manager._storing) == ({}, {})


def test_reset_may_preempt_a_request_that_the_next_step_loads(empty_tenant_options, monkeypatch):
    from tests.engines.modelless import Model, start_modelless_engine

    monkeypatch.setattr("pinfold.engines.queueing.LookupWaits.take_wait_s", lambda *_: HANG_S)
    with start_modelless_engine(Model(), **empty_tenant_options) as engine:
        scheduler = engine.scheduler
        assert engine.serve_cold([1, 2, 3]) == [0]
        # A store in flight would delay the load.
        request = engine.make_request([1, 2, 3], max_tokens=8, max_offload_tokens=0)
        name = engine.add_request(request)
        while not request.num_output_tokens:
            engine.step()
        assert scheduler.reset_prefix_cache(reset_running_requests=True)
        steps = []
        engine.forward = steps.append
        engine.finish(name)
        assert steps[0].preempted_req_ids == {name}
        assert [job.req_id for job in steps[0].kv_connector_metadata.load_jobs.values()] == [name]
        assert request.num_output_tokens == 8
