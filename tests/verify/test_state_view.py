"""The JSON view of a model checker state: enabled steps, refusals, and the search for
violations.
"""

from __future__ import annotations

import json
import random
from collections import Counter
from typing import Any

import pytest

from pinfold.core.errors import InvariantViolation
from pinfold.verify.checker.check import check_world
from pinfold.verify.checker.state_view import (
    build_state_view,
    find_shortest_counterexample,
    list_steps,
    take_step,
)
from pinfold.verify.checker.world import World
from pinfold.verify.checker.world_file import load_world
from pinfold.verify.mutants import planted


def find_step_index(view: dict[str, Any], text: str) -> int:
    """Return the index of the enabled step with this text."""
    return [step["text"] for step in view["next"]].index(text)


@pytest.mark.parametrize(
    "name",
    ["move", "move_crash_directory", "deposed_directory", "remote_store", "pipelined_commits"],
)
def test_state_view_is_json_and_follows_world_steps(name: str) -> None:
    world = World(load_world(name))
    rng = random.Random(1)
    state = world.initial()
    for _ in range(60):
        view = build_state_view(world, state)
        assert json.loads(json.dumps(view)) == view
        assert view["broken"] is None
        steps = list_steps(world, state)
        assert Counter(steps) == Counter(world.successors(state))
        assert [step["fault"] for step in view["next"]] == [fault for _, fault, _ in steps]
        assert all(step["text"] and step["detail"] for step in view["next"])
        for step in view["next"]:
            if step["message"] >= 0:
                assert view["network"][step["message"]]["kind"] in step["text"]
        if not steps:
            return
        index = rng.randrange(len(steps))
        state = take_step(world, state, index)
        assert state == steps[index][0]


def test_state_view_shows_refusal_reason_and_blocking_hold() -> None:
    world = World(load_world("held_group"))
    state = world.initial()
    assert not [
        refusal
        for refusal in build_state_view(world, state)["refused"]
        if refusal["ask"] == "Evict(g)"
    ]
    for text in ("a requests: pin g", "directory receives: Pin"):
        state = take_step(world, state, find_step_index(build_state_view(world, state), text))
    view = build_state_view(world, state)
    (hold,) = view["directory"]["holds"].values()
    (copy,) = view["directory"]["groups"]["g"]["copies"]
    assert hold == {"kind": "PIN", "group": "g", "copy": copy, "client": "a", "lost": False}
    (evict,) = [refusal for refusal in view["refused"] if refusal["ask"] == "Evict(g)"]
    assert (evict["reason"], evict["check"], evict["row"]) == ("Pinned", "unpinned", "LOCAL/EVICT")
    for text in ("b requests: evict g", "directory receives: Evict"):
        step = build_state_view(world, state)["next"][
            index := find_step_index(build_state_view(world, state), text)
        ]
        state = take_step(world, state, index)
    assert [answer["kind"] for answer in step["answers"]] == ["Refused"]
    assert "Pinned" in step["answers"][0]["text"]


@pytest.mark.parametrize(
    ("name", "mutant"),
    [
        ("move", "two_owners"),
        ("reader_dies", "exits_are_not_noticed"),
        ("lost_messages", "orders_are_not_repeated"),
    ],
    ids=["breaks", "stuck", "circle"],
)
def test_path_to_violation_is_shortest_and_replayable(name: str, mutant: str) -> None:
    expected = check_world(load_world(name), mutant=mutant)
    with planted(mutant):
        world = World(load_world(name))
        state = world.initial()
        found = find_shortest_counterexample(world, state)
        assert (found["outcome"], found["invariant"]) == (expected.outcome, expected.invariant)
        assert len(found["steps"]) + bool(found["last"]) == expected.steps
        for index in found["steps"]:
            assert build_state_view(world, state)["broken"] is None
            state = take_step(world, state, index)
        broken = build_state_view(world, state)["broken"]
        if expected.outcome == "LIVENESS":
            assert broken is None, "a liveness violation has no single violating step"
        else:
            assert (broken["what"], broken["last"]) == (found["what"], found["last"])
        if expected.outcome == "SAFETY":
            assert build_state_view(world, state)["next"] == []
            with pytest.raises(InvariantViolation, match=expected.invariant):
                take_step(world, state, 0)


def test_state_view_finds_no_violation_in_correct_world() -> None:
    world = World(load_world("held_group"))
    found = find_shortest_counterexample(world, world.initial())
    assert (found["outcome"], found["steps"], found["last"], found["complete"]) == (
        "FINE",
        [],
        "",
        True,
    )
