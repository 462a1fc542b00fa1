"""The availability and latency checks of `soak --faults`."""

from contextlib import suppress
from itertools import chain

import pytest

import pinfold
from pinfold.cli import main
from pinfold.core.errors import Refusal
from pinfold.testing import ChaosCluster, ClusterOptions
from pinfold.workloads.calls import CallResult
from pinfold.workloads.demo import WorkloadOptions
from pinfold.workloads.soak import fault_soak, memory_growth, steal_time
from pinfold.workloads.soak.availability import OpenLoopLoad, ScoredCall, score_availability
from pinfold.workloads.soak.fault_soak import SCENARIOS, FaultSoak, parse_fault_kinds
from tests import soak


def make_call_results_for_availability_score(
    count, operation="get", required_process="n1", latency_ns=100, failed=False
):
    return [
        ScoredCall(
            operation,
            required_process,
            CallResult(None, Refusal("Unreachable") if failed else None, True, latency_ns),
        )
    ] * count


@pytest.mark.parametrize(
    ("seen", "problems"),
    [
        (
            make_call_results_for_availability_score(99, latency_ns=200)
            + make_call_results_for_availability_score(1, failed=True)
            + make_call_results_for_availability_score(
                500, required_process="n2", latency_ns=900, failed=True
            ),
            [],
        ),
        (
            make_call_results_for_availability_score(98)
            + make_call_results_for_availability_score(2, failed=True),
            ["only 98 of 100 calls to healthy parts succeeded"],
        ),
        (
            make_call_results_for_availability_score(100)
            + make_call_results_for_availability_score(5, "put", latency_ns=210),
            ["median put latency rose 2.1 times"],
        ),
        ([], ["only 0 of 0 calls to healthy parts succeeded"]),
    ],
)
def test_soak_availability_counts_only_calls_to_healthy_components(seen, problems):
    service = score_availability(
        seen,
        make_call_results_for_availability_score(9)
        + make_call_results_for_availability_score(9, "put"),
        ["n2"],
    )
    assert service.list_missed_service_targets() == problems
    assert service.list_missed_service_targets("n2") == [*problems, "status does not name n2"]


def test_soak_parses_and_validates_fault_kinds(capsys):
    assert parse_fault_kinds("ALL") == list(SCENARIOS)
    assert parse_fault_kinds("Kill, slow_dns,kill") == ["kill", "slow-dns"]
    assert main(["soak", "--faults", "flood"]) == 2
    assert "unknown fault 'flood'" in capsys.readouterr().err


@pytest.mark.nightly
@pytest.mark.processes
def test_soak_passes_with_a_hung_store(monkeypatch, capsys):
    monkeypatch.setattr(fault_soak, "REPEATS_MAX", 0)
    monkeypatch.setattr(memory_growth, "LIFE_MINUTES_MIN", 0)
    report = FaultSoak(WorkloadOptions("soak", minutes=0.1), print, ["hung-store"]).run()
    # Ignore latency problems: timing is reliable only on an idle host.
    assert [problem for problem in report.problems if "latency rose" not in problem] == []
    assert "shared" in report.service[0]["named"]
    assert report.evictions > 0
    assert capsys.readouterr().out.count("after its warm-up") == 4, "each server's memory is judged"


@pytest.mark.slow
@pytest.mark.processes
def test_one_read_reveals_the_slow_disk_of_the_soak():
    """The soak's reads of that disk can be so rare that none waits for another."""
    (scenario,) = SCENARIOS["slow-disk"]
    key = pinfold.Key("t", "m", "1", pinfold.Layout(), "prompt", 1)
    options = ClusterOptions(nodes=("n1",), values={"node.dram": "16MiB", "node.ssd": "16MiB"})
    with ChaosCluster(options) as cluster:
        cache = cluster.connect()
        cache.put_cache(key, [b"x" * 100], tier=pinfold.Tier.SSD)
        scenario.inject(cluster, "n1", "")

        with suppress(pinfold.CallFailed):  # a chunk on a disk that seems hung is a miss
            cache.get_cache(key)

        def list_symptoms():
            return [each.detail for node in cluster.status().nodes for each in node.symptoms]

        cluster.wait_until(list_symptoms)
        assert list_symptoms()[0].startswith("disk is slow")


def test_stolen_share_leaves_out_idle_time(tmp_path, monkeypatch):
    assert steal_time.read_cpu_ticks().busy > 0
    stat = tmp_path / "stat"
    monkeypatch.setattr(steal_time, "PROC_STAT", stat)
    assert steal_time.measure_stolen_share(steal_time.read_cpu_ticks()) == 0
    stat.write_text("cpu  100 100 100 100 100 100 100 100 0 0\ncpu0 1 1 1 1 1 1 1 1 0 0\n")
    before = steal_time.read_cpu_ticks()
    stat.write_text("cpu  140 105 120 900 300 103 107 125 0 0\ncpu0 2 2 2 2 2 2 2 2 0 0\n")
    assert steal_time.measure_stolen_share(before) == 0.25


@pytest.mark.nightly
@pytest.mark.processes
def test_soak_repeats_a_slow_fault_only_if_the_host_was_slow(monkeypatch):
    def calls(latency_ns, count=100, failed=False):
        return make_call_results_for_availability_score(count, "get", "any", latency_ns, failed)

    quiet = calls(100, 1_000)
    stalled = []
    # Each row alternates between the calls without a fault and those with it.
    rounds = [
        # With steal time. Failed calls count although it is repeated, as does the repeat.
        [quiet, calls(300, 90) + calls(300, 10, failed=True), quiet, calls(400), quiet],
        [quiet, calls(500), calls(240)],  # the host cannot explain that much
        [quiet, calls(200)],  # within the bound, despite steal time
        [calls(170), calls(270), quiet, calls(110)],  # the host was slow before the fault
        [quiet, calls(280), stalled, calls(120)],
        [quiet, calls(600), calls(600), calls(610), calls(600)],  # the fault does lasting harm
        [calls(170), calls(290), quiet],  # the host was slow, but no repeat is left
    ]
    measurements = chain.from_iterable(rounds)
    shares = iter([0.4, 0, 0.1, 0.4])
    monkeypatch.setattr(OpenLoopLoad, "run", lambda *_, **__: next(measurements))
    monkeypatch.setattr(fault_soak, "measure_stolen_share", lambda _: next(shares, 0))
    monkeypatch.setattr(fault_soak, "find_cipher", lambda: None)  # these calls use no stream
    monkeypatch.setattr(fault_soak, "REPEATS_MAX", 4)

    options = WorkloadOptions("soak", minutes=0.01)
    report = FaultSoak(options, print, ["bandwidth"] * len(rounds)).run()

    first, repeated, unexplained, *_, lasting, late = (fault.name for fault in report.faults)
    assert repeated == first
    assert report.problems == [
        f"{first}: only 90 of 100 calls to healthy parts succeeded",
        f"{first}: median get latency rose 4.0 times",
        f"{unexplained}: median get latency rose 5.0 times",
        f"{lasting}: median get latency rose 6.1 times",
        f"{late}: median get latency rose 2.9 times",
    ]
    slowdowns = [line["slowdown"]["get"] for line in report.service]
    assert slowdowns == [3, 4, 5, 2, 2.7, 1.1, 2.8, 1.2, 6, 6.1, 2.9]


def test_bucket_fault_meets_only_its_requests_until_it_ends():
    bucket = soak.FailingBucket()
    listings = b"GET /cache?list-type=2&prefix=kv HTTP/1.1", b"GET /cache?uploads&prefix=k HTTP/1.1"
    assert bucket.intercept(listings[0]) is None
    (scenario,) = bucket.make_scenarios()["failing-listings"]
    with ChaosCluster(ClusterOptions(nodes=(), stores=())) as cluster:
        scenario.inject(cluster, "n1", "n2")
        assert bucket.intercept(b"GET /cache/kv/mark HTTP/1.1") is None
        assert bucket.missed == {"failing-listings"}
        assert all(bucket.intercept(each).startswith(b"HTTP/1.1 500") for each in listings)
        cluster.heal()
        assert bucket.intercept(listings[0]) is None
    assert bucket.missed == set()
