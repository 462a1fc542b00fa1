"""Bottleneck detection: each stage of a request is slowed in turn, and must be the one reported.

The tests use virtual time, except the one for the queue.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Any

import pytest

from pinfold.backends.tiers.executor import ThreadedExecutor
from pinfold.backends.tiers.memory_tier import PhantomTier
from pinfold.core.client.calls import GetGroup
from pinfold.core.effects import Instance, LoadBlocks, Ready
from pinfold.core.events import Tick
from pinfold.core.ids import CopyId, NodeName, Tier
from pinfold.loops.stats import (
    BUCKET_BOUNDS_US,
    NodeStats,
    Stats,
    count_samples,
    estimate_quantile_us,
    extract_histograms,
)
from pinfold.metrics import ProcessCounters
from pinfold.metrics.latency import (
    compute_hit_rate,
    compute_stage_latencies,
    find_slowest_stage,
    subtract_samples,
)
from pinfold.transport.inproc import Faults
from pinfold.verify.simulator.config import DIRECTORY, ClusterShape
from pinfold.verify.simulator.model import CLIENTS, GROUPS, SPECS, Run
from tests.support.processes import until


def reads(**slow: Any) -> dict[str, ProcessCounters]:
    """Put and read every group in a simulated cluster, and return each process's counters."""
    run = Run(ClusterShape(dram=16, ssd=16, **{"work_ms": 0} | slow))
    run.start()
    run.world.advance(2_000)
    for number, spec in enumerate(SPECS):
        run.submit_put(CLIENTS[0], number, NodeName("n1"), False, 20_000)
        run.world.advance(2_000)
        run.submit_call(CLIENTS[1], GetGroup(spec.group), 20_000)
        run.world.advance(1_000)
    assert run.answers == {"PutGroup:PutDone": GROUPS, "GetGroup:GotGroup": GROUPS}
    names = {DIRECTORY: "directory"} | {
        f"node/{name}": f"node/{name}" for name in run.world.shape.names
    }
    return {
        name: run.world.members[address].loop.collect_counters() for address, name in names.items()
    }


def named(seen: Mapping[str, ProcessCounters]) -> str:
    found = find_slowest_stage(compute_stage_latencies(seen))
    assert found is not None
    return found.step


@pytest.mark.parametrize(
    ("slow", "step"),
    [
        ({"commit_ms": 80}, "route"),
        ({"work_ms": 80}, "storage DRAM"),
        ({"wire": Faults(delay_ms=(40, 80))}, "network"),
    ],
    ids=["directory", "storage", "network"],
)
def test_the_step_that_is_slow_is_named(slow: dict[str, Any], step: str) -> None:
    seen = reads(**slow)
    assert named(seen) == step
    assert compute_hit_rate(seen) == 1


class Slow(PhantomTier):
    def load(self, *arguments: Any) -> Any:
        time.sleep(0.02)
        return super().load(*arguments)


def test_the_nodes_queue_is_named_when_its_workers_are_few() -> None:
    figures, spec = NodeStats(), SPECS[0]
    work = ThreadedExecutor({Tier.SSD: Slow()}, workers=1)
    work.on_timing = figures.record_storage_io
    for number in range(12):
        work.submit(LoadBlocks(number, Instance(CopyId(0, number, 0), Tier.SSD), spec, (0,)))
    done: list[Any] = []
    until(lambda: done.extend(work.poll()) or len(done) == 12, "all loads have finished")
    assert work.close()
    assert (
        named({"node/n1": {f"process.{name}": value for name, value in figures.flatten().items()}})
        == "queue"
    )


def test_a_gpu_is_a_step_of_its_own() -> None:
    figures = Stats()
    figures.record_latency("process.storage.load.HBM", 9_000)
    assert named({"node/n1": figures.flatten()}) == "device"


def test_nobody_waits_for_a_move_and_a_look_at_nothing_names_nothing() -> None:
    """No caller waits for a move. Without reads, there is no hit rate either."""
    figures = Stats()
    figures.record_latency("process.move", 9_000_000)
    assert [step.step for step in compute_stage_latencies({"directory": figures.flatten()})] == [
        "copy"
    ]
    assert find_slowest_stage(compute_stage_latencies({"directory": figures.flatten()})) is None
    assert compute_hit_rate({"directory": figures.flatten()}) is None


def test_nobody_waits_for_a_node_that_compares_what_it_has() -> None:
    figures, copy = NodeStats(), Instance(CopyId(0, 1, 0), Tier.SSD)
    compared, asked = (LoadBlocks(job, copy, SPECS[0], (0,)) for job in (1, 2))
    figures.observe_step(Tick(), Ready(transfer=(compared,)), 0)
    figures.record_storage_io(compared, 5_000, 900_000)
    assert (
        compute_stage_latencies(
            {"node/n1": {f"process.{name}": value for name, value in figures.flatten().items()}}
        )
        == []
    )
    figures.record_storage_io(asked, 0, 900_000)
    assert (
        named({"node/n1": {f"process.{name}": value for name, value in figures.flatten().items()}})
        == "storage SSD"
    )


def test_two_looks_tell_what_was_between_them_also_if_a_process_has_started_anew() -> None:
    figures = Stats()
    figures.record_latency("process.answer", 50_000)
    before = {
        "directory": figures.flatten() | {"process.hits": 9},
        "node/n1": {"process.hits.DRAM": 9},
    }
    for _ in range(3):
        figures.record_latency("process.answer", 100)
    now = {
        "directory": figures.flatten() | {"process.misses": 1, "process.hits": 12},
        "node/n1": {"process.hits.DRAM": 2},
    }
    between = subtract_samples(now, before)
    (step,) = compute_stage_latencies(between)
    assert (step.count, step.p999_us <= 100) == (3, True)
    assert between["node/n1"] == {"process.hits.DRAM": 2}
    assert compute_hit_rate(between) == 0.75


def test_a_share_of_times_is_read_off_to_within_their_step() -> None:
    figures = Stats()
    for us in range(1, 1_001):
        figures.record_latency("t", us)
    figures.record_latency("t", 10**9)
    times = extract_histograms(figures.flatten())["t"]
    assert count_samples(times) == 1_001
    for share in (0.5, 0.9, 0.99):
        assert abs(estimate_quantile_us(times, share) - 1_000 * share) <= 10
    assert estimate_quantile_us(times, 1) == BUCKET_BOUNDS_US[-1]
    assert estimate_quantile_us({}, 0.5) == 0
