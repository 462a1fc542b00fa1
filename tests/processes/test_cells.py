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
from pinfold.client.cells.routing import assign_routing_hash_to_cell
from pinfold.core import commands as commands
from pinfold.core.client.calls import Ask, Do
from pinfold.core.ids import group_id
from pinfold.engines.chunks import Chunks
from pinfold.processes.cells import LocalCells
from pinfold.processes.cluster import ClusterOptions
from pinfold.settings.cells import parse_cell_endpoints
from tests.support.processes import PINFOLD, SHORT_INTERVALS, make_cli_runner, make_small_cluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.processes

NUMBERS = count()
NO_RESEND = {"attempt_ms": 5_000}  # a lookup that is sent again counts again
OPTIONS = ClusterOptions(
    nodes=("n1",),
    values=SHORT_INTERVALS | {"node.dram": "64MiB", "node.ssd": "0", "directory.node_lease": "15s"},
)


def make_keys(key_count, tenant="t", model="m", **options):
    return [
        pinfold.Key(tenant, model, "r", pinfold.Layout(), f"{next(NUMBERS):08}", 1, **options)
        for _ in range(key_count)
    ]


def put_groups(cache, keys):
    """Store each key with its prefix as content, and return the cells that took the keys."""
    return [
        done.copy.cell for done in cache.put_many([(key, [key.prefix.encode()]) for key in keys])
    ]


def assert_readable(cache, keys):
    assert [bytes(got.data[0]).decode() for got in cache.get_many(keys)] == [
        key.prefix for key in keys
    ]


def connect(endpoint, **options):
    return pinfold.connect(endpoint, **{"cell_wait_ms": 2_000, **options})


@pytest.fixture(name="fleet", scope="module")
def multi_cell_cluster_fixture():
    with LocalCells(2, OPTIONS) as cells:
        yield cells


@pytest.fixture(name="client1")
def first_client_fixture(fleet, connection_type):
    with connection_type.connect(fleet.endpoint, home="c1", cell_wait_ms=2_000) as cache:
        yield cache


@pytest.fixture(name="client2")
def second_client_fixture(fleet):
    with connect(fleet.endpoint, home="c2") as cache:
        yield cache


@contextmanager
def simulate_cell_outage(cell, how="pause"):
    """Pause or kill a cell's processes for the duration of the block."""
    for name in ("directory", "n1"):
        getattr(cell, how)(name)
    try:
        yield
    finally:
        for name in ("directory", "n1"):
            (cell.resume if how == "pause" else cell.restart)(name)
        cell.wait_ready()


def test_prefix_pins_span_cells_and_are_released_in_each(client1, client2):
    chain = make_keys(6)
    assert (
        put_groups(client2, chain[:2]) + put_groups(client1, [*chain[2:4], chain[5]])
        == ["c2"] * 2 + ["c1"] * 3
    )
    assert client1.find_prefix(chain, request="r") == len(client1.load_prefix(chain)) == 4
    assert client1.release_request("r").released == 5
    pinned = client1.pin_prefix(chain)
    assert (
        [hold.cell for hold in pinned.holds]
        == [route.cell for route in pinned.routes]
        == ["c2", "c2", "c1", "c1"]
    )
    assert bytes(client1.read(pinned.routes[0]).data[0]).decode() == chain[0].prefix
    assert [client1.unpin_cache(pinfold.HoldId(*hold)).group for hold in pinned.holds] == list(
        map(group_id, chain[:4])
    )
    assert client1.describe(chain[5]).holds == ()
    assert [line.group for line in client1.locate(chain).missing] == [group_id(chain[4])]


def test_calls_are_routed_to_the_cell_of_the_group(client1, client2):
    keys = make_keys(6)
    put_groups(client2, keys[:5])
    with client2.begin(keys[5], 1) as writer:
        writer.write(0, b"x")
        assert writer.seal().copy.cell == "c2"
    assert client1.await_readable(keys[5]).outcome == "readable"
    assert client1.unref(client1.ref(keys[0]).hold).hold.cell == "c2"
    assert client1.explain(commands.Evict(group_id(keys[1]))).refusal is None
    route = client1.submit_get_into(keys[2], buffer := bytearray(8)).result().route
    assert (buffer.decode(), client1.stat(route.address).node) == (keys[2].prefix, "c2/n1")
    with client1.view(keys[2]) as got:
        assert got.route.node == "c2/n1"
    assert (
        client1.await_settled(keys[3], client1.move_cache(keys[3], "shared").move).outcome
        == "settled"
    )
    assert client1.get_cache(keys[3], near="c1/elsewhere").route.node == "c2/n1"
    assert client1.drain("c2/n1", on=False).node == "c2/n1"
    for call in (
        lambda: client1.drain("n1"),
        lambda: client1.unpin_cache(pinfold.HoldId(2, 1, 0)),
        lambda: client1.drain("c9/n1"),
        lambda: client1.batch([commands.Ref(group_id(key)) for key in (keys[0], *make_keys(1))]),
    ):
        with pytest.raises(pinfold.CallFailed, match="BadRequest"):
            call()


def test_list_evict_and_purge_cover_all_cells(fleet, client1, client2):
    keys = make_keys(9, "purged")
    put_groups(client1, keys[:6]), put_groups(client2, keys[3:])
    pages = [client1.list_groups(tenant="purged", limit=2)]
    while pages[-1].more:
        pages.append(client1.list_groups(tenant="purged", limit=2, after=pages[-1].last))
    assert [line.group for page in pages for line in page.groups] == sorted(
        map(group_id, keys + keys[3:6])
    )
    client1.evict_cache(keys[3])
    assert client1.await_gone(keys[3]).outcome == "gone"
    assert client2.find_prefix([keys[3]]) == 0
    hold = client2.pin_cache(keys[4]).hold
    with pytest.raises(pinfold.CallFailed, match="Pinned; cell c2"):
        client1.evict_cache(keys[4])
    purge = client1.purge("purged").purge
    with pinfold.connect(fleet.cells["c1"].endpoint) as single_cell:
        assert single_cell.await_purged(purge).outcome == "purged"
    assert (
        client1.run(Ask(commands.Await("", "", "purged", node=purge, timeout_ms=300))).value.outcome
        == "timeout"
    )
    client2.unpin_cache(hold)
    assert client1.await_purged(purge).outcome == "purged"
    assert client1.list_groups(tenant="purged").groups == ()


@pytest.mark.parametrize("routing", ["consistent", "modulo", "range"])
@pytest.mark.parametrize("by", ["request", "model", "layer", "group"])
def test_clients_route_a_key_to_the_same_cell_without_searching(fleet, routing, by):
    fields = [
        {"request": {"root": str(n)}, "model": {"model": str(n)}, "layer": {"layers": (n, n)}}
        for n in range(24)
    ]
    sets = [make_keys(3, **each[by]) if by in each else make_keys(1, root="r") for each in fields]
    keys = [key for each in sets for key in each]
    options = {"routing": routing, "route_by": by, "ask_others": False}
    with (
        connect(fleet.endpoint, **options) as writer,
        connect(fleet.endpoint.split(",")[::-1], **options) as reader,
    ):
        owners = dict(zip(keys, put_groups(writer, keys), strict=True))
        assert {frozenset(map(owners.get, each)) for each in sets} == {
            frozenset(["c1"]),
            frozenset(["c2"]),
        }
        assert_readable(reader, keys)
    with connect(fleet.endpoint, **options) as reader:
        assert reader.get_cache(group_id(keys[0])).route.cell == owners[keys[0]]
        assert reader.find_prefix(list(map(group_id, keys))) == len(keys)


def test_tenant_limits_are_set_in_every_cell(client1):
    limits = client1.run(Do(commands.SetLimits("limited", requests_per_s=100))).value.limits
    status = client1.status()
    assert [report.limits for report in (status, *status.cells.values())] == [(limits,)] * 3


def test_adding_a_cell_remaps_keys_only_to_that_cell():
    tokens = [n.to_bytes(2, "big") for n in range(2_000)]
    pairs = [
        (
            assign_routing_hash_to_cell(token, tuple("abc"), "consistent"),
            assign_routing_hash_to_cell(token, tuple("abcd"), "consistent"),
        )
        for token in tokens
    ]
    assert {after for before, after in pairs if before != after} == {"d"}
    assert all(430 < share < 570 for share in Counter(after for _, after in pairs).values())


def test_async_reads_and_placement_advice_work_across_cells(fleet, client1, client2):
    keys = make_keys(4)
    put_groups(client2, keys), put_groups(client1, keys[:1])

    async def read_and_advise():
        async with pinfold.connect_async(
            fleet.endpoint, home="c1", cell_wait_ms=2_000, degradation="refuse"
        ) as cache:
            got = await cache.get_many([*keys, *make_keys(1)])
            assert ([each.route.cell for each in got[:4]], got[4].action) == (
                ["c1", "c2", "c2", "c2"],
                "refuse",
            )
            return await cache.advise(
                keys, [pinfold.Worker(name, "n1", cell=name) for name in fleet.cells]
            )

    assert [(each.worker, each.move_ms) for each in asyncio.run(read_and_advise())] == [
        ("c2", 4 * 1.5),
        ("c1", 1.5 + 3 * 12),
    ]


@pytest.mark.parametrize("how", ["pause", pytest.param("kill", marks=pytest.mark.nightly)])
def test_cell_outage_does_not_fail_calls_to_other_cells(fleet, client2, how):
    put_groups(client2, foreign := make_keys(1))
    with pinfold.connect(fleet.endpoint, home="c1") as early:
        wait_until(lambda: early.find_prefix(foreign, request="held"), "the chunk is pinned")
        with (
            simulate_cell_outage(fleet.cells["c2"], how),
            pinfold.connect(fleet.endpoint, home="c1") as late,
        ):
            for cache in (early, late):
                own = make_keys(3)
                assert cache.find_prefix(own) == 0
                assert not cache.cells["c2"]
                put_groups(cache, own), assert_readable(cache, own)
                assert (
                    cache.find_prefix(own + foreign, request="held")
                    == cache.release_request("held").released
                    == 3
                )
                cache.evict_cache(own[0])
                assert cache.await_gone(own[0]).outcome == "gone"
            assert (
                wait_until(lambda: late.cells["c1"] and late.status(), "c1 responds").trouble
                == "cell c2: not responding"
            )
            with pytest.raises(pinfold.CallFailed, match="cell c2"):
                late.purge("other", timeout_ms=1_000)
            cancelled = client2.submit_get(make_keys(1)[0])
            assert cancelled.cancel()
            assert wait([cancelled], 5).done
        wait_until(
            lambda: early.cells["c2"] and early.status().holds == 0,
            "the cell is back and has released the pin",
        )
        with connect(fleet.endpoint, home="c2") as writer:
            put_groups(writer, fresh := make_keys(1))
        wait_until(lambda: early.find_prefix(fresh), "the cell is searched again")


def test_engine_miss_does_not_wait_for_a_paused_cell(fleet, client2, monkeypatch):
    put_groups(client2, foreign := make_keys(2))
    with closing(Chunks(fleet.endpoint, cell="c1")) as engine:
        wait_until(lambda: all(engine.find(foreign, 0)), "the other cell's chunks are found")
        assert engine.load([(key, bytearray(8)) for key in foreign]) == [True, True]
        with simulate_cell_outage(fleet.cells["c2"]):
            assert engine.find(make_keys(1), 0) == [False]
            loop = engine._cache._loop.router.cells["c2"].loop
            sent = []
            submit = loop.submit_all
            monkeypatch.setattr(
                loop,
                "submit_all",
                lambda ops, *args, **options: sent.extend(ops) or submit(ops, *args, **options),
            )
            assert engine.find(own := make_keys(2), 0) == [False, False]
            assert (
                engine.store_missing([(key, [b"x"]) for key in own])
                == engine.evict(list(map(group_id, own)))
                == [True, True]
            )
            assert not any(op.query.groups for op, _ in sent)


def test_keys_hashed_to_healthy_cell_are_served_during_outage(fleet):
    with connect(fleet.endpoint) as cache:
        owners = put_groups(cache, keys := make_keys(40))
    own = [key for key, cell in zip(keys, owners, strict=True) if cell == "c1"]
    with simulate_cell_outage(fleet.cells["c2"]), pinfold.connect(fleet.endpoint) as cache:
        assert_readable(cache, own), put_groups(cache, own)
        wait_until(lambda: cache.cells == {"c1": True, "c2": False}, "the outage is noticed")
        assert [route.group for route in cache.locate(keys, prefix=False).routes] == list(
            map(group_id, own)
        )


def test_adding_a_cell_under_load_loses_no_hits(fleet, tmp_path, caplog):
    (file := tmp_path / "cells").write_text(first := fleet.endpoint.split(",")[0])
    stored = []
    owners = []
    stop = threading.Event()
    with connect(f"@{file}") as cache, ThreadPoolExecutor(1) as pool:

        def generate_load():
            while not stop.wait(0.02):
                owners.extend(put_groups(cache, keys := make_keys(8)))
                stored.extend(keys)
                assert_readable(cache, stored[-64:])
                assert cache.find_prefix(stored) == len(stored)

        running = pool.submit(generate_load)
        try:
            wait_until(lambda: len(stored) > 32 or running.done(), "the first cell has data")
            file.write_text("nonsense")
            wait_until(
                lambda: "keeping the previous cell list" in caplog.text, "the bad list is reported"
            )
            file.write_text(fleet.endpoint)
            wait_until(
                lambda: owners.count("c2") > 16 or running.done(), "the new cell takes writes"
            )
        finally:
            stop.set()
        running.result()
        with connect(f"@{file}") as newcomer:
            assert_readable(newcomer, stored)
        cache.set_cells(first)
        assert set(put_groups(cache, make_keys(16))) == {"c1"}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_cell_list_accepts_comments_crlf_and_encodings(tmp_path, encoding):
    (file := tmp_path / "cells").write_text(
        f"# racks\r\nA = :1#{'k' * 43} # leader\r\n\r\na=:2, b=:3", encoding
    )
    assert parse_cell_endpoints(f"@{file}") == {
        "a": (f"tcp://127.0.0.1:1#{'k' * 43}", "tcp://127.0.0.1:2"),
        "b": ("tcp://127.0.0.1:3",),
    }


def test_invalid_cell_options_are_rejected(fleet, tmp_path):
    with pytest.raises(TypeError, match="did you mean 'home'"):
        connect(fleet.endpoint, cell="c1")
    listed = fleet.endpoint
    plain = fleet.cells["c1"].endpoint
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


def test_cli_commands_span_cells(fleet, capfd, tmp_path):
    cli = make_cli_runner(capfd, ["--config", str(fleet.config_file)])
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
                keys = make_keys(32)
                assert set(put_groups(cache, keys)) == {"c1", "c2"}
                assert_readable(cache, keys)
        finally:
            up.terminate()
    assert (up.returncode, sorted(path.name for path in tmp_path.iterdir())) == (0, ["c1", "c2"])


@pytest.mark.nightly
@pytest.mark.server_warns("refused a message")
def test_connection_limits_are_configurable():
    refused = pytest.raises(pinfold.CallFailed)
    with (
        make_small_cluster("n1", node__clients_max="2") as cluster,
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


def read_hit_counts(cache, cell=None):
    report = cache.status()
    counters = dict((report.cells[cell] if cell else report).counters)
    return Counter(
        chunks=counters["prefix_chunks"],
        usable=counters["prefix_hits"],
        misses=counters["process.misses"],
    )


@pytest.mark.parametrize("pins", ["", "request"])
@pytest.mark.parametrize(
    "options", [{"home": "c1"}, {"home": "c2"}, {"route_by": "group"}, {"route_by": "model"}]
)
def test_hit_counts_are_those_of_the_client(fleet, client1, client2, options, pins):
    options = options | NO_RESEND
    chain = make_keys(20)
    put_groups(client2, chain[:3] + chain[8:12])
    put_groups(client1, chain[3:7] + chain[12:18])
    before = read_hit_counts(client1, options.get("home")), read_hit_counts(client1)
    with connect(fleet.endpoint, **options) as cache:
        assert cache.find_prefix(chain, request=pins) == 7
    with connect(fleet.endpoint, **options) as cache:
        assert_readable(cache, chain[:7])
    seen = Counter(chunks=20, usable=7, misses=3)
    assert read_hit_counts(client1, options.get("home")) - before[0] == seen
    assert read_hit_counts(client1) - before[1] == seen


def test_estimate_sees_each_lookup_once_and_check_sees_a_dead_cell(capfd):
    with LocalCells(2, OPTIONS) as cells:
        cli = make_cli_runner(capfd, ["--config", str(cells.config_file)])
        chain = make_keys(4)
        with (
            connect(cells.endpoint, home="c1", **NO_RESEND) as one,
            connect(cells.endpoint, home="c2") as two,
        ):
            one.put_many([(key, [bytes(1 << 20)]) for key in make_keys(4)])
            two.put_many([(key, [bytes(1 << 20)]) for key in chain])
            for _ in range(200):
                assert one.find_prefix(chain + make_keys(4)) == 4
        status = cli("status", "--check", "--json").data
        assert status["prefix_hit_rate"] == 0.5
        assert status["estimated_hit_rates"]["1"] == pytest.approx(0.5, abs=0.02)
        cells.cells["c2"].kill("directory")
        cli("status", code=0)
        assert "c2: not responding" in cli("status", "--check", code=1).out
