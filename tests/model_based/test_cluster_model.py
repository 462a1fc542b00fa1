"""Test a cluster of the real state machines against the reference model, under faults.

Hypothesis draws the simulator's actions (`actions` and `fault_actions` in
`pinfold/verify/simulator`) in any order and with any arguments. After each step, the invariants and
the guarantees to callers are checked. At the end, the cluster must quiesce without leaks (LIVE-1).
The simulator runs longer sequences of the same actions from a seed, and a few of its seeds run here
too.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import Any

import pytest
from hypothesis import Phase, note, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule, run_state_machine_as_test

from pinfold.core.errors import InvariantViolation
from pinfold.verify.constants import replace_constants
from pinfold.verify.mutants import planted
from pinfold.verify.simulator import format_failure, make_plan, simulate
from pinfold.verify.simulator.actions import argument_ranges
from pinfold.verify.simulator.fault_actions import ACTIONS
from pinfold.verify.simulator.model import Run
from pinfold.verify.simulator.quiescence import quiesce_and_check
from pinfold.verify.simulator.run import (
    PROFILES,
    BadLine,
    Failure,
    Step,
    format_scenario,
)
from tests.model_based.failure_transcript import make_model_with_one_scripted_rule
from tests.support.simulated_runs import generate_steps
from tests.support.transcript import TranscriptRunner, format_transcript, replay_transcript

DRAWN_PROFILES = ["mixed"] if settings().derandomize else ["mixed", "swarm"]
"""The profiles whose cluster settings are drawn. Nightly runs add those of the swarm."""


class _Cluster(RuleBasedStateMachine):
    """The base class of `Cluster`, which adds one rule per simulator action."""

    seed = 0
    failed = False

    @initialize(seed=st.integers(0, 1_000), profile=st.sampled_from(DRAWN_PROFILES))
    def start_from_seed(self, seed: int, profile: str) -> None:
        self.run_steps(seed, generate_steps(seed, 7), profile)

    def run_steps(self, seed: int, steps: Sequence[Step], profile: str = "mixed") -> None:
        self.seed = seed
        self.profile = profile
        self.executed: list[Step] = []
        self.run = Run(PROFILES[profile].make_shape(seed))
        self.call_adding_repro_steps_on_failure(self.run.start)
        for name, args in steps:
            self.run_action(name, args)

    def call_adding_repro_steps_on_failure(self, action: Callable[[], Any]) -> Any:
        """Return `action()`. On failure, add a reproduction command and a scenario to the notes.

        The command needs no Hypothesis, and the scenario can be pasted into tests/scenarios.
        """
        try:
            with replace_constants(self.run.world.shape.settings.get("constants", {})):
                return action()
        except Exception as error:
            self.failed = True
            command = make_plan(self.seed, profile=self.profile).shell_command(self.executed)
            note(f"REPRODUCE: {command}")
            note(
                format_scenario(
                    self.seed,
                    self.profile,
                    self.executed,
                    ["Found by the cluster model.", str(error)],
                )
            )
            raise

    def run_action(self, name: str, args: tuple[int, ...]) -> None:
        self.executed.append((name, args))
        self.call_adding_repro_steps_on_failure(lambda: ACTIONS[name](self.run, *args))

    def teardown(self) -> None:
        if hasattr(self, "run") and not self.failed:
            self.call_adding_repro_steps_on_failure(lambda: quiesce_and_check(self.run))


def _make_action_rule(name: str) -> Any:
    ranges = argument_ranges(ACTIONS[name])

    def run_action_as_rule(self: _Cluster, **args: int) -> None:
        self.run_action(name, tuple(args[key] for key in ranges))

    run_action_as_rule.__name__ = name
    return rule(**{key: st.sampled_from(values) for key, values in ranges.items()})(
        run_action_as_rule
    )


Cluster = type("Cluster", (_Cluster,), {name: _make_action_rule(name) for name in ACTIONS})

TestCluster = Cluster.TestCase
# Skip shrinking: runs are too slow for it, and the simulator's `--shrink` is faster.
TestCluster.settings = settings(
    max_examples=max(1, settings().max_examples * 2 // 5),
    phases=(Phase.explicit, Phase.reuse, Phase.generate),
)


@pytest.mark.parametrize(
    ("mutant", "seed"),
    [("evicts_ignore_pins", 0), ("aborts_keep_the_epoch", 0), ("unknown_copies_stay", 2)],
)
def test_generated_scenario_fails_with_mutant_and_passes_without(mutant: str, seed: int) -> None:
    """With the mutant, the scenario raises the same violation. Without it, the scenario passes."""
    with planted(mutant):
        failure = make_plan(seed, profile="mixed", steps=120).execute()
        assert isinstance(failure, Failure)
        text = format_scenario(seed, "mixed", failure.steps, [str(failure.error)])
        with pytest.raises(InvariantViolation) as replayed:
            replay_transcript(text)
    assert str(replayed.value) == str(failure.error)
    assert format_transcript(replay_transcript(text)) == text


def test_cluster_model_runs_with_swarm_settings() -> None:
    model = Cluster()
    model.start_from_seed(seed=1, profile="swarm")
    model.teardown()
    assert model.run.world.shape.settings["constants"]
    assert model.run.verdict.status != "violated"


def test_failing_cluster_model_prints_its_scenario() -> None:
    """The scenario in Hypothesis's failure notes fails with the mutant and passes without it."""
    with planted("evicts_ignore_pins"):
        failure = make_plan(0, profile="mixed", steps=120).execute()
        assert isinstance(failure, Failure)
        failing_model = make_model_with_one_scripted_rule(
            Cluster, lambda model: model.run_steps(0, failure.steps)
        )
        with pytest.raises(InvariantViolation, match=failure.error.invariant) as failed:
            run_state_machine_as_test(
                failing_model, settings=settings(TestCluster.settings, max_examples=1)
            )
        notes = "\n".join(failed.value.__notes__)
        assert len(re.findall("^REPRODUCE: pinfold simulate ", notes, re.MULTILINE)) == 1
        text = re.search(
            r"^# Found by the cluster model\.\n.*?^at rest\n", notes, re.MULTILINE | re.DOTALL
        )
        assert text is not None
        with pytest.raises(InvariantViolation, match=failure.error.invariant):
            replay_transcript(text[0])
    assert format_transcript(replay_transcript(text[0])) == text[0]


@pytest.mark.parametrize(
    ("line", "why"),
    [
        ("fly node=1", "unknown simulator action 'fly'"),
        ("wait", "wait takes pause=N, not"),
        ("wait pause=7", "wait: pause must be 100 to 2499, not 7"),
        ("wait pause=x", "pause must be 100 to 2499"),
        ("wait 300", "wait takes pause=N"),
    ],
)
def test_invalid_simulator_scenario_line_raises_clear_error(line: str, why: str) -> None:
    runner = TranscriptRunner()
    runner.execute_line(["simulate", "0", "calm"])
    with pytest.raises(BadLine, match=why):
        runner.execute_line(line.split())
    with pytest.raises(BadLine, match="unknown profile 'windy'"):
        TranscriptRunner().execute_line(["simulate", "0", "windy"])


def assert_simulation_reaches_quiescence(seed: int, steps: int) -> None:
    outcome = simulate(seed, steps=steps, profile="mixed")
    if outcome.code:
        pytest.fail("\n".join(format_failure(outcome)), pytrace=False)


@pytest.mark.parametrize("seed", range(8))
def test_simulated_cluster_quiesces(seed: int) -> None:
    assert_simulation_reaches_quiescence(seed, 150)


@pytest.mark.nightly
@pytest.mark.parametrize("seed", range(1_000, 1_400))
def test_simulated_cluster_quiesces_for_many_seeds(seed: int) -> None:
    assert_simulation_reaches_quiescence(seed, 600)
