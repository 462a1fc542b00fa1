"""What a server checks, records and counts before its first loop iteration, in this process."""

import io
from pathlib import Path
from types import SimpleNamespace

import pytest

from pinfold.core.directory import Directory
from pinfold.loops.directory.loop import DirectoryLoop
from pinfold.loops.logs import Log
from pinfold.loops.node.loop import NodeLoop
from pinfold.loops.open_access import WARNINGS, WITHOUT_KEYS, list_access_warnings
from pinfold.loops.roles import VERSION_COUNTER, make_version_counter
from pinfold.processes import access, node
from pinfold.processes.directory import DirectoryProcess
from pinfold.settings.key_history import extend_key_history, read_key_history
from pinfold.settings.keys import make_key, read_key, write_allowlist
from pinfold.settings.sources import ConfigError, load
from pinfold.transport.keys import hash_roles

OPEN = {"keys.allow_unauthenticated": "true"}
DIRECTORY_KEY = {"keys.file": "directory.key"}
DATA = Path("data")
MARKER = DATA / access.NODE_MARKER_NAME
both_servers = pytest.mark.parametrize("server", ["directory", "node"])


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Return a function that starts and ends a server, and returns its counters and its log."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(node, "configure_malloc_to_reuse_frames", lambda: None)
    directory_key = read_key(make_key(tmp_path, "directory")).pair.public
    make_key(tmp_path, "node:n1", "node")
    counters = {}

    def end_at_once(loop):
        counters.update(loop.collect_counters())
        return 0

    for loop_type in (DirectoryLoop, NodeLoop):
        monkeypatch.setattr(loop_type, "run_once", end_at_once)

    def start_server(server, values):
        suffix = f"#{directory_key}" if "keys.file" in values else ""
        common = {
            f"{server}.bind": "tcp://127.0.0.1:0",
            f"{server}.data": str(DATA),
            "node.name": "n1",
            "node.dram": "1MiB",
            "node.ssd": "1MiB",
            "node.directories": f"ipc://none{suffix}",
        }
        log = io.StringIO()
        process_type = node.NodeProcess if server == "node" else DirectoryProcess
        counters.clear()
        assert process_type(load(common | values).settings, Log(server, stream=log)).run() == 0
        return SimpleNamespace(counters=dict(counters), log=log.getvalue())

    return start_server


@both_servers
@pytest.mark.parametrize(("is_open", "has_key"), [(False, False), (True, False), (True, True)])
def test_only_a_server_that_serves_anyone_warns(start, server, is_open, has_key):
    values = (OPEN if is_open else {}) | ({"keys.file": f"{server}.key"} if has_key else {})
    started = start(server, values)
    expected = [WARNINGS[WITHOUT_KEYS]] * (is_open and not has_key)
    assert list_access_warnings(started.counters) == expected
    assert (WARNINGS[WITHOUT_KEYS] in started.log) is bool(expected)


@both_servers
def test_network_address_needs_a_key_or_the_operators_consent(start, server, monkeypatch):
    monkeypatch.setattr(access, "is_reachable_from_other_hosts", lambda _: True)
    with pytest.raises(ConfigError, match="any host that reaches"):
        start(server, {})
    start(server, OPEN)
    start(server, {"keys.file": f"{server}.key"})


@both_servers
def test_data_needs_a_key_once_it_has_had_one(start, server):
    start(server, {})
    start(server, {})
    start(server, {"keys.file": f"{server}.key"})
    start(server, OPEN)
    with pytest.raises(ConfigError, match="protected by access keys"):
        start(server, {})


def test_node_without_a_disk_neither_marks_nor_checks_its_folder(start):
    DATA.mkdir()
    start("node", {"node.ssd": "0", "keys.file": "node.key"})
    assert not MARKER.exists()
    MARKER.touch()
    start("node", {"node.ssd": "0"})


def test_one_node_with_a_key_protects_the_records(tmp_path):
    state = Directory.blank("c1")
    values = {"directory.data": str(tmp_path)}
    state.nodes["n1"] = SimpleNamespace(address="tcp://n1:1")
    access.check_directory_records(load(values).settings, state, "etcd")
    assert read_key_history(tmp_path) is None

    state.nodes["n2"] = SimpleNamespace(address=f"tcp://n2:1#{'A' * 43}")

    with pytest.raises(ConfigError, match="protected by access keys"):
        access.check_directory_records(load(values).settings, state, "etcd")
    access.check_directory_records(load(values | OPEN).settings, state, "etcd")
    assert read_key_history(tmp_path) == {}


def has_allowlist(started, roles):
    return started.counters[VERSION_COUNTER] == make_version_counter(hash_roles(roles))


def test_directory_without_an_allowlist_file_has_an_empty_list(start):
    Path("allowed").unlink()
    assert has_allowlist(start("directory", DIRECTORY_KEY), {})


def test_directory_joins_the_revocations_of_its_file_and_its_folder(start):
    recorded, marked, kept = ({letter * 43: "admin"} for letter in "AEI")
    start("directory", DIRECTORY_KEY)
    extend_key_history(DATA, recorded)
    write_allowlist(Path("allowed"), recorded | kept, marked)

    assert has_allowlist(start("directory", DIRECTORY_KEY), kept)
    assert read_key_history(DATA) == recorded | marked
