"""A connection that spans several cells, tested with real processes."""

import asyncio
import json
import subprocess
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing, contextmanager
from itertools import count

import pytest

import pinfold
from pinfold.client.cells.routing import owner_of
from pinfold.core import commands as c
from pinfold.core.client.calls import Ask, Do
from pinfold.core.ids import group_id
from pinfold.engines.chunks import Chunks
from pinfold.processes.cells import LocalCells
from pinfold.processes.cluster import ClusterOptions
from pinfold.settings.cells import read_cells
from tests.support.processes import PINFOLD, in_process, small, until

NUMBERS = count()
OPTIONS = ClusterOptions(
    nodes=("n1",), values={"node.dram": "64MiB", "node.ssd": "0", "directory.node_lease": "15s"}
)


def keys(number, tenant="t", model="m", **more):
    return [
        pinfold.Key(tenant, model, "r", pinfold.Layout(), f"{next(NUMBERS):08}", 1, **more)
        for _ in range(number)
    ]


def put(cache, some):
    """Store each key with its prefix as content, and return the cells that took the keys."""
    return [
        done.copy.cell for done in cache.put_many([(key, [key.prefix.encode()]) for key in some])
    ]


def check(cache, some):
    assert [bytes(got.data[0]).decode() for got in cache.get_many(some)] == [
        key.prefix for key in some
    ]


def connect(endpoint, **options):
    return pinfold.connect(endpoint, **{"cell_wait_ms": 2_000, **options})


@pytest.fixture(scope="module")
def fleet():
    with LocalCells(2, OPTIONS) as cells:
        yield cells


@pytest.fixture
def one(fleet):
    with connect(fleet.endpoint, home="c1") as cache:
        yield cache


@pytest.fixture
def two(fleet):
    with connect(fleet.endpoint, home="c2") as cache:
        yield cache


@contextmanager
def down(cell, how="pause"):
    """Pause or kill a cell's processes for the duration of the block."""
    for name in ("directory", "n1"):
        getattr(cell, how)(name)
    try:
        yield
    finally:
        for name in ("directory", "n1"):
            (cell.resume if how == "pause" else cell.restart)(name)
        cell.wait_ready()


def test_a_chain_spans_cells_and_its_pins_are_released_in_each(one, two):
    chain = keys(6)
    assert put(two, chain[:2]) + put(one, [*chain[2:4], chain[5]]) == ["c2"] * 2 + ["c1"] * 3
    assert one.find_prefix(chain, request="r") == len(one.load_prefix(chain)) == 4
    assert one.release_request("r").released == 5
    pinned = one.pin_prefix(chain)
    assert (
        [hold.cell for hold in pinned.holds]
        == [route.cell for route in pinned.routes]
        == ["c2", "c2", "c1", "c1"]
    )
    assert bytes(one.read(pinned.routes[0]).data[0]).decode() == chain[0].prefix
    assert [one.unpin_cache(pinfold.HoldId(*hold)).group for hold in pinned.holds] == list(
        map(group_id, chain[:4])
    )
    assert one.describe(chain[5]).holds == ()
    assert [line.group for line in one.locate(chain).missing] == [group_id(chain[4])]


def test_calls_follow_a_group_to_its_cell(one, two):
    some = keys(6)
    put(two, some[:5])
    with two.begin(some[5], 1) as writer:
        writer.write(0, b"x")
        assert writer.seal().copy.cell == "c2"
    assert one.await_readable(some[5]).outcome == "readable"
    assert one.unref(one.ref(some[0]).hold).hold.cell == "c2"
    assert one.explain(c.Evict(group_id(some[1]))).refusal is None
    route = one.submit_get_into(some[2], buffer := bytearray(8)).result().route
    assert (buffer.decode(), one.stat(route.address).node) == (some[2].prefix, "c2/n1")
    with one.view(some[2]) as got:
        assert got.route.node == "c2/n1"
    assert one.await_settled(some[3], one.move_cache(some[3], "shared").move).outcome == "settled"
    assert one.get_cache(some[3], near="c1/elsewhere").route.node == "c2/n1"
    assert one.drain("c2/n1", on=False).node == "c2/n1"
    for call in (
        lambda: one.drain("n1"),
        lambda: one.unpin_cache(pinfold.HoldId(2, 1, 0)),
        lambda: one.drain("c9/n1"),
        lambda: one.batch([c.Ref(group_id(key)) for key in (some[0], *keys(1))]),
    ):
        with pytest.raises(pinfold.CallFailed, match="BadRequest"):
            call()


def test_listing_eviction_and_purge_cover_all_cells(fleet, one, two):
    some = keys(9, "purged")
    put(one, some[:6]), put(two, some[3:])
    pages = [one.list_groups(tenant="purged", limit=2)]
    while pages[-1].more:
        pages.append(one.list_groups(tenant="purged", limit=2, after=pages[-1].last))
    assert [line.group for page in pages for line in page.groups] == sorted(
        map(group_id, some + some[3:6])
    )
    one.evict_cache(some[3])
    assert one.await_gone(some[3]).outcome == "gone"
    assert two.find_prefix([some[3]]) == 0
    hold = two.pin_cache(some[4]).hold
    with pytest.raises(pinfold.CallFailed, match="Pinned; cell c2"):
        one.evict_cache(some[4])
    purge = one.purge("purged").purge
    with pinfold.connect(fleet.cells["c1"].endpoint) as alone:
        assert alone.await_purged(purge).outcome == "purged"
    assert (
        one.run(Ask(c.Await("", "", "purged", node=purge, timeout_ms=300))).value.outcome
        == "timeout"
    )
    two.unpin_cache(hold)
    assert one.await_purged(purge).outcome == "purged"
    assert one.list_groups(tenant="purged").groups == ()


@pytest.mark.parametrize("routing", ["consistent", "modulo", "range"])
@pytest.mark.parametrize("by", ["request", "model", "layer", "group"])
def test_clients_agree_on_the_owner_without_searching(fleet, routing, by):
    fields = [
        {"request": {"root": str(n)}, "model": {"model": str(n)}, "layer": {"layers": (n, n)}}
        for n in range(24)
    ]
    sets = [keys(3, **each[by]) if by in each else keys(1, root="r") for each in fields]
    some, options = (
        [key for each in sets for key in each],
        {"routing": routing, "route_by": by, "ask_others": False},
    )
    with (
        connect(fleet.endpoint, **options) as writer,
        connect(fleet.endpoint.split(",")[::-1], **options) as reader,
    ):
        owners = dict(zip(some, put(writer, some), strict=True))
        assert {frozenset(map(owners.get, each)) for each in sets} == {
            frozenset(["c1"]),
            frozenset(["c2"]),
        }
        check(reader, some)
    with connect(fleet.endpoint, **options) as reader:
        assert reader.get_cache(group_id(some[0])).route.cell == owners[some[0]]
        assert reader.find_prefix(list(map(group_id, some))) == len(some)


def test_tenant_limits_are_set_in_every_cell(one):
    limits = one.run(Do(c.SetLimits("limited", requests_per_s=100))).value.limits
    status = one.status()
    assert [report.limits for report in (status, *status.cells.values())] == [(limits,)] * 3


def test_consistent_routing_moves_only_the_new_cells_share():
    tokens = [n.to_bytes(2, "big") for n in range(2_000)]
    pairs = [
        (owner_of(token, tuple("abc"), "consistent"), owner_of(token, tuple("abcd"), "consistent"))
        for token in tokens
    ]
    assert {after for before, after in pairs if before != after} == {"d"}
    assert all(430 < share < 570 for share in Counter(after for _, after in pairs).values())


def test_asyncio_and_advice_span_cells(fleet, one, two):
    some = keys(4)
    put(two, some), put(one, some[:1])

    async def main():
        async with pinfold.connect_async(
            fleet.endpoint, home="c1", cell_wait_ms=2_000, degradation="refuse"
        ) as cache:
            got = await cache.get_many([*some, *keys(1)])
            assert ([each.route.cell for each in got[:4]], got[4].action) == (
                ["c1", "c2", "c2", "c2"],
                "refuse",
            )
            return await cache.advise(
                some, [pinfold.Worker(name, "n1", cell=name) for name in fleet.cells]
            )

    assert [(each.worker, each.move_ms) for each in asyncio.run(main())] == [
        ("c2", 4 * 1.5),
        ("c1", 1.5 + 3 * 12),
    ]


@pytest.mark.parametrize("how", ["pause", pytest.param("kill", marks=pytest.mark.nightly)])
def test_a_stopped_cell_fails_no_call_for_the_other(fleet, two, how):
    put(two, foreign := keys(1))
    with pinfold.connect(fleet.endpoint, home="c1") as early:
        until(lambda: early.find_prefix(foreign, request="held"), "the chunk is pinned")
        with down(fleet.cells["c2"], how), pinfold.connect(fleet.endpoint, home="c1") as late:
            for cache in (early, late):
                own = keys(3)
                assert cache.find_prefix(own) == 0
                assert not cache.cells["c2"]
                put(cache, own), check(cache, own)
                assert (
                    cache.find_prefix(own + foreign, request="held")
                    == cache.release_request("held").released
                    == 3
                )
                cache.evict_cache(own[0])
                assert cache.await_gone(own[0]).outcome == "gone"
            assert (
                until(lambda: late.cells["c1"] and late.status(), "c1 responds").trouble
                == "cell c2: not responding"
            )
            with pytest.raises(pinfold.CallFailed, match="cell c2"):
                late.purge("other", timeout_ms=1_000)
            cancelled = two.submit_get(keys(1)[0])
            assert cancelled.cancel()
            assert wait([cancelled], 5).done
        until(
            lambda: early.cells["c2"] and early.status().holds == 0,
            "the cell is back and has released the pin",
        )
        with connect(fleet.endpoint, home="c2") as writer:
            put(writer, fresh := keys(1))
        until(lambda: early.find_prefix(fresh), "the cell is searched again")


def test_an_engines_misses_do_not_wait_for_a_silent_cell(fleet, two, monkeypatch):
    put(two, foreign := keys(2))
    with closing(Chunks(fleet.endpoint, cell="c1")) as engine:
        until(lambda: all(engine.find(foreign, 0)), "the other cell's chunks are found")
        assert engine.load([(key, bytearray(8)) for key in foreign]) == [True, True]
        with down(fleet.cells["c2"]):
            assert engine.find(keys(1), 0) == [False]
            loop, sent = engine._cache._loop.router.cells["c2"].loop, []
            submit = loop.submit_all
            monkeypatch.setattr(
                loop,
                "submit_all",
                lambda ops, *args, **more: sent.extend(ops) or submit(ops, *args, **more),
            )
            assert engine.find(own := keys(2), 0) == [False, False]
            assert (
                engine.store_missing([(key, [b"x"]) for key in own])
                == engine.evict(list(map(group_id, own)))
                == [True, True]
            )
            assert not any(op.query.groups for op, _ in sent)


def test_hashed_routing_serves_the_keys_of_the_running_cell(fleet):
    with connect(fleet.endpoint) as cache:
        owners = put(cache, some := keys(40))
    own = [key for key, cell in zip(some, owners, strict=True) if cell == "c1"]
    with down(fleet.cells["c2"]), pinfold.connect(fleet.endpoint) as cache:
        check(cache, own), put(cache, own)
        until(lambda: cache.cells == {"c1": True, "c2": False}, "the outage is noticed")
        assert [route.group for route in cache.locate(some, prefix=False).routes] == list(
            map(group_id, own)
        )


def test_a_cell_added_under_load_loses_no_hit(fleet, tmp_path, caplog):
    (file := tmp_path / "cells").write_text(first := fleet.endpoint.split(",")[0])
    stored, owners, stop = [], [], threading.Event()
    with connect(f"@{file}") as cache, ThreadPoolExecutor(1) as pool:

        def load():
            while not stop.wait(0.02):
                owners.extend(put(cache, some := keys(8)))
                stored.extend(some)
                check(cache, stored[-64:])
                assert cache.find_prefix(stored) == len(stored)

        running = pool.submit(load)
        try:
            until(lambda: len(stored) > 32 or running.done(), "the first cell has data")
            file.write_text("nonsense")
            until(
                lambda: "keeping the previous cell list" in caplog.text, "the bad list is reported"
            )
            file.write_text(fleet.endpoint)
            until(lambda: owners.count("c2") > 16 or running.done(), "the new cell takes writes")
        finally:
            stop.set()
        running.result()
        with connect(f"@{file}") as newcomer:
            check(newcomer, stored)
        cache.set_cells(first)
        assert set(put(cache, keys(16))) == {"c1"}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_the_cell_list_is_read_as_editors_save_it(tmp_path, encoding):
    (file := tmp_path / "cells").write_text(
        f"# racks\r\nA = :1#{'k' * 43} # leader\r\n\r\na=:2, b=:3", encoding
    )
    assert read_cells(f"@{file}") == {
        "a": (f"tcp://127.0.0.1:1#{'k' * 43}", "tcp://127.0.0.1:2"),
        "b": ("tcp://127.0.0.1:3",),
    }


def test_bad_options_are_refused(fleet, tmp_path):
    with pytest.raises(TypeError, match="did you mean 'home'"):
        connect(fleet.endpoint, cell="c1")
    listed, plain = fleet.endpoint, fleet.cells["c1"].endpoint
    for endpoint, options, message in (
        (listed, {"home": "c3"}, "unknown cell"),
        (plain, {"home": "c1"}, "need a cell list"),
        (f"{listed},{plain}", {}, "NAME="),
        (listed, {"routing": "ring"}, "one of"),
        (listed, {"home": "c1", "routing": "range"}, "either"),
        (f"{listed},c3={plain}", {}, "twice"),
        (f"@{tmp_path}/no", {}, "cannot read"),
        (listed, {"cell_wait_ms": 0}, "at least"),
    ):
        with pytest.raises(ValueError, match=message):
            pinfold.connect(endpoint, **options)
    with pytest.raises(ValueError, match="home cell"):
        Chunks(listed)


def test_the_command_line_spans_cells(fleet, capfd, tmp_path):
    cli = in_process(capfd, ["--config", str(fleet.config_file)])
    (file := tmp_path / "data").write_text("bytes")
    group = cli("put", str(file), "--tenant", "cli", "--cell", "c2").out.strip()
    assert cli("get", group).out == "bytes"
    assert "c2/n1" in cli("ls", "--tenant", "cli").out
    assert cli("ls", "--tenant", "cli", "--cell", "c1").out == ""
    hold = cli("pin", group, "--session", "s").out.strip()
    status = cli("status", "--json").data
    assert (hold[:4], status["holds"], status["cells"]["c2"]["holds"], status["silent"]) == (
        "c2/h",
        1,
        1,
        [],
    )
    cli("unpin", hold, "--session", "s")
    assert "purged" in cli("evict", "--tenant", "cli").out
    cli("get", group, code=6)
    assert "unknown cell" in cli("ls", "--cell", "c3", code=2).err
    shards = ",".join(cell.endpoint for cell in fleet.cells.values())
    assert (
        "run cells"
        in cli("node", "--name", "n", "--dram", "1MiB", "--endpoints", shards, code=2).err
    )


@pytest.mark.nightly
def test_up_starts_cells_with_keys_and_a_shared_store(tmp_path):
    flags = [
        "--cells",
        "2",
        "--nodes",
        "1",
        "--dram",
        "64MiB",
        "--keys",
        "--store",
        f"cold={tmp_path}",
        "--json",
    ]
    with subprocess.Popen([PINFOLD, "up", *flags], stdout=subprocess.PIPE) as up:
        try:
            ready = json.loads(up.stdout.readline())
            with connect(ready["endpoint"], key=f"{ready['keys']}/admin.key") as cache:
                some = keys(32)
                assert set(put(cache, some)) == {"c1", "c2"}
                check(cache, some)
        finally:
            up.terminate()
    assert (up.returncode, sorted(path.name for path in tmp_path.iterdir())) == (0, ["c1", "c2"])


@pytest.mark.nightly
def test_the_connection_limits_are_settings():
    refused = pytest.raises(pinfold.CallFailed)
    with (
        small("n1", node__clients_max="2") as cluster,
        pinfold.connect(cluster.endpoint, links_max=7) as first,
    ):
        assert first._loop._wire.limits.links_max == 7
        first.stat(address := cluster.nodes["n1"].endpoint)
        with (
            pinfold.connect(cluster.endpoint) as second,
            pinfold.connect(cluster.endpoint) as third,
            refused,
        ):
            _ = [cache.stat(address, timeout_ms=1_000) for cache in (second, third)]
