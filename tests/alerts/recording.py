"""Records the servers' counters before and during a fault of the chaos kit."""

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from pinfold.testing.chaos.cluster import ChaosCluster
from pinfold.workloads.availability import OpenLoopLoad
from pinfold.workloads.demo import WorkloadOptions
from pinfold.workloads.fault_soak import FaultScenario, FaultSoak

ONSET_S = 12
STEADY_S = 8
Sample = tuple[float, dict[str, Any]]


class _Recorded(Exception):
    """Ends the soak before its recovery and audit."""


class Recorder(FaultSoak):
    """The fault soak's cluster and load, with one fault at n1, or between n1 and n2."""

    def __init__(self, fault: FaultScenario, bucket: str = "") -> None:
        super().__init__(WorkloadOptions("soak", minutes=1), lambda _: None, (), bucket)
        self._fault = fault

    def record(self) -> list[Sample]:
        """Return one sample from before the fault, and several of its steady state."""
        try:
            report = self.run()
        except _Recorded as done:
            return done.args[0]
        raise AssertionError(report.problems)

    def _shuffle_scenarios(self) -> Iterator[tuple[str, FaultScenario]]:
        yield "", self._fault

    def _run_scenario(
        self, cluster: ChaosCluster, load: OpenLoopLoad, kind: str, scenario: FaultScenario
    ) -> None:
        samples = [(0.0, cluster.figures())]
        scenario.inject(cluster, "n1", "n2")
        load.run(ONSET_S)
        with ThreadPoolExecutor() as pool:
            running = pool.submit(load.run, STEADY_S)
            while not running.done() or len(samples) < 3:
                samples.append((time.monotonic(), cluster.figures()))
                time.sleep(1)
            running.result()
        for node in cluster.nodes:  # a clean stop would wait for the faulty part
            if cluster.member(node).alive:
                cluster.kill(node)
        raise _Recorded(samples)
