"""Measures from outside what a node reads for a hit on a run, in any tier or store."""

import random
from pathlib import Path

from pinfold import Tier
from tests.support.prompts import make_chain
from tests.support.waiting import wait_until

RUN = 32
CHUNK_BYTES = 256 << 10
HEADER_BYTES = 8_192
VALUES = {"node.dram": "160MiB", "directory.grace": "50ms", "directory.node_lease": "60s"}


def make_blocks(key):
    """Return blocks that compress to about nine tenths."""
    rng = random.Random(key.prefix)
    return [rng.randbytes(120_000).ljust(CHUNK_BYTES // 2) for _ in range(2)]


def store_run(cache, location):
    """Store a new run on "ssd" or in the shared store `location`, and return its keys."""
    keys = make_chain(RUN)
    tier = Tier.SSD if location == "ssd" else Tier.DRAM
    cache.store_chain(keys, list(map(make_blocks, keys)), run=RUN, tier=tier)
    assert len(cache.describe(keys[0]).spec.members) == RUN
    if location != "ssd":
        cache.await_settled(keys[0], cache.move_cache(keys[0], location).move)
        wait_until(lambda: len(cache.describe(keys[0]).copies) == 1, "only the object is left")
    return keys


def load(cache, keys):
    """Load chunks, check their bytes, and return the tiers that they came from."""
    loaded = cache.load_prefix(keys)
    assert [list(map(bytes, got.data)) for got in loaded] == list(map(make_blocks, keys))
    return {got.tier for got in loaded}


def count_file_bytes(process):
    """Return the bytes that a process has read from files, according to the kernel."""
    return int(Path(f"/proc/{process.pid}/io").read_text().split()[1])


def check_hits_cost_their_bytes(cache, location, count_bytes):
    """Check short, whole and repeated hits. `count_bytes` may include 8 KiB of other traffic."""

    def is_idle():
        is_settled = not dict(cache.status().counters)["process.unsettled"]
        return is_settled and not cache.stat(cache.status().nodes[0].address).guards

    def measure(hit, prompt, is_done=lambda: True):
        before = count_bytes()
        assert cache.find_prefix(prompt) == len(hit)
        load(cache, hit)
        wait_until(lambda: is_done() and is_idle(), "the background work ends")
        return (count_bytes() - before - HEADER_BYTES - 8_192) / (len(hit) * CHUNK_BYTES)

    def is_in_memory(key):
        return cache.locate([key], touch=False).routes[0].tier is Tier.DRAM

    load(cache, store_run(cache, location)[:1])  # the node imports its decompressor
    keys = store_run(cache, location)
    assert 0.8 < measure(keys[:2], keys[:2]) <= 1
    assert 0.8 < measure(keys[15:17], keys[15:17]) <= 1
    # The client also copies the head of a run from which a prompt branches off.
    assert 0.8 < measure(keys[:2], make_chain(2, keys[:2]), lambda: is_in_memory(keys[0])) <= 2
    assert not is_in_memory(keys[15])
    for _ in range(RUN // 2):
        load(cache, keys[15:17])
    wait_until(lambda: is_in_memory(keys[15]), "the hot run is in memory")
    whole = store_run(cache, location)
    assert 0.8 < measure(whole, whole, lambda: is_in_memory(whole[0])) <= 2
