"""State-space equality: TLC and the real state machines must reach exactly the same states.

If a model configuration (`ModelConfiguration`) sets `edges`, labeled edges are compared too. The
implementation is enumerated breadth first, and worlds that map to the same model state are merged.
To test that merging loses nothing, a sample of the revisited worlds is expanded again, and their
edges are compared with those of the first visit.
"""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import tlc
from attrs import define, field
from slices import ModelConfiguration
from steps import StepGenerator
from values import StatePool
from world import Projection, View, World, make_initial_world

Edge = tuple[View, str, View]


@define
class StateGraph:
    """The states and edges that the real state machines can reach.

    `reexpanded` counts the revisited worlds that were expanded a second time as a cross-check.
    """

    states: dict[View, None] = field(factory=dict)
    edges: dict[Edge, None] = field(factory=dict)
    labels: dict[str, int] = field(factory=dict)
    steps: int = 0
    reexpanded: int = 0
    seconds: float = 0.0
    differences: list[str] = field(factory=list)


def enumerate_implementation_states(
    model_slice: ModelConfiguration, states: StatePool, sample_every: int = 50
) -> StateGraph:
    """Enumerate the TLA+ model states that the real state machines can reach.

    The edges between them are included if `model_slice.edges` is set.
    """
    started = time.monotonic()
    projection = Projection(model_slice, states)
    steps = StepGenerator(projection)
    graph = StateGraph()
    world = make_initial_world(model_slice)
    graph.states[projection.project_world(world)] = None
    frontier = [world]
    successors: dict[View, frozenset[tuple[str, View]]] = {}
    samples: list[tuple[View, World]] = []
    while frontier:
        next_frontier: list[World] = []
        for world in frontier:
            source = projection.project_world(world)
            outgoing: dict[tuple[str, View], World] = {}
            for label, after in steps.successors_of(world):
                graph.steps += 1
                target = projection.project_world(after)
                if target != source:
                    outgoing[(label, target)] = after
            for (label, target), after in outgoing.items():
                graph.labels[label] = graph.labels.get(label, 0) + 1
                if model_slice.edges:
                    graph.edges[(source, label, target)] = None
                if target not in graph.states:
                    graph.states[target] = None
                    next_frontier.append(after)
                elif graph.steps % sample_every == 0:
                    samples.append((target, after))
            successors[source] = frozenset(outgoing)
        frontier = next_frontier
    for source, world in samples:
        graph.reexpanded += 1
        moves = [
            (label, projection.project_world(after)) for label, after in steps.successors_of(world)
        ]
        outgoing_again = frozenset([(label, view) for label, view in moves if view != source])
        if outgoing_again != successors[source]:
            extra = {label for label, _ in outgoing_again - successors[source]}
            missing = {label for label, _ in successors[source] - outgoing_again}
            graph.differences.append(
                f"worlds with the same projection have different steps: {sorted(extra)} against "
                f"{sorted(missing)}"
            )
    graph.seconds = time.monotonic() - started
    return graph


@define
class SliceComparison:
    """The result of comparing TLC with the real state machines on one bounded model configuration.

    `again` counts the worlds that were expanded twice as a cross-check.
    """

    slice: str
    states: int
    tlc_states: int
    edges: int
    tlc_edges: int
    steps: int
    again: int
    machine_seconds: float
    tlc_seconds: float
    labels: dict[str, int]
    differences: list[str]


def compare_state_spaces(model_slice: ModelConfiguration, folder: Path) -> SliceComparison:
    """Compare the states that TLC and the code reach in one bounded model configuration.

    The two enumerations run in parallel.
    """
    states = StatePool()
    tlc.write_model_files(
        folder,
        **{
            f"{model_slice.name}__tla": model_slice.format_tla_module(),
            f"{model_slice.name}__cfg": model_slice.format_tlc_config(
                "INVARIANT Safe", ACTION_PROPERTIES
            ),
        },
    )
    dump = ("-dump", "dot,actionlabels", "graph") if model_slice.edges else ("-dump", "states")
    with ThreadPoolExecutor(1) as executor:
        running = executor.submit(tlc.run_tlc, folder, model_slice.name, *dump)
        graph = enumerate_implementation_states(model_slice, states)
        verdict = running.result()
    differences = list(graph.differences)
    if verdict.violated:
        differences.append(f"TLC: {verdict.violated} is violated in slice {model_slice.name}")
    edges: dict[Edge, None] = {}
    if model_slice.edges:
        texts, tlc_edges = tlc.read_graph_dump(folder / "graph.dot")
        views = {name: parse_model_state(states, text) for name, text in texts.items()}
        edges = {
            (views[a], label, views[b]): None for a, label, b in tlc_edges if views[a] != views[b]
        }
        reached = dict.fromkeys(views.values())
    else:
        reached = {
            parse_model_state(states, text): None
            for text in tlc.read_state_dump(folder / "states.dump")
        }
    differences += describe_differences(states, "state", graph.states, reached)
    if model_slice.edges:
        differences += describe_differences(states, "edge", graph.edges, edges)
    return SliceComparison(
        model_slice.name,
        len(graph.states),
        len(reached),
        len(graph.edges),
        len(edges),
        graph.steps,
        graph.reexpanded,
        graph.seconds,
        verdict.seconds,
        graph.labels,
        differences,
    )


ACTION_PROPERTIES = "PROPERTIES EPOCH1 COPY3 INV1 NUMBER1 USE2 USE3"


def parse_model_state(states: StatePool, text: dict[str, str]) -> View:
    return states.parse_state(text["dir"], text["node"], text["msgs"], text["left"])


def describe_differences(
    states: StatePool, item_kind: str, implementation: dict[Any, None], model: dict[Any, None]
) -> list[str]:
    """Describe the first state or edge that only the code reaches, and likewise for the model."""
    lines = []
    for side, reached, other_side in (
        ("the code", implementation, model),
        ("the model", model, implementation),
    ):
        missing = [item for item in reached if item not in other_side]
        if missing:
            lines.append(
                f"{len(missing)} {item_kind}s reached only by {side}; the first:\n"
                f"{format_state_or_edge(states, missing[0])}"
            )
    return lines


def format_state_or_edge(states: StatePool, item: Any) -> str:
    """Format a state, or an edge as its label, its source state and the changes that it makes."""
    if isinstance(item[1], str):
        before, label, after = item
        return (
            f"  {label}\n{format_state_or_edge(states, before)}\n  ->\n"
            f"{format_changes(states, before, after)}"
        )
    dir_, node, msgs, left = item
    lines = [f"    dir   {states.parts.items[dir_]}", f"    node  {states.parts.items[node]}"]
    lines += [f"    msg   {states.messages.items[number]}" for number in sorted(msgs)]
    return "\n".join([*lines, f"    left  {states.parts.items[left]}"])


def format_changes(states: StatePool, before: View, after: View) -> str:
    old_dir, old_node, old_messages, old_left = before
    new_dir, new_node, new_messages, new_left = after
    lines = []
    for part, old, new in (
        ("dir", old_dir, new_dir),
        ("node", old_node, new_node),
        ("left", old_left, new_left),
    ):
        if old != new:
            lines.append(f"    {part}  {states.parts.items[new]}")
    lines += [
        f"    sent {states.messages.items[number]}"
        for number in sorted(new_messages - old_messages)
    ]
    return "\n".join(lines)
