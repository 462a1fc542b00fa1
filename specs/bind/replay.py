"""Replay of TLC's random walks through the model on the real state machines.

A walk lists states, not actions. In each state, the replay tries the steps that the state machines
can take, and one of them must lead to the walk's next state.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterator
from pathlib import Path

import tlc
from attrs import define, field
from equality import describe, difference
from slices import Slice
from steps import Steps
from values import States
from world import Projection, View, first


@define
class Replayed:
    """The result of replaying walks. `labels` counts how often each action was taken."""

    walks: int = 0
    steps: int = 0
    seconds: float = 0.0
    labels: dict[str, int] = field(factory=dict)
    differences: list[str] = field(factory=list)


def replay(one: Slice, folder: Path, walks: int, depth: int, seed: int) -> Replayed:
    """Generate random walks with TLC, and replay each on the real state machines."""
    begun = time.monotonic()
    tlc.lay_out(
        folder,
        **{f"{one.name}__tla": one.module(), f"{one.name}__cfg": one.settings("INVARIANT Safe")},
    )
    tlc.run(
        folder,
        one.name,
        "-simulate",
        f"file=walk,num={walks}",
        "-depth",
        str(depth),
        "-seed",
        str(seed),
    )
    result = Replayed()
    for path in sorted(folder.glob("walk_*")):
        result.walks += 1
        follow(one, path, result)
    result.seconds = time.monotonic() - begun
    return result


def follow(one: Slice, path: Path, result: Replayed) -> None:
    """Replay the walk in the file `path`, and add its steps or first mismatch to `result`."""
    states = States()
    projection = Projection(one, states)
    steps = Steps(projection)
    world = first(one)
    for at, there in enumerate(walked(states, path), 1):
        here = projection.view(world)
        if there == here:
            continue
        found = next(
            ((label, after) for label, after in steps.of(world) if projection.view(after) == there),
            None,
        )
        if found is None:
            change = f"{describe(states, here)}\n  ->\n{difference(states, here, there)}"
            result.differences.append(f"{path.name}: the code cannot take step {at}\n{change}")
            return
        label, world = found
        result.steps += 1
        result.labels[label] = result.labels.get(label, 0) + 1


def walked(states: States, path: Path) -> Iterator[View]:
    """Yield the states of the TLC walk in the file `path`."""
    for text in re.split(r"^STATE_\d+ == *$", path.read_text(), flags=re.MULTILINE)[1:]:
        found = tlc.variables(text.split("\n====")[0].strip())
        yield states.of_text(found["dir"], found["node"], found["msgs"], found["left"])
