"""The JSON view of a model checker state: enabled steps, refusals, and the search for
violations.
"""

from __future__ import annotations

import json
import random
from typing import Any

import pytest

from pinfold.core.errors import InvariantViolation
from pinfold.verify.checker.check import check_world
from pinfold.verify.checker.state_view import disaster, go, look
from pinfold.verify.checker.world import World
from pinfold.verify.checker.world_file import load_world
from pinfold.verify.mutants import planted


def at(shown: dict[str, Any], text: str) -> int:
    """Return the index of the enabled step with this text."""
    return [step["text"] for step in shown["next"]].index(text)


@pytest.mark.parametrize(
    "name",
    ["move", "move_crash_directory", "deposed_directory", "remote_store", "pipelined_commits"],
)
def test_a_walk_goes_where_the_steps_lead_and_each_state_is_plain_json(name: str) -> None:
    world, dice = World(load_world(name)), random.Random(1)
    state = world.initial()
    for _ in range(60):
        shown = look(world, state)
        assert json.loads(json.dumps(shown)) == shown
        assert shown["broken"] is None
        steps = world.successors(state)
        assert [step["fault"] for step in shown["next"]] == [fault for _, fault, _ in steps]
        assert all(step["text"] and step["detail"] for step in shown["next"])
        for step in shown["next"]:
            if step["message"] >= 0:
                assert shown["network"][step["message"]]["kind"] in step["text"]
        if not steps:
            return
        place = dice.randrange(len(steps))
        state = go(world, state, place)
        assert state == steps[place][0]


def test_what_is_refused_names_its_reason_its_check_and_who_stands_in_the_way() -> None:
    world = World(load_world("held_group"))
    state = world.initial()
    assert not [one for one in look(world, state)["refused"] if one["ask"] == "Evict(g)"]
    for text in ("a requests: pin g", "directory receives: Pin"):
        state = go(world, state, at(look(world, state), text))
    shown = look(world, state)
    (hold,), (copy,) = (
        shown["directory"]["holds"].values(),
        shown["directory"]["groups"]["g"]["copies"],
    )
    assert hold == {"kind": "PIN", "group": "g", "copy": copy, "client": "a", "lost": False}
    (evict,) = [one for one in shown["refused"] if one["ask"] == "Evict(g)"]
    assert (evict["reason"], evict["check"], evict["row"]) == ("Pinned", "unpinned", "LOCAL/EVICT")
    for text in ("b requests: evict g", "directory receives: Evict"):
        step = look(world, state)["next"][place := at(look(world, state), text)]
        state = go(world, state, place)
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
def test_the_way_to_a_disaster_can_be_walked_and_is_as_short_as_the_explorer_says(
    name: str, mutant: str
) -> None:
    told = check_world(load_world(name), mutant=mutant)
    with planted(mutant):
        world = World(load_world(name))
        state = world.initial()
        found = disaster(world, state)
        assert (found["outcome"], found["invariant"]) == (told.outcome, told.invariant)
        assert len(found["steps"]) + bool(found["last"]) == told.steps
        for place in found["steps"]:
            assert look(world, state)["broken"] is None
            state = go(world, state, place)
        broken = look(world, state)["broken"]
        if told.outcome == "LIVENESS":
            assert broken is None, "a liveness violation has no single violating step"
        else:
            assert (broken["what"], broken["last"]) == (found["what"], found["last"])
        if told.outcome == "SAFETY":
            assert look(world, state)["next"] == []
            with pytest.raises(InvariantViolation, match=told.invariant):
                go(world, state, 0)


def test_where_nothing_is_wrong_no_disaster_is_found() -> None:
    world = World(load_world("held_group"))
    found = disaster(world, world.initial())
    assert (found["outcome"], found["steps"], found["last"], found["complete"]) == (
        "FINE",
        [],
        "",
        True,
    )
