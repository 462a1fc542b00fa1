"""The simulator finds, shrinks and replays the failures of the call model."""

import json
import shlex
from hashlib import blake2b
from pathlib import Path

import pytest

from pinfold import Connection
from pinfold.cli import main
from pinfold.core.errors import InvariantViolation
from pinfold.loops.client.streams import ClientStreams
from pinfold.verify.simulator import RunPlan, make_plan, replay, run_plan, simulate
from pinfold.verify.simulator.calls import execution, puts
from pinfold.verify.simulator.run import BadLine

SEEDS_MAX = 100


def find_failing_plan(**options) -> RunPlan:
    """Search for a seed, because each new kind of step changes what all seeds draw."""
    for seed in range(SEEDS_MAX):
        plan = make_plan(seed, profile="calls", **options)
        if run_plan(plan).has_failed:
            return plan
    pytest.fail("no seed finds the bug")


def rerun(command: str) -> int:
    _, *arguments = shlex.split(command)
    return main(arguments)


def test_bug_in_stream_code_is_found_shrunk_and_replayed(monkeypatch, tmp_path: Path) -> None:
    """The client forgets the writes that a reset stream has lost, so a put waits for its timer."""
    file = tmp_path / "failure.txt"
    with monkeypatch.context() as planted:
        planted.setattr(ClientStreams, "_recover_sent_writes", lambda *_: [])
        plan = find_failing_plan(scenario=file)
        result = run_plan(plan, shorten=True)
        assert (result.verdict, result.invariant) == ("violated", "CALL-5")
        assert result.actions == len(result.steps) <= 3
        assert result.steps[0].startswith("use streams")
        assert rerun(result.reproduce) == 12
        with pytest.raises(InvariantViolation, match="CALL-5"):
            replay(file)
    assert rerun(result.reproduce) == 0
    replay(file)


def test_streams_are_reset_and_hang_without_a_violation() -> None:
    script = [(execution.use_streams, 1), (execution.hang_streams, 0)]
    script += [(puts.store_chain, dice) for dice in range(6)]
    run = execution.Execution(1, script)
    run.check()
    assert {"streams reset", "streams hung"} <= run.clusters[0].counts.by_name.keys()


@pytest.fixture
def short_swarm(monkeypatch) -> RunPlan:
    """Return a swarm seed with hardly any actions, and with one execution of the call model."""
    monkeypatch.setattr(execution, "ACTIONS_PER_EXECUTION", 1)
    return make_plan(1, profile="swarm", steps=1)


def test_swarm_shrinks_a_failure_of_its_call_model(monkeypatch, short_swarm, tmp_path) -> None:
    store = Connection.store_chain
    monkeypatch.setattr(Connection, "store_chain", lambda *a, **k: store(*a, **k | {"priority": 0}))
    short_swarm.scenario = tmp_path / "failure.txt"
    result = run_plan(short_swarm, shorten=True)
    assert (result.profile, result.invariant, len(result.steps)) == ("swarm", "CALL-1", 1)
    assert "store_chain([" in result.steps[0]
    assert "--profile calls --actions" in result.reproduce
    assert rerun(result.reproduce) == 12
    with pytest.raises(InvariantViolation, match="CALL-1"):
        replay(short_swarm.scenario)


def test_swarm_trace_includes_the_call_model(short_swarm, tmp_path: Path) -> None:
    """`--twice` compares the digests, and then the traces."""
    short_swarm.trace = tmp_path / "trace"
    result = run_plan(short_swarm)
    lines = [json.loads(line) for line in short_swarm.trace.read_text().splitlines()]
    calls = lines[result.events + result.actions :]
    assert {"*", "caller", "directory/0"} <= {line["who"] for line in calls}
    assert result.digest == blake2b(short_swarm.trace.read_bytes(), digest_size=16).hexdigest()


def test_default_length_is_that_of_the_swarms_executions() -> None:
    assert make_plan(0, profile="calls").shell_command().endswith("--profile calls --steps 30")
    assert simulate(1, profile="calls", steps=2).actions == 2


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--seconds", "5"], "the profile calls has no --seconds"),
        (["--history", "h"], "the profile calls has no --history"),
        (["--faults", __file__], "the profile calls has no --faults"),
        (["--actions", '[["put", [1]]]'], "a name among store_chain"),
        (["--actions", '[["drain", [1]], ["stop_node", [1]]]'], "stop_node needs full nodes"),
        (["--actions", '[["drain", [-1]]]'], "dice from 0 to"),
        (["--actions", '[["drain", [1.0]]]'], "dice from 0 to"),
    ],
)
def test_unsupported_option_is_a_usage_error(arguments: list[str], message: str, capsys) -> None:
    assert main(["simulate", "--seed", "1", "--profile", "calls", *arguments]) == 2
    assert message in capsys.readouterr().err


@pytest.mark.parametrize("line", ["put dice=1", "drain", "drain dice=x", "drain dice=4294967296"])
def test_invalid_scenario_line_is_refused(line: str, tmp_path: Path) -> None:
    file = tmp_path / "scenario.txt"
    file.write_text(f"simulate 1 calls\n{line}\n")
    with pytest.raises(BadLine, match=f"got `{line}`"):
        replay(file)
