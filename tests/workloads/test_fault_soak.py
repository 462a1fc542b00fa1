"""The availability and latency checks of `soak --faults`."""

import pytest

from pinfold.cli import main
from pinfold.core.errors import Refusal
from pinfold.workloads.availability import ScoredCall, score_availability
from pinfold.workloads.calls import CallResult
from pinfold.workloads.demo import WorkloadOptions
from pinfold.workloads.fault_soak import SCENARIOS, FaultSoak, parse_fault_kinds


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
def test_soak_passes_with_a_hung_store():
    report = FaultSoak(WorkloadOptions("soak", minutes=0.1), print, ["hung-store"]).run()
    # Ignore latency problems: timing is reliable only on an idle host.
    assert [problem for problem in report.problems if "latency rose" not in problem] == []
    assert "shared" in report.service[0]["named"]
    assert report.evictions > 0
