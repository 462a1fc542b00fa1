"""When an engine recomputes a hit. `tests/engines/test_vllm_recompute.py` runs the real engine."""

from math import inf

import pytest

from pinfold.engines.rates import SOURCES_MAX, LoadSample, Rates, is_load_too_slow

LOAD = {"ssd": 8}


def record_loads(times, rates=None, source="ssd", chunks=8, worker=0, **fields):
    rates = rates or Rates()
    for seconds in times:
        rates.record_load(LoadSample(worker, source, chunks, seconds, **fields))
    return rates


def is_declined(rates, prefill_s, load=LOAD):
    return is_load_too_slow(rates.estimate_shared_load_s(load), prefill_s)


def test_only_a_clearly_slower_load_is_declined():
    verdicts = [is_declined(record_loads([s] * 3), 1.0) for s in (0.5, 1.4, 1.6, 5)]
    assert verdicts == [False, False, True, True]


def test_short_load_is_never_declined():
    assert [is_declined(record_loads([s] * 3), 0) for s in (0.04, 0.06)] == [False, True]


def test_source_is_slow_after_three_slow_loads_and_recovers_with_one():
    rates = Rates()
    verdicts = [is_declined(record_loads([s], rates), 1) for s in (9, 9, 9, 1, 9, 9, 9)]
    assert verdicts == [False, False, True, False, False, False, True]


def test_estimate_adds_up_the_sources_of_the_slowest_worker():
    rates = record_loads([1] * 3, record_loads([8] * 3), "dram")
    record_loads([2] * 3, rates, "dram", worker=1)
    assert rates.estimate_load_s({"dram": 8}) == 2
    assert rates.estimate_load_s({"dram": 8, "ssd": 4, "new": 8}) == 5


def test_small_loads_do_not_predict_a_large_one():
    rates = record_loads([1] * 3, record_loads([2] * 3), chunks=1)
    assert [rates.estimate_load_s({"ssd": n}) for n in (3, 8, 32)] == [3, 2, 0]


def test_prefill_is_estimated_from_prompts_of_similar_length():
    rates = Rates()
    assert not is_declined(record_loads([9] * 3), rates.estimate_prefill_s(10, 10))
    for tokens, token_s in (1_000, 50), (1_000, 1), (30_000, 2), (5, 100):
        rates.record_prefill(tokens, token_s)
    assert [rates.estimate_prefill_s(10, n) for n in (900, 9_000, 90_000)] == [10, 20, 20]


def test_queue_lets_a_load_take_a_tenth_of_its_prefills():
    assert [is_load_too_slow(s, 1, queue_s=20) for s in (3.4, 3.6)] == [False, True]


def test_running_loads_delay_a_new_one_at_their_present_rate():
    rates = record_loads([1] * 3)
    rates.start_load("short", {"ssd": 4})
    rates.start_load("equal", LOAD)
    assert rates.estimate_shared_load_s(LOAD) == 2.5
    assert rates.estimate_shared_load_s({"ssd": 2}) == 0.75
    record_loads([2] * 3, rates)
    assert rates.estimate_shared_load_s(LOAD) == 5
    rates.end_load("equal")
    assert rates.estimate_shared_load_s(LOAD) == 3


def test_one_slow_load_declines_nothing_however_often_it_reports():
    rates = record_loads([1] * 3)
    for number, is_slow in enumerate([False, False, True]):
        assert is_declined(record_loads([9] * 10, rates, load=number), 1) == is_slow


def test_timeout_lasts_until_each_such_worker_has_probed():
    rates = record_loads([1] * 3, source="dram")
    for worker in (0, 1):
        record_loads([2], rates, worker=worker, has_timed_out=True)
    assert [rates.has_timed_out(name) for name in ("ssd", "dram", "new")] == [True, False, False]
    record_loads([0.1], rates, worker=0, is_probe=True)
    record_loads([0.1], rates, worker=1)  # it may have fetched its batches before the fault
    record_loads([2], rates, worker=1, is_probe=True, has_timed_out=True)
    assert rates.has_timed_out("ssd")
    record_loads([0.1], rates, worker=1, is_probe=True)
    assert not rates.has_timed_out("ssd")


@pytest.mark.parametrize("first", [0, 1])
def test_one_workers_probe_leaves_the_others_timeout(first):
    rates = Rates()
    for worker in (0, 1):
        record_loads([2], rates, worker=worker, has_timed_out=True)
    record_loads([0.1], rates, worker=first, is_probe=True)
    assert rates.has_timed_out("ssd")
    record_loads([0.1], rates, worker=1 - first, is_probe=True)
    assert not rates.has_timed_out("ssd")


@pytest.mark.parametrize(
    ("seconds", "is_probe", "load_s"), [(0.5, True, 50), (2, True, 100), (0.5, False, 100)]
)
def test_only_a_faster_probe_predicts_large_loads(seconds, is_probe, load_s):
    rates = record_loads([100] * 3, chunks=100)
    record_loads([seconds] * 3, rates, chunks=1, is_probe=is_probe)
    assert rates.estimate_load_s({"ssd": 100}) == load_s


@pytest.mark.parametrize(
    ("load_s", "has_timed_out", "size"),
    [(0.1, False, 8), (1, False, 4), (100, False, 1), (0.1, True, 1)],
)
def test_probe_is_smaller_for_a_slower_source(load_s, has_timed_out, size):
    rates = record_loads([load_s] * 3, has_timed_out=has_timed_out)
    assert [rates.take_probe_size(name, 8, 0) for name in ("ssd", "new")] == [size, 0]


@pytest.mark.parametrize(("probe_s", "interval_s"), [(0.01, 1), (0.2, 2), (100, 4)])
def test_probes_are_spaced_by_their_duration(probe_s, interval_s):
    rates = record_loads([probe_s], is_probe=True)
    probes = [n / 2 for n in range(130) if rates.take_probe_size("ssd", 8, n / 2)]
    assert probes == list(range(0, 65, interval_s))


def test_probe_is_outdated_after_eight_seconds():
    rates = record_loads([9] * 3)
    assert rates.is_probe_outdated("ssd", 0)
    assert rates.take_probe_size("ssd", 8, 0)
    assert [rates.is_probe_outdated("ssd", now_s) for now_s in (8, 8.1)] == [False, True]


def test_least_recently_measured_source_is_forgotten():
    rates = Rates()
    for number in [*range(SOURCES_MAX), 0, SOURCES_MAX]:
        record_loads([1] * 3, rates, str(number))
    assert [rates.estimate_load_s({name: 8}) for name in "012"] == [1, 0, 1]


def test_hit_saves_nothing_below_the_time_of_a_step():
    rates = Rates()
    assert rates.estimate_saved_s(256, 256, 4) == inf
    rates.record_prefill(4_000, 1)
    assert rates.estimate_saved_s(256, 256, 4) == 256
    for tokens, seconds in (64, 500), (65, 1), (4, 400):
        rates.record_lone_prefill(tokens, seconds)
    saved = [rates.estimate_saved_s(hit, hit, rest) for hit, rest in [(256, 4), (996, 4), (9, 400)]]
    assert saved == [0, 600, 9]


def test_fixed_cost_is_the_least_of_three_delays_beyond_the_rate():
    rates = record_loads([1] * 3)
    costs = []
    for delay_s in 1.031_25, 1.015_625, 9, 9, 9, 0.5:
        rates.record_lone_load(LOAD, delay_s, now_s=0)
        costs.append(rates.estimate_fixed_s(LOAD, now_s=0))
    assert costs == [0, 0, 0.015_625, 0.015_625, 0.05, 0]


def test_fixed_cost_belongs_to_a_source_and_a_size_and_expires():
    rates = record_loads([1] * 3, record_loads([1] * 3), "dram")
    for _ in range(3):
        rates.record_lone_load(LOAD, 9, now_s=100)
    loads = {"ssd": 15}, {"ssd": 4, "dram": 4, "new": 1}, {"ssd": 16}, {"dram": 8}, {"new": 8}
    assert [rates.estimate_fixed_s(load, now_s=100) for load in loads] == [0.05, 0.05, 0, 0, 0]
    assert [rates.estimate_fixed_s(LOAD, now_s) for now_s in (159, 160)] == [0.05, 0]
