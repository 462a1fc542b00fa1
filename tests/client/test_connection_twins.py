"""The methods of `AsyncConnection` submit the same calls as those of `Connection`."""

import inspect

import pytest

from pinfold import AsyncConnection, CallFailed, Connection, Key, Layout, Tier, Worker
from pinfold.client import chains
from pinfold.client.advice import Costs
from pinfold.core.client.calls import GetGroup
from pinfold.core.errors import Refusal
from pinfold.core.ids import group_id
from pinfold.verify.simulator.calls.cluster import VirtualCluster
from pinfold.verify.simulator.config import Rng
from tests.support.awaiting import AsyncioType, BlockingType

BLOCKS = [b"block"] * 3
*CACHED, NEW, NEWER = KEYS = [Key("t", "m", "1", Layout(), name, len(BLOCKS)) for name in "abcde"]
TWINS = [
    name
    for name, method in inspect.getmembers(AsyncConnection, inspect.isfunction)
    if not name.startswith("_")
    and name != "close"  # which submits no call
    and inspect.unwrap(method) is not inspect.unwrap(getattr(Connection, name))
]


def make_arguments(method):
    """Return a value for each parameter that differs from its default."""
    return {
        "op": GetGroup(group_id(CACHED[0])),
        "key": NEW,
        "group": CACHED[0],
        "groups": [(NEW, BLOCKS), (NEWER, BLOCKS)] if method == "put_many" else KEYS,
        "chain": KEYS,
        "blocks": BLOCKS,
        "sizes": len(BLOCKS[0]),
        "buffers": [bytearray(sum(map(len, BLOCKS))) for _ in KEYS],
        "node": "n2",
        "near": "n3",
        "tier": Tier.SSD,
        "request": "request",
        "new_request": False,
        "sequence": "sequence",
        "keep_pin": True,
        "block_ids": list(map(str, range(len(BLOCKS)))),
        "parent": CACHED[-1],
        "parents": [CACHED[-1], NEW],
        "priority": 3,
        "recompute_cost": 5,
        "ttl_ms": 70_000,
        "checksum": "crc32",
        "copies": 2,
        "run": 4,
        "move": True,
        "workers": [Worker(node, node, token_ms=1) for node in ("n1", "n2", "n3")],
        "policy": "round_robin",
        "costs": Costs(compute=77),
        "number": 2,
        "decode_tokens": 9,
        "current": "n2",
        "timeout_ms": 700,
    }


def finish_call(method, result):
    if method == "view":
        with result as got:
            return got
    if method == "begin":
        with result as writer:
            for index, block in enumerate(BLOCKS):
                writer.write(index, block)
            return writer.seal()
    return result


def record_call(connection_type, method, parameters, silent):
    """Return a call's operations with their timeouts, its result, its buffers and its duration."""
    cluster = VirtualCluster(Rng(1))
    stored = cluster.connect("b").store_chain(CACHED, [BLOCKS] * len(CACHED), node="n1")
    assert all(done.created for done in stored)
    cache = connection_type.connect_virtual(cluster, "a")
    for server in cluster.members:
        if server.startswith(silent):
            cluster.wire.partition_peers(cache.config.client, server)
    submitted = []
    submit_all = cache._loop.submit_all

    def record_and_submit(ops, timeout_ms=0, **options):
        submitted.extend((op, timeout_ms) for op, _ in ops)
        return submit_all(ops, timeout_ms, **options)

    cache._loop.submit_all = record_and_submit
    arguments = make_arguments(method)
    started = cluster.now
    try:
        result = getattr(cache, method)(**{name: arguments[name] for name in parameters})
        result = finish_call(method, result)
    except CallFailed as failure:
        result = failure
    results = result if isinstance(result, list) else [result]
    results = [each.refusal if isinstance(each, CallFailed) else each for each in results]
    assert submitted
    assert silent or not isinstance(results[0], Refusal)
    return submitted, results, arguments["buffers"], cluster.now - started


@pytest.mark.parametrize("silent", [(), ("node",), ("directory",)], ids=str)
@pytest.mark.parametrize("has_options", [False, True])
@pytest.mark.parametrize("method", TWINS)
def test_twins_make_the_same_calls(monkeypatch, method, has_options, silent):
    if (method, silent) == ("begin", ("node",)):
        # On virtual time, a blocking writer has only one block in flight.
        monkeypatch.setattr("pinfold.client.aio.WRITE_WINDOW", 0)
        monkeypatch.setattr("pinfold.client.writer.WRITE_WINDOW", 0)
    monkeypatch.setattr(chains, "LOOKUP_MAX", 2)
    _self, *parameters = inspect.signature(getattr(Connection, method)).parameters.values()
    names = [each.name for each in parameters if has_options or each.default is each.empty]
    blocking = record_call(BlockingType, method, names, silent)
    assert record_call(AsyncioType, method, names, silent) == blocking


def test_view_reports_an_eviction(connection_type):
    def evict_in_view(cache):
        with cache.view(NEW) as got:
            assert list(map(bytes, got.data)) == BLOCKS
            cache.evict_cache(NEW)
            cache.await_gone(NEW)

    with connection_type.open_local_cache("8MiB") as cache:
        cache.put_cache(NEW, BLOCKS)
        with pytest.raises(CallFailed, match="while the view was open"):
            evict_in_view(cache)
