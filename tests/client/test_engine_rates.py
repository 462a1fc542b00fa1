"""When an engine recomputes a hit. `tests/engines/test_vllm_recompute.py` runs the real engine."""

import pytest

from pinfold.engines.rates import SOURCES_MAX, LoadSample, Rates

LOAD = {"ssd": 8}


def record_loads(times, rates=None, source="ssd", chunks=8, worker=0):
    rates = rates or Rates()
    for seconds in times:
        rates.record_load(LoadSample(worker, source, chunks, seconds))
    return rates


def test_only_a_clearly_slower_load_is_declined():
    verdicts = [record_loads([s] * 3).is_load_too_slow(LOAD, 1.0) for s in (0.5, 1.4, 1.6, 5)]
    assert verdicts == [False, False, True, True]


def test_short_load_is_never_declined():
    assert [record_loads([s] * 3).is_load_too_slow(LOAD, 0) for s in (0.04, 0.06)] == [False, True]


def test_source_is_slow_after_three_slow_loads_and_recovers_with_one():
    rates = Rates()
    verdicts = [record_loads([s], rates).is_load_too_slow(LOAD, 1) for s in (9, 9, 9, 1, 9, 9, 9)]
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
    assert not record_loads([9] * 3).is_load_too_slow(LOAD, rates.estimate_prefill_s(10, 10))
    for tokens, token_s in (1_000, 50), (1_000, 1), (30_000, 2), (5, 100):
        rates.record_prefill(tokens, token_s)
    assert [rates.estimate_prefill_s(10, n) for n in (900, 9_000, 90_000)] == [10, 20, 20]


@pytest.mark.parametrize(("load_s", "interval_s"), [(0.01, 1), (2, 20), (100, 30)])
def test_probes_are_spaced_by_their_duration(load_s, interval_s):
    rates = record_loads([load_s] * 3)
    probes = [n / 2 for n in range(130) if rates.take_sources_to_probe(LOAD, n / 2)]
    assert probes == list(range(0, 65, interval_s))


def test_least_recently_measured_source_is_forgotten():
    rates = Rates()
    for number in [*range(SOURCES_MAX), 0, SOURCES_MAX]:
        record_loads([1] * 3, rates, str(number))
    assert [rates.estimate_load_s({name: 8}) for name in "012"] == [1, 0, 1]
