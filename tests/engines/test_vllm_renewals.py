"""A request of vLLM's real scheduler starts from a recent answer. The tests set the clock."""

from collections import Counter
from concurrent.futures import wait
from contextlib import ExitStack
from functools import cached_property
from itertools import pairwise
from threading import Event
from unittest.mock import Mock

import pytest

from tests.engines.helpers import require_engine
from tests.engines.lookup_log import record_lookups

pytestmark = require_engine("vllm")
DOCUMENT = [2] * 8
FULL_STEP = 32
WAIT_S = 1.5
MODELS = [{}, {"window_groups": 1}, {"recurrent_groups": 1}]


class Clocked:
    """An engine whose steps take `step_s`, and outlast the lookups unless `may_answer` is clear."""

    def __init__(self, start_engine, monkeypatch):
        from pinfold.engines.lookups import Lookup

        self._start_engine = start_engine
        self.engine = start_engine()
        self.catalog = self.engine.scheduler.connector._catalog
        self.now_s = 0.0
        self.step_s = 0.5
        self.may_answer = Event()
        self.may_answer.set()
        self.lookups = []
        """The request and the time of each of this engine's lookups."""
        self.started_s = {}
        self.loads = []
        for module in ("lookups", "vllm.manager", "vllm.renewals", "vllm.request_lookup"):
            monkeypatch.setattr(f"pinfold.engines.{module}.monotonic", lambda: self.now_s)
        monkeypatch.setattr("pinfold.engines.chunks.LOOKUP_MS", 60_000)
        # Whether a step's brief wait sees a lookup's end would depend on the host.
        monkeypatch.setattr("pinfold.engines.queueing.QUICK_LOOKUP_S", 0)
        # So would the step in which a load ends.
        monkeypatch.setattr("tests.engines.modelless.TRANSFER_WAIT_S", 60)
        run = Lookup.run
        submit = Lookup.submit

        def record_and_submit(lookup, threads):
            if lookup._shared is self.catalog._answers:
                self.lookups.append((lookup._owner.partition("/")[0], self.now_s))
            submit(lookup, threads)

        def wait_and_run(lookup):
            if not lookup._is_first:
                self.may_answer.wait()
            run(lookup)

        monkeypatch.setattr(Lookup, "submit", record_and_submit)
        monkeypatch.setattr(Lookup, "run", wait_and_run)

    @cached_property
    def other(self):
        return self._start_engine()

    def add(self, *prompts, **options):
        names = [self.engine.add(prompt, **options) for prompt in prompts]
        wait([self.catalog.get_lookup(name).current.result for name in names])
        return names

    def add_misses(self, count, chunks=FULL_STEP, **options):
        prompts = [[1_000 + number] * chunks for number in range(count)]
        return self.add(*prompts, max_offload_tokens=0, **options)

    def step(self):
        """Return how many waiting requests vLLM has asked about."""
        scheduler = self.engine.scheduler
        asked = []
        match = scheduler.connector.get_num_new_matched_tokens
        scheduler.connector.get_num_new_matched_tokens = lambda *args: (
            asked.append(args) or match(*args)
        )
        step, output = self.engine.schedule()
        del scheduler.connector.get_num_new_matched_tokens
        for name in step.num_scheduled_tokens:
            self.started_s.setdefault(name, self.now_s)
        self.loads += step.kv_connector_metadata.load_jobs
        output.kv_connector_output = self.engine._run_workers(step)
        if self.may_answer.is_set():
            wait(self.catalog._answers.running.copy())
        scheduler.update_from_output(step, output)
        self.now_s += self.step_s
        return len(asked)

    def run_until_started(self, *names, steps_max=1_000):
        """Return the number of requests that each step has asked about."""
        asked = []
        while not self.started_s.keys() >= set(names):
            assert len(asked) < steps_max, "a request starves"
            asked.append(self.step())
        return asked

    def count_cached_chunks(self, *names):
        self.run_until_started(*names)
        return self.engine.finish(*names)

    def abort(self, *names):
        from vllm.v1.request import RequestStatus

        self.engine.scheduler.finish_requests(names, RequestStatus.FINISHED_ABORTED)

    def evict(self, name):
        lookup = self.catalog.get_lookup(name).current
        groups = self.catalog._make_ids(lookup.template, lookup.sequences[0].chunks)
        assert all(self.catalog._chunks.evict(groups))


@pytest.fixture
def start(empty_tenant_options, monkeypatch):
    from tests.engines.modelless import Model, start_modelless_engine

    def start_clocked(**model):
        options = empty_tenant_options | {"timeout": "60s", "transfer_process": False, "keep": "0B"}
        layout = Model(**{"prompt_chunks_max": 64, "device_prompts": 2} | model)

        def start_engine():
            return stack.enter_context(start_modelless_engine(layout, **options))

        clocked = Clocked(start_engine, monkeypatch)
        stack.callback(clocked.may_answer.set)
        return clocked

    with ExitStack() as stack:
        yield start_clocked


@pytest.mark.parametrize("model", MODELS, ids=str)
def test_request_finds_what_another_engine_has_stored_meanwhile(start, model):
    clocked = start(**model)
    ahead = clocked.add_misses(30)
    [last] = clocked.add(DOCUMENT)
    clocked.step_s = 2
    clocked.run_until_started(ahead[20])
    clocked.other.serve_cold(DOCUMENT)
    assert clocked.count_cached_chunks(last) == [len(DOCUMENT)]


def test_request_does_not_load_what_was_evicted_meanwhile(start):
    clocked = start()
    clocked.other.serve_cold(DOCUMENT)
    ahead = clocked.add_misses(30)
    [last] = clocked.add(DOCUMENT)
    clocked.step_s = 2
    clocked.run_until_started(ahead[20])
    clocked.evict(last)
    assert clocked.count_cached_chunks(last) == [0]
    assert clocked.loads == []
    assert clocked.other.serve_cold(DOCUMENT) == [len(DOCUMENT)], "it was stored again"


def test_request_that_waits_for_blocks_renews_every_five_seconds(start):
    clocked = start(device_prompts=1)
    [decoding] = clocked.add([3] * 50, max_tokens=60)
    [blocked] = clocked.add([4] * 40)
    for _ in range(30):
        clocked.step()
    clocked.other.serve_cold([4] * 40)
    assert clocked.started_s.keys() == {decoding}
    assert clocked.count_cached_chunks(blocked) == [40]
    times_s = [time_s for name, time_s in clocked.lookups if name == blocked]
    assert len(times_s) > 4
    assert {later - earlier for earlier, later in pairwise(times_s)} == {5.5}


@pytest.mark.parametrize("model", MODELS[:2], ids=str)
def test_request_finds_a_store_that_another_has_already_asked_about(start, model):
    clocked = start(**model)
    clocked.step_s = 0.01
    [first] = clocked.add(DOCUMENT)
    ahead = clocked.add_misses(12)  # which evict the document from vLLM's own cache
    [last] = clocked.add(DOCUMENT)
    clocked.run_until_started(first, ahead[8])
    [arrival] = clocked.add(DOCUMENT)
    clocked.abort(arrival)
    assert clocked.count_cached_chunks(last) == [len(DOCUMENT)]


@pytest.mark.parametrize(("chunks", "near_max"), [(FULL_STEP, 17), (1, 129)])
def test_request_far_from_its_turn_does_not_ask_again(start, chunks, near_max):
    clocked = start(device_prompts=100)
    names = clocked.add_misses(200, chunks)
    clocked.lookups.clear()
    clocked.now_s += 11
    assert clocked.step() == len(names), "vLLM reads on behind outdated answers"
    renewed = Counter(name for name, _ in clocked.lookups)
    assert renewed == Counter(names[: len(renewed)])
    assert 2 <= len(renewed) <= near_max


def test_renewals_cost_a_batch_of_short_misses_one_step(start):
    clocked = start(prompt_chunks_max=512, step_chunks=512, device_prompts=8, max_num_seqs=256)
    names = clocked.add_misses(2_000, chunks=3)
    clocked.now_s += 11
    asked = clocked.run_until_started(*names)
    full_steps = -(-2_000 * 49 // 8_192)
    assert len(asked) == 1 + full_steps
    assert max(asked[1:]) <= 256


@pytest.mark.parametrize("new_chunks", [0, 9])
def test_steps_do_not_read_a_long_queue_of_hits(start, new_chunks):
    """More hits than `max_num_seqs` can load at once."""
    clocked = start(device_prompts=4, max_num_seqs=4)
    documents = [[10 + number] * 2 for number in range(300)]
    clocked.other.serve_cold(*documents)
    clocked.add_misses(24)
    names = clocked.add(*[each + [5] * new_chunks for each in documents], max_offload_tokens=0)
    device_chunks = clocked.catalog.block_pool.num_gpu_blocks
    asked = clocked.run_until_started(*names[:100])
    assert max(asked) <= device_chunks // (2 + new_chunks) + 2
    assert clocked.count_cached_chunks(*names) == [2] * len(names)


def test_outdated_short_hit_passes_a_hold_and_long_misses_do_not_ask(start):
    clocked = start(device_prompts=8)
    clocked.other.serve_cold(DOCUMENT, [3] * 2)
    clocked.add(DOCUMENT)
    misses = clocked.add_misses(40)
    [short] = clocked.add([3] * 2)
    clocked.lookups.clear()
    clocked.now_s += 11
    clocked.step_s = 0.01
    clocked.run_until_started(short)
    assert not clocked.started_s.keys() & set(misses[1:])
    assert not {name for name, _ in clocked.lookups} & set(misses[20:])


def test_renewals_ask_about_a_common_prefix_once(start):
    clocked = start(device_prompts=20)
    clocked.other.serve_cold(DOCUMENT)
    clocked.add(*[[*DOCUMENT, 10 + number] for number in range(20)])
    clocked.now_s += 11
    clocked.may_answer.clear()
    with record_lookups() as lookups:
        clocked.step()
        clocked.may_answer.set()
        wait(clocked.catalog._answers.running.copy())
    assert sorted(len(each.groups) for each in lookups) == [1] * 19 + [len(DOCUMENT) + 1]


def test_slow_steps_starve_no_request(start):
    clocked = start()
    clocked.step_s = 15
    clocked.add([3], max_tokens=100)
    clocked.step()
    [name] = clocked.add(DOCUMENT)
    clocked.now_s += 15
    assert len(clocked.run_until_started(name)) == 2


@pytest.mark.parametrize("requests", [20, 200])
def test_hung_renewals_delay_a_whole_queue_by_one_deadline(start, requests):
    clocked = start()
    clocked.other.serve_cold(DOCUMENT)
    names = clocked.add_misses(requests, chunks=FULL_STEP - 1)
    [hit] = clocked.add(DOCUMENT)
    clocked.now_s += 11
    clocked.step_s = 0.125
    clocked.may_answer.clear()
    steps = len(clocked.run_until_started(*names))
    assert clocked.started_s[names[0]] == 11 + WAIT_S
    assert steps <= WAIT_S / clocked.step_s + requests
    assert clocked.count_cached_chunks(hit) == [len(DOCUMENT)], "from its first answer"


def test_hung_renewal_does_not_delay_a_request_with_a_recent_answer(start):
    clocked = start()
    names = clocked.add_misses(5, chunks=FULL_STEP - 1)
    clocked.now_s += 6
    clocked.may_answer.clear()
    clocked.run_until_started(*names)
    assert list(clocked.started_s.values()) == [6, 6, 6.5, 7, 7.5]
    assert len(clocked.lookups) > len(names)


def test_hung_renewals_do_not_delay_an_urgent_arrival(start):
    clocked = start(policy="priority", device_prompts=20)
    clocked.add_misses(40, chunks=4, priority=1)
    clocked.now_s += 11
    clocked.may_answer.clear()
    clocked.step()
    [urgent] = clocked.add(DOCUMENT)
    assert len(clocked.run_until_started(urgent)) == 1


@pytest.mark.parametrize("may_answer", [False, True])
def test_aborted_requests_leave_no_renewal_and_no_pin(start, may_answer):
    clocked = start()
    chunks = clocked.catalog._chunks
    chunks._pins._keep_bytes = 1 << 20
    documents = [[10 + number] * 2 for number in range(10)]
    clocked.other.serve_cold(*documents)
    names = clocked.add(*documents)
    clocked.now_s += 11
    if not may_answer:
        clocked.may_answer.clear()
    clocked.step()
    assert len(clocked.lookups) == 2 * len(names)
    clocked.abort(*names)
    clocked.may_answer.set()
    clocked.engine.finish()
    clocked.catalog._renewer.shutdown()
    assert not clocked.catalog._answers.running
    assert not chunks._pins._pinned_bytes
    assert not clocked.catalog.places._waiting


def test_front_of_a_fast_queue_is_renewed_as_requests_start(start):
    clocked = start()
    names = clocked.add_misses(12, chunks=FULL_STEP - 1)
    clocked.lookups.clear()
    clocked.now_s += 6
    clocked.step_s = 0.001
    clocked.run_until_started(*names)
    assert {name for name, _ in clocked.lookups} >= set(names[2:])


def test_quick_renewal_costs_no_step(start, monkeypatch):
    clocked = start()
    [name] = clocked.add(DOCUMENT)
    clocked.other.serve_cold(DOCUMENT)
    clocked.now_s += 11
    monkeypatch.setattr("pinfold.engines.queueing.QUICK_LOOKUP_S", 60)
    clocked.step()
    assert len(clocked.loads) == 1
    assert clocked.count_cached_chunks(name) == [len(DOCUMENT)]


def test_first_of_a_long_outdated_queue_is_renewed_at_its_turn(start, monkeypatch):
    clocked = start(device_prompts=100)
    first, *_ = clocked.add_misses(200)
    clocked.now_s += 11
    monkeypatch.setattr("pinfold.engines.queueing.QUICK_LOOKUP_S", 60)
    assert len(clocked.run_until_started(first)) == 1


def test_outdated_request_that_reads_no_cache_stores_its_prompt(start):
    clocked = start()
    request = clocked.engine.make_request(DOCUMENT)
    request.skip_reading_prefix_cache = True
    name = clocked.engine.add_request(request)
    wait(clocked.catalog._answers.running.copy())
    clocked.now_s += 11
    assert clocked.count_cached_chunks(name) == [0]
    assert clocked.other.serve_cold(DOCUMENT) == [len(DOCUMENT)]


def test_idle_step_waits_briefly_for_a_renewal(start, monkeypatch):
    clocked = start()
    [name] = clocked.add(DOCUMENT)
    clocked.now_s += 11
    clocked.may_answer.clear()
    brief_wait = Mock()
    monkeypatch.setattr("pinfold.engines.vllm.manager.wait", brief_wait)
    clocked.step()
    assert clocked.catalog.get_lookup(name).get_latest().result in brief_wait.call_args.args[0]


def test_shutdown_ends_the_threads_of_renewals(start):
    clocked = start()
    clocked.add(DOCUMENT)
    clocked.now_s += 11
    clocked.step()
    [thread] = clocked.catalog._renewer._threads
    clocked.engine.scheduler.connector.shutdown()
    assert not thread.is_alive()


def test_scheduler_without_a_queue_is_refused_at_its_start(start):
    scheduler = start().engine.scheduler
    del scheduler.kv_holding_waiting
    with pytest.raises(RuntimeError, match="has no kv_holding_waiting"):
        scheduler.connector.bind_gpu_block_pool(scheduler.kv_cache_manager.block_pool)
