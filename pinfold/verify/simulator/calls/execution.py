"""Seeded executions of the call model on virtual time."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final
from unittest.mock import patch

from pinfold.client import batches
from pinfold.loops.client import windows
from pinfold.verify.reference.view import require
from pinfold.verify.simulator.calls.callers import Callers
from pinfold.verify.simulator.calls.cluster import VirtualCluster
from pinfold.verify.simulator.calls.model import CallModel
from pinfold.verify.simulator.calls.prompts import STORE, format_key
from pinfold.verify.simulator.calls.puts import store_chain
from pinfold.verify.simulator.calls.steps import WEIGHTS, Step, recover, release_all, run_step
from pinfold.verify.simulator.config import Rng

EXECUTION_STEPS: Final = 30
"""Executions are short, because a new cluster has the most keys to create."""
ACTIONS_PER_EXECUTION: Final = 125
Script = Sequence[tuple[Step, int]]


def draw_script(rng: Rng, length: int) -> Script:
    """Return steps and their dice. As in the swarm, each script leaves out some kinds of step."""
    table: list[Step] = [store_chain]
    for step, weight in WEIGHTS.items():
        table += [step] * weight * rng.pick((0, 1, 1, 2))
    return [(rng.pick(table), rng.random_below(2**32)) for _ in range(length)]


@contextmanager
def start_callers(seed: int, **options: bool) -> Iterator[Callers]:
    """Yield callers on a new cluster. Afterwards, end the faults and audit everything."""
    rng = Rng(seed)
    window_calls = rng.mostly(windows.WINDOW_CALLS, 2, 4)
    load_chunks = rng.mostly(batches.LOAD_CHUNKS_MAX, 3)
    with (
        patch.object(windows, "WINDOW_CALLS", window_calls),
        patch.object(batches, "LOAD_CHUNKS_MAX", load_chunks),
    ):
        cluster = VirtualCluster(rng)
        callers = Callers(cluster, rng, **options)
        yield callers
        run_step(callers, recover, seed)
        callers.touch(callers.model.entries)
        run_step(callers, release_all, seed)
        cluster.check()
        callers.close()


def _execute(seed: int, script: Script, **options: bool) -> CallModel:
    with start_callers(seed, **options) as callers:
        for step, dice in script:
            run_step(callers, step, dice)
    return callers.model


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


def check_execution(seed: int) -> None:
    """Run one script. One in four loses no node and has no quota, and runs again with `run=1`."""
    script = draw_script(Rng(seed), EXECUTION_STEPS)
    if seed % 4:
        _execute(seed, script)
    else:
        with_runs = _execute(seed, script, may_lose_data=False)
        without = _execute(seed, script, may_lose_data=False, has_runs=False)
        check_runs_keep_as_much(with_runs, without)


def check_calls(seed: int, actions: int) -> None:
    """Run the executions of a swarm seed that has this many actions."""
    count = actions // ACTIONS_PER_EXECUTION
    for number in range(count):
        check_execution(seed * count + number)
