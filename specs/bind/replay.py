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
from equality import format_changes, format_state_or_edge
from slices import ModelConfiguration
from steps import StepGenerator
from values import StatePool
from world import Projection, View, make_initial_world


@define
class ReplayResult:
    """The result of replaying walks. `labels` counts how often each action was taken."""

    walks: int = 0
    steps: int = 0
    seconds: float = 0.0
    labels: dict[str, int] = field(factory=dict)
    differences: list[str] = field(factory=list)


def replay_random_walks(
    model_slice: ModelConfiguration, folder: Path, walks: int, depth: int, seed: int
) -> ReplayResult:
    """Generate random walks with TLC, and replay each on the real state machines."""
    started = time.monotonic()
    tlc.write_model_files(
        folder,
        **{
            f"{model_slice.name}__tla": model_slice.format_tla_module(),
            f"{model_slice.name}__cfg": model_slice.format_tlc_config("INVARIANT Safe"),
        },
    )
    tlc.run_tlc(
        folder,
        model_slice.name,
        "-simulate",
        f"file=walk,num={walks}",
        "-depth",
        str(depth),
        "-seed",
        str(seed),
    )
    result = ReplayResult()
    for path in sorted(folder.glob("walk_*")):
        result.walks += 1
        replay_walk(model_slice, path, result)
    result.seconds = time.monotonic() - started
    return result


def replay_walk(model_slice: ModelConfiguration, path: Path, result: ReplayResult) -> None:
    """Replay the walk in the file `path`, and add its steps or first mismatch to `result`."""
    states = StatePool()
    projection = Projection(model_slice, states)
    steps = StepGenerator(projection)
    world = make_initial_world(model_slice)
    for index, expected in enumerate(read_tlc_trace_states(states, path), 1):
        current = projection.project_world(world)
        if expected == current:
            continue
        found = next(
            (
                (label, after)
                for label, after in steps.successors_of(world)
                if projection.project_world(after) == expected
            ),
            None,
        )
        if found is None:
            change = (
                f"{format_state_or_edge(states, current)}\n  ->\n"
                f"{format_changes(states, current, expected)}"
            )
            result.differences.append(f"{path.name}: the code cannot take step {index}\n{change}")
            return
        label, world = found
        result.steps += 1
        result.labels[label] = result.labels.get(label, 0) + 1


def read_tlc_trace_states(states: StatePool, path: Path) -> Iterator[View]:
    """Yield the states of the TLC walk in the file `path`."""
    for text in re.split(r"^STATE_\d+ == *$", path.read_text(), flags=re.MULTILINE)[1:]:
        texts = tlc.split_state_into_variables(text.split("\n====")[0].strip())
        yield states.parse_state(texts["dir"], texts["node"], texts["msgs"], texts["left"])
