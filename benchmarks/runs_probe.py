"""One measurement of `benchmarks.runs`, in this release or an older one. It prints a JSON list.

python -m benchmarks.runs_probe MEASUREMENT ARGUMENTS_AS_JSON
"""

from __future__ import annotations

import gc
import json
import sys
import tracemalloc
from itertools import count
from pathlib import Path
from statistics import median
from time import thread_time

from attrs import fields_dict

from benchmarks import workloads
from benchmarks.engine_cluster import EngineCluster
from benchmarks.engine_load import HOST, MIB, TCP, Workload, start_engines
from benchmarks.sharded_engine import start_engine_on_full_cache
from pinfold.backends.metadata.lmdb import LmdbStore
from pinfold.core import effects
from pinfold.core.directory import Directory
from pinfold.core.directory.state import FORMAT, RECORD_TYPES, DirectoryConfig, GroupRecord

CHUNKS = 200_000


def _make_options(run: int) -> dict[str, int]:
    return {"run": run} if run > 1 else {}


def measure_cpu(kib: int) -> list[float]:
    """Return the directory's CPU ms for a new prompt, stored 8 chunks per step and in one call."""
    with start_engine_on_full_cache(8, kib << 10, 1_536 * kib << 10) as engine:
        return [
            median(engine.measure_request_us(engine.make_prompt(128), step) / 1e3 for _ in range(3))
            for step in (8, 128)
        ]


def measure_hits(trace: str, capacity: int, run: int) -> list[float]:
    """Return the usable hits in percent, and the records per 100 chunks of capacity."""
    chains = workloads.load_public_trace(Path(trace))
    cluster = EngineCluster({"n1": capacity}, checks=False)
    hits = sum(cluster.serve_request(chain, **_make_options(run)) for chain in chains)
    assert cluster.failed_stores == 0
    return [100 * hits / sum(map(len, chains)), 100 * len(cluster.state.groups) / capacity]


def _open_store(folder: str) -> LmdbStore:
    return LmdbStore(folder, RECORD_TYPES, owner="directory/0", check=False, versions=FORMAT)


def fill_store(trace: str, folder: str, run: int) -> list[float]:
    """Save the records of `CHUNKS` chunks of a trace, which repeats for further tenants."""
    cluster = EngineCluster({"n1": 2 * CHUNKS}, checks=False)
    stored = 0
    chains = workloads.load_public_trace(Path(trace))
    for tenant, chain in ((f"t{number}", chain) for number in count() for chain in chains):
        hashes = [f"{block:032}" for block in chain]
        stored += len(chain) - cluster.serve_request(hashes, tenant=tenant, **_make_options(run))
        if stored >= CHUNKS:
            break
    state = cluster.state
    records = [
        (effects.GROUPS, key, GroupRecord(group, state.copies[key]))
        for key, group in state.groups.items()
    ]
    with _open_store(folder) as store:
        store.fence(state.meta.term)
        store.commit([(effects.META, effects.META, state.meta)])
        for start in range(0, len(records), 4_096):
            store.commit(records[start : start + 4_096])
    return [len(records)]


def measure_restart(folder: str) -> list[float]:
    """Return a restarted directory's bytes per chunk, and the CPU seconds of the restart."""

    def restart() -> Directory:
        with _open_store(folder) as store:
            directory = Directory(DirectoryConfig(), Directory.load(store.load()))
            directory.start(0, store.term)
            return directory

    started = thread_time()
    first = restart()
    seconds = thread_time() - started
    tracemalloc.start()
    second = restart()
    assert len(first.state.groups) == len(second.state.groups) > 0
    return [tracemalloc.get_traced_memory()[0] / CHUNKS, seconds]


def measure_single_chunks() -> list[float]:
    """Return GB/s in `full_cache` at 2 MiB without runs: same host and TCP, 20% and 80% hits."""
    workload = Workload(2 * MIB, **({"run": 1} if "run" in fields_dict(Workload) else {}))
    rates = []
    for system in HOST, TCP:
        with start_engines(system, workload) as engines:
            rates += [engines.measure_mix(percent, 2.0).throughput for percent in (20, 80)]
    return rates


if __name__ == "__main__":
    gc.disable()
    print(json.dumps(globals()[sys.argv[1]](*json.loads(sys.argv[2]))))
