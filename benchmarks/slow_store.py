"""A slow or hung bucket: SeaweedFS behind the chaos kit's relay, with three full nodes.

To run some measurements alone:

    python -m benchmarks.slow_store loads small_loads burst spills hang hits
"""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager, suppress
from functools import cache, partial
from importlib import import_module
from itertools import count
from pathlib import Path
from random import Random
from statistics import median, quantiles
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import pinfold
from benchmarks import show
from benchmarks.engine_load import KIB, MIB, get_process_context
from benchmarks.measure import RunSize, SectionResult, Table, log_progress, report_problems
from pinfold.core.runs import RECOMMENDED_RUN
from pinfold.testing import ChaosCluster, ClusterOptions

READERS = 8
CHUNK_BYTES = 2 * MIB
NODE_CHUNKS = 128
STORE = "cold"
REQUEST_MS = 30
STORE_CHUNKS_PER_S = 12
HANG_S = 36
BURST_CHUNK_BYTES = 128 * KIB
BURST_BYTES_PER_S = 9_400_000
"""Three 16,384-token prompts of an 8B model and a store of 1.2 GB/s, both divided by 128."""
DELAYED_RATIO_MIN = 0.35
WASTED_SHARE_MAX = 0.1
USED_SHARE_MIN = 0.5
DELAY_MS_MAX = 100
HITS_RATIO_MIN = 0.9
Chain = list[pinfold.Key]
NAMES = count()


class Row(NamedTuple):
    name: str
    result: str
    bound: str = ""
    is_within_bound: bool = True


def make_chain(chunks: int) -> Chain:
    salt = str(next(NAMES))
    return pinfold.chain_keys(
        range(chunks), ("model", "1"), pinfold.Layout(), 1, chunk_tokens=1, salt=salt
    )


@cache
def connect(endpoint: str) -> pinfold.Connection:
    return pinfold.connect(endpoint)


@cache
def make_chunk(size: int) -> list[bytes]:
    return [Random(size).randbytes(size)]


def store_chain(engine: pinfold.Connection, chain: Chain, start: int = 0, size: int = 0) -> int:
    """Store the chunks from `start` on, and return how many puts failed."""
    chunks = [make_chunk(size or CHUNK_BYTES)] * (len(chain) - start)
    results = engine.store_chain(chain, chunks, start=start, run=RECOMMENDED_RUN)
    failures = [result for result in results if isinstance(result, pinfold.CallFailed)]
    if failures:
        log_progress(f"  a put failed: {failures[0]}")
    return len(failures)


def load_chain(endpoint: str, chain: Chain, timeout_ms: int = 0) -> int:
    engine = connect(endpoint)
    found = chain[: engine.find_prefix(chain)]
    loaded = engine.load_prefix(found, timeout_ms=timeout_ms)
    assert all(got.data[0] == make_chunk(len(got.data[0]))[0] for got in loaded[-1:])
    return len(loaded)


def serve_request(endpoint: str, chain: Chain) -> int:
    hits = load_chain(endpoint, chain)
    store_chain(connect(endpoint), chain, hits)
    return hits


def time_requests(endpoint: str, seconds: float, chain: Chain) -> list[tuple[float, float, int]]:
    """Return the start, duration and hits of each request."""
    end = time.monotonic() + seconds
    requests = []
    while (began := time.monotonic()) < end:
        hits = load_chain(endpoint, chain)
        requests.append((began, time.monotonic() - began, hits))
        time.sleep(0.2)
    return requests


class Bench:
    """A cluster whose nodes reach the bucket through the relay, and its reader processes."""

    def __init__(self, cluster: ChaosCluster, pool: ProcessPoolExecutor) -> None:
        self.cluster = cluster
        self.pool = pool
        self.endpoint = cluster.endpoint
        self.engine = cluster.connect()
        self.writer = partial(pool.submit, put_at_rate, self.endpoint)

    def read_counter(self, name: str) -> int:
        return dict(self.engine.status().counters).get(name, 0)

    def fill_nodes(self) -> None:
        """Put new prompts until the nodes start to spill or evict."""
        nodes = [line for line in self.engine.status().nodes if not line.store]
        free_bytes = sum(line.capacity * 9 // 10 - line.used for line in nodes) * 4 * KIB
        chains = [make_chain(8) for _ in range(free_bytes // (8 * CHUNK_BYTES) + 2)]
        self.writer(chains, 1e6).result()
        self.cluster.wait_until(lambda: not self.read_counter("process.unsettled"))

    def store_in_bucket(self, chains: Sequence[Chain], size: int = 0, start: int = 0) -> None:
        list(self.pool.map(partial(put_and_move, self.endpoint, size, start), chains))
        self.cluster.wait_until(lambda: not self.read_counter("process.unsettled"))

    def load_from_bucket(self, chains: Sequence[Chain], delay_ms: float) -> tuple[int, float]:
        """Return the chunks that the readers load from the bucket, and the seconds it takes."""
        for chain in chains:
            for route in self.engine.locate(chain, prefix=False, touch=False).routes:
                if route.address:
                    self.engine.drop_replica(route.group, route.copy)
        self.cluster.wait_until(lambda: not self.read_counter("process.unsettled"))
        self.fill_nodes()
        with self.cluster.latency("nodes", "s3", ms=delay_ms / 2 or 1e-6):
            began = time.monotonic()
            loaded = sum(
                self.pool.map(partial(load_chain, self.endpoint, timeout_ms=60_000), chains)
            )
            return loaded, time.monotonic() - began


def put_and_move(endpoint: str, size: int, start: int, chain: Chain) -> None:
    """Store a chain, and move its chunks from `start` on to the bucket."""
    engine = connect(endpoint)
    step = 32 * MIB // (size or CHUNK_BYTES)
    for first in range(0, len(chain), step):
        assert not store_chain(engine, chain[: first + step], first, size)
        keys = chain[max(first, start) : first + step]
        # SeaweedFS delays or fails writes while it adds volumes.
        deadline = time.monotonic() + 60
        while keys := [
            key
            for key, route in zip(keys, engine.locate_chain(keys, new_request=False), strict=True)
            if route is None or route.address
        ]:
            assert time.monotonic() < deadline, "the bucket accepts no writes"
            with suppress(pinfold.CallFailed):
                for move in [engine.move_cache(key, STORE) for key in keys]:
                    engine.await_settled(move.group, move.move)
            time.sleep(0.01)


def put_at_rate(endpoint: str, chains: Sequence[Chain], chunks_per_s: float) -> tuple[int, float]:
    """Return the failed puts and the achieved chunks per second."""
    engine = connect(endpoint)
    began = time.monotonic()
    failed = 0
    done = 0
    for chain in chains:
        engine.find_prefix(chain)
        failed += store_chain(engine, chain)
        done += len(chain)
        time.sleep(max(0, began + done / chunks_per_s - time.monotonic()))
    return failed, done / (time.monotonic() - began)


@contextmanager
def start_bench(port: int, *, bucket: bool = True) -> Iterator[Bench]:
    values = {"node.dram": f"{NODE_CHUNKS * CHUNK_BYTES // MIB}MiB", "node.ssd": "0"}
    if bucket:
        values[f"stores.{STORE}.path"] = f"s3://cache/run{next(NAMES)}"
        values[f"stores.{STORE}.capacity"] = "100GiB"
    cluster = ChaosCluster(ClusterOptions(stores=(), values=values))
    os.environ["AWS_ENDPOINT_URL"] = f"http://{cluster.address('s3', source='nodes', port=port)}"
    # Network faults reach only the processes that start after their cluster.
    with cluster, ProcessPoolExecutor(READERS + 1, get_process_context()) as pool:
        try:
            yield Bench(cluster, pool)
        finally:
            cluster.heal()


Start = Callable[..., Any]


def measure_loads(start: Start) -> Iterator[Row]:
    chains = [make_chain(128) for _ in range(READERS // 2)]
    with start() as bench:
        bench.store_in_bucket(chains)
        loaded, slow_s = bench.load_from_bucket(chains * 2, REQUEST_MS)
        control, fast_s = bench.load_from_bucket(chains * 2, 0)
    yield Row(
        "Chunks loaded at 30 ms per request: 128 of 2 MiB",
        f"{loaded / 128 / READERS:.1%}",
        "100%",
        loaded == 128 * READERS,
    )
    slow, fast = loaded / 2 / slow_s / 3, control / 2 / fast_s / 3  # two readers per prompt
    yield Row(
        "Chunks per second and node at 30 ms, relative to no delay",
        f"{slow / fast:.2f} ({slow:.0f} / {fast:.0f})",
        f"at least {DELAYED_RATIO_MIN}",
        slow / fast >= DELAYED_RATIO_MIN,
    )


def measure_small_loads(start: Start) -> Iterator[Row]:
    chains = [make_chain(1_024) for _ in range(READERS // 4)]
    with start() as bench:
        bench.store_in_bucket(chains, 256 * KIB)
        loaded, _ = bench.load_from_bucket(chains * 4, REQUEST_MS)
    share = loaded / 1_024 / READERS
    yield Row(
        "Chunks loaded at 30 ms per request: 1,024 of 256 KiB", f"{share:.1%}", "100%", share == 1
    )


def load_like_a_worker(endpoint: str, chain: Chain) -> bool:
    """Return whether a prompt loads in batches that each have a vLLM worker's timeout."""
    engine = connect(endpoint)
    engine.find_prefix(chain)
    batches = [chain[first : first + 16] for first in range(0, len(chain), 16)]
    return all(len(engine.load_prefix(keys, timeout_ms=2_000)) == len(keys) for keys in batches)


def measure_burst(start: Start) -> Iterator[Row]:
    loaded = {}
    for length in (1, RECOMMENDED_RUN):
        chains = [make_chain(128) for _ in range(3)]
        with start() as bench:
            for chain in chains:
                chunks = [make_chunk(BURST_CHUNK_BYTES)] * len(chain)
                bench.engine.store_chain(chain, chunks, run=length)
            bench.store_in_bucket(chains, BURST_CHUNK_BYTES)
            bench.cluster.limit_bandwidth("nodes", "s3", bytes_per_s=BURST_BYTES_PER_S)
            loaded[length] = sum(
                bench.pool.map(partial(load_like_a_worker, bench.endpoint), chains)
            )
    yield Row(
        "Concurrent prompts that load from a slow store, without / with runs",
        f"{loaded[1]} / {loaded[RECOMMENDED_RUN]}",
        "at least 1, and no fewer with runs",
        loaded[RECOMMENDED_RUN] >= loaded[1] > 0,
    )


def measure_spills(start: Start, seconds: int = 20) -> Iterator[Row]:
    rate = 4 * STORE_CHUNKS_PER_S
    filler = [make_chain(16) for _ in range(3 * NODE_CHUNKS // 16)]
    chains = [make_chain(16) for _ in range(seconds * rate // 16)]

    def count_stored(prefix: bool) -> int:
        located = [
            bench.engine.locate(keys, prefix=prefix, touch=False) for keys in filler + chains
        ]
        return sum(route.node == STORE for each in located for route in each.routes)

    with start() as bench:
        bench.cluster.limit_bandwidth("nodes", "s3", bytes_per_s=STORE_CHUNKS_PER_S * CHUNK_BYTES)
        bench.writer(filler, 1e6).result()
        before = bench.read_counter("moves_committed")
        began = time.monotonic()
        _, achieved = bench.writer(chains, rate).result()
        spilled = bench.read_counter("moves_committed") - before
        used = spilled / (time.monotonic() - began) / STORE_CHUNKS_PER_S
        bench.cluster.wait_until(lambda: not bench.read_counter("process.unsettled"), 60_000)
        stored = count_stored(False)
        usable = count_stored(True)
        kept = stored / bench.read_counter("moves_committed")
    name = f"Unreachable share of a store {achieved / STORE_CHUNKS_PER_S:.1f} times too slow"
    wasted = 1 - usable / stored
    yield Row(name, f"{wasted:.1%}", f"at most {WASTED_SHARE_MAX:.0%}", wasted <= WASTED_SHARE_MAX)
    name = "Share of its bandwidth that spills use"
    yield Row(name, f"{used:.0%}", f"at least {USED_SHARE_MIN:.0%}", used >= USED_SHARE_MIN)
    yield Row("Share of the spilled chunks that are kept", f"{kept:.0%}")


def measure_hang(start: Start) -> Iterator[Row]:
    """Each prompt has four chunks on a node, then four in the bucket. A writer runs throughout."""
    chains = [make_chain(8) for _ in range(READERS)]
    rate = 24

    def run_load(seconds: int, prompts: list[Chain]) -> tuple[list[Any], int, int]:
        puts = [make_chain(8) for _ in range(seconds * rate // 8)]
        writer = bench.writer(puts, rate)
        runs = bench.pool.map(partial(time_requests, bench.endpoint, seconds), prompts)
        return [each for run in runs for each in run], writer.result()[0], 8 * len(puts)

    with start() as bench:
        bench.fill_nodes()
        bench.store_in_bucket(chains, start=4)
        control, _, _ = run_load(5, [chain[:4] for chain in chains])
        with bench.cluster.partition("nodes", "s3"):
            requests, failed, puts = run_load(HANG_S, chains)
        since = (
            min(requests)[0]
            + 2 * bench.cluster.config.settings.directory_config().node_lease_ms / 1e3
        )
    late = [each for each in requests if each[0] >= since]
    assert median(hits for _, _, hits in late) == 4
    hung, healthy = (quantiles([each[1] for each in run], n=100) for run in (late, control))
    median_ms, p99_ms = (1e3 * (hung[at] - healthy[at]) for at in (49, 98))
    yield Row(
        "Delay that a hung bucket adds after two leases, median / p99",
        f"{median_ms:.0f} ms / {p99_ms:.0f} ms",
        f"a median of at most {DELAY_MS_MAX} ms",
        median_ms <= DELAY_MS_MAX,
    )
    yield Row(f"Puts that fail in a hang of {HANG_S} s", f"{failed} of {puts}", "0", not failed)


def measure_hits(start: Start) -> Iterator[Row]:
    prompts = [make_chain(8) for _ in range(120)]
    requests = Random(1).choices(prompts, [1 / rank**0.7 for rank in range(1, 121)], k=320)
    rates = []
    for bucket in (True, False):
        with start(bucket=bucket) as bench:
            bench.cluster.limit_bandwidth(
                "nodes", "s3", bytes_per_s=STORE_CHUNKS_PER_S * CHUNK_BYTES
            )
            bench.fill_nodes()
            hits = sum(bench.pool.map(partial(serve_request, bench.endpoint), requests))
            rates.append(hits / 8 / len(requests))
    yield Row(
        "Usable hit rate with a slow store, relative to none",
        f"{rates[0] / rates[1]:.2f} ({rates[0]:.0%} / {rates[1]:.0%})",
        f"at least {HITS_RATIO_MIN}",
        rates[0] / rates[1] >= HITS_RATIO_MIN,
    )


MEASUREMENTS: dict[str, Callable[[Start], Iterator[Row]]] = {
    "loads": measure_loads,
    "small_loads": measure_small_loads,
    "burst": measure_burst,
    "spills": measure_spills,
    "hang": measure_hang,
    "hits": measure_hits,
}


def run(_size: RunSize | None, names: Sequence[str] = tuple(MEASUREMENTS)) -> SectionResult:
    result = SectionResult(
        f"SeaweedFS behind a relay, three full nodes of {NODE_CHUNKS * CHUNK_BYTES // MIB} MiB, "
        f"{READERS} readers, chunks of 2 MiB. The slow store moves {2 * STORE_CHUNKS_PER_S} MiB/s."
    )
    if shutil.which("weed") is None:
        result.missing.append("SeaweedFS is missing: install it, with `weed` on PATH")
        return result
    rows: list[Row] = []
    with (
        TemporaryDirectory() as folder,
        import_module("tests.support.seaweed").run_seaweed(Path(folder)),
    ):
        start = partial(start_bench, int(os.environ["AWS_ENDPOINT_URL"].rpartition(":")[2]))
        for name in names:
            began = time.monotonic()
            rows += (measured := list(MEASUREMENTS[name](start)))
            log_progress(
                f"  {name}: {[row.result for row in measured]}, {time.monotonic() - began:.0f} s"
            )
    cells = [(row.name, row.result, row.bound) for row in rows]
    result.tables.append(Table("Slow storage", ("Measurement", "Result", "Bound"), cells))
    result.failures = [
        f"{row.name}: {row.result} instead of {row.bound}"
        for row in rows
        if not row.is_within_bound
    ]
    return result


def main() -> int:
    parser = argparse.ArgumentParser("benchmarks.slow_store", description=__doc__)
    parser.add_argument("names", nargs="+", choices=MEASUREMENTS)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stop the servers first
    result = run(None, parser.parse_args().names)
    print(*show.format_markdown("slow_store", result), sep="\n")
    return report_problems([result])


if __name__ == "__main__":
    raise SystemExit(main())
