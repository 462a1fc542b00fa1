"""The faults and routine work, under their names in the failure model's table."""

from collections.abc import Callable
from pathlib import Path

from pinfold.testing.chaos.cluster import ChaosCluster
from pinfold.workloads.soak.fault_soak import SCENARIOS, FaultScenario
from tests.alerts.health_checks import run_command
from tests.alerts.recording import Recorder, Recording
from tests.support.seaweed import BUCKET, run_seaweed

SOAK_FAULTS = {
    f"{kind} {each.location.format(a='n1', b='n2')}": each
    for kind, scenarios in SCENARIOS.items()
    for each in scenarios
}
SOAK_NAMES = {
    "kill n1": "n1 is killed",
    "kill directory": "The directory is killed",
    "pause n1": "n1 is suspended",
    "pause directory": "The directory is suspended",
    "partition n1": "n1 is cut off",
    "partition directory": "The directory is cut off",
    "partition n1 from n2": "n1 is cut off from n2",
    "partition n1 from the client": "n1 is cut off from the clients",
    "one-way directory to n1": "The directory cannot connect to n1",
    "one-way n1 to directory": "n1 cannot connect to the directory",
    "one-way n1 to client": "n1's responses to clients are lost",
    "latency n1": "n1's network adds 200 ms",
    "bandwidth n1": "n1's bandwidth is low, but suffices",
    "slow-dns n1, killed": "n1 is killed, and DNS is slow",
    "slow-disk n1": "n1's disk is slow",
    "hung-disk n1": "n1's disk hangs",
    "full-disk n1": "n1's disk is full",
    "hung-disk directory": "The directory's disk hangs",
    "full-disk directory": "The directory's disk is full",
    "slow-store shared": "The shared store is slow",
    "hung-store shared": "The shared store hangs",
    "full-store shared": "The shared store is full",
}


def _call(method, name, *arguments) -> FaultScenario:
    return FaultScenario(name, lambda cluster, *_: method(cluster, name, *arguments))


def scale_down(cluster, name):
    run_command(cluster, "drain", name, "--wait", "--timeout", "5m").check_returncode()
    cluster.terminate(name)


def restart_all(cluster, _name):
    for name in (*cluster.nodes, "directory"):
        cluster.terminate(name)
        cluster.restart(name)
        cluster.wait_ready(cluster.nodes)


def stop_one_and_drain_the_rest(cluster, name):
    cluster.terminate(name)
    for other in set(cluster.nodes) - {name}:
        run_command(cluster, "drain", other).check_returncode()


def stop_and_purge(cluster, name):
    cluster.terminate(name)
    run_command(cluster, "evict", "--tenant", "former", "--no-wait").check_returncode()


def stop_all(cluster, _name):
    for name in cluster.nodes:
        cluster.terminate(name)


STOPS = {
    "n1 was stopped without a drain": _call(ChaosCluster.terminate, "n1"),
    "n1 was stopped, and a purge waits for it": _call(stop_and_purge, "n1"),
    "All nodes were stopped": _call(stop_all, ""),
    "n1 was stopped, and the others are drained": _call(stop_one_and_drain_the_rest, "n1"),
}
"""Faults that begin like routine work. The last one leaves nodes drained."""
ROUTINE_WORK = {
    "All servers were restarted in turn": _call(restart_all, ""),
    "n1 was drained and stopped": _call(scale_down, "n1"),  # last, because n1 stays drained
}
FAULTS = {SOAK_NAMES[name]: each for name, each in SOAK_FAULTS.items()} | {
    "n1's disk refuses writes": _call(ChaosCluster.write_protect_disk, "n1"),
    "The directory's disk refuses writes": _call(ChaosCluster.write_protect_disk, "directory"),
    "The shared store refuses writes": _call(ChaosCluster.write_protect_disk, "shared"),
    "n1 has no file descriptor left": _call(ChaosCluster.exhaust, "n1", "files"),
    "The directory has no file descriptor left": _call(ChaosCluster.exhaust, "directory", "files"),
    "n1 gets no more memory, but needs none": _call(ChaosCluster.exhaust, "n1", "memory"),
    "n1 gets no more threads, but needs none": _call(ChaosCluster.exhaust, "n1", "threads"),
}
OUTAGE = "The bucket is down"
EVENTS = [*FAULTS, OUTAGE, *STOPS, *ROUTINE_WORK]


def _mark_as_planned(events):
    return {name: each._replace(detectable=False) for name, each in events.items()}


def record_events(
    names: list[str], folder: Path, on_recorded: Callable[[str, Recording], object]
) -> None:
    for known in FAULTS | _mark_as_planned(ROUTINE_WORK), _mark_as_planned(STOPS):
        if events := {name: each for name, each in known.items() if name in names}:
            Recorder(events, on_recorded).record()
    if OUTAGE in names:
        with run_seaweed(folder) as server:
            outage = FaultScenario("", lambda *_: server.kill())
            Recorder({OUTAGE: outage}, on_recorded, f"s3://{BUCKET}/kv").record()
