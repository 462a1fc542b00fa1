"""Seeded executions of the call model on virtual time."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Final
from unittest.mock import patch

from attrs import define, field

from pinfold.client import batches
from pinfold.core.client import rpc
from pinfold.loops.client import windows
from pinfold.verify.reference.view import require
from pinfold.verify.simulator.calls import routine
from pinfold.verify.simulator.calls.awaited import route_through_asyncio
from pinfold.verify.simulator.calls.callers import Callers
from pinfold.verify.simulator.calls.cluster import VirtualCluster
from pinfold.verify.simulator.calls.model import CallModel, Fault
from pinfold.verify.simulator.calls.prompts import BLOCK_BYTES, STORE, format_key
from pinfold.verify.simulator.calls.puts import store_chain
from pinfold.verify.simulator.calls.steps import WEIGHTS, Step, recover, release_all, run_step
from pinfold.verify.simulator.config import CALL_STEPS, Rng
from pinfold.verify.simulator.trace import Trace

ACTIONS_PER_EXECUTION: Final = 125
DICE: Final = range(2**32)
STEPS_PER_HANG: Final = 15
AnyStep = Callable[[Any, Rng, str], None]
"""A `Step` or a `RoutineStep`."""
Script = Sequence[tuple[AnyStep, int]]


def use_streams(callers: Callers, rng: Rng, *_: object) -> None:
    """Move blocks on streams from now on. As a step, it is shrunk away if a failure needs none."""
    assert isinstance(callers.cluster, VirtualCluster)
    callers.log.append("clients use streams")
    callers.cluster.use_streams(rng)


def use_asyncio(callers: Callers, *_: object) -> None:
    """Make the callers' further calls on `AsyncConnection`. This step suits full nodes too."""
    assert isinstance(callers.cluster, VirtualCluster)
    callers.log.append("clients use asyncio")
    callers.adapt = partial(route_through_asyncio, callers.cluster)


def hang_streams(callers: Callers, *_: object) -> None:
    assert isinstance(callers.cluster, VirtualCluster)
    callers.log.append(f"fault: streams hang, so {Fault.DELAY.value}")
    callers.cluster.hang_streams()
    callers.model.faults.append(Fault.DELAY)


STEPS: Final[dict[str, AnyStep]] = {
    step.__name__: step
    for step in (*WEIGHTS, use_streams, use_asyncio, hang_streams, *routine.WEIGHTS)
}
"""The steps of a virtual cluster, by their names in `--actions` and in scenario files."""


def draw_script(rng: Rng, length: int) -> Script:
    """Return steps and their dice. As in the swarm, each script leaves out some kinds of step."""
    table: list[Step] = [store_chain]
    for step, weight in WEIGHTS.items():
        table += [step] * weight * rng.pick((0, 1, 1, 2))
    return [(rng.pick(table), rng.pick(DICE)) for _ in range(length)]


def draw_script_with_streams(rng: Rng, length: int) -> Script:
    script: list[tuple[Step, int]] = [(use_streams, rng.pick(DICE))]
    for step, dice in draw_script(rng, length - 1):
        script.append((hang_streams if rng.one_in(STEPS_PER_HANG) else step, dice))
    return script


def draw_routine_script(rng: Rng, length: int) -> Script:
    """Return steps for full nodes. A disk fails early, before a purge can empty it."""
    table = [step for step, weight in routine.WEIGHTS.items() for _ in range(weight)]
    steps: list[AnyStep] = [
        rng.pick((routine.ask_old_documents, routine.ask_new_documents)),
        routine.break_disks,
    ]
    steps += [rng.pick(table) for _ in range(length)]
    return [(step, rng.pick(DICE)) for step in steps[:length]]


@contextmanager
def start_callers(seed: int, trace: Trace | None = None, **options: bool) -> Iterator[Callers]:
    """Yield callers on a new cluster. Afterwards, end the faults and audit everything."""
    rng = Rng(seed)
    window_calls = rng.mostly(windows.WINDOW_CALLS, 2, 4)
    load_chunks = rng.mostly(batches.LOAD_CHUNKS_MAX, 3)
    with (
        patch.object(windows, "WINDOW_CALLS", window_calls),
        patch.object(batches, "LOAD_CHUNKS_MAX", load_chunks),
        patch.object(rpc, "STREAMED_BYTES_MIN", 2 * BLOCK_BYTES),
    ):
        cluster = VirtualCluster(rng, trace)
        callers = Callers(cluster, rng, **options)
        yield callers
        run_step(callers, recover, seed)
        callers.touch(callers.model.entries)
        run_step(callers, release_all, seed)
        cluster.check()
        callers.close()


def check_runs_keep_as_much(with_runs: CallModel, without: CallModel) -> None:
    """CALL-6: `run=N` keeps each key and each promised copy that `run=1` keeps."""
    excused = with_runs.excused | without.excused
    for key, single in without.entries.items():
        if single.places and key not in excused:
            entry = with_runs.entries[key]
            places = entry.places
            # Of two concurrent puts with different bytes either may win, and the other promises
            # nothing.
            copies = single.copies if entry.values == single.values else 1
            problem = f"{format_key(key)} has {len(places)} copies, but {copies} with run=1"
            require(STORE in places or len(places) >= copies, "CALL-6", problem)


@define
class Execution:
    """One script on one seed's cluster, and what it did, also if `check` has raised."""

    seed: int
    script: Script
    trace: Trace | None = None
    """Receives the steps, the calls with their results, and the messages."""
    clusters: list[VirtualCluster] = field(factory=list)
    log: list[str] = field(factory=list)
    """The calls and results on the latest cluster."""
    log_by_step: list[list[str]] = field(factory=list)
    """The part of `log` that belongs to each step that has started."""

    def check(self) -> None:
        """Run the script. One seed in four loses no node, has no quota, and runs it with `run=1`
        too.
        """
        if any(step in routine.WEIGHTS for step, _ in self.script):
            with routine.start_operators(self.seed, self.trace) as operators:
                self._run_steps(operators, routine.run_routine_step)
        elif self.seed % 4:
            self._run_script()
        else:
            with_runs = self._run_script(may_lose_data=False)
            without = self._run_script(may_lose_data=False, has_runs=False)
            check_runs_keep_as_much(with_runs, without)

    def _run_script(self, **options: bool) -> CallModel:
        with start_callers(self.seed, self.trace, **options) as callers:
            self._run_steps(callers, run_step)
        return callers.model

    def _run_steps(self, callers: Callers, run: Callable[[Any, AnyStep, int], None]) -> None:
        assert isinstance(callers.cluster, VirtualCluster)
        self.clusters.append(callers.cluster)
        self.log = callers.log
        self.log_by_step = []
        for step, dice in self.script:
            with self._record_step(callers, step, dice):
                run(callers, step, dice)

    @contextmanager
    def _record_step(self, callers: Callers, step: AnyStep, dice: int) -> Iterator[None]:
        self._record(callers, "*", f"{step.__name__} {dice}")
        start = len(callers.log)
        try:
            yield
        finally:
            self.log_by_step.append(callers.log[start:])
            for line in callers.log[start:]:
                self._record(callers, "caller", line)

    def _record(self, callers: Callers, who: str, text: str) -> None:
        if self.trace is not None:
            self.trace.record_event(callers.cluster.now, who, text)


def draw_execution(seed: int, length: int = CALL_STEPS, *, has_streams: bool = False) -> Execution:
    draw = draw_script_with_streams if has_streams else draw_script
    return Execution(seed, draw(Rng(seed), length))


def check_execution(seed: int) -> None:
    draw_execution(seed).check()


def draw_swarm_executions(seed: int, actions: int) -> list[Execution]:
    """Return the executions of a swarm seed that has this many actions."""
    count = actions // ACTIONS_PER_EXECUTION
    return [draw_execution(seed * count + number) for number in range(count)]
