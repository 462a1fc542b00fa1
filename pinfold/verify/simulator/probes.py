"""Lookahead: what would happen if a request, a report or a fault arrived now.

A random run rarely meets each event in each state. So when a group is in a situation that the run
has not seen, these probes try the events that apply to it on a copy of the directory, and check
those steps. They do not affect the run.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from pinfold.core import commands, reports
from pinfold.core.answers import Described
from pinfold.core.directory import Directory
from pinfold.core.directory.invariants import check_all, check_state_never_regresses
from pinfold.core.effects import Ready
from pinfold.core.errors import InvariantViolation
from pinfold.core.ids import (
    FREEING,
    INCOMING,
    NO_COPY,
    GroupId,
    MovePolicy,
    NodeName,
    Peer,
    Reason,
    SessionId,
    Tier,
)
from pinfold.core.node import Node
from pinfold.core.node.invariants import check_node
from pinfold.verify import promises
from pinfold.verify.reference import Reference, View

PROBE = Peer("client/probe")
SHARE = 5
"""A run steps ahead from one in this many situations, and leaves the others to other seeds."""


class Prober:
    def __init__(self, seed: int) -> None:
        self._seed = seed
        self._seen: set[object] = set()

    def _is_new(self, situation: object) -> bool:
        is_new = situation not in self._seen
        self._seen.add(situation)
        return is_new

    def _is_chosen(self, situation: object) -> bool:
        return (zlib.crc32(repr(situation).encode()) + self._seed) % SHARE == 0

    def probe_group(
        self, directory: Directory, model: Reference, key: GroupId, depth: int = 0
    ) -> None:
        """Dry-run each command on a group, then let each of its copies fail or arrive."""
        group = model.view.groups[key]
        copies = sorted((c.role, c.absent, c.store, c.pins > 0) for c in group.copies)
        situation = group.state, group.leaving, any(line.kind for line in group.holds), *copies
        situation += ("run",) * bool(group.spec.members)
        if not self._is_new(situation):
            return
        for body in _list_commands(group, [*model.view.locations, NodeName("")]):
            with explained_by([body]):
                query = commands.Explain(PROBE, "", SessionId(0), body)
                promises.check_dry_run(directory, model, query)
        if depth == 1 or (depth == 0 and self._is_chosen(situation)):
            for event in _iter_reports(group, model.view):
                later = model.copy()
                with explained_by([event]):
                    after, _ = step_directory(
                        directory, later, event, directory.state.last_now or 0
                    )
                    if key in later.view.groups:
                        self.probe_group(after, later, key, depth + 1)


def step_directory(
    directory: Directory, model: Reference | None, event: Any, now: int
) -> tuple[Directory, Ready]:
    """Return a copy of the directory after one checked step, and its effects. Advance `model`."""
    after = directory.copy()
    ready = after.step(event, now)
    check_all(after.state, after.config)
    check_state_never_regresses(directory.state, after.state)
    promises.check_directory_step(
        after.config,
        directory.state,
        after.state,
        event,
        ready,
        model,
        damaged={*model.awaited} if model else (),
    )
    return after, ready


def step_node(node: Node, event: Any, now: int) -> Node:
    """Return a copy of the node after one checked step."""
    after = node.copy()
    ready = after.step(event, now)
    check_node(after.state, after.config)
    promises.check_node_step(node.state, after, event, ready)
    promises.check_node_protocol(node.state, after, event, ready, now)
    return after


@contextmanager
def explained_by(steps: list[Any], describe: Callable[[Any], str] = str) -> Iterator[None]:
    """Add to a violation the steps that led to it, which are not in the run's trace."""
    try:
        yield
    except InvariantViolation as error:
        texts = [step if isinstance(step, str) else describe(step) for step in steps]
        lines = "".join(f"\n  {text}"[:600] for text in texts)
        error.args = (f"{error}\nif these events came next, at the last one:{lines}",)
        raise


def _list_commands(group: Described, locations: list[NodeName]) -> list[Any]:
    key = group.spec.chunks[-1]
    copies = [copy.copy for copy in group.copies]
    return [
        commands.Create(group.spec),
        commands.Ref(key),
        commands.Evict(key),
        commands.Evict(key, group.epoch + 1),
        commands.CancelMove(key, group.move),
        *[commands.Pin(key, NO_COPY, policy) for policy in MovePolicy],
        *[commands.Pin(key, copy) for copy in copies],
        *[commands.DropReplica(key, copy) for copy in copies],
        *[commands.Replicate(key, target) for target in locations],
        *[commands.Move(key, each, allow_pinned=at % 2 > 0) for at, each in enumerate(locations)],
    ]


def _iter_reports(group: Described, view: View) -> Iterator[Any]:
    """Yield what the nodes could report about a group's copies, including their own exit."""
    nodes = [line for line in view.status.nodes if line.alive and not line.store]
    for copy in group.copies:
        facts: list[Any] = [reports.CopyLost(copy.copy, Reason.CORRUPT)]
        if copy.role is FREEING:
            facts = [reports.Freed(copy.copy)]
        elif copy.role is INCOMING:
            facts = [reports.CopyFailed(copy.copy, each) for each in (Reason.FAILED, Reason.LOST)]
            facts += [reports.CopyDone(copy.copy, group.manifest)] * bool(group.manifest)
        elif not copy.store:
            facts.append(
                reports.TierChanged(copy.copy, Tier.DRAM if copy.tier > Tier.DRAM else Tier.SSD)
            )
        for line in [each for each in nodes if copy.store or each.node == copy.node][:1]:
            yield from [reports.Report(line.node, line.incarnation, (each,)) for each in facts]
            yield reports.Heartbeat(line.node, line.incarnation, view.term, 0, last=True)
