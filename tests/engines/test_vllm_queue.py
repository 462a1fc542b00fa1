"""A hit keeps its place in the queue of vLLM's real scheduler. The tests set the clock."""

from concurrent.futures import wait
from contextlib import ExitStack
from threading import Event

import pytest

from tests.engines.helpers import require_engine

pytestmark = [*require_engine("vllm"), pytest.mark.usefixtures("long_lookup_timeouts")]
HIT = [2] * 16
LONG = [3] * 320
STEPS = 6
"""More than vLLM needs to report a load."""


class Queue:
    """An engine that has `HIT` in pinfold, and whose loads end only after `may_load` is set."""

    def __init__(self, engine, monkeypatch):
        self.engine = engine
        self.manager = engine.scheduler.connector._catalog
        self.now_s = 0.0
        self.may_load = Event()
        self.is_load_intact = True
        self.scheduled = []
        for module in ("lookups", "vllm.manager", "vllm.renewals", "vllm.request_lookup"):
            monkeypatch.setattr(f"pinfold.engines.{module}.monotonic", lambda: self.now_s)
        self.cache(HIT)
        engine.forward = lambda step: self.scheduled.extend(step.num_scheduled_tokens)
        transfers = engine.workers[0]._worker._transfers
        load = transfers.load
        transfers.load = lambda *args: self.may_load.wait() and load(*args) and self.is_load_intact

    def cache(self, *prompts):
        self.engine.serve_cold(*prompts)
        assert self.engine.scheduler.kv_cache_manager.reset_prefix_cache()

    def list_loading(self):
        jobs = self.engine.workers[0]._worker._jobs.values()
        return [job.request for job in jobs if job.is_load]

    def wait_for_loads(self):
        wait([job.steps[0] for job in self.engine.workers[0]._worker._jobs.values()])

    def add(self, prompt, **options):
        name = self.engine.add(prompt, max_offload_tokens=0, **options)
        self.manager.get_lookup(name).current.result.result()
        return name

    def run(self, steps=STEPS):
        """Return the requests that these steps compute, in the order of their first step."""
        self.scheduled.clear()
        for _ in range(steps):
            self.engine.step()
        return list(dict.fromkeys(self.scheduled))

    def finish(self):
        self.scheduled.clear()
        self.may_load.set()
        self.engine.finish()
        return list(dict.fromkeys(self.scheduled))


@pytest.fixture
def start(empty_tenant_options, monkeypatch):
    from tests.engines.modelless import Model, start_modelless_engine

    def start_queue(**model):
        options = empty_tenant_options | {"timeout": "60s", "transfer_process": False}
        started = start_modelless_engine(Model(device_prompts=2, **model), **options)
        queue = Queue(stack.enter_context(started), monkeypatch)
        stack.callback(queue.may_load.set)
        return queue

    with ExitStack() as stack:
        yield start_queue


@pytest.mark.parametrize("model", [{}, {"window_groups": 1}, {"recurrent_groups": 1}], ids=str)
def test_long_prefill_waits_for_the_hit_ahead_of_it(start, model):
    queue = start(**model)
    hit, long = queue.add(HIT), queue.add(LONG)
    assert queue.run() == []
    assert queue.finish() == [hit, long]
    assert queue.engine.finish(hit) == [len(HIT)]
    assert queue.manager.places._requests == {}


def test_prefill_as_long_as_the_hit_waits_for_it(start):
    queue = start()
    queue.add(HIT)
    queue.add([4] * len(HIT))
    assert queue.run() == []


def test_hit_keeps_its_place_after_losing_its_held_prefix(start):
    queue = start()
    prompt = [7] * 64
    for _ in range(2):
        queue.engine.finish(queue.engine.add(prompt))
        queue.now_s += 2
    hit, long = queue.add(prompt), queue.add(LONG)
    assert queue.manager.get_lookup(hit).current._omitted
    assert queue.engine.scheduler.kv_cache_manager.reset_prefix_cache()
    assert queue.run() == []
    assert queue.finish() == [hit, long]
    assert queue.engine.finish(hit) == [len(prompt)]


def test_decoding_and_short_prefills_go_on(start):
    queue = start()
    decoding = queue.add([4], max_tokens=100)
    queue.add(HIT)
    queue.add(LONG)
    queue.add([7] * 9)  # over a quarter of a step
    short = queue.add([5] * 7)
    other_short = queue.add([8] * 8)
    queue.add([6])  # all three together would cost the hit more than it saves
    assert queue.run() == [decoding, short, other_short]
    assert queue.scheduled.count(decoding) == STEPS


@pytest.mark.parametrize("model", [{}, {"window_groups": 1}, {"recurrent_groups": 1}], ids=str)
def test_held_miss_is_passed_only_by_hits_with_a_short_rest(start, model):
    queue = start(**model)
    prefixes = [[4] * 2, [5] * 2]
    queue.cache(*prefixes)
    hit, long = queue.add(HIT), queue.add(LONG)
    later = queue.add(prefixes[0] + [6] * 9)
    short = queue.add(prefixes[1] + [6] * 8)
    assert queue.run() == []
    assert queue.list_loading() == [hit, short]
    order = queue.finish()
    assert order.index(long) < order.index(later)
    assert queue.engine.finish(later, short) == [2, 2]


@pytest.mark.parametrize(("policy", "may_pass"), [("priority", False), ("fcfs", True)])
def test_lower_priority_does_not_pass_a_held_miss(start, policy, may_pass):
    queue = start(policy=policy)
    queue.add(HIT)
    queue.add(LONG)
    short = queue.add([4], priority=1)
    assert queue.run() == [short] * may_pass


def test_hit_keeps_its_turn_while_it_waits_for_a_probe(start, monkeypatch):
    queue = start()
    queue.add(HIT)
    queue.add(LONG)
    with monkeypatch.context() as patch:
        patch.setattr("pinfold.engines.vllm.recompute.RecomputePolicy.limit_hit", lambda *_: None)
        assert queue.run() == []


def test_prompts_with_the_same_first_chunk_have_the_same_root(start):
    queue = start()
    names = [queue.add(prompt) for prompt in ([5, 6], [5, 7], [8, 6])]
    first, second, other = [queue.manager.get_lookup(name).current.template.root for name in names]
    assert first == second != other


def test_request_keeps_its_turn_while_another_loads_its_prefix(start):
    queue = start()
    hit, same_prefix = queue.add(HIT), queue.add(HIT + [4] * 40)
    later = queue.add([5] * 10)  # the hit alone would let it pass
    assert queue.run() == []
    queue.now_s += 1
    assert queue.run(2) == [later]
    assert queue.finish() == [hit, same_prefix]


def test_urgent_miss_waits_for_few_loading_hits(start):
    queue = start(policy="priority")
    prefixes = [[4 + n] * 2 for n in range(8)]
    queue.cache(*prefixes)
    hits = [queue.add(prefix + [20] * 40, priority=1) for prefix in prefixes]
    assert queue.run() == []
    assert queue.list_loading() == hits[:2]
    queue.may_load.set()
    queue.wait_for_loads()
    urgent = queue.add(LONG)
    assert queue.finish().index(urgent) <= 2
    assert queue.engine.finish(*hits) == [2] * len(hits)


def test_failed_load_is_recomputed_behind_an_urgent_miss(start):
    queue = start(policy="priority")
    queue.is_load_intact = False
    hit = queue.add(HIT, priority=1)
    assert queue.run(1) == []
    queue.may_load.set()
    queue.wait_for_loads()
    assert queue.run(1) == []  # which reports the failure
    urgent = queue.add(LONG)
    request = queue.engine.scheduler.requests[hit]
    assert queue.finish() == [urgent, hit]
    assert getattr(request, "has_failed_kv_load", True), "vLLM 0.36 must not load it again"


def test_preempted_request_is_not_held(start):
    queue = start()
    queue.add(HIT)
    resumed = queue.add(LONG, max_tokens=5)
    queue.engine.scheduler.requests[resumed].append_output_token_ids(1)
    assert queue.run() == [resumed]


def test_higher_priority_is_not_held(start):
    queue = start(policy="priority")
    queue.add(HIT, priority=1)
    queue.add(LONG, priority=1)
    assert queue.run() == []
    urgent = queue.add([4] * 320, priority=0)
    assert queue.run(1) == [urgent]


def test_request_that_nixl_carries_is_not_held(start):
    queue = start()
    queue.engine.scheduler.connector._has_siblings = True
    queue.add(HIT)
    carried = queue.add(LONG, do_remote_prefill=True)
    assert queue.run(1) == [carried]


def test_hung_load_holds_for_a_second_at_most(start):
    queue = start()
    hit, long = queue.add(HIT), queue.add(LONG)
    assert queue.run() == []
    queue.now_s += 1
    assert queue.run(2) == [long]
    queue.finish()
    assert queue.engine.finish(hit) == [len(HIT)]


def test_load_from_a_slow_source_holds_nothing(start):
    from pinfold.engines.rates import SAMPLES, LoadSample

    queue = start()
    hit, long = queue.add(HIT), queue.add(LONG)
    for source in [*set(queue.manager.find_hit_sources(hit, 0, 256).values())] * SAMPLES:
        queue.manager.rates.record_load(LoadSample(0, source, len(HIT), seconds=2))
    assert queue.run(1) == [long]


def test_aborted_hit_holds_nothing(start):
    from vllm.v1.request import RequestStatus

    queue = start()
    hit, long = queue.add(HIT), queue.add(LONG)
    assert queue.run(1) == []
    queue.engine.scheduler.finish_requests(hit, RequestStatus.FINISHED_ABORTED)
    assert queue.run(1) == [long]


def test_failed_load_ends_the_hold(start):
    queue = start()
    queue.is_load_intact = False
    hit, long = queue.add(HIT), queue.add(LONG)
    assert queue.run(1) == []
    assert queue.finish() == [hit, long]
    assert queue.engine.finish(hit) == [0]


def test_held_miss_finds_what_was_stored_meanwhile(start):
    queue = start()
    prompt = [4] * 40
    queue.add(HIT)
    held = queue.add(prompt)
    assert queue.run(1) == []
    other = start()  # this engine's clock now counts for both
    other.engine.serve_cold(prompt)
    other.now_s += 11
    queue.finish()
    assert queue.engine.finish(held) == [len(prompt)]


@pytest.fixture
def may_answer(monkeypatch):
    """While it is clear, lookups hang."""
    from pinfold.engines.lookups import Lookup

    event = Event()
    event.set()
    run = Lookup.run
    monkeypatch.setattr(Lookup, "run", lambda lookup: event.wait() and run(lookup))
    yield event
    event.set()


@pytest.mark.parametrize("is_directory_down", [False, True])
def test_repeated_lookup_keeps_its_turn_if_the_directory_is_up(
    start, may_answer, is_directory_down
):
    queue = start()
    outdated = queue.add(LONG)
    queue.now_s += 11
    later = queue.add([4] * 40)
    may_answer.clear()
    queue.manager._chunks._known.is_directory_down = is_directory_down
    assert queue.run(1) == [later] * is_directory_down
    may_answer.set()
    assert queue.finish() == ([later, outdated] if is_directory_down else [outdated, later])


@pytest.mark.parametrize(("waiting", "is_held"), [(160, True), (161, False)])
def test_long_queue_waits_for_no_load(start, waiting, is_held):
    queue = start()
    queue.add(HIT)
    first, *_ = [queue.add([10 + number] * 40) for number in range(waiting)]
    assert queue.run(1) == ([] if is_held else [first])


def test_quick_lookup_costs_no_step(start, may_answer, monkeypatch):
    queue = start()
    may_answer.clear()
    monkeypatch.setattr(
        "pinfold.engines.vllm.manager.wait", lambda futures, *_: (may_answer.set(), wait(futures))
    )
    miss = queue.engine.add([4] * 8)
    assert queue.run(1) == [miss]


def test_hung_directory_delays_one_step_by_5_ms(start, may_answer, monkeypatch):
    queue = start()
    queue.add([4], max_tokens=100)
    assert queue.run(1)
    may_answer.clear()
    waits_s = []

    def time_out(_futures, timeout_s):
        waits_s.append(timeout_s)
        queue.now_s += timeout_s

    monkeypatch.setattr("pinfold.engines.vllm.manager.wait", time_out)
    for _ in range(3):
        for content in range(5, 10):
            queue.engine.add([content] * 8)
        queue.run(1)
        queue.now_s += 0.1
    assert waits_s == [pytest.approx(0.005)]
