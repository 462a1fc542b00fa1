"""Generated workloads on vLLM's real scheduler, in the virtual time of `vllm_queue`."""

import random
from contextlib import nullcontext
from itertools import chain, repeat

import pytest

from tests.engines.helpers import SLOW, require_engine

pytestmark = require_engine("vllm")
RECOVERY_S = 10
SMALL_BACKLOG = 46


@pytest.fixture(scope="module")
def engines():
    from tests.engines import modelless  # noqa: F401  # it must import vLLM first

    # isort: split
    from benchmarks.vllm_queue_probe import start_engines

    with start_engines() as engines:
        yield engines


def compare(engines, seed):
    from benchmarks.vllm_seeds import compare_with_no_cache, draw_trial

    return compare_with_no_cache(engines.measure_anew, draw_trial(seed))


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(18, id="misses beside barely cached prompts"),
        pytest.param(26, id="short misses under overload"),
        pytest.param(117, id="slow link"),
        pytest.param(15, id="hung node"),
        pytest.param(91, id="hung node and priorities"),
        *[pytest.param(seed, marks=SLOW) for seed in (34, 37, 47, 66, 99)],
    ],
)
def test_workload_is_within_its_bounds(engines, seed):
    assert compare(engines, seed).list_missed_bounds() == []


def test_small_backlog_is_within_its_bounds():
    from tests.engines import modelless  # noqa: F401  # it must import vLLM first

    # isort: split
    from benchmarks.vllm_backlog_draws import draw_backlog
    from benchmarks.vllm_backlogs import compare
    from benchmarks.vllm_backlogs_probe import measure

    comparison = compare(draw_backlog(SMALL_BACKLOG), measure)
    assert comparison.ours.reusable_chunks > comparison.uncached.reused_chunks
    assert comparison.list_missed_bounds() == []


def test_comparison_counts_the_cpu_time_of_the_first_step(monkeypatch):
    from tests.engines import modelless  # noqa: F401  # it must import vLLM first

    # isort: split
    from benchmarks import comparison
    from benchmarks import vllm_backlogs_probe as probe

    first_step_s = 7
    costs_s = chain([first_step_s], repeat(0))
    run_step = probe.Run._run_step

    def run_step_at_its_cost(run):
        readings_s = chain([0], repeat(next(costs_s)))
        with monkeypatch.context() as patch:
            patch.setattr(probe, "thread_time", lambda: next(readings_s))
            run_step(run)

    monkeypatch.setattr(probe.Run, "_run_step", run_step_at_its_cost)
    monkeypatch.setattr(comparison, "start_probe", lambda *_: nullcontext(probe.measure))
    with comparison.FAMILIES["backlogs"].start(comparison.THIS_CHECKOUT) as measure:
        assert measure(SMALL_BACKLOG)["CPU"] == pytest.approx(first_step_s)


def test_batch_on_a_healthy_link_loads_every_hit(engines):
    from benchmarks.vllm_trials import BATCH, Shape, Trial

    trial = Trial([Shape(30, 1)] * 60, BATCH, "", admits_during_steps=False, seed=0)
    assert trial.run(engines.measure_anew, "pinfold").declined_chunks == 0


def test_hit_waits_for_the_virtual_time_of_its_lookup(engines, monkeypatch):
    from benchmarks.vllm_trials import BATCH, Shape, Trial

    lookup_s = 1
    monkeypatch.setattr("benchmarks.vllm_queue_probe.LOOKUP_S", lookup_s)
    trial = Trial([Shape(30, 1)], BATCH, "", admits_during_steps=False, seed=0)
    [wait_s] = trial.run(engines.measure_anew, "pinfold").waits_s
    assert wait_s > lookup_s


@SLOW
def test_highest_priority_waits_about_as_long_as_without_a_cache(engines):
    comparison = compare(engines, 90)
    delays_s = zip(comparison.trial.shapes, comparison.delays_s, strict=True)
    assert max(delay_s for shape, delay_s in delays_s if shape.priority == 0) < 1


@pytest.mark.parametrize("fault", ["hung node", "very slow link"])
@pytest.mark.parametrize("interval_s", [0.5, 7, 60])
def test_hits_return_within_ten_seconds_of_a_faults_end(engines, fault, interval_s, monkeypatch):
    from benchmarks import vllm_queue_probe as probe

    rng = random.Random(f"{fault} {interval_s}")
    sizes = [rng.choice([4, 9, 20, 45]) for _ in range(30)]
    arrivals = [probe.Arrival(interval_s * user, user, size, 1) for user, size in enumerate(sizes)]
    slow_link = probe.Link(100 * probe.LINK_CHUNK_S, probe.BATCH_CHUNKS)
    faulty_link = probe.HungLink() if fault == "hung node" else slow_link

    lines = []
    for level in ("warning", "info"):
        record = lambda text, *args: lines.append(text % args)  # noqa: E731
        monkeypatch.setattr(f"pinfold.engines.vllm.model.log.{level}", record)

    def list_recomputed(link, pause_s):
        run = make_run(link, arrivals, pause_s)
        run.serve()
        computed = run.computed_tokens
        return [each for each in arrivals if computed[each.user] > 2 * probe.CHUNK_TOKENS]

    with engines.start_readers() as readers, readers.warm_up("pinfold", arrivals) as make_run:
        assert arrivals[-1] in list_recomputed(faulty_link, pause_s=1)
        recomputed = list_recomputed(probe.make_link("pinfold"), pause_s=interval_s)
    assert [each for each in recomputed if each.time_s + interval_s >= RECOVERY_S] == []
    changes = [line for line in lines if " hits from " in line and "other loads" not in line]
    assert ("timed out" if fault == "hung node" else "too slow") in changes[0]
    assert changes[-1].endswith("n1/DRAM again")
