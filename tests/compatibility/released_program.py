"""A user's program that runs on each release: `python -P released_program.py TARGET STEP...`.

TARGET is an endpoint, a site's cell list, a `LocalCache` folder, or an embedding host's store.
"""

import asyncio
import json
import sys
import time
from importlib.util import find_spec
from pathlib import Path
from random import Random

import pinfold
from pinfold.core.ids import Key, Layout, Tier

GROUPS = [
    (
        Key(f"tenant-{number % 2}", "model", "r1", Layout(), str(number), 2),
        [Random(f"{number}.{block}").randbytes(3_000 << number % 8) for block in range(2)],
    )
    for number in range(24)
]
NODES = "n1", "n2"


def make_chain(node):
    tokens = Random(node).choices(range(1_000), k=40 * 16)
    keys = pinfold.chain_keys(tokens, ("model", "r1"), Layout(), 1, chunk_tokens=16)
    return keys, [[Random(f"{node}.{at}").randbytes(256 << 10)] for at in range(len(keys))]


def put(cache):
    for number, (key, blocks) in enumerate(GROUPS):
        cache.put_cache(key, blocks, tier=Tier.DRAM if number % 3 else Tier.SSD)


def put_two_copies(cache):
    deadline = time.monotonic() + 60
    for key, blocks in GROUPS:
        while not try_put_two_copies(cache, key, blocks):
            assert time.monotonic() < deadline, "a node takes no copies"
            time.sleep(0.05)


def try_put_two_copies(cache, key, blocks):
    """On a busy host, a node can count as slow for a while, and then takes no copies."""
    try:
        cache.put_cache(key, blocks, copies=2)
    except pinfold.CallFailed as failure:
        if failure.refusal.reason != "NodeNotReady":
            raise
        return False
    return True


def spill(cache):
    for key, _ in GROUPS[1::3]:
        cache.await_settled(key, cache.move_cache(key, "shared").move)


def get(cache):
    for key, blocks in GROUPS:
        assert list(map(bytes, cache.get_cache(key).data)) == blocks, key
        cache.unpin_cache(cache.pin_cache(key).hold)


def find_two_copies(cache):
    assert {len(cache.describe(key).copies) for key, _ in GROUPS} == {2}


def store_chains(cache):
    """Store single chunks on the first node and, from 0.5 on, runs on the second."""
    runs = {"run": 32} if find_spec("pinfold.core.runs") else {}
    for node, options in zip(NODES, ({}, runs), strict=True):
        results = cache.store_chain(*make_chain(node), node=node, **options)
        assert not any(isinstance(each, Exception) for each in results), results


def move_heads(cache):
    for source, target in NODES, NODES[::-1]:
        head = make_chain(source)[0][0]
        cache.await_settled(head, cache.move_cache(head, target).move)
        assert cache.locate([head]).routes[0].node == target


def load_chains(cache):
    for keys, chunks in map(make_chain, NODES):
        assert cache.find_prefix(keys) == len(keys)
        assert [list(map(bytes, got.data)) for got in cache.load_prefix(keys)] == chunks


def await_nodes(cache):
    deadline = time.monotonic() + 60
    while sum(node.ready and node.node.endswith(NODES) for node in cache.status().nodes) < 2:
        assert time.monotonic() < deadline, "the nodes are not ready"
        time.sleep(0.05)


class HostStore:
    def __init__(self, file):
        self.file = file
        self.rows = json.loads(file.read_text())

    def items(self):
        return [(bytes.fromhex(key), bytes.fromhex(value)) for key, value in self.rows.items()]

    def write(self, changes):
        rows = self.rows | {key.hex(): value and value.hex() for key, value in changes.items()}
        self.rows = {key: value for key, value in rows.items() if value is not None}
        self.file.write_text(json.dumps(self.rows))


async def embed(file):
    """Store and pin the groups on a new pool, and print the number of sessions."""
    from pinfold.embed import ClientEndpoint, DirectoryEndpoint, NodeEndpoint, serve

    cache = ClientEndpoint()
    node = NodeEndpoint("n1", bytearray(64 << 20))
    peers = {peer.address: peer for peer in (cache, node, DirectoryEndpoint(HostStore(file)))}

    def send(address, data):
        if address in peers:
            peers[address].receive(data)

    tasks = [asyncio.create_task(serve(peer, send)) for peer in peers.values()]
    await cache.wait_for_nodes("n1")
    for key, blocks in GROUPS:
        await cache.put_cache(key, blocks)
        await cache.pin_cache(key)
        assert list(map(bytes, (await cache.get_cache(key)).data)) == blocks
    print((await cache.status()).sessions)
    assert not any(task.done() for task in tasks)


def open_cache(target):
    if target.startswith("@"):
        return pinfold.connect(target, key=Path(target[1:]).with_name("admin.key"))
    if "://" in target:
        return pinfold.connect(target)
    return pinfold.LocalCache(dram="64MiB", ssd="1GiB", path=target)


if __name__ == "__main__":
    target, *steps = sys.argv[1:]
    if steps == ["embed"]:
        asyncio.run(embed(Path(target)))
    else:
        with open_cache(target) as opened:
            for step in steps:
                globals()[step](opened)
