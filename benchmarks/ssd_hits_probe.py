"""One side of `ssd_hits`: a reader with vLLM's batches, and a site of the same checkout."""

from __future__ import annotations

import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pinfold
from benchmarks.clusters import CELL, TENANT, run_site
from benchmarks.engine_load import MIB, read_cpu_us, read_proc_field
from benchmarks.engine_probes import answer_requests
from pinfold.client import promotion_wait
from pinfold.client.promotion_wait import READ_BYTES_MIN
from pinfold.core.runs import RECOMMENDED_RUN

CHUNK_BYTES = 10 * MIB
CHUNKS = 3 * RECOMMENDED_RUN
BATCH_CHUNKS = 3
THREADS = 4
STORE_TIMEOUT_MS = 60_000
IDLE_S = 0.25
IDLE_CPU_US = 10_000


def wait_until_idle(pid: int) -> None:
    used_us = IDLE_CPU_US
    while used_us >= IDLE_CPU_US:
        before_us = read_cpu_us(pid)
        time.sleep(IDLE_S)
        used_us = read_cpu_us(pid) - before_us


def store_prompt(cache: pinfold.Connection, block: bytes, tier: pinfold.Tier) -> list[pinfold.Key]:
    prefixes = [os.urandom(8).hex() for _ in range(CHUNKS)]
    chain = [pinfold.Key(TENANT, "m", "r", pinfold.Layout(), prefix, 1) for prefix in prefixes]
    cache.store_chain(
        chain,
        [[block]] * CHUNKS,
        run=RECOMMENDED_RUN,
        tier=tier,
        timeout_ms=STORE_TIMEOUT_MS,
    )
    return chain


def fill_node(cache: pinfold.Connection, node: int) -> None:
    """Store prompts until both tiers are full, and memory has only copies without a file."""

    def count_evictions() -> int:
        return dict(cache.status().counters).get("evictions", 0)

    block = os.urandom(CHUNK_BYTES)
    before = count_evictions()
    while count_evictions() == before:
        store_prompt(cache, block, pinfold.Tier.DRAM)
    wait_until_idle(node)


def measure_hit(
    cache: pinfold.Connection, node: int, rows: list[bytearray], is_full: bool, may_wait: bool
) -> dict[str, float]:
    """Store a new prompt on SSD, and measure its lookup and load."""
    vars(promotion_wait)["READ_BYTES_MIN"] = READ_BYTES_MIN if may_wait else sys.maxsize
    block = os.urandom(CHUNK_BYTES)
    if is_full:
        fill_node(cache, node)
    chain = store_prompt(cache, block, pinfold.Tier.SSD)
    wait_until_idle(node)
    assert {route.tier for route in cache.locate(chain, touch=False).routes} == {pinfold.Tier.SSD}

    def load_batch(first: int) -> int:
        batch = slice(first, first + BATCH_CHUNKS)
        return len(cache.load_prefix(chain[batch], rows[batch]))

    pids = os.getpid(), node
    disk_before = read_proc_field(node, "io", "read_bytes")
    before_us = sum(map(read_cpu_us, pids))
    started_s = time.perf_counter()
    assert cache.find_prefix(chain) == CHUNKS
    with ThreadPoolExecutor(THREADS) as pool:
        assert sum(pool.map(load_batch, range(0, CHUNKS, BATCH_CHUNKS))) == CHUNKS
    elapsed_s = time.perf_counter() - started_s
    wait_until_idle(node)  # a promotion may outlast the load
    cpu_s = (sum(map(read_cpu_us, pids)) - before_us) / 1e6
    disk_bytes = read_proc_field(node, "io", "read_bytes") - disk_before

    assert all(row == block for row in rows)
    for key in chain[::RECOMMENDED_RUN]:
        cache.evict_cache(key)
    wait_until_idle(node)
    size_bytes = CHUNKS * CHUNK_BYTES
    return {
        "gb_per_s": size_bytes / elapsed_s / 1e9,
        "cpu_s_per_gb": cpu_s / size_bytes * 1e9,
        "disk_reads": disk_bytes / size_bytes,
    }


def main() -> None:
    rows = [bytearray(b"x" * CHUNK_BYTES) for _ in range(CHUNKS)]
    # A smaller node would divide the runs.
    with (
        run_site("--dram=5200MiB", "--ssd=4GiB") as site,
        pinfold.connect(site.endpoint, key=site.key, home=CELL) as cache,
    ):
        wait_until_idle(site.pids["node"])
        answer_requests(partial(measure_hit, cache, site.pids["node"], rows))


if __name__ == "__main__":
    main()
