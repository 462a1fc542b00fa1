"""Test that a failing model prints a transcript that fails with the bug and passes without it."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

import pytest
from hypothesis import Phase, settings
from hypothesis.stateful import run_state_machine_as_test

from pinfold.core.client import call_lifecycle as client_steps
from pinfold.core.errors import InvariantViolation
from pinfold.verify.mutants import planted
from tests.model_based.failure_transcript import ModelPlay, scripted
from tests.model_based.models import MODELS
from tests.support.transcript import Story, replay, unparse

ONCE = settings(max_examples=1, phases=(Phase.generate,))

NODE = ("put blocks=2 tier=DRAM", "complete_all", "acquire number=0 stay=true", "free number=0")
CLIENT = (
    "begin window=3 mode=RECOMPUTE batch=1 seed=7",
    "put group=a timeout_ms=8000 keep=true",
    *["deliver_in_order count=20"] * 3,
    "get group=a timeout_ms=8000 keep=true",
    *["deliver_in_order count=1"] * 2,
    "cancel number=1",
)


def printed(name: str, lines: Sequence[str]) -> str:
    """Run `lines` on a model, expect a failure, and return the transcript from its notes."""
    model = MODELS[name]

    def play(machine: Any) -> None:
        by_hand = ModelPlay(model, machine)
        for line in lines:
            by_hand.execute_line(line.split())

    with pytest.raises((AssertionError, InvariantViolation)) as failed:
        run_state_machine_as_test(scripted(model, play), settings=ONCE)
    notes = "\n".join(failed.value.__notes__)
    assert len(re.findall("^REPRODUCE: ", notes, re.MULTILINE)) == 1
    found = re.search(
        r"^# Found by the \w+ model\.\n.*?^at rest\n", notes + "\n", re.MULTILINE | re.DOTALL
    )
    assert found is not None
    return found[0]


def test_a_failing_node_prints_its_transcript() -> None:
    with planted("free_ignores_guards"):
        text = printed("node", NODE)
        with pytest.raises((AssertionError, InvariantViolation)):
            replay(text)
    assert unparse(replay(text)) == text


def test_a_failing_client_prints_its_transcript() -> None:
    """The injected bug is that a cancelled get does not release its pin."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(client_steps, "release_hold", lambda turn, hold: None)
        text = printed("client", CLIENT)
        with pytest.raises((AssertionError, InvariantViolation)):
            replay(text)
    assert unparse(replay(text)) == text


@pytest.mark.parametrize("name", MODELS)
def test_a_transcript_is_played_rule_by_rule(name: str) -> None:
    story = Story()
    story.do(["model", name])
    steps: dict[str, list[str]] = {
        "node": [
            "put blocks=2 tier=DRAM",
            "read_wanted number=0",
            "complete_all",
            "late_order number=0 incarnation=-1",
            "rest",
        ],
        "client": [
            "begin window=3 mode=RECOMPUTE batch=256 seed=7",
            "locate groups=a,c",
            "deliver numbers=0,5",
            "rest",
        ],
    }
    for line in steps[name]:
        story.do(line.split())
    assert story.take() == ["at rest"]
    machine: Any = story.world.machine
    assert machine.steps[: len(steps[name]) - 1] == steps[name][:-1]


def test_a_rule_whose_precondition_does_not_hold_does_nothing() -> None:
    story = Story()
    for line in ("model node", "let number=3", "free number=0", "rest"):
        story.do(line.split())
    assert story.take() == ["at rest"]
