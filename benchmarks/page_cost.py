"""The CPU time per page of an embedded cache (docs/embedding.md), without a network or a disk."""

from __future__ import annotations

import time
import zlib
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from itertools import pairwise
from statistics import median

from benchmarks.bounds import HOST_MARGIN
from benchmarks.measure import FULL, RunSize, SectionResult, Table, format_figure
from pinfold import Connection, LocalCache, embed
from pinfold.backends.checksums import find_fastest_crc32

MIB = 1 << 20
PAGES_BY_MIB = {2: 16, 32: 4}
"""The pages of a prompt, by their size. For an 8B model, they have 16 and 256 tokens."""
POOL_BYTES = 256 * MIB
WARMUP_ROUNDS = 3
TIMEOUT_MS = 60_000
BOUNDED_MIB = 2
RATIO_MAX = 2.5 * HOST_MARGIN

STORE = "Store a prompt: `store_chain(run=32)`"
LOAD = "Find a prefix, and load it into buffers"
VIEW = "Pin, view and release a prefix"
FILL = "`reserve`, copy into the pool, and `seal`"
LOCAL = "Store and load in a `LocalCache`"
RATIO = "Store and load, as a multiple of `LocalCache`"

Pages = list[list[bytearray]]
Chain = list[embed.Key]
Client = embed.BlockingClientEndpoint


@contextmanager
def start_endpoints() -> Iterator[tuple[Client, embed.NodeEndpoint]]:
    node = embed.NodeEndpoint("w1", bytearray(POOL_BYTES))
    cache = Client()
    peers = {each.address: each for each in (embed.DirectoryEndpoint(), node, cache)}
    with ExitStack() as stack:
        for each in peers.values():
            thread = embed.ServingThread(each, lambda address, data: peers[address].receive(data))
            stack.callback(thread.stop)
        stack.enter_context(cache)
        cache.wait_for_nodes("w1")
        yield cache, node


def view_prompt(cache: Client, node: embed.NodeEndpoint, chain: Chain) -> None:
    node.view(cache.pin_prefix(chain, request="r")).release()
    cache.release_request("r")


def fill_prompt(cache: Client, node: embed.NodeEndpoint, chain: Chain, pages: Pages) -> None:
    for (parent, key), (block,) in zip(pairwise([None, *chain]), pages, strict=True):
        with cache.reserve(node, key, len(block), parent=parent) as group:
            group.blocks[0][:] = block
            group.seal()


def measure_page_ms(chain: Chain, operation: Callable[[], object]) -> float:
    started_s = time.process_time()
    operation()
    return (time.process_time() - started_s) / len(chain) * 1_000


def measure_store_and_load(cache: Connection, chain: Chain, pages: Pages) -> dict[str, float]:
    buffers = [[bytearray(len(block))] for (block,) in pages]

    def store() -> None:
        cache.store_chain(chain, pages, run=32, timeout_ms=TIMEOUT_MS)

    def load() -> None:
        cache.load_prefix(chain[: cache.find_prefix(chain)], buffers, timeout_ms=TIMEOUT_MS)

    costs = {STORE: measure_page_ms(chain, store), LOAD: measure_page_ms(chain, load)}
    assert buffers == pages
    return costs


def measure_round(
    cache: Client, node: embed.NodeEndpoint, local: LocalCache, pages: Pages
) -> dict[str, float]:
    chain = embed.chain_keys(range(len(pages)), ("model", "r1"), embed.Layout(), 1, chunk_tokens=1)
    tenant = chain[0].tenant
    costs = measure_store_and_load(cache, chain, pages)
    costs[VIEW] = measure_page_ms(chain, lambda: view_prompt(cache, node, chain))
    cache.purge(tenant)
    costs[FILL] = measure_page_ms(chain, lambda: fill_prompt(cache, node, chain, pages))
    cache.purge(tenant)
    costs[LOCAL] = sum(measure_store_and_load(local, chain, pages).values())
    local.purge(tenant)
    costs[RATIO] = (costs[STORE] + costs[LOAD]) / costs[LOCAL]
    return costs


def measure_medians(page_mib: int, rounds: int) -> dict[str, float]:
    count = PAGES_BY_MIB[page_mib]
    pages = [[bytearray([number + 1]) * (page_mib * MIB)] for number in range(count)]
    with start_endpoints() as (cache, node), LocalCache(dram=POOL_BYTES) as local:
        for _ in range(WARMUP_ROUNDS):
            measure_round(cache, node, local, pages)
        results = [measure_round(cache, node, local, pages) for _ in range(rounds)]
    return {name: median(each[name] for each in results) for name in results[0]}


def run(size: RunSize) -> SectionResult:
    rounds = 7 if size is FULL else 3
    medians = {page_mib: measure_medians(page_mib, rounds) for page_mib in PAGES_BY_MIB}
    head = ("Operation", *[f"{count} pages of {mib} MiB" for mib, count in PAGES_BY_MIB.items()])
    rows = [
        (name, *[format_figure(costs[name]) for costs in medians.values()])
        for name in medians[BOUNDED_MIB]
    ]
    library = "zlib" if find_fastest_crc32() is zlib.crc32 else "zlib-ng"
    result = SectionResult(
        f"One block per page, without a metadata store or a network, with the CRC-32 of {library}; "
        f"medians of {rounds} rounds.",
        tables=[Table("CPU time of all endpoints, in ms per page", head, rows)],
    )
    ratio = medians[BOUNDED_MIB][RATIO]
    if ratio > RATIO_MAX:
        result.failures.append(
            f"an embedded store and load of {BOUNDED_MIB} MiB pages take {ratio:.1f} times the CPU "
            f"of a LocalCache, and the limit is {RATIO_MAX:g}"
        )
    return result
