"""An application for `VirtualCluster` that uses every kind of call, fault and asyncio wait.

As a program, it prints the digest of the run for a seed.
"""

import asyncio
import hashlib
import logging
import random
import sys
from contextlib import suppress

from pinfold import CallFailed, ConnectionEnded
from pinfold.embed import DictStore, Key, Layout, chain_keys
from pinfold.testing import Faults, VirtualCluster

FAULTS = Faults(loss=0.03, duplicate=0.05, reorder=0.05, delay_ms=(0, 10))
NODES = "w1", "w2"


def make_key(name):
    return Key("t", "m", "1", Layout(), str(name), 1)


def make_block(name):
    return str(name).encode().ljust(4096, b".")


async def use_chain(cluster, cache, number):
    chain = chain_keys([number] * 4, ("m", "1"), Layout(), 1, chunk_tokens=1)
    blocks = [[make_block((number, index))] for index in range(4)]
    await cache.store_chain(chain, blocks, run=2, timeout_ms=800)
    await cache.bring_chain(chain, "w2", move=True, timeout_ms=800)
    loaded = await cache.load_prefix(chain, timeout_ms=800)
    assert [list(page.data) for page in loaded] == blocks[: len(loaded)]
    return len(loaded)


async def use_writer(cluster, cache, number):
    async with await cache.begin(make_key(number), 4096, timeout_ms=800) as writer:
        await writer.write(0, make_block(number))
        return number % 2 and (await writer.seal()).created


async def use_pool(cluster, cache, number):
    node = cluster.endpoint("w1")
    async with await cache.reserve(node, make_key(number), 4096, timeout_ms=800) as reserved:
        reserved.blocks[0][:] = make_block(number)
        await reserved.seal()
    pinned = await cache.pin_cache(make_key(number), timeout_ms=800)
    with cluster.endpoint("w1").view(pinned) as view:
        assert view.blocks[0] == make_block(number)
    return await cache.unpin_cache(pinned.hold, timeout_ms=800)


async def use_queries(cluster, cache, number):
    return await cache.status(timeout_ms=800), await cache.stat("w1", timeout_ms=800)


async def use_unordered_waits(cluster, cache, number):
    order = []

    async def put(index):
        try:
            await cache.put_cache(make_key(index), [make_block(index)], timeout_ms=800)
        finally:
            order.append(index)

    for each in asyncio.as_completed([put(index) for index in range(4)]):
        with suppress(CallFailed, ConnectionEnded):
            await each
    with suppress(TimeoutError, ExceptionGroup):
        async with asyncio.timeout(0.002), asyncio.TaskGroup() as tasks:
            for index in range(4, 8):
                tasks.create_task(put(index))
    return order


USES = use_chain, use_writer, use_pool, use_queries, use_unordered_waits


async def call(cluster, name, numbers, outcomes):
    for number in numbers:
        try:
            outcome = await USES[number % len(USES)](cluster, cluster.endpoint(name), number)
        except (CallFailed, ConnectionEnded) as error:
            outcome = error
        outcomes.append((cluster.now_ms, name, number, outcome))


async def inject_faults(cluster, rng):
    for _ in range(3):
        await asyncio.sleep(rng.random() / 4)
        with cluster.partition(rng.choice(["a", "directory", *NODES])):
            await asyncio.sleep(rng.random() / 4)
        cluster.fail_commit(applied=rng.random() < 0.5)
        await asyncio.sleep(rng.random() / 10)
        cluster.restart("directory")
        cluster.restart(rng.choice(["b", "w2"]))


async def main(cluster, seed):
    for name in NODES:
        cluster.add_node(name, bytearray(16 * 4096))
    cache = cluster.add_client("a")
    cluster.add_client("b")
    await cache.wait_for_nodes(*NODES)
    outcomes = []
    await asyncio.gather(
        call(cluster, "a", range(10, 16), outcomes),
        call(cluster, "b", range(12, 18), outcomes),
        inject_faults(cluster, random.Random(seed)),
    )
    cluster.heal()
    await cache.close()
    cache = cluster.restart("a")
    await cache.wait_for_nodes(*NODES)
    await cache.put_cache(make_key("last"), [b"kv"])
    assert (await cache.get_cache(make_key("last"))).data == (b"kv",)
    return outcomes


def record_run(seed, *, has_store=True):
    """Return the cluster's trace, followed by what the application itself has seen."""
    with VirtualCluster(seed, faults=FAULTS, store=DictStore() if has_store else None) as cluster:
        outcomes = cluster.run(main(cluster, seed))
    return [*cluster.trace, *map(repr, outcomes)]


def digest_run(seed):
    return hashlib.sha256("\n".join(record_run(seed)).encode()).hexdigest()


if __name__ == "__main__":
    logging.disable(logging.ERROR)
    print(digest_run(int(sys.argv[1])))
