"""Metrics: stable names, a valid Prometheus page, and values that rise with the events they
count.
"""

import json
import os
import select
import shutil
import socket
import subprocess
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from threading import Thread
from typing import Any

import pytest
from attrs import evolve

from pinfold.backends.metadata.memory import Fault
from pinfold.cli.status import _format_performance
from pinfold.client import CallFailed, Connection, connect
from pinfold.core import commands, orders, reports
from pinfold.core.driver import Driver
from pinfold.core.ids import SLOT_BYTES, CopyId, GroupId, Key, Layout, NodeName, Peer, Tier
from pinfold.loops.directory import Limits
from pinfold.loops.node import NodeLoop
from pinfold.loops.stats import count_samples, extract_histograms
from pinfold.metrics import METRICS, ProcessCounters
from pinfold.metrics.endpoint import CONNECTIONS_MAX, CannotListen, MetricsEndpoint
from pinfold.metrics.latency import compute_hit_rate, compute_prefix_hit_rate, subtract_samples
from pinfold.processes.cluster import LocalCluster
from pinfold.processes.serving import ProcessHost
from pinfold.transport.zmq import ClientWire
from tests.loops.test_directory_loop import OPENING, A, World
from tests.processes.test_node_senders import (
    DIRECTORY,
    loop_fixture,  # noqa: F401
    wire_fixture,  # noqa: F401  # imported so that pytest finds the fixtures
)
from tests.support.processes import in_process, small, until

NAMES = """
pinfold_answer_seconds
pinfold_balancing_total action
pinfold_commit_seconds
pinfold_copies_rotten_total
pinfold_dropped_messages_total
pinfold_etcd_bytes kind
pinfold_evictions_total cause
pinfold_failed_commits_total outcome
pinfold_failed_work_total reason
pinfold_fenced_orders_total
pinfold_fenced_words_total word
pinfold_groups
pinfold_groups_lost_total
pinfold_heartbeat_seconds
pinfold_hits_total tier
pinfold_holds kind
pinfold_leader directory
pinfold_misses_total
pinfold_move_seconds
pinfold_moved_bytes_total
pinfold_moves_total outcome
pinfold_node_lapses_total
pinfold_nodes standing
pinfold_oldest_hold_seconds kind
pinfold_prefix_chunks_total
pinfold_prefix_hits_total
pinfold_queue_seconds at
pinfold_read_refusals_total reason
pinfold_read_seconds tier
pinfold_ready
pinfold_received_bytes_total
pinfold_refusals_total reason
pinfold_renewal_seconds
pinfold_room_in_vain_total
pinfold_sent_bytes_total
pinfold_sessions
pinfold_shed_messages_total
pinfold_standby_lag_seconds directory
pinfold_storage_seconds work tier
pinfold_store_size_bytes store
pinfold_store_used_bytes store
pinfold_tenant_records tenant
pinfold_tenant_records_limit tenant
pinfold_tenant_size_bytes tenant
pinfold_tenant_throttled_total tenant
pinfold_tenant_used_bytes tenant
pinfold_tier_quarantined_bytes tier
pinfold_tier_short_bytes tier
pinfold_tier_size_bytes tier
pinfold_tier_used_bytes tier
pinfold_unsettled_groups
pinfold_waiting_messages
pinfold_wire_problems_total kind
"""
"""Each metric with its labels, except `process`. Announce every change in CHANGELOG.md."""


def test_the_names_stay() -> None:
    assert (
        sorted(" ".join([metric.name, *metric.labels]) for metric in METRICS)
        == NAMES.split("\n")[1:-1]
    )


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    """A cluster without shared memory, so that every read goes through a node."""
    with small(
        "n1",
        "n2",
        node__share="false",
        node__promote="false",
        directory__quotas="tests=1GiB,tight=12KiB",
    ) as running:
        yield running


@pytest.fixture
def cache(cluster: LocalCluster) -> Iterator[Connection]:
    with connect(cluster.endpoint, timeout_ms=15_000) as connection:
        yield connection


def key(name: str) -> Key:
    return Key("tests", "model", "1", Layout(), name, 2)


def put(cache: Connection, name: str, **more: Any) -> Key:
    cache.put_cache(key(name), [bytes([len(name)]) * 4_096] * 2, **more)
    return key(name)


def amounts(cluster: LocalCluster) -> dict[str, float]:
    """Return each metric summed over its series. A histogram gives its sample count."""
    found = dict.fromkeys([metric.name for metric in METRICS], 0.0)
    for process, flat in cluster.figures().items():
        times = extract_histograms(flat or {})
        for metric in METRICS:
            if process.partition("/")[0] in metric.roles:
                for _, name in metric.list_series([*(flat or {}), *times]):
                    found[metric.name] += (
                        count_samples(times[name])
                        if name in times
                        else (flat or {}).get(name, 0) / metric.divisor
                    )
    return found


def moves(cluster: LocalCluster, what: Callable[[], object], *names: str) -> Any:
    """Call `action`, wait until the metrics `names` have increased, and return its result."""
    before = amounts(cluster)
    done = what()

    def grown() -> bool:
        now = amounts(cluster)
        return all(now[f"pinfold_{name}"] > before[f"pinfold_{name}"] for name in names)

    until(grown, f"{names} have increased")
    return done


def refused(call: Callable[[], object]) -> None:
    with pytest.raises(CallFailed):
        call()


@pytest.mark.processes
def test_reads_move_their_numbers(cluster: LocalCluster, cache: Connection) -> None:
    moves(
        cluster,
        lambda: refused(lambda: cache.get_cache(key("nowhere"))),
        "misses_total",
        "answer_seconds",
    )
    written = [
        "commit_seconds",
        "groups",
        "tier_used_bytes",
        "storage_seconds",
        "sent_bytes_total",
        "received_bytes_total",
    ]
    written += ["tenant_used_bytes", "tenant_size_bytes", "tenant_records", "tenant_records_limit"]
    moves(cluster, lambda: put(cache, "disk", node="n1", tier=Tier.SSD), *written, "queue_seconds")
    moves(
        cluster,
        lambda: cache.get_cache(key("disk")),
        "hits_total",
        "read_seconds",
        "storage_seconds",
    )
    moves(cluster, lambda: None, "renewal_seconds", "heartbeat_seconds")
    cache.set_limits("slow", write_bytes_per_s=1)
    first, second = [Key("slow", "model", "1", Layout(), name, 1) for name in "ab"]
    cache.put_cache(first, [bytes(4_096)])
    moves(
        cluster,
        lambda: refused(lambda: cache.put_cache(second, [b"x"], timeout_ms=500)),
        "tenant_throttled_total",
    )


@pytest.mark.processes
def test_a_hot_chain_is_replicated_and_listed(capfd, tmp_path):
    with (
        small("n1", "n2", "n3", node__share="false", directory__balance_mib_per_s="1") as own,
        connect(own.endpoint) as cache,
    ):
        cli = in_process(capfd, ("--config", str(own.config_file)))
        (tmp_path / "kv").write_bytes(b"kv")
        group = bytes.fromhex(
            cli("put", str(tmp_path / "kv"), "--copies", "2", "--json").data["groups"][0]["group"]
        )
        assert [copy.role.name for copy in cache.describe(group).copies] == [
            "AUTHORITATIVE",
            "REPLICA",
        ]

        def is_spread():
            return len({cache.get_cache(group).route.node for _ in range(30)}) == 3

        moves(own, lambda: until(is_spread, "all nodes serve the group"), "balancing_total")
        [chain] = cli("top", "--json", "--looks", "1").data["hottest"]
        assert (chain["head"], chain["nodes"]) == (group.hex(), ["n1", "n2", "n3"])


@pytest.mark.processes
def test_status_reports_the_usable_prefix(cluster, cache, capfd):
    chain = [put(cache, "head"), key("gap"), put(cache, "third"), put(cache, "tail")]
    moves(cluster, lambda: cache.find_prefix(chain), "prefix_chunks_total", "prefix_hits_total")
    cli = in_process(capfd, ("--config", str(cluster.config_file)))
    assert cli("status", "--json").data["prefix_hit_rate"] == 0.25


def test_the_prefix_hit_rate_is_the_ratio_of_its_metrics():
    source = {metric.name: metric.source for metric in METRICS}
    counters = {source["pinfold_prefix_hits_total"]: 1, source["pinfold_prefix_chunks_total"]: 4}
    assert compute_prefix_hit_rate({"directory": counters}) == 0.25
    assert compute_prefix_hit_rate({"directory": {}}) is None


@pytest.mark.processes
def test_a_read_is_one_hit_or_one_miss(cluster: LocalCluster, cache: Connection) -> None:
    groups = [put(cache, f"once {number}", node="n1") for number in range(3)]
    before = amounts(cluster)
    cache.get_many([*groups, key("absent"), key("absent too")])
    cache.get_cache(groups[0])
    cache.locate([groups[0], key("absent"), groups[1]])
    with connect(cluster.endpoint, timeout_ms=15_000) as other:
        other.evict_cache(groups[2])
        other.await_gone(groups[2])
    # The read tries a cached route that is now stale, and then asks the directory.
    refused(lambda: cache.get_cache(groups[2]))
    # A move reads the group, but counts as neither a hit nor a miss.
    cache.await_settled(groups[1], cache.move_cache(groups[1], "n2").move)
    after = amounts(cluster)
    assert after["pinfold_hits_total"] - before["pinfold_hits_total"] == 4
    assert after["pinfold_misses_total"] - before["pinfold_misses_total"] == 2 + 2 + 1
    assert after["pinfold_read_refusals_total"] > before["pinfold_read_refusals_total"]


@pytest.mark.processes
def test_holds_moves_and_evictions_move_their_numbers(
    cluster: LocalCluster, cache: Connection
) -> None:
    moves(cluster, lambda: put(cache, "held", node="n1"), "sessions")
    pinned = moves(cluster, lambda: cache.pin_cache(key("held")), "holds", "oldest_hold_seconds")
    (holder,) = cache.status().holders
    assert (holder.owner, holder.holds) == (cache.config.client, 1)
    assert f"{os.uname().nodename}:{os.getpid()}" in holder.owner, (
        "an operator can find the process"
    )
    moves(cluster, lambda: refused(lambda: cache.evict_cache(key("held"))), "refusals_total")
    cache.unpin_cache(pinned.hold)
    assert cache.status().holders == ()
    moving = ["moves_total", "moved_bytes_total", "move_seconds", "store_used_bytes"]
    moves(cluster, lambda: cache.move_cache(key("held"), "shared"), *moving)
    moves(cluster, lambda: cache.evict_cache(key("held")), "evictions_total")
    with moves(cluster, lambda: cache.begin(key("begun"), 4_096), "unsettled_groups"):
        pass
    tight = [Key("tight", "model", "1", Layout(), name, 2) for name in "ab"]
    cache.put_cache(tight[0], [bytes(4_096)] * 2, keep_pin=True)
    moves(
        cluster,
        lambda: refused(lambda: cache.put_cache(tight[1], [bytes(4_096)] * 2, timeout_ms=500)),
        "room_in_vain_total",
    )
    there = amounts(cluster)
    assert (there["pinfold_ready"], there["pinfold_nodes"]) == (3, 2)
    assert min(there["pinfold_tier_size_bytes"], there["pinfold_store_size_bytes"]) > 0


@pytest.mark.processes
def test_what_is_wrong_moves_its_numbers(cluster: LocalCluster, cache: Connection) -> None:
    peer, node = Peer("client/stranger"), cluster.nodes["n1"].endpoint
    with ClientWire(peer) as wire:

        def say(target: str, message: Any) -> None:
            wire.send(target, message)
            wire.poll(100)

        late = reports.Heartbeat(NodeName("n1"), 10**6, 0, 0)
        moves(cluster, lambda: say(cluster.endpoint, late), "fenced_words_total")
        order = orders.Order(0, 2**40, 1, 1, orders.Free(CopyId(0, 1, 0)))
        moves(cluster, lambda: say(node, order), "dropped_messages_total")
    with ClientWire(peer, store_id="another") as wire:
        moves(
            cluster,
            lambda: say(cluster.endpoint, commands.Status(peer, "t")),
            "wire_problems_total",
        )
    put(cache, "rotten", node="n1", tier=Tier.SSD)
    copy = cache.describe(key("rotten")).copies[0].copy
    (file,) = [path for path in (cluster.data / "n1" / "ssd").rglob("*") if str(copy) in path.name]
    bytes_there = bytearray(file.read_bytes())
    bytes_there[-1] ^= 255
    file.write_bytes(bytes_there)
    wrong = ["copies_rotten_total", "groups_lost_total", "failed_work_total"]
    moves(cluster, lambda: refused(lambda: cache.get_cache(key("rotten"))), *wrong)


@pytest.mark.processes
def test_status_and_top_tell_the_hit_rate_and_what_callers_wait_for(
    cluster: LocalCluster, cache: Connection, capfd: pytest.CaptureFixture[str]
) -> None:
    cli = in_process(capfd, ("--config", str(cluster.config_file)))
    cache.get_cache(put(cache, "asked for"))
    refused(lambda: cache.get_cache(key("nowhere")))
    until(lambda: cli("status", "--json").data["hit_rate"], "the hit is reported")
    told = cli("status", "--json").data
    assert told["hit_rate"] < 1
    assert {"route", "commit", "storage DRAM"} <= {step["step"] for step in told["steps"]}
    assert told["slowest"]["p50_us"] <= told["slowest"]["p99_us"]
    assert "bottleneck: " in cli("status").out
    lately = cli("status", "--during", "100ms", "--json").data["steps"]
    assert sum(step["count"] for step in lately) < sum(step["count"] for step in told["steps"])
    assert _format_performance(None, [NodeName("n2")], []) == [
        "n2 is not responding, but its lease has not expired"
    ]
    looks = [
        json.loads(line)
        for line in cli("top", "--json", "--looks", "2", "--interval", "100ms").out.splitlines()
    ]
    assert [len(look["nodes"]) for look in looks] == [3, 3]
    assert "needs a terminal" in cli("top", code=2).err


def test_a_question_that_is_repeated_is_one_miss() -> None:
    world, groups = World(), (GroupId(bytes(16)), GroupId(b"g" * 16))
    asked = [
        (A, commands.Locate(A, str(prefix), groups, prefix=prefix)) for prefix in (False, True)
    ]
    world.turn(*asked)
    world.turn(*asked)
    assert value("misses_total", world.loop.collect_counters()) == 4


def test_a_directory_in_trouble_moves_its_numbers() -> None:
    world = World()
    world.loop.limits = Limits(inbox_max=3, batch_max=1)
    questions = [(A, commands.Locate(A, str(number), ())) for number in range(5)]
    world.turn(*questions)
    flat = world.loop.collect_counters()
    assert (value("shed_messages_total", flat), value("waiting_messages", flat)) == (2, 2)
    world.loop.limits = Limits()
    world.store.inject(*[Fault.REFUSED] * Driver.COMMIT_TRIES)
    world.turn(OPENING)
    flat = world.loop.collect_counters()
    assert (value("failed_commits_total", flat), value("ready", flat)) == (1, 0)


def test_a_node_in_trouble_moves_its_numbers(loop: NodeLoop) -> None:
    late = orders.Order(0, 1, 5, 1, orders.Free(CopyId(0, 1, 0)))
    for _ in range(3):
        loop._on_message(DIRECTORY, late)
    state = loop.machine.state
    state.shortfall[Tier.SSD] = 3
    state.slots[Tier.DRAM] = evolve(state.slots[Tier.DRAM], quarantined=2)
    flat = loop.collect_counters()
    assert value("fenced_orders_total", flat) == 2
    assert value("tier_short_bytes", flat) == 3 * SLOT_BYTES
    assert value("tier_quarantined_bytes", flat) == 2 * SLOT_BYTES


def value(name: str, flat: ProcessCounters) -> int:
    (metric,) = [metric for metric in METRICS if metric.name == f"pinfold_{name}"]
    return sum(flat.get(key, 0) for _, key in metric.list_series(flat))


def test_each_name_is_moved_by_a_test() -> None:
    tests = (
        Path(__file__).read_text().replace(NAMES, "")
        + (Path(__file__).parents[1] / "backends/etcd/test_failover.py").read_text()
    )
    assert [
        metric.name for metric in METRICS if f'{metric.name.removeprefix("pinfold_")}"' not in tests
    ] == []


@pytest.mark.processes
def test_a_node_that_dies_is_seen(cluster: LocalCluster, capfd: pytest.CaptureFixture[str]) -> None:
    with MetricsEndpoint("127.0.0.1:0", cluster.figures) as page:
        assert get(f"{page.url}/readyz") == (200, "ok\n")
        cluster.kill("n2")
        assert get(f"{page.url}/livez") == (503, "node/n2 is not responding\n")
        assert 'pinfold_up{process="node/n2"} 0.0' in get(f"{page.url}/metrics")[1]
        moves(cluster, lambda: None, "node_lapses_total")
        cluster.restart("n2")
        cluster.wait_ready()
        assert get(f"{page.url}/readyz") == (200, "ok\n")


@pytest.mark.processes
def test_the_hit_rate_outlives_the_nodes_that_have_served_it(
    cluster: LocalCluster, cache: Connection
) -> None:
    def seen() -> dict[str, ProcessCounters]:
        return {process: flat or {} for process, flat in cluster.figures().items()}

    before = seen()
    group = put(cache, "read by many", node="n2")
    for _ in range(9):
        cache.get_cache(group)
    refused(lambda: cache.get_cache(key("nowhere at all")))
    until(
        lambda: compute_hit_rate(subtract_samples(seen(), before)) == 0.9,
        "the hits are reported to the directory",
    )
    cluster.kill("n2")
    assert compute_hit_rate(subtract_samples(seen(), before)) == 0.9
    cluster.restart("n2")
    cluster.wait_ready()
    assert compute_hit_rate(subtract_samples(seen(), before)) == 0.9


def test_a_page_that_is_asked_by_too_many_at_once_serves_others_when_they_have_gone() -> None:
    with MetricsEndpoint("127.0.0.1:0", lambda: {"directory": {"process.ready": 1}}) as page:
        address = "127.0.0.1", int(page.url.rpartition(":")[2])
        with ExitStack() as silent:
            for _ in range(CONNECTIONS_MAX):
                silent.enter_context(socket.create_connection(address))
            with pytest.raises(OSError, match=r"reset|closed"):
                get(f"{page.url}/livez")
        until(lambda: answers(page), "the endpoint serves again")
        with pytest.raises(CannotListen, match="in use"):
            MetricsEndpoint(page.url.removeprefix("http://"), dict)


def test_a_question_that_fails_is_its_askers_trouble() -> None:
    told: list[Any] = []

    def ask() -> None:
        with pytest.raises(ZeroDivisionError) as caught:
            host.call_in_loop(lambda: 1 // 0, 15)
        told.append(caught)

    with ProcessHost() as host:
        asker = Thread(target=ask, daemon=True)
        asker.start()
        while not told:
            host.on_readable(tuple(select.select(host.fds, (), (), 0.1)[0]))
        asker.join()
    assert host.call_in_loop(lambda: 1, 0.01) is None, "the loop is no longer running"


def answers(page: MetricsEndpoint) -> bool:
    with suppress(OSError):
        return get(f"{page.url}/livez") == (200, "ok\n")
    return False


def get(url: str) -> tuple[int, str]:
    try:
        with urllib.request.urlopen(url, timeout=15) as answer:
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()


@pytest.mark.processes
def test_promtool_has_nothing_to_say_about_the_page(cluster: LocalCluster) -> None:
    promtool = shutil.which("promtool")
    if promtool is None:
        pytest.skip("promtool is not installed (Debian: prometheus)")
    with MetricsEndpoint("127.0.0.1:0", cluster.figures) as page:
        text = get(f"{page.url}/metrics")[1]
    checked = subprocess.run(
        [promtool, "check", "metrics"],
        input=text,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (checked.returncode, checked.stdout, checked.stderr) == (0, "", "")
