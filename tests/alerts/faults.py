"""The faults, and the alerts that each must fire."""

from pathlib import Path

from pinfold.workloads.fault_soak import SCENARIOS, FaultScenario
from tests.alerts.recording import Recorder, Sample
from tests.support.seaweed import BUCKET, run_seaweed

FAULTS = {
    f"{kind} {each.location.format(a='n1', b='n2')}": each
    for kind, scenarios in SCENARIOS.items()
    for each in scenarios
} | {
    f"files {name}": FaultScenario(name, lambda cluster, *_, n=name: cluster.exhaust(n, "files"))
    for name in ("n1", "directory")
}
OUTAGE = "bucket outage"
EXPECTED = {
    "kill n1": {"Down node/n1"},
    "kill directory": {"Down directory"},
    "pause n1": {"Down node/n1"},
    "pause directory": {"Down directory"},
    "partition n1": {"NodeAway n1"},
    "partition directory": {"DirectoryIsolated directory"},
    "partition n1 from n2": {"LinkBroken node n1 <-> node n2", "LinkBroken node n2 <-> node n1"},
    "partition n1 from the client": {"LinkBroken client <-> node n1"},
    "one-way directory to n1": {"LinkBroken directory -> node n1"},
    "one-way n1 to directory": {"NodeAway n1"},
    "one-way n1 to client": {"LinkBroken client <-> node n1"},
    "latency n1": {"SlowLink n1"},
    "bandwidth n1": set(),  # the load fits within the limit
    "slow-disk n1": {"DiskFails node/n1"},
    "hung-disk n1": {"DiskFails node/n1"},
    "hung-disk directory": {"Down directory"},  # a commit blocks its loop
    "full-disk n1": {"DiskShort node/n1"},
    "full-disk directory": {"CannotCommit directory"},
    "slow-store shared": {"StoreFails shared"},
    "hung-store shared": {"StoreFails shared"},
    "full-store shared": {"StoreFails shared"},
    "slow-dns n1, killed": {"Down node/n1"},
    "files n1": {"ResourceLimit node/n1"},
    "files directory": {"ResourceLimit directory"},
    OUTAGE: {"StoreFails shared"},
}


def record_fault(name: str, folder: Path) -> list[Sample]:
    if name != OUTAGE:
        return Recorder(FAULTS[name]).record()
    with run_seaweed(folder) as server:
        return Recorder(FaultScenario("", lambda *_: server.kill()), f"s3://{BUCKET}/kv").record()
