"""Run each section of `make bench` at a tiny size, without third-party servers.

Each section must report pinfold's results, and name any comparison system that is not installed.
"""

from __future__ import annotations

import json
import re
from collections import Counter
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from benchmarks import __main__ as command
from benchmarks import (
    busy_engine,
    engine_load,
    fleet,
    fleet_requests,
    full_cache,
    growth,
    hot_chain,
    loads,
    long_hits,
    long_lookups,
    peers,
    sglang_loads,
    show,
    ssd_hits,
    ssd_rate,
    usable_hits,
    vllm_backlog_draws,
    vllm_backlogs,
    vllm_queue,
    vllm_seeds,
)
from benchmarks.measure import (
    MeasuredSystem,
    RunSize,
    SectionResult,
    Table,
    TimedInterval,
    compare_systems,
    format_figure,
    measure_in_turns,
)

TINY = RunSize(rounds=2, slice_s=0.01, groups=2_000, churn=200)


def make_fake_benchmark_system(name: str, rates: list[int], order: list[str]) -> MeasuredSystem:
    """Return a fake system under test, whose timed runs take one second and report `rates` in
    order.
    """
    remaining = iter(rates)

    def run_timed_interval() -> TimedInterval:
        order.append(name)
        return TimedInterval(next(remaining), 1.0, [1_000])

    return MeasuredSystem(name, "nothing", run_timed_interval)


def test_benchmark_alternates_systems_and_computes_ratio_per_round() -> None:
    order: list[str] = []
    line = compare_systems(
        "x",
        make_fake_benchmark_system("ours", [9, 10, 40, 30], order),
        make_fake_benchmark_system("peer", [9, 20, 40, 90], order),
        rounds=3,
    )
    assert order == ["ours", "peer", "peer", "ours", "ours", "peer", "peer", "ours"]
    summary = line.to_json()
    assert summary["ratio"] == {"min": 0.3333, "median": 0.5, "max": 1.0}
    assert summary["ours"]["per_s"] == 30


def test_rounds_alternate_but_results_keep_their_order() -> None:
    def make_side(name):
        return lambda turns: f"{name}{next(turns)}"

    results = measure_in_turns(list(map(make_side, "abc")), 3, iter(range(9)))
    assert results == [["a0", "b1", "c2"], ["a5", "b4", "c3"], ["a6", "b7", "c8"]]


def test_benchmark_without_comparison_system_reports_only_pinfold() -> None:
    line = compare_systems("x", make_fake_benchmark_system("ours", [1, 2, 3], []), None, rounds=2)
    assert (line.to_json()["peer"], line.to_json()["ours"]["per_s"]) == (None, 2.5)
    assert "|x|2.5|-|-|" in "".join(show.format_markdown("x", SectionResult("", [line]))).replace(
        " ", ""
    )


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("system", full_cache.PINFOLD)
def test_engines_reach_the_requested_hit_share_on_a_full_cache(system) -> None:
    workload = engine_load.Workload(128 << 10, 32 << 20)
    with engine_load.start_engines(system, workload) as engines:
        for percent in full_cache.HIT_PERCENTS:
            result = engines.measure_mix(percent, 0.2)
            assert result.hit_share == pytest.approx(percent / 100, abs=0.05)
            assert result.counts["lost"] == 0
            assert result.compute_cpu_per_gb("loop") > 0


def test_engine_rejects_a_chunk_whose_end_was_not_loaded() -> None:
    buffer = memoryview(bytearray(64))
    engine_load.write_stamps(buffer, 7)
    engine_load.check_stamps(buffer, 7)
    buffer[-1] = 0
    with pytest.raises(AssertionError, match="wrong bytes"):
        engine_load.check_stamps(buffer, 7)


def test_full_cache_compares_with_the_faster_redis_client_of_each_round() -> None:
    rates = {
        engine_load.HOST: (2, 3, 8),
        engine_load.REDIS_PY: (1, 1, 2),
        engine_load.REDIS_ZERO_COPY: (4, 2, 1),
    }
    runs = {
        (system, 1, 20): [engine_load.Measurement(1, rate, Counter(), Counter()) for rate in each]
        for system, each in rates.items()
    }
    assert full_cache.format_ratio(runs, engine_load.HOST, full_cache.REDIS, 1, 20) == "1.50"
    assert full_cache.format_ratio(runs, engine_load.HOST, [engine_load.MOONCAKE], 1, 20) == "-"


@pytest.mark.parametrize(("rate", "failures"), [(84, 1), (86, 0)])
def test_full_cache_fails_for_a_regression_but_not_for_losing(rate, failures) -> None:
    rates = {"tcp": rate, "tcp" + full_cache.RELEASED: 100} | dict.fromkeys(full_cache.REDIS, 150)
    runs = {
        (system, 2 << 20, 80): [engine_load.Measurement(1, each, Counter(), Counter())]
        for system, each in rates.items()
    }
    assert len(full_cache.list_failures(runs)) == failures


@pytest.mark.parametrize(("rate", "failures"), [(69, 1), (81, 0)])
def test_encrypted_rates_have_floors_against_redis_over_tls_alone(rate, failures) -> None:
    size = 16 << 20
    rates = dict.fromkeys(full_cache.SYSTEMS, 900) | dict.fromkeys(engine_load.REDIS_TLS, 100)
    rates[engine_load.TCP_KEYS] = rate
    runs = {
        (system, size, 80): [engine_load.Measurement(1, each, Counter(), Counter())]
        for system, each in rates.items()
    }
    loaded = {size: {system: [loads.Round(each, 1)] for system, each in rates.items()}}
    assert len(full_cache.list_failures(runs)) == failures
    assert len(full_cache.list_load_failures(loaded)) == failures


def test_encrypted_pinfold_is_compared_only_with_encrypted_peers() -> None:
    size = 2 << 20
    rates = dict.fromkeys(full_cache.SYSTEMS, 4) | dict.fromkeys(engine_load.REDIS_TLS, 1)
    runs = {
        (system, size, percent): [engine_load.Measurement(1, rate, Counter(), Counter())]
        for system, rate in rates.items()
        for percent in full_cache.HIT_PERCENTS
    }
    loaded = {size: {system: [loads.Round(2 * rate, 1)] for system, rate in rates.items()}}
    redis = full_cache.build_peer_table(full_cache.choose_redis, runs, loaded)
    mooncake = full_cache.build_peer_table(full_cache.choose_mooncake, runs, loaded)
    assert redis.rows[1:] == [
        ("Plain TCP, 2 MiB", "1.0 (8.0)", "1.0 (4.0)", "1.0 (4.0)"),
        ("Encrypted TCP, 2 MiB", "4.0 (8.0)", "4.0 (4.0)", "4.0 (4.0)"),
    ]
    assert [row[0] for row in mooncake.rows] == ["Same host, 2 MiB", "Plain TCP, 2 MiB"]
    assert mooncake.rows[0][1:] == ("1.0", "1.0", "1.0")


def test_figures_have_two_significant_digits() -> None:
    values = 0.0564, 0.996, 1.04, 16.01, 127, 2_026
    assert list(map(format_figure, values)) == ["0.056", "1.0", "1.0", "16", "130", "2,000"]
    assert format_figure(0) == "0"


def test_page_gets_only_the_published_tables_before_the_command(tmp_path) -> None:
    page = tmp_path / "page.md"
    page.write_text("above\n<!-- x -->\nold\n<!-- end of x -->\nbelow\n")
    tables = [Table("Peers", ("a",), [(1,)]), Table("Release", ("a",), [(2,)], is_published=False)]
    show.update_page(page, "x", SectionResult("Its method.", tables=tables))
    words = re.findall(r"above|old|Peers|Release|benchmarks x|method|below", page.read_text())
    assert words == ["above", "Peers", "benchmarks x", "method", "below"]


@pytest.mark.processes
def test_loads_benchmark_measures_each_round() -> None:
    results = loads.measure_rounds([engine_load.TCP], 128 << 10, 16, 2, 8 << 20)
    assert [min(each) > 0 for each in results[engine_load.TCP]] == [True, True]


@pytest.mark.parametrize(
    ("mib", "chunks", "rate", "cpu", "failures"),
    [
        (1, 32, 42, 89, 0),
        (1, 32, 41, 89, 1),
        (4, 16, 51, 89, 0),
        (4, 16, 49, 89, 1),
        (16, 2, 54, 89, 1),
        (16, 2, 56, 91, 1),
    ],
)
def test_loads_benchmark_fails_beyond_its_bounds(mib, chunks, rate, cpu, failures) -> None:
    results = {
        engine_load.TCP: [loads.Round(rate, cpu)],
        engine_load.REDIS_PY: [loads.Round(50, 100)],
        engine_load.REDIS_ZERO_COPY: [loads.Round(100, 200)],
    }
    assert len(loads.list_failures(results, mib << 20, chunks)) == failures


@pytest.mark.parametrize(
    "miss", [{}, {"busy_gain": 0.8}, {"idle_gain": 0.8}, {"load_share": 0.6}, {"store_share": 0.6}]
)
def test_busy_engine_benchmark_fails_below_each_bound(miss) -> None:
    result = busy_engine.Result(1, 0.9, 1, 0.9, 0.8, 0.8)._replace(**miss)
    assert len(busy_engine.list_failures(engine_load.TCP, result)) == len(miss)


@pytest.mark.parametrize(
    ("baseline", "column"),
    [
        *[("released", column) for column in ("All", "2k miss", "32k miss", vllm_queue.END)],
        *[("uncached", column) for column in ("All", "4k hit")],
    ],
)
def test_queue_benchmark_fails_above_each_bound(baseline, column) -> None:
    [case] = [each for each in vllm_queue.CASES if each.hit_uncached_max]
    ours = dict.fromkeys([*vllm_queue.COLUMNS, vllm_queue.END], 1.0)
    result = vllm_queue.Result(ours, ours, uncached=dict.fromkeys(ours, 2.0), offloading=ours)
    assert vllm_queue.list_failures(case, result) == []
    faster = {baseline: getattr(result, baseline) | {column: 0.9}}
    [failure] = vllm_queue.list_failures(case, result._replace(**faster))
    assert failure.startswith(column)


def test_queue_seeds_keep_their_meaning() -> None:
    trial = vllm_seeds.draw_trial(90)
    shapes = {(0, 40, 0): 9, (0, 212, 0): 25, (3, 12, 2): 17, (8, 158, 2): 22, (63, 1, 2): 7}
    assert (Counter(trial.shapes), trial.load, trial.fault) == (shapes, 1.58, "")


def test_backlog_seeds_keep_their_meaning() -> None:
    backlog = vllm_backlog_draws.draw_backlog(46)
    sizes = len(backlog.questions), len(backlog.events), max(backlog.document_chunks)
    assert (backlog.name, sizes, backlog.device_prompts) == ("seed 46, batch", (195, 14, 110), 38)


@pytest.mark.parametrize(
    "miss", [{}, {"reused_chunks": 98}, {"stale_loads": 1}, {"steps": 146}, {"step_reads": 129}]
)
def test_backlog_misses_each_bound(miss) -> None:
    outcome = vllm_backlogs.Outcome(
        reusable_chunks=100,
        reused_chunks=99,
        computed_chunks=1,
        stale_loads=0,
        mean_wait_s=1,
        steps=145,
        cpu_s=1,
        step_cpu_ms=1,
        step_reads=128,
        lookups=1,
    )
    backlog = vllm_backlog_draws.draw_backlog(46)
    uncached = outcome._replace(steps=100)
    comparison = vllm_backlogs.Comparison(backlog, outcome._replace(**miss), uncached)
    assert len(vllm_backlogs.list_failures([comparison])) == len(miss)


def compare_queue_seed(seed, waits_s):
    trial = vllm_seeds.draw_trial(seed)
    return vllm_seeds.Comparison(trial, waits_s, uncached_waits_s=[10, 30])


@pytest.mark.parametrize(
    ("seed", "mean_max_s", "delay_max_s"), [(0, 20, 7.5), (1, 21, 11.5), (3, 24, 13.5)]
)
@pytest.mark.parametrize("excess_s", [-0.1, 0.1])
def test_queue_seed_misses_each_bound(seed, mean_max_s, delay_max_s, excess_s) -> None:
    slow = [mean_max_s + excess_s - 10, mean_max_s + excess_s + 10]
    late = [10 + delay_max_s + excess_s, 0]
    for waits_s in (slow, late):
        assert len(compare_queue_seed(seed, waits_s).list_missed_bounds()) == (excess_s > 0)


def test_queue_seeds_fail_without_a_gain_or_with_three_misses() -> None:
    good = compare_queue_seed(0, [4, 12])
    missed = compare_queue_seed(1, [99, 99])
    assert vllm_seeds.list_failures([good, missed, missed]) == []
    assert len(vllm_seeds.list_failures([good, missed, missed, missed])) == 3
    assert len(vllm_seeds.list_failures([compare_queue_seed(0, [5, 12])])) == 1


@pytest.mark.parametrize(
    "miss", [{}, {"waits_s": [1.2]}, {"expected_s": 0.4}, {"lost_hits": 1}, {"dropped_shards": 1}]
)
@pytest.mark.parametrize("case", long_hits.CASES)
def test_long_hits_benchmark_fails_below_each_bound(case, miss) -> None:
    ours = long_hits.Result([1], expected_s=1, lost_hits=0, dropped_shards=0, busy_cores=1)
    released = ours._replace(waits_s=[0.9])
    assert len(long_hits.list_failures(case, ours._replace(**miss), released)) == len(miss)


@pytest.mark.parametrize("speed", [1.0, 0.84])
@pytest.mark.parametrize("section", [long_lookups, sglang_loads, ssd_hits])
def test_engine_benchmarks_fail_only_for_a_regression(monkeypatch, section, speed) -> None:
    def make_probe(speed):
        hit = {"gb_per_s": speed, "cpu_s_per_gb": 1 / speed, "disk_reads": 1}
        return lambda *_: {long_lookups: 1 / speed, sglang_loads: speed, ssd_hits: hit}[section]

    probes = make_probe(speed), make_probe(1)
    monkeypatch.setattr(section, "start_probes", lambda *_: nullcontext(probes))
    monkeypatch.setattr(sglang_loads, "LINKS", sglang_loads.LINKS[:1] * 2)  # which needs no root
    bounds = 4 if section is ssd_hits else 2
    assert len(section.run(TINY).failures) == (0 if speed == 1 else bounds)


@pytest.mark.parametrize(("speed", "failures"), [(1.0, 0), (0.84, 3)])
def test_loads_benchmark_fails_for_a_regression(monkeypatch, speed, failures) -> None:
    rounds = dict.fromkeys(engine_load.REDIS, (loads.Round(1, 1),))
    rounds[engine_load.TCP] = (loads.Round(0.8, 0.3),)
    monkeypatch.setattr(loads, "measure_rounds", lambda *_: rounds)
    monkeypatch.setattr(loads, "find_released_tree", lambda: "old")
    monkeypatch.setattr(loads, "run_in_tree", lambda tree, *_: [1 if tree == "old" else speed])
    assert len(loads.run(loads.FULL).failures) == failures


@pytest.mark.parametrize(
    ("ours", "released_ms", "failures"),
    [((5, 100), 5, 0), ((5, 100), 4, 1), ((5, 90), 5, 1), ((11, 100), 11, 1)],
)
def test_fleet_fails_for_cost_lost_hits_or_useless_cells(ours, released_ms, failures) -> None:
    results = {
        fleet.Case("Agent", "sticky", 1): [fleet.Result(20, 100)] * 2,
        fleet.Case("Agent", "sticky", 8): [fleet.Result(*ours), fleet.Result(released_ms, 100)],
    }
    assert len(fleet.list_failures(results)) == failures


def test_fleet_balances_conversations_and_keeps_their_turns_apart() -> None:
    conversations = [[(user + turn, [turn]) for turn in range(3)] for user in range(16)]
    requests = fleet_requests.route_requests(conversations, is_sticky=True)
    assert sorted(each.engine for each in requests) == sorted([*range(8)] * 6)
    waves = fleet_requests.split_into_waves(requests)
    assert all(len({each.conversation for each in wave}) == len(wave) <= 8 for wave in waves)
    for user in range(16):
        turns = [each.prompt for wave in waves for each in wave if each.conversation == user]
        assert turns == [[0], [1], [2]]


@pytest.mark.parametrize(("share", "failures"), [(0.26, 0), (0.5, 2)])
def test_hot_chain_fails_if_two_nodes_serve_it(monkeypatch, share, failures) -> None:
    monkeypatch.setattr(hot_chain, "measure_busiest_node_share", lambda _: share)
    assert len(hot_chain.run(TINY).failures) == failures


@pytest.mark.parametrize(("share", "failures"), [(1, 0), (0.96, 32)])
def test_each_figure_of_usable_hits_has_a_floor(monkeypatch, share, failures) -> None:
    def measure_hit_rate(_chains, size, nodes=None):
        rate = share * usable_hits.HIT_RATES[size]
        return rate * share * usable_hits.UNEQUAL_NODES[nodes] if nodes else rate

    ratios = ([share * ratio for ratio in row] for row in usable_hits.LRU_RATIOS.values())
    surviving = share * usable_hits.USABLE_AFTER_LOSS, share
    monkeypatch.setattr(peers, "find_trace", str)
    monkeypatch.setattr(usable_hits.workloads, "load_public_trace", lambda _: [])
    monkeypatch.setattr(usable_hits, "measure_hit_rate", measure_hit_rate)
    monkeypatch.setattr(usable_hits, "measure_blocks_surviving_faults", lambda _: surviving)
    monkeypatch.setattr(usable_hits, "compare_with_lru", lambda _: next(ratios))
    assert len(usable_hits.run(TINY).failures) == failures


@pytest.mark.parametrize(
    ("problems", "code", "is_written"),
    [({}, 0, True), ({"failures": ["slow"]}, 1, True), ({"missing": ["no Redis"]}, 1, False)],
)
def test_missing_baseline_fails_and_keeps_the_page(
    monkeypatch, tmp_path, problems, code, is_written
) -> None:
    page = tmp_path / "page.md"
    page.write_text("<!-- loads -->\nearlier ratios\n<!-- end of loads -->\n")
    monkeypatch.setattr(loads, "run", lambda _: SectionResult("", **problems))
    monkeypatch.setattr("sys.argv", ["benchmarks", "loads", "--write", str(page)])
    monkeypatch.setattr(command, "signal", SimpleNamespace(SIGTERM=0, signal=lambda *_: None))
    assert command.main() == code
    assert ("earlier ratios" not in page.read_text()) == is_written


@pytest.mark.processes
def test_tcp_load_benchmark_reports_loop_cpu_and_client_memory() -> None:
    table = full_cache.measure_tcp_loads(1, 1 << 20)
    assert all(float(value) >= 0 for _, value in table.rows)


@pytest.mark.processes
def test_ssd_benchmark_runs_and_names_missing_fio(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ssd_rate.shutil, "which", lambda _: None)
    result = ssd_rate.run(TINY, chunk_size=256 << 10)
    assert "apt install fio" in result.missing[0]
    assert [row[-1] for row in result.tables[0].rows] == ["-", "-"]


@pytest.mark.slow
@pytest.mark.processes
def test_growth_benchmark_runs_and_each_format_has_its_results() -> None:
    section = "growth"
    results = growth.run(TINY)
    systems = [make_fake_benchmark_system(name, [1, 2], []) for name in ("ours", "peer")]
    results.lines.append(compare_systems("a comparison", *systems, rounds=1))
    text = "\n".join(show.format_markdown(section, results))
    raw = json.dumps(results.to_json())
    page = show.render_html({section: results}, raw)
    for name in [line.name for line in results.lines] + [table.title for table in results.tables]:
        assert all(name in output for output in (text, raw, page))


def test_missing_redis_is_named_with_its_install_command(monkeypatch) -> None:
    monkeypatch.setattr(peers.shutil, "which", lambda _: None)
    with (
        pytest.raises(peers.NotInstalledError, match=r"redis.* install"),
        engine_load.start_servers(engine_load.REDIS_PY, 1 << 20),
    ):
        pass


@pytest.mark.parametrize(
    ("fio", "rewritten", "slow"),
    [
        ((1, 1), 0, []),
        ((2, 1), 0, ["Write"]),
        ((1, 2), 0, ["Cold read"]),
        ((1, 1), 1, ["Written per byte loaded"]),
    ],
)
def test_ssd_rate_fails_at_half_of_fio_or_for_rewrites(monkeypatch, fio, rewritten, slow):
    full_loads = SimpleNamespace(moved=1, written=rewritten)
    transfer = SimpleNamespace(moved=1, written=1, cancelled=0, read=1, seconds=1)
    monkeypatch.setattr(ssd_rate.shutil, "which", lambda name: name)
    monkeypatch.setattr(ssd_rate, "measure_fio", lambda _: fio)
    monkeypatch.setattr(ssd_rate, "measure_node", lambda _: [transfer, transfer, full_loads])
    assert [text.partition(",")[0] for text in ssd_rate.run(ssd_rate.FULL).failures] == slow
