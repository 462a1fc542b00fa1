"""Test that a failing model prints a transcript that fails with the bug and passes without it."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

import pytest
from hypothesis import Phase, settings
from hypothesis.stateful import run_state_machine_as_test

from pinfold.core.client import call_lifecycle as call_lifecycle
from pinfold.core.errors import InvariantViolation
from pinfold.verify.mutants import planted
from tests.model_based.failure_transcript import ModelReplay, make_model_with_one_scripted_rule
from tests.model_based.models import MODELS
from tests.support.transcript import TranscriptRunner, format_transcript, replay_transcript

ONCE = settings(max_examples=1, phases=(Phase.generate,))

NODE_STEPS = (
    "put_copy blocks=2 tier=DRAM",
    "complete_all_io",
    "acquire_guard number=0 stay=true",
    "free_copy number=0",
)
CLIENT_STEPS = (
    "create_client window=3 mode=RECOMPUTE batch=1 seed=7",
    "put_group group=a timeout_ms=8000 keep=true",
    *["deliver_in_order count=20"] * 3,
    "get_group group=a timeout_ms=8000 keep=true",
    *["deliver_in_order count=1"] * 2,
    "cancel_call number=1",
)


def capture_failure_transcript(name: str, lines: Sequence[str]) -> str:
    """Run `lines` on a model, expect a failure, and return the transcript from its notes."""
    model = MODELS[name]

    def execute_lines(machine: Any) -> None:
        model_replay = ModelReplay(model, machine)
        for line in lines:
            model_replay.execute_line(line.split())

    with pytest.raises((AssertionError, InvariantViolation)) as failed:
        run_state_machine_as_test(
            make_model_with_one_scripted_rule(model, execute_lines), settings=ONCE
        )
    notes = "\n".join(failed.value.__notes__)
    assert len(re.findall("^REPRODUCE: ", notes, re.MULTILINE)) == 1
    found = re.search(
        r"^# Found by the \w+ model\.\n.*?^at rest\n", notes + "\n", re.MULTILINE | re.DOTALL
    )
    assert found is not None
    return found[0]


def test_failing_node_model_prints_its_transcript() -> None:
    with planted("free_ignores_guards"):
        text = capture_failure_transcript("node", NODE_STEPS)
        with pytest.raises((AssertionError, InvariantViolation)):
            replay_transcript(text)
    assert format_transcript(replay_transcript(text)) == text


def test_failing_client_model_prints_its_transcript() -> None:
    """The injected bug is that a cancelled get does not release its pin."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(call_lifecycle, "release_hold", lambda ctx, hold: None)
        text = capture_failure_transcript("client", CLIENT_STEPS)
        with pytest.raises((AssertionError, InvariantViolation)):
            replay_transcript(text)
    assert format_transcript(replay_transcript(text)) == text


@pytest.mark.parametrize("name", MODELS)
def test_model_transcript_replays_each_rule(name: str) -> None:
    runner = TranscriptRunner()
    runner.execute_line(["model", name])
    steps: dict[str, list[str]] = {
        "node": [
            "put_copy blocks=2 tier=DRAM",
            "read_readable_copy number=0",
            "complete_all_io",
            "send_stale_order number=0 incarnation=-1",
            "rest",
        ],
        "client": [
            "create_client window=3 mode=RECOMPUTE batch=256 seed=7",
            "locate_groups groups=a,c",
            "deliver_chosen_messages numbers=0,5",
            "rest",
        ],
    }
    for line in steps[name]:
        runner.execute_line(line.split())
    assert runner.take_output() == ["at rest"]
    machine: Any = runner.world.machine
    assert machine.steps[: len(steps[name]) - 1] == steps[name][:-1]


def test_rule_with_false_precondition_is_skipped() -> None:
    runner = TranscriptRunner()
    for line in ("model node", "release_guard number=3", "free_copy number=0", "rest"):
        runner.execute_line(line.split())
    assert runner.take_output() == ["at rest"]
