"""The availability and latency checks of `soak --faults`."""

import pytest

from pinfold.cli import main
from pinfold.core.errors import Refusal
from pinfold.workloads.calls import CallResult
from pinfold.workloads.demo import WorkloadOptions
from pinfold.workloads.soak import fault_soak, steal_time
from pinfold.workloads.soak.availability import ScoredCall, ServiceScore, score_availability
from pinfold.workloads.soak.fault_soak import SCENARIOS, FaultSoak, parse_fault_kinds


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
def test_soak_passes_with_a_hung_store(monkeypatch):
    monkeypatch.setattr(fault_soak, "ATTEMPTS_MAX", 1)
    report = FaultSoak(WorkloadOptions("soak", minutes=0.1), print, ["hung-store"]).run()
    # Ignore latency problems: timing is reliable only on an idle host.
    assert [problem for problem in report.problems if "latency rose" not in problem] == []
    assert "shared" in report.service[0]["named"]
    assert report.evictions > 0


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
def test_soak_repeats_only_a_slow_fault_with_steal_time(monkeypatch):
    attempts = [  # steal time, slowdown, successes of 100
        (0.4, 3.0, 90),  # is repeated, but its failed calls count
        (0.4, 4.0, 100),  # the last attempt counts
        (0.1, 5.0, 100),  # a quiet host
        (0.4, 2.0, 100),  # within the bound
    ]
    shares = iter(stolen for stolen, _, _ in attempts)
    scores = iter(ServiceScore(100, done, {"get": ratio}) for _, ratio, done in attempts)
    between_faults = ServiceScore(100, 100, {})
    monkeypatch.setattr(fault_soak, "measure_stolen_share", lambda _: next(shares))
    monkeypatch.setattr(fault_soak, "score_availability", lambda *_: next(scores, between_faults))
    monkeypatch.setattr(fault_soak, "ATTEMPTS_MAX", 2)
    monkeypatch.setattr(fault_soak, "MEASURED_S", 0)

    report = FaultSoak(WorkloadOptions("soak", minutes=0.01), print, ["bandwidth"] * 3).run()

    first, repeated, quiet, _ = (fault.name for fault in report.faults)
    assert repeated == first
    assert report.problems == [
        f"{first}: only 90 of 100 calls to healthy parts succeeded",
        f"{first}: median get latency rose 4.0 times",
        f"{quiet}: median get latency rose 5.0 times",
    ]
    assert [line["slowdown"]["get"] for line in report.service] == [3, 4, 5, 2]
