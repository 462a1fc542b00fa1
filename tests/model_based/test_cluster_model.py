"""Test a cluster of the real state machines against a dictionary, under network faults and crashes.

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
from pinfold.verify.mutants import planted
from pinfold.verify.simulator import format_failure, make_plan, simulate
from pinfold.verify.simulator.actions import argument_ranges
from pinfold.verify.simulator.config import shape_for_seed
from pinfold.verify.simulator.fault_actions import ACTIONS
from pinfold.verify.simulator.model import Run
from pinfold.verify.simulator.quiescence import quiesce_and_check
from pinfold.verify.simulator.run import BadLine, Failure, Step, format_scenario, generate_steps
from tests.model_based.failure_transcript import scripted
from tests.support.transcript import Story, replay, unparse


class _Cluster(RuleBasedStateMachine):
    """The base class of `Cluster`, which adds one rule per simulator action."""

    seed = 0
    failed = False

    @initialize(seed=st.integers(0, 1_000))
    def begin(self, seed: int) -> None:
        self.play(seed, generate_steps(seed, 7))

    def play(self, seed: int, steps: Sequence[Step]) -> None:
        self.seed = seed
        self.done: list[Step] = []
        self.run = Run(shape_for_seed(seed))
        self.guarded(self.run.start)
        for name, args in steps:
            self.act(name, args)

    def guarded(self, what: Callable[[], Any]) -> Any:
        """Return `action()`. On failure, add a reproduction command and a scenario to the notes.

        The command needs no Hypothesis, and the scenario can be pasted into tests/scenarios.
        """
        try:
            return what()
        except Exception as error:
            self.failed = True
            command = make_plan(self.seed, profile="mixed").shell_command(self.done)
            note(f"REPRODUCE: {command}")
            note(
                format_scenario(
                    self.seed, "mixed", self.done, ["Found by the cluster model.", str(error)]
                )
            )
            raise

    def act(self, name: str, args: tuple[int, ...]) -> None:
        self.done.append((name, args))
        self.guarded(lambda: ACTIONS[name](self.run, *args))

    def teardown(self) -> None:
        if hasattr(self, "run") and not self.failed:
            self.guarded(lambda: quiesce_and_check(self.run))


def _rule_of(name: str) -> Any:
    pools = argument_ranges(ACTIONS[name])

    def body(self: _Cluster, **args: int) -> None:
        self.act(name, tuple(args[key] for key in pools))

    body.__name__ = name
    return rule(**{key: st.sampled_from(pool) for key, pool in pools.items()})(body)


Cluster = type("Cluster", (_Cluster,), {name: _rule_of(name) for name in ACTIONS})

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
def test_the_scenario_of_a_failure_breaks_alike_and_is_told_to_its_end_without_the_fault(
    mutant: str, seed: int
) -> None:
    """With the mutant, the scenario raises the same violation. Without it, the scenario passes."""
    with planted(mutant):
        failure = make_plan(seed, profile="mixed", steps=120).execute()
        assert isinstance(failure, Failure)
        text = format_scenario(seed, "mixed", failure.steps, [str(failure.error)])
        with pytest.raises(InvariantViolation) as again:
            replay(text)
    assert str(again.value) == str(failure.error)
    assert unparse(replay(text)) == text


def test_a_failing_model_prints_its_scenario() -> None:
    """The scenario in Hypothesis's failure notes fails with the mutant and passes without it."""
    with planted("evicts_ignore_pins"):
        failure = make_plan(0, profile="mixed", steps=120).execute()
        assert isinstance(failure, Failure)
        doomed = scripted(Cluster, lambda model: model.play(0, failure.steps))
        with pytest.raises(InvariantViolation, match="USE-1") as failed:
            run_state_machine_as_test(
                doomed, settings=settings(TestCluster.settings, max_examples=1)
            )
        notes = "\n".join(failed.value.__notes__)
        assert len(re.findall("^REPRODUCE: pinfold simulate ", notes, re.MULTILINE)) == 1
        text = re.search(
            r"^# Found by the cluster model\.\n.*?^at rest\n", notes, re.MULTILINE | re.DOTALL
        )
        assert text is not None
        with pytest.raises(InvariantViolation, match="USE-1"):
            replay(text[0])
    assert unparse(replay(text[0])) == text[0]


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
def test_a_line_that_is_no_action_is_refused_in_a_sentence(line: str, why: str) -> None:
    story = Story()
    story.do(["simulate", "0", "calm"])
    with pytest.raises(BadLine, match=why):
        story.do(line.split())
    with pytest.raises(BadLine, match="unknown profile 'windy'"):
        Story().do(["simulate", "0", "windy"])


def comes_to_rest(seed: int, steps: int) -> None:
    outcome = simulate(seed, steps=steps, profile="mixed")
    if outcome.code:
        pytest.fail("\n".join(format_failure(outcome)), pytrace=False)


@pytest.mark.parametrize("seed", range(8))
def test_a_seed_comes_to_rest(seed: int) -> None:
    comes_to_rest(seed, 150)


@pytest.mark.nightly
@pytest.mark.parametrize("seed", range(1_000, 1_400))
def test_many_seeds_come_to_rest(seed: int) -> None:
    comes_to_rest(seed, 600)
