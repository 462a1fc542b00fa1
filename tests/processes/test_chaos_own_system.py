"""The chaos kit on a cluster that has only the user's processes."""

import shutil
import socket
import subprocess
import sys
from contextlib import suppress

import pytest

from pinfold.processes.cluster import ClusterError
from pinfold.processes.probe import find_free_port
from pinfold.testing import ChaosCluster, ClusterOptions
from tests.support.embed_hosts import ROOT
from tests.support.waiting import wait_until

pytestmark = pytest.mark.processes

SERVER = """
import socket, struct, sys, threading

def serve(connection):
    while word := connection.recv(4):
        if word == b"deaf":
            connection.sendall(word)
            threading.Event().wait()
        if word == b"drop":
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            return connection.close()
        connection.sendall(word)
        if word == b"quit":
            return connection.close()
    connection.sendall(b"done")
    connection.close()

listener = socket.create_server(("127.0.0.1", int(sys.argv[1])))
print("listening")
while True:
    threading.Thread(target=serve, args=(listener.accept()[0],), daemon=True).start()
"""
WAIT_S = 60


def make_cluster():
    return ChaosCluster(ClusterOptions(nodes=(), stores=(), start_ms=120_000))


@pytest.fixture(scope="module")
def cluster():
    with make_cluster() as cluster:
        port = find_free_port()
        # Without the agent, it starts much faster. The name is free in such a cluster.
        cluster.spawn("directory", [sys.executable, "-S", "-c", SERVER, port], port=port)
        yield cluster


def connect(address):
    host, port = address.removeprefix("tcp://").split(":")
    return socket.create_connection((host, int(port)), WAIT_S)


def ask(connection, word):
    connection.sendall(word)
    return receive(connection)


def receive(connection):
    try:
        return connection.recv(4, socket.MSG_WAITALL)
    except ConnectionError:
        return "reset"


def fails_to_send(connection):
    with suppress(ConnectionError):
        wait_until(lambda: connection.sendall(b"ping"), "a send fails", WAIT_S)
    return True


def is_refused(address):
    try:
        connect(address).close()
    except ConnectionRefusedError:
        return True
    return False


def kill(cluster, connection, address):
    cluster.kill("directory")
    return is_refused(address), receive(connection), fails_to_send(connection)


def terminate(cluster, connection, address):
    cluster.terminate("directory")
    return is_refused(address), fails_to_send(connection)


def restart(cluster, connection, address):
    cluster.restart("directory")
    return is_refused(address), fails_to_send(connection)


def kill_behind_partition(cluster, connection, address):
    with cluster.partition("directory"):
        cluster.kill("directory")
    return is_refused(address), fails_to_send(connection)


def pause(cluster, connection, address):
    cluster.pause("directory")
    connection.sendall(b"late")
    refused = is_refused(address)
    cluster.resume("directory")
    return refused, receive(connection)


def partition(cluster, connection, address):
    with cluster.partition("directory"):
        connection.sendall(b"late")
    return receive(connection)


def reset(cluster, connection, address):
    return ask(connection, b"drop"), fails_to_send(connection)


def close(cluster, connection, address):
    return ask(connection, b"quit"), receive(connection), fails_to_send(connection)


def close_half(cluster, connection, address):
    connection.sendall(b"last")
    connection.shutdown(socket.SHUT_WR)
    return [receive(connection) for _ in range(3)]


def kill_deaf_server(cluster, connection, address):
    ask(connection, b"deaf")
    connection.sendall(b"ping")
    cluster.kill("directory")
    return fails_to_send(connection)


EVENTS = [kill, terminate, restart, kill_behind_partition, kill_deaf_server, pause, partition]


@pytest.mark.parametrize("event", [*EVENTS, reset, close, close_half])
@pytest.mark.parametrize("is_slow", [False, True])
def test_relayed_connection_behaves_like_a_direct_one(cluster, event, is_slow):
    def observe(address):
        if is_slow:
            cluster.latency("directory", ms=20)
            cluster.limit_bandwidth("directory", bytes_per_s=1_000)
        with connect(address) as connection:
            assert ask(connection, b"ping") == b"ping"
            seen = event(cluster, connection, address)
        cluster.heal()
        with connect(address) as connection:
            return seen, ask(connection, b"back")

    direct = observe(cluster.member("directory").endpoint)
    assert observe(cluster.address("directory")) == direct


def test_cluster_without_nodes_has_no_server_of_pinfold(cluster):
    assert not cluster.nodes
    assert not cluster.directories
    for call in cluster.status, cluster.connect, cluster.leader:
        with pytest.raises(ClusterError, match="no pinfold directory"):
            call()


def test_failure_shows_the_timeline_the_logs_and_the_condition():
    def fail():
        with make_cluster() as cluster:
            port = find_free_port()
            app = cluster.spawn("app", [sys.executable, "-S", "-c", SERVER, port], port=port)
            cluster.wait_until(app.read_log_tail)
            cluster.address("app")
            with cluster.latency("app", "client", ms=5):
                cluster.kill("app")
            cluster.wait_until(lambda: app.alive, 1)

    with pytest.raises(TimeoutError, match=r"waited 1 ms for .*lambda: app\.alive") as raised:
        fail()
    (report,) = raised.value.__notes__
    assert [line.split(maxsplit=1)[1] for line in report.splitlines()[1:5]] == [
        "started app",
        "began latency: app <-> client (5 ms)",
        "killed app",
        "ended latency: app <-> client (5 ms)",
    ]
    assert report.endswith("log of app (stopped by the test):\n  listening")


WRITER = """
import os, sqlite3, sys, time
while True:
    try:
        {}
        print("wrote")
    except OSError:
        print("failed")
    time.sleep(0.05)
"""


def spawn_writer(cluster, name, statement):
    file = cluster.data / name / "file"
    app = cluster.spawn(name, [sys.executable, "-c", WRITER.format(statement), file])
    cluster.wait_until(lambda: "wrote" in app.read_log_tail(), 120_000)
    return app


def test_disk_fault_is_an_error_unless_it_reaches_its_target():
    with make_cluster() as cluster:
        spawn_writer(cluster, "db", "sqlite3.connect(sys.argv[1]).execute('PRAGMA user_version=1')")
        with pytest.raises(ClusterError, match="SQLite"):
            cluster.fill_disk("db")
        spawn_writer(cluster, "plain", "open(sys.argv[1], 'w').write('x')")
        with pytest.raises(ClusterError, match="had no effect"), cluster.fill_disk("plain"):
            pass
        statement = "os.write(fd := os.open(sys.argv[1], os.O_CREAT | 1), b'x'); os.close(fd)"
        app = spawn_writer(cluster, "raw", statement)
        with cluster.fill_disk("raw"):
            cluster.wait_until(lambda: "failed" in app.read_log_tail())
        with pytest.raises(ClusterError, match="client is not one"):
            cluster.fill_disk("raw", seen_by="client")
        cluster.hang_disk("plain")
        with pytest.raises(ClusterError, match="had no effect"):
            cluster.stop()


def run_example(folder, *options):
    command = [sys.executable, "-m", "pytest", "-q", *options]
    return subprocess.run(
        command, cwd=folder, capture_output=True, text=True, timeout=280, check=False
    )


def test_example_passes(tmp_path):
    run = run_example(shutil.copytree(ROOT / "examples/chaos", tmp_path / "chaos"))
    assert "2 passed" in run.stdout, run.stdout


@pytest.mark.slow
def test_example_explains_a_transport_that_never_reconnects(tmp_path):
    source = shutil.copytree(ROOT / "examples/chaos", tmp_path / "chaos") / "system.py"
    source.write_text(source.read_text().replace("connection = None  # reconnect", "# "))
    output = run_example(source.parent, "-k", "crash").stdout
    assert "waited 30000 ms for the prompt to move to w2" in output
    assert "killed directory" in output
    assert "w1 cannot send to directory" in output


def list_events(cluster):
    timeline = cluster.format_report().partition("End of the log")[0]
    return [line.split(maxsplit=1)[1] for line in timeline.splitlines()[1:]]


@pytest.mark.parametrize("code", [0, 3])
def test_heal_restarts_a_process_that_a_fault_has_ended(code):
    write = "os.write(file := os.open(sys.argv[1], os.O_WRONLY | os.O_CREAT), b'x'); os.close(file)"
    program = WRITER.format(write).replace('print("failed")', f"sys.exit({code})")
    with make_cluster() as cluster:
        app = cluster.spawn("app", [sys.executable, "-c", program, cluster.data / "app" / "file"])
        cluster.wait_until(app.read_log_tail, 120_000)
        cluster.fill_disk("app")
        wait_until(lambda: not app.alive)
        cluster.heal()
        assert app.alive
    assert list_events(cluster) == [
        "started app",
        "began full disk: app",
        f"app exited with {code}",
        "ended full disk: app",
        "started app",
    ]


@pytest.mark.parametrize(
    ("code", "is_server", "starts"), [(0, False, 1), (1, False, 2), (0, True, 2)]
)
def test_heal_leaves_only_a_finished_job_down(code, is_server, starts):
    with make_cluster() as cluster:
        if is_server:
            cluster.address("app", port=find_free_port())
        app = cluster.spawn("app", ["sh", "-c", f"exit {code}"])
        wait_until(lambda: not app.alive)
        assert list_events(cluster) == ["started app", f"app exited with {code}"]
        cluster.heal()
        assert list_events(cluster).count("started app") == starts


@pytest.mark.slow
def test_heal_restarts_servers_of_pinfold_that_have_crashed():
    with ChaosCluster(ClusterOptions(nodes=("n1",), stores=(), start_ms=120_000)) as cluster:
        for name in ("directory", "n1"):
            cluster.member(name).process.kill()
        wait_until(lambda: len(cluster.ended()) == 2)
        cluster.heal()
        assert {"directory exited with -9", "n1 exited with -9"} <= set(list_events(cluster))
        assert [line.ready for line in cluster.status().nodes] == [True]
