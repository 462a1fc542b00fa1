"""`soak --faults`: checks availability while `ChaosCluster` injects one fault at a time.

The cache is full and uses access keys. Each round measures a fault-free baseline, injects a fault,
waits two leases, measures again, runs `pinfold status`, heals the fault and audits the holds.
"""

from __future__ import annotations

import json
import random
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

from attrs import asdict, evolve

from pinfold.loops.roles import ADMIN
from pinfold.metrics import DIRECTORY
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from pinfold.settings.keys import file_of
from pinfold.testing.chaos.cluster import CLIENT, ChaosCluster
from pinfold.workloads.availability import Call, Load, score
from pinfold.workloads.calls import Caller
from pinfold.workloads.demo import NODES, STORE, JobOptions
from pinfold.workloads.faults import RECOVER_S
from pinfold.workloads.report import Fault, Sample
from pinfold.workloads.resource_usage import usage
from pinfold.workloads.soak import KILLED, SoakRun, published
from pinfold.workloads.status_poller import Watch

VALUES: Final = {
    "node.dram": "4MiB",
    "node.ssd": "16MiB",
    "node.group": "256KiB",
    "directory.spill": "true",
}
STORE_MIB, TOTAL_MIB = 16, 76
BASELINE_S, MEASURED_S = 4, 8
EXPIRED: Final = "held by a session that was cut off for longer than its lease"


class Scenario(NamedTuple):
    """A fault to inject, and the service that is expected during it.

    `location` and `faulty` may contain `{a}` and `{b}`, which stand for two random nodes.
    """

    where: str
    inject: Callable[[ChaosCluster, str, str], object]
    sick: str = "{a}"
    excused: bool = True
    """Whether calls that depend on the faulty component may fail."""
    detectable: bool = True
    """Whether `status` must name the faulty component."""


def _kill_with_slow_dns(cluster: ChaosCluster, node: str, _other: str) -> None:
    cluster.slow_dns(node, ms=5_000)
    cluster.kill(node)  # the node's peers now resolve its address repeatedly


def _both(inject: Callable[[ChaosCluster, str], object]) -> list[Scenario]:
    """Return two scenarios that apply `inject`: one to a node and one to the directory."""
    return [
        Scenario("{a}", lambda c, a, _: inject(c, a)),
        Scenario(DIRECTORY, lambda c, *_: inject(c, DIRECTORY), DIRECTORY),
    ]


SCENARIOS: Final[dict[str, list[Scenario]]] = {
    "kill": _both(ChaosCluster.kill),
    "pause": _both(ChaosCluster.pause),
    "partition": [
        *_both(ChaosCluster.partition),
        Scenario("{a} from {b}", lambda c, a, b: c.partition(a, b), excused=False),
        Scenario("{a} from the client", lambda c, a, _: c.partition(a, CLIENT)),
    ],
    "one-way": [
        Scenario("directory to {a}", lambda c, a, _: c.partition(DIRECTORY, a, one_way=True)),
        Scenario("{a} to directory", lambda c, a, _: c.partition(a, DIRECTORY, one_way=True)),
        Scenario("{a} to client", lambda c, a, _: c.partition(a, CLIENT, one_way=True)),
    ],
    "latency": [Scenario("{a}", lambda c, a, _: c.latency(a, ms=200))],
    "bandwidth": [
        Scenario("{a}", lambda c, a, _: c.limit_bandwidth(a, bytes_per_s=1e6), detectable=False)
    ],
    "slow-disk": [Scenario("{a}", lambda c, a, _: c.slow_disk(a, ms=500))],
    "hung-disk": _both(ChaosCluster.hang_disk),
    "full-disk": _both(ChaosCluster.fill_disk),
    "slow-store": [Scenario(STORE, lambda c, *_: c.slow_disk(STORE, ms=1_000), STORE)],
    "hung-store": [Scenario(STORE, lambda c, *_: c.hang_disk(STORE), STORE)],
    "full-store": [Scenario(STORE, lambda c, *_: c.fill_disk(STORE), STORE)],
    "slow-dns": [Scenario("{a}, killed", _kill_with_slow_dns)],
}


def parse_kinds(text: str) -> list[str]:
    """Parse a comma-separated list of fault kinds, or `all`. Raises ValueError."""
    kinds = [kind.strip().lower().replace("_", "-") for kind in text.split(",")]
    for kind in kinds:
        if kind not in ("all", *SCENARIOS):
            raise ValueError(
                f"unknown fault {kind[:40]!r}: expected all, or some of {', '.join(SCENARIOS)}"
            )
    return list(SCENARIOS if "all" in kinds else dict.fromkeys(kinds))


class FaultSoak(SoakRun):
    """A soak test that runs each scenario of `kinds` once, then repeats them until time is up."""

    cluster_type = ChaosCluster

    def __init__(
        self, options: JobOptions, say: Callable[[str], None], kinds: Sequence[str]
    ) -> None:
        super().__init__(evolve(options, clients=1, group_blocks=4, block_bytes=16 << 10), say)
        self._deck = [(kind, scenario) for kind in kinds for scenario in SCENARIOS[kind]]
        self._random = random.Random(options.seed)
        self._baseline: list[Call] = []

    def _prepare(self) -> ClusterOptions:
        options = evolve(
            super()._prepare(), values=VALUES, keys=True, store_capacity=f"{STORE_MIB}MiB"
        )
        self.report.settings |= VALUES
        self.report.losses = {"acknowledged and held": 0, KILLED: 0, EXPIRED: 0}
        return options

    def _due(self) -> Iterator[tuple[str, Scenario]]:
        while True:
            for each in self._random.sample(self._deck, len(self._deck)):
                if len(self.report.faults) >= len(self._deck) and self._share_done() >= 1:
                    return
                yield each

    def _work(self, cluster: LocalCluster) -> None:
        assert isinstance(cluster, ChaosCluster)
        job, key, report = (
            self._client_job(cluster, CLIENT, 0),
            file_of(cluster.keys_folder, ADMIN),
            self.report,
        )
        watch = Watch(cluster.endpoint, key)
        with Caller(
            cluster.endpoint, CLIENT, seed=job.seed, quick=False, history=job.history, key=key
        ) as caller:
            load = Load(job, caller)
            load.tally = tally = report.tally
            load.problems = report.problems
            load.renew_holds()
            load.fill((TOTAL_MIB << 20) // (job.group_blocks * job.block_bytes))
            self._begun = time.monotonic()
            for kind, scenario in self._due():
                self._baseline += load.run(BASELINE_S, unscored_s=1)
                watch.look()
                pids = {name: cluster.member(name).pid for name in (DIRECTORY, *NODES)}
                report.samples.append(
                    Sample(
                        tally.requests, tally.blocks, tally.hit_blocks, watch.fill(), usage(pids)
                    )
                )
                self._try(cluster, load, kind, scenario)
                load.renew_holds()
                caller.write_down()
                self._moved_at = time.monotonic()
                self._look_for_the_dead(cluster)
                report.seconds, report.losses["acknowledged and held"] = (
                    self._moved_at - self._begun,
                    load.held_ever,
                )
        watch.look()
        for name in ("evictions", "demotions", "moves_committed", "moves_aborted"):
            setattr(report, name, watch.counters().get(name, 0))
        for problem in score(self._baseline, self._baseline, ()).problems():
            self._violated(f"between faults: {problem}")

    def _try(self, cluster: ChaosCluster, load: Load, kind: str, scenario: Scenario) -> None:
        a, b = self._random.sample(NODES, 2)
        sick, fault = (
            scenario.sick.format(a=a),
            Fault(f"{kind} {scenario.where.format(a=a, b=b)}", load.tally.requests),
        )
        self.report.faults.append(fault)
        scenario.inject(cluster, a, b)
        killed = [name for name in (DIRECTORY, *NODES) if not cluster.member(name).alive]
        on_disk = published(self.data / a) if a in killed else {}
        self.report.kills += len(killed)
        self.report.pauses += kind == "pause"
        calls = load.run(
            MEASURED_S,
            unscored_s=2 * cluster.config.settings.directory_config().node_lease_ms / 1_000,
        )
        service = score(calls, self._baseline, [sick] if scenario.excused else [])
        service.named = _unhealthy(cluster)
        self.report.service.append({"fault": fault.name} | asdict(service))
        self._say(f"{fault.name}: {service}")
        for problem in service.problems(sick if scenario.detectable else ""):
            self._violated(f"{fault.name}: {problem}")
        healed = time.monotonic()
        cluster.heal()
        while any(line.symptoms for line in cluster.status().nodes):
            if time.monotonic() > healed + RECOVER_S:
                self._violated(
                    f"{fault.name}: status still reports symptoms {RECOVER_S:.0f} s after the fault"
                )
                break
            time.sleep(0.5)
        for node in NODES:
            for put in load.audit_holds(node):
                if node in killed and put.copy not in on_disk:
                    self.report.losses[KILLED] += 1
                elif (kind, sick) == ("partition", DIRECTORY):
                    self.report.losses[EXPIRED] += 1
                else:
                    self._violated(
                        f"DUR-1: {fault.name}: the pin on {put.group.hex()} at {node} was lost"
                    )
        fault.recovery_s = time.monotonic() - healed


def _unhealthy(cluster: ChaosCluster) -> list[str]:
    """Return the components that `pinfold status` reports as unhealthy from the client's side."""
    command = [
        sys.executable,
        "-P",
        "-m",
        "pinfold",
        "--config",
        str(cluster.config_file),
        "status",
        "--json",
        "--timeout",
        "3s",
    ]
    done = subprocess.run(
        command, capture_output=True, text=True, check=False, env=cluster.environment()
    )
    if done.returncode == 0:
        return list(json.loads(done.stdout)["unhealthy"])
    return [DIRECTORY] if cluster.endpoint in done.stdout + done.stderr else []
