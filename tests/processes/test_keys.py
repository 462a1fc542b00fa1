"""Access keys on a real cluster: forbidden operations are promptly refused, counted and logged."""

import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import pinfold
from pinfold.backends.tiers.slab import Slab
from pinfold.cli.status import _format_status
from pinfold.core import commands, orders, reports, requests
from pinfold.core.answers import Route, StatusReport
from pinfold.core.client.calls import Ask, AskNode
from pinfold.core.evolve import evolve
from pinfold.core.ids import NodeName, Peer
from pinfold.loops.client import CallFailed
from pinfold.processes import probe
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from pinfold.processes.serving import NO_AUTH_WARNING, is_beyond_loopback
from pinfold.settings.keys import (
    key_file_path,
    load_client_key,
    make_key,
    read_allowlist,
    read_key,
    write_allowlist,
)
from pinfold.settings.sources import load
from pinfold.transport.keys import public_key_of, strip_key
from pinfold.transport.zmq import ClientWire
from tests.support.processes import FAST, Cli, in_process, until

BLOCK = bytes(range(256)) * 16
SOON_S = 10.0
"""Time limit for a prompt refusal: generous for a loaded host, but below the call deadlines."""


class Locked:
    """A one-node cluster with access keys for an admin and two tenants, which have one group
    each.
    """

    def __init__(self, cluster: LocalCluster) -> None:
        self.cluster = cluster
        self.folder = cluster.keys_folder
        for role in ("client:a", "client:b"):
            make_key(self.folder, role)
        self.routes = {tenant: self.put(tenant) for tenant in "ab"}

    def connect(self, role: str, **config: Any) -> pinfold.Connection:
        return pinfold.connect(
            self.cluster.endpoint, key=key_file_path(self.folder, role), timeout_ms=30_000, **config
        )

    def put(self, tenant: str) -> Route:
        with self.connect(f"client:{tenant}") as cache:
            cache.put_cache(key(tenant), [BLOCK])
            return cache.pin_cache(key(tenant)).route

    def wire(self, role: str, name: str) -> ClientWire:
        own = load_client_key(key_file_path(self.folder, role))
        assert own is not None
        return ClientWire(own.make_peer_name(name), key=own)

    def log(self, member: str) -> str:
        everybody = {"directory": self.cluster.directory, **self.cluster.nodes}
        return everybody[member].log_file.read_text(encoding="utf-8")

    def readable(self) -> bool:
        """Return whether tenant a can still read its group, byte for byte."""
        with self.connect("client:a") as cache:
            return b"".join(map(bytes, cache.get_cache(key("a")).data)) == BLOCK


def key(tenant: str, prefix: str = "p") -> pinfold.Key:
    return pinfold.Key(tenant, "m", "r", pinfold.Layout(), prefix, 1)


def refused(call: Callable[[], Any], reason: str) -> CallFailed:
    """Assert that `call` is promptly refused with `reason`, and return the error."""
    begun = time.monotonic()
    with pytest.raises(CallFailed) as failed:
        call()
    assert failed.value.refusal.reason == reason, failed.value
    assert time.monotonic() - begun < SOON_S
    return failed.value


def reason_of(call: Callable[[], Any]) -> str:
    """Return the reason why `call` is refused, or "" if it succeeds."""
    try:
        call()
    except CallFailed as failed:
        return failed.refusal.reason
    return ""


@pytest.fixture(scope="module")
def locked() -> Iterator[Locked]:
    with LocalCluster(
        ClusterOptions(nodes=("n1",), keys=True, values=FAST | {"node.tenant": "b"})
    ) as cluster:
        yield Locked(cluster)


def test_a_forged_order_frees_nothing(locked: Locked) -> None:
    node = locked.routes["a"].address
    with locked.connect("admin") as cache:
        incarnation = cache.status().nodes[0].incarnation
    order = orders.Order(0, 2**62, incarnation, 1, orders.Free(locked.routes["a"].copy))
    with locked.wire("client:b", "client/mallory") as wire:
        wire.send(node, order)
        until(
            lambda: wire.poll(20) or "not permitted for this peer" in locked.log("n1"),
            "the node has refused the order",
        )
    assert locked.readable()


def test_nobody_takes_the_address_of_the_directory(locked: Locked) -> None:
    node, mallory = locked.routes["a"].address, locked.wire("client:b", "client/mallory")
    with mallory as wire:
        wire.name = locked.cluster.endpoint
        wire.send(node, requests.NodeStat(Peer(wire.name), "t"))
        until(
            lambda: wire.poll(20) or "WrongSource" in locked.log("n1"),
            "the node has refused the handshake",
        )
    assert locked.readable()


def test_a_report_in_another_s_name_changes_nothing(locked: Locked) -> None:
    with locked.connect("admin") as cache:
        before = cache.status().nodes[0]
        with locked.wire("client:b", "client/mallory") as wire:
            wire.send(
                locked.cluster.endpoint,
                reports.Heartbeat(NodeName("n1"), before.incarnation, 1, 1, last=True),
            )
            until(
                lambda: wire.poll(20) or "on behalf of another node" in locked.log("directory"),
                "the heartbeat is refused",
            )
            wire.send(
                locked.cluster.endpoint,
                reports.Register(NodeName("n9"), "boot", Peer(wire.name), 1_000),
            )
            until(
                lambda: wire.poll(20) or "for the key's role" in locked.log("directory"),
                "the registration is refused",
            )
        after = cache.status()
        assert (after.nodes[0].incarnation, after.nodes[0].alive) == (before.incarnation, True)
        assert "n9" not in [line.node for line in after.nodes]
        assert dict(after.counters)["process.dropped"] >= 1


def test_a_node_s_key_speaks_for_no_other_node_and_for_no_client(locked: Locked) -> None:
    make_key(locked.folder, "node:n2")
    with locked.connect("node:n2") as cache:
        assert refused(cache.status, "Forbidden").refusal.check == "role"
        question = AskNode(locked.routes["a"].address, requests.NodeStat(Peer(""), ""))
        assert refused(lambda: cache.run(question), "Forbidden").refusal.check == "role"


def test_another_tenant_s_group_is_not_there(locked: Locked) -> None:
    theirs = locked.routes["a"]
    with locked.connect("client:b") as cache:
        refused(lambda: cache.pin_cache(key("a")), "UnknownGroup")
        refused(lambda: cache.evict_cache(key("a")), "UnknownGroup")
        refused(lambda: cache.put_cache(key("a", "new"), [BLOCK]), "Forbidden")
        refused(
            lambda: cache.run(Ask(commands.Describe(cache.config.client, "", theirs.group))),
            "UnknownGroup",
        )
        by_copy = requests.Read(Peer(""), "", theirs.copy, (0,))
        refused(lambda: cache.run(AskNode(theirs.address, by_copy)), "StaleCopy")
        listed = cache.run(Ask(commands.ListGroups(cache.config.client, ""))).value
        assert [line.tenant for line in listed.groups] == ["b"]
        refused(
            lambda: cache.run(
                AskNode(theirs.address, requests.ListCopies(Peer(""), "", theirs.copy))
            ),
            "Forbidden",
        )
    assert "another tenant" in locked.log("directory")
    with locked.connect("admin") as cache:
        assert dict(cache.status().counters)["groups_of_others"] >= 3
    assert locked.readable()


def test_with_its_own_groups_a_client_may_do_everything(locked: Locked) -> None:
    with locked.connect("client:a", session_name="job") as cache:
        own = key("a", "own")
        cache.put_cache(own, [BLOCK])
        cache.unpin_cache(cache.pin_cache(own).hold)
        cache.move_cache(own, NodeName("shared"))
        assert b"".join(map(bytes, cache.get_cache(own).data)) == BLOCK
        cache.evict_cache(own)
        assert cache.status().nodes


def test_a_name_of_a_session_is_its_tenant_s(locked: Locked) -> None:
    with locked.connect("client:a", session_name="work") as mine:
        mine.pin_cache(key("a"))
        with locked.connect("client:b", session_name="work") as theirs:
            theirs.pin_cache(key("b"))
            assert theirs.found_holds == ()
        mine.pin_cache(key("a"))  # tenant a's session is still open
        assert mine.counters["sessions_opened"] == 1


def test_memory_is_mapped_by_admins_and_by_the_tenant_that_has_it_for_itself(
    locked: Locked,
) -> None:
    """The node's memory is dedicated to tenant b."""
    with locked.connect("client:a") as cache:
        assert locked.readable()
        cache.get_cache(key("a"))
        assert cache._loop.shared_memory == {}
    for role in ("client:b", "admin"):
        with locked.connect(role) as cache:
            cache.get_cache(key("b"))
            (memory,) = until(
                lambda cache=cache: cache._loop.shared_memory.values(),
                "the node has shared its memory",
            )
            slab = Slab(memory)
            assert slab.find_entry(locked.routes["b"].group) is not None
            assert slab.find_entry(locked.routes["a"].group) is None


def test_a_withdrawn_key_is_refused_at_once_on_open_connections_too(locked: Locked) -> None:
    file = make_key(locked.folder, "client:a", "second")
    public, listed = read_key(file).pair.public, locked.folder / "allowed"
    with pinfold.connect(locked.cluster.endpoint, key=file, timeout_ms=30_000) as cache:
        route = cache.pin_cache(key("a")).route
        cache.read(route)
        write_allowlist(
            listed, {key: role for key, role in read_allowlist(listed).items() if key != public}
        )
        withdrawn = time.monotonic()
        assert until(lambda: reason_of(cache.status), "the directory refuses") == "Forbidden"
        assert until(lambda: reason_of(lambda: cache.read(route)), "the node refuses") in (
            "Forbidden",
            "Unreachable",
        )
        assert time.monotonic() - withdrawn < SOON_S
        until(
            lambda: "its key has been revoked" in locked.log("n1"), "the node logs the revocation"
        )
    assert locked.readable(), "the tenant's other key still works"


def test_who_has_no_key_gets_no_word_in(locked: Locked) -> None:
    with pytest.raises(probe.NoAnswer, match="requires authentication"):
        probe.fetch_status(locked.cluster.endpoint, 300)
    with ClientWire("client/x") as wire:
        wire.send(strip_key(locked.cluster.endpoint), requests.NodeStat(Peer("client/x"), "t"))
        until(lambda: wire.poll(20) or wire.counters.problems, "the directory rejects the client")
        assert (wire.counters.received, list(wire.counters.problems)) == (0, ["UnknownKey"])


def test_a_client_s_key_is_not_in_the_way_of_a_cluster_without(
    locked: Locked, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = str(key_file_path(locked.folder, "client:a"))
    monkeypatch.setenv("PINFOLD_KEYS_FILE", file)
    with pinfold.connect(locked.cluster.endpoint) as cache:
        cache.pin_cache(key("a"))
    own = load({}, {"PINFOLD_KEYS_FILE": file})
    with (
        LocalCluster(ClusterOptions(nodes=("n1",), values=FAST), own) as other,
        pinfold.connect(other.endpoint) as cache,
    ):
        assert cache.put_cache(key("b"), [BLOCK]).created


def test_the_command_line_makes_lists_and_withdraws_keys(
    capfd: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    cli: Cli = in_process(capfd)
    directory = cli("keys", "new", str(tmp_path), "--role", "directory", "--json").data
    node = cli("keys", "new", str(tmp_path), "--role", "node:n1", "--json").data
    assert Path(node["file"]).stat().st_mode & 0o777 == 0o600
    where = ("--key", directory["file"], "--json")
    assert cli("keys", "list", *where).data == [{"key": node["key"], "role": "node:n1"}]
    cli("keys", "add", directory["key"], "--role", "client:a", *where)
    assert len(cli("keys", "list", *where).data) == 2
    assert cli("keys", "remove", "client:a", *where).data == [
        {"key": directory["key"], "role": "client:a"}
    ]
    assert "is not on the allowlist" in cli("keys", "remove", "client:a", *where, code=None).err
    assert "already" in cli("keys", "new", str(tmp_path), "--role", "node:n1", code=2).err
    assert "invalid role" in cli("keys", "new", str(tmp_path), "--role", "client:a/b", code=2).err
    assert (
        "needs directory"
        in cli("directory", "--key", node["file"], "--data", str(tmp_path / "d"), code=2).err
    )
    Path(node["file"]).chmod(0o644)
    assert "chmod 600" in cli("--key", node["file"], "ls", code=2).err
    assert public_key_of(f"tcp://h:1#{directory['key']}") == directory["key"]


def test_a_cluster_s_keys_are_made_together_and_what_is_there_stays(
    capfd: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    cli = in_process(capfd)
    cluster = ("keys", "cluster", str(tmp_path), "--json", "--endpoints")
    made = cli(*cluster, "tcp://directory:7400", "--nodes", "n1").data
    before = {file.name: file.read_text() for file in tmp_path.iterdir()}
    assert before.keys() == {"directory.key", "node-n1.key", "admin.key", "allowed", "pinfold.toml"}
    settings = load(file=made["config"]).settings
    assert (
        settings.client.endpoints
        == settings.node.directories
        == (f"tcp://directory:7400#{made['key']}",)
    )
    assert cli(*cluster, "tcp://elsewhere:7400", "--nodes", "n1,n2").data == made
    after = {file.name: file.read_text() for file in tmp_path.iterdir()}
    assert after.keys() - before.keys() == {"node-n2.key"}
    assert {name for name, text in before.items() if after[name] != text} == {"allowed"}


@pytest.mark.parametrize(
    ("bind", "others"),
    [
        ("tcp://127.0.0.1:0", False),
        ("tcp://localhost:1", False),
        ("ipc:///run/x", False),
        ("tcp://0.0.0.0:1", True),
        ("tcp://*:1", True),
    ],
)
def test_a_process_without_keys_knows_whether_others_reach_it(bind: str, others: bool) -> None:
    assert is_beyond_loopback(bind) is others


def test_status_says_that_there_are_no_keys_where_others_reach_the_directory() -> None:
    report = StatusReport((), 0, 0, 0, 0, "s", (("process.without_keys", 1),))
    assert NO_AUTH_WARNING in _format_status(report, [])
    assert NO_AUTH_WARNING not in _format_status(evolve(report, counters=()), [])


def test_only_an_admin_sets_limits_and_the_servers_enforce_them(
    locked: Locked, capfd: pytest.CaptureFixture[str]
) -> None:
    cli = in_process(capfd, ("--config", str(locked.cluster.config_file), "limits"))
    make_key(locked.folder, "client:slow")
    cli("other", "--priority", "High")
    assert (
        "read 100B/s, write 10B/s"
        in cli("slow", "--read", "100B/s", "--write", "10B", "--priority", "low").out
    )
    assert (
        "read 953.7MiB/s, write 1.9MiB/s"
        in cli("other", "--read", "1GB/s", "--write", "2 MBps").out
    )
    assert "not bits" in cli("slow", "--read", "10Gb/s", code=2).err
    assert "no tenant given" in cli("--requests", "1", code=2).err
    with locked.connect("client:slow") as cache:
        refused(lambda: cache.set_limits("slow", write_bytes_per_s=0), "Forbidden")
        assert cache.status().limits == (pinfold.TenantLimits("slow", 100, 10, priority="low"),)
        cache.put_cache(key("slow"), [BLOCK])
        until(
            lambda: (
                reason_of(lambda: cache.put_cache(key("slow", "q"), [BLOCK], timeout_ms=300))
                == "RateLimited"
            ),
            "puts are throttled",
        )
        until(
            lambda: (
                reason_of(lambda: cache.get_cache(key("slow"), timeout_ms=700)) == "RateLimited"
            ),
            "reads are throttled",
        )
        assert locked.readable()
        cli("slow", "--clear", "--requests", "2")
        until(
            lambda: (
                reason_of(lambda: cache.locate([key("slow", "miss")], timeout_ms=200))
                == "RateLimited"
            ),
            "misses are throttled",
        )
        cli("slow", "--clear")
        assert bytes(cache.get_cache(key("slow")).data[0]) == BLOCK
    assert cli("other", "--clear", "--json").data == {"limits": []}
