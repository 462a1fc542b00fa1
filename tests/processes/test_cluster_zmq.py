"""Kills, pauses and bad input on a real cluster: loopback ZeroMQ, LMDB and files on disk."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import zmq

from pinfold import processes
from pinfold.backends.metadata.lmdb import LmdbStore
from pinfold.client import Connection, connect
from pinfold.client.loop import CallFailed
from pinfold.core.client.calls import AskNode, GotGroup
from pinfold.core.directory.state import FORMAT, RECORD_TYPES, GroupRecord
from pinfold.core.errors import Retry
from pinfold.core.ids import Key, Layout, Peer, Role, State, Tier
from pinfold.core.requests import Acquire
from pinfold.processes import probe
from pinfold.processes.cluster import ClusterError, ClusterOptions, LocalCluster
from pinfold.processes.probe import find_free_port
from pinfold.settings.sources import ConfigError
from pinfold.transport.codec import encode_message
from tests.support.processes import FAST, WAIT_S, Cli, in_process, small, until

pytestmark = pytest.mark.processes

ROOT = Path(__file__).resolve().parents[2]
LAYOUT = Layout()


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with small("n1", "n2") as running:
        yield running


@pytest.fixture
def cli(cluster: LocalCluster, capfd: pytest.CaptureFixture[str]) -> Cli:
    return in_process(capfd, ("--config", str(cluster.config_file)))


@pytest.fixture
def cache(cluster: LocalCluster) -> Iterator[Connection]:
    with connect(cluster.endpoint, timeout_ms=15_000) as connection:
        yield connection


def key(name: str, blocks: int = 2) -> Key:
    return Key("tests", "model", "1", LAYOUT, name, blocks)


def data(name: str, blocks: int = 2) -> list[bytes]:
    return [(f"{name}:{block}".encode() * 4_096)[:4_096] for block in range(blocks)]


def put(cache: Connection, name: str, **more: Any) -> Key:
    cache.put_cache(key(name), data(name), **more)
    return key(name)


def answered(call: Callable[[], Any], why: str) -> Any:
    """Return the result of `call`, retrying after each refusal with `Retry.AFTER`.

    A circuit breaker may still be open after a peer was unreachable.
    """

    def once() -> Any:
        try:
            return call()
        except CallFailed as failed:
            if failed.refusal.info.retry is not Retry.AFTER:
                raise
            return None

    return until(once, why)


def read(cache: Connection, name: str) -> tuple[Tier, str]:
    """Read a group, compare every byte, and return the tier and copy that served it."""
    got: GotGroup = answered(lambda: cache.get_cache(key(name)), f"{name} can be read")
    assert [bytes(block) for block in got.data] == data(name)
    return got.tier, str(got.route.copy)


def records(cluster: LocalCluster) -> dict[str, dict[Any, Any]]:
    """Return the metadata store's tables, except the one with the clock and the term."""
    with LmdbStore(cluster.store_folder, RECORD_TYPES, readonly=True, versions=FORMAT) as store:
        return {table: rows for table, rows in store.load().items() if table != "meta"}


def is_at_rest(record: GroupRecord) -> bool:
    return (
        record.group.state in (State.LOCAL, State.REMOTE)
        and len(record.copies) == 1
        and not record.copies[0].absent
    )


def test_bytes_put_by_the_library_are_got_by_the_command_line_and_the_other_way(
    cluster: LocalCluster, cache: Connection, cli: Cli, tmp_path: Path
) -> None:
    put(cache, "both ways")
    group = cache.describe(key("both ways")).spec.group
    out = tmp_path / "out"
    cli("get", group.hex(), "--output", str(out))
    assert out.read_bytes() == b"".join(data("both ways"))
    source = tmp_path / "in"
    source.write_bytes(os.urandom(9_000))
    (written,) = cli("put", str(source), "--json").data["groups"]
    got = cache.get_cache(bytes.fromhex(written["group"]))
    assert b"".join(bytes(block) for block in got.data) == source.read_bytes()


def test_a_node_that_was_killed_comes_back_with_what_its_disk_has(
    cluster: LocalCluster, cache: Connection
) -> None:
    put(cache, "on disk", node="n1", tier=Tier.SSD)
    put(cache, "in memory", node="n1", tier=Tier.DRAM)
    # Do not read the group first: a read may promote it from SSD to memory.
    (before,) = cache.describe(key("on disk")).copies
    boot = cluster.nodes["n1"].ready_info["boot"]
    cluster.kill("n1")
    member = cluster.restart("n1")
    cluster.wait_ready(("n1",))
    assert member.ready_info["boot"] != boot
    assert read(cache, "on disk") == (Tier.SSD, str(before.copy))
    with pytest.raises(CallFailed) as caught:
        cache.get_cache(key("in memory"), timeout_ms=2_000)
    assert caught.value.definite
    put(cache, "in memory", node="n1")
    read(cache, "in memory")


def test_a_directory_that_was_killed_comes_back_with_every_record(
    cluster: LocalCluster, cache: Connection
) -> None:
    put(cache, "kept")
    put(cache, "moved", node="n1")
    moved = cache.move_cache(key("moved"), "n2")
    cache.await_settled(key("moved"), moved.move)
    pinned = cache.pin_cache(key("kept"))
    until(
        lambda: all(map(is_at_rest, records(cluster)["groups"].values())),
        "no copy is retiring or being freed",
    )
    before = records(cluster)
    cluster.kill("directory")
    assert records(cluster) == before
    term = cluster.directory.ready_info["term"]
    cluster.restart("directory")
    assert cluster.directory.ready_info["term"] == term + 1
    cluster.wait_ready()
    again = records(cluster)
    assert {name: again[name] for name in ("groups", "holds", "sessions")} == {
        name: before[name] for name in ("groups", "holds", "sessions")
    }
    kept = answered(lambda: cache.describe(key("kept")), "the directory responds again")
    assert [hold.hold for hold in kept.holds] == [pinned.hold]
    read(cache, "moved")
    cache.unpin_cache(pinned.hold)
    with pytest.raises(CallFailed):
        cache.unpin_cache(pinned.hold)


def test_a_node_paused_past_its_lease_comes_back_in_the_same_boot_with_all_it_had(
    cluster: LocalCluster, cache: Connection
) -> None:
    put(cache, "paused", node="n2", tier=Tier.DRAM)
    lines = {line.node: line for line in cache.status().nodes}
    cluster.pause("n2")
    until(
        lambda: not {line.node: line for line in cache.status().nodes}["n2"].alive,
        "the lease has expired",
    )
    assert [copy.absent for copy in cache.describe(key("paused")).copies] == [True]
    assert read(cache, "paused")[0] is Tier.DRAM  # read from shared memory
    cluster.resume("n2")
    cluster.wait_ready(("n2",))
    until(
        lambda: not cache.describe(key("paused")).copies[0].absent,
        "the node's copies are no longer absent",
    )
    assert read(cache, "paused")[0] is Tier.DRAM
    assert {line.node: line for line in cache.status().nodes}["n2"].incarnation > lines[
        "n2"
    ].incarnation


def test_a_second_process_of_a_name_ends_and_the_one_that_lives_goes_on(tmp_path: Path) -> None:
    with LocalCluster(ClusterOptions(nodes=("n9",), values=FAST, start_ms=20_000)) as own:
        command = [sys.executable, "-m", "pinfold", "--config", str(own.config_file)]
        command += ["node", "--name", "n9", "--data", str(tmp_path), "--ssd", "0"]
        second = subprocess.run(
            command, capture_output=True, text=True, cwd=ROOT, timeout=WAIT_S, check=False
        )
        assert second.returncode == 5
        assert "choose another --name" in second.stderr
        assert own.nodes["n9"].endpoint in second.stderr
        (line,) = [
            line for line in probe.fetch_status(own.endpoint, 5_000).nodes if line.node == "n9"
        ]
        assert line.alive
        assert (
            probe.fetch_node_status(own.nodes["n9"].endpoint, 5_000).incarnation == line.incarnation
        )
        # A node that stops cleanly deregisters, which frees its name immediately.
        assert own.terminate("n9") == 0
        until(
            lambda: (
                not any(
                    line.alive
                    for line in probe.fetch_status(own.endpoint, 5_000).nodes
                    if not line.store
                )
            ),
            "the node has deregistered",
        )
        # SIGTERM stops the directory cleanly, so another process can open its store.
        assert own.terminate("directory") == 0
        with LmdbStore(own.store_folder, RECORD_TYPES, versions=FORMAT) as store:
            assert store.load()["nodes"]


SLOW = """import os, time
from pathlib import Path
sync, slow = os.fsync, Path(__file__).with_name("slow")
os.fsync = lambda file: (time.sleep(60 * slow.exists()), sync(file))
"""


def test_a_node_that_is_asked_to_end_writes_its_memory_down_and_one_asked_twice_ends_at_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "sitecustomize.py").write_text(SLOW)
    before = processes.cluster._make_child_environment
    monkeypatch.setattr(
        processes.cluster,
        "_make_child_environment",
        lambda: before() | {"PYTHONPATH": f"{tmp_path}{os.pathsep}{before()['PYTHONPATH']}"},
    )
    with (
        small("n1", node__stop_limit="30s") as own,
        connect(own.endpoint, timeout_ms=15_000) as cache,
    ):
        for name in "abcd":
            put(cache, name, tier=Tier.DRAM)
        assert own.terminate("n1") == 0
        own.restart("n1")
        assert [read(cache, name)[0] for name in "abcd"] == [Tier.SSD] * 4
        put(cache, "e", tier=Tier.DRAM)
        (tmp_path / "slow").touch()
        process = own.nodes["n1"].process
        assert process is not None
        process.send_signal(signal.SIGTERM)
        until(lambda: "in_memory_alone" in own.nodes["n1"].read_log_tail(), "the flush starts")
        assert process.poll() is None
        process.send_signal(signal.SIGTERM)
        assert process.wait(5) == -signal.SIGTERM
        own.nodes["n1"].process = None


def test_a_shared_store_keeps_what_is_read_from_it(
    cluster: LocalCluster, cache: Connection
) -> None:
    put(cache, "shared")
    cache.await_settled(key("shared"), cache.move_cache(key("shared"), "shared").move)
    until(
        lambda: len(cache.describe(key("shared")).copies) == 1, "only the shared store has a copy"
    )
    assert [bytes(block) for block in cache.get_cache(key("shared"), near="n1").data] == data(
        "shared"
    )
    assert {(copy.node, copy.role) for copy in cache.describe(key("shared")).copies} == {
        ("shared", Role.AUTHORITATIVE),
        ("n1", Role.REPLICA),
    }


def test_a_client_gets_no_guard_for_nobody_would_see_it_die(
    cluster: LocalCluster, cache: Connection
) -> None:
    """The node could not detect the client's death, so the guard would never be released."""
    put(cache, "mapped")
    route = cache.locate([key("mapped")]).routes[0]
    with pytest.raises(CallFailed, match="owner_is_known"):
        cache.run(
            AskNode(route.address, Acquire(Peer(""), "", f"process:{os.getpid()}/1", route.copy)),
            timeout_ms=5_000,
        )


def test_replicas_and_drains_over_the_wire(cluster: LocalCluster, cache: Connection) -> None:
    put(cache, "twice", node="n1")
    made = cache.replicate(key("twice"), "n2")

    def is_replica() -> bool:
        return {copy.copy: copy.role for copy in cache.describe(key("twice")).copies}.get(
            made.copy
        ) is Role.REPLICA

    until(is_replica, "the replica is made")
    read(cache, "twice")
    cache.evict_cache(key("twice"))
    cache.await_gone(key("twice"))


@pytest.fixture
def bare(capfd: pytest.CaptureFixture[str]) -> Cli:
    """The CLI without a cluster. A server that fails to start exits by itself."""
    return in_process(capfd)


def test_frames_that_are_no_messages_end_nothing(cluster: LocalCluster, cache: Connection) -> None:
    put(cache, "still here")
    context = zmq.Context()
    try:
        for endpoint in (cluster.endpoint, cluster.nodes["n1"].endpoint):
            dealer = context.socket(zmq.DEALER)
            dealer.setsockopt(zmq.LINGER, 1_000)
            dealer.connect(endpoint)
            hello = encode_message(probe.commands.Status(probe.Peer("client/x"), "t"), "client/x")[
                0
            ]
            bad = [
                b"",
                b"garbage",
                b"PF\x04\x00\xff",
                b"PF\x09\x00",
                os.urandom(2_000),
                bytes(hello)[:-3],
            ]
            for frames in (*([frame] for frame in bad), [b"a"] * 9):
                dealer.send_multipart(frames)
            dealer.close()
    finally:
        context.term()

    def counted() -> bool:
        return any(
            name.startswith("process.problem_") and value for name, value in cache.status().counters
        )

    until(counted, "the directory has counted the bad frames")
    read(cache, "still here")
    assert cluster.ended() == []


def test_a_folder_that_is_no_store_is_left_alone(bare: Cli, tmp_path: Path) -> None:
    precious = tmp_path / "precious"
    precious.mkdir()
    (precious / "thesis.txt").write_text("years of work")
    for data_folder in (precious, precious / "thesis.txt"):
        said = bare("directory", "--data", str(data_folder), "--bind", "tcp://127.0.0.1:0", code=2)
        assert said.out == ""
        assert said.err.count("\n") == 1
        assert str(data_folder) in said.err
    assert (precious / "thesis.txt").read_text() == "years of work"
    assert sorted(path.name for path in precious.iterdir()) == ["thesis.txt"]


def test_a_damaged_store_is_refused_and_not_touched(bare: Cli, tmp_path: Path) -> None:
    folder = tmp_path / "store"
    with LmdbStore(folder, RECORD_TYPES, owner="directory/0", shard=0, versions=FORMAT):
        pass
    file = folder / "data.mdb"
    damaged = bytearray(file.read_bytes())
    damaged[8_192:] = bytes(len(damaged) - 8_192)
    file.write_bytes(damaged)
    said = bare("directory", "--data", str(folder), "--bind", "tcp://127.0.0.1:0", code=1)
    assert "damaged" in said.err
    assert said.err.count("\n") == 1
    assert file.read_bytes() == damaged


def test_a_second_directory_on_one_store_is_refused_and_the_first_serves_on(
    cluster: LocalCluster, cache: Connection, bare: Cli
) -> None:
    said = bare(
        "directory", "--data", str(cluster.store_folder), "--bind", "tcp://127.0.0.1:0", code=1
    )
    assert f"process {cluster.directory.pid}" in said.err
    cache.status()


def test_an_address_or_a_disk_in_use_is_one_sentence(
    cluster: LocalCluster, bare: Cli, tmp_path: Path
) -> None:
    assert (
        cluster.endpoint
        in bare(
            "directory", "--data", str(tmp_path / "store"), "--bind", cluster.endpoint, code=1
        ).err
    )
    assert "pass --name" in bare("node", "--data", str(cluster.data / "n1"), code=2).err
    assert (
        str(cluster.data / "n1")
        in bare("node", "--name", "n9", "--data", str(cluster.data / "n1"), code=1).err
    )
    (tmp_path / "file").write_text("x")
    said = bare("node", "--name", "n9", "--data", str(tmp_path / "file"), code=1).err
    assert f"cannot use {tmp_path / 'file'} for the SSD tier" in said


def test_no_process_outlives_the_one_that_started_it(tmp_path: Path) -> None:
    """The children exit soon after their parent gets SIGKILL, even if one of them is paused."""
    script = (
        "import os, signal\nfrom pathlib import Path\n"
        "from pinfold.processes.cluster import ClusterOptions, LocalCluster\n"
        f"options = ClusterOptions(nodes=('n1',), data=Path({str(tmp_path)!r}), values={FAST!r})\n"
        "cluster = LocalCluster(options)\ncluster.start()\ncluster.pause('n1')\n"
        "print(cluster.directory.pid, cluster.nodes['n1'].pid, flush=True)\n"
        "os.kill(os.getpid(), signal.SIGKILL)\n"
    )
    ended = subprocess.run(
        [sys.executable, "-c", script],
        stdout=subprocess.PIPE,
        text=True,
        timeout=60,
        cwd=ROOT,
        check=False,
    )
    assert ended.returncode == -signal.SIGKILL
    pids = [int(pid) for pid in ended.stdout.split()]
    assert len(pids) == 2

    def gone() -> bool:
        return not any(is_running(pid) for pid in pids)

    until(gone, "both children have exited")


def is_running(pid: int) -> bool:
    try:
        state = (
            Path(f"/proc/{pid}/stat")
            .read_text(encoding="utf-8", errors="replace")
            .rpartition(")")[2]
            .split()[0]
        )
    except OSError:
        return False
    return state != "Z"


def test_a_child_that_can_not_start_is_told_with_its_own_words_and_nothing_stays(
    tmp_path: Path,
) -> None:
    (tmp_path / "directory").mkdir()
    (tmp_path / "directory" / "other.txt").write_text("x")
    cluster = LocalCluster(ClusterOptions(nodes=("n1",), data=tmp_path))
    with pytest.raises(ClusterError, match=r"exited with code 2.*other\.txt"):
        cluster.start()
    assert not any(member.alive for member in cluster.nodes.values())
    with pytest.raises(ConfigError):
        LocalCluster(ClusterOptions(nodes=("n1", "n1")))
    with pytest.raises(ConfigError):
        LocalCluster(ClusterOptions(values={"node.dram": "much"}))


def test_a_probe_of_nobody_says_so_in_time() -> None:
    begun = time.monotonic()
    with pytest.raises(probe.NoAnswer) as caught:
        probe.fetch_status(f"tcp://127.0.0.1:{find_free_port()}", 300)
    assert caught.value.exit_code == 4
    assert time.monotonic() - begun < 5
