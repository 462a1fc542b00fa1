"""What the key commands conclude from the responses of stand-in servers, in virtual time."""

import errno
import json
import os
import shutil
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from attrs import evolve

from pinfold.cli import allowlists, revocation
from pinfold.core.answers import NodeLine, StatusReport
from pinfold.loops.roles import MAPPED_PREFIX, TRUSTED_PREFIX, VERSION_COUNTER, Roles
from pinfold.processes import handshakes, probe
from pinfold.settings.cells import format_cells
from pinfold.settings.keys import make_key, read_allowlist, read_key, read_revoked_keys
from pinfold.transport.keys import Allowlist, strip_public_key
from tests.support.live_folders import read_files
from tests.support.processes import make_cli_runner

FIRST, SECOND = "tcp://127.0.0.1:1", "tcp://127.0.0.1:2"
ALLOWED = Path("site/allowed")
CELLS = Path("site/cells")
CONFIG = "--config=site/pinfold.toml"
REMOVE = "keys", "remove", "client:chat"
ADD = "keys", "add", "A" * 43, "--role=admin"
LINE = NodeLine("n1", "n1", 1, True, True, False, False, 9, 0, 0, 0, (), ())


def read_public(name):
    return read_key(Path(f"site/{name}.key")).pair.public


def make_no_answer(cause):
    error = probe.NoAnswer("no answer")
    error.cause = cause
    return error


class Servers:
    """Directories and nodes that apply the site's allowlist at once, unless a test delays them."""

    def __init__(self):
        self.now_ms = 0
        self.closed = set()
        self.failures = {}
        """The cause with which a directory fails each public key's query."""
        self.applied_ms = {}
        """When a server, by its address, gets the changed allowlist."""
        self.older = {}
        self.lines = []
        self.node_counters = {}
        self.asked = []

    def sleep(self, seconds):
        self.now_ms += round(seconds * 1_000)

    def describe_connect_failure(self, address):
        return os.strerror(errno.ECONNREFUSED) if strip_public_key(address) in self.closed else ""

    def make_roles(self, address):
        if self.now_ms < self.applied_ms.get(address, 0):
            return Roles(Allowlist(lambda: self.older))
        return Roles(Allowlist(lambda: read_allowlist(ALLOWED)), lambda: read_revoked_keys(ALLOWED))

    def fetch_status(self, endpoint, _timeout_ms, key, key_or_role=""):
        assert len(self.asked) < 100, "the command floods the directory"
        self.asked.append(key.public)
        if key.public in self.failures:
            raise make_no_answer(self.failures[key.public])
        roles = self.make_roles(strip_public_key(endpoint.split(",")[0]))
        counters = roles.collect_counters() | roles.describe_keys(key_or_role)
        return StatusReport(tuple(self.lines), 0, 0, 0, 0, "s", tuple(counters.items()))

    def fetch_node_status(self, address, _timeout_ms, _key):
        counters = self.node_counters.get(address, self.make_roles(address).collect_counters())
        if counters is None:
            raise make_no_answer("")
        return SimpleNamespace(counters=tuple(counters.items()))


@pytest.fixture
def cli(capfd, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return make_cli_runner(capfd)


@pytest.fixture
def servers(cli, monkeypatch, request):
    servers = Servers()
    for name in ("describe_connect_failure", "fetch_status", "fetch_node_status"):
        monkeypatch.setattr(probe, name, getattr(servers, name))
    monkeypatch.setattr(revocation, "monotonic_ms", lambda: servers.now_ms)
    monkeypatch.setattr(allowlists, "monotonic", lambda: servers.now_ms / 1_000)
    for module in (allowlists, revocation):
        monkeypatch.setattr(module, "time", SimpleNamespace(sleep=servers.sleep))
    cells = getattr(request, "param", f"a={FIRST}")
    cli("site", "site", f"--endpoints={cells}", "--tenants=chat")
    servers.older = read_allowlist(ALLOWED)
    return servers


two_cells = pytest.mark.parametrize("servers", [f"a={FIRST},b={SECOND}"], indirect=True)


def list_endpoints(*addresses):
    key = read_public("directory")
    return "--endpoints=" + ",".join(f"{address}#{key}" for address in addresses)


@pytest.mark.parametrize(("applied_ms", "code"), [(0, 0), (500, 0), (3_500, 1)])
def test_directory_has_three_seconds_to_confirm(cli, servers, applied_ms, code):
    servers.applied_ms[FIRST] = applied_ms
    result = cli(CONFIG, *REMOVE, code=code)
    assert result.out == f"{read_public('client-chat')} client:chat\n"
    assert ("cell a: its directory has another allowlist" in result.err) is bool(code)
    assert servers.now_ms == min(applied_ms, 3_000)


@pytest.mark.parametrize(
    ("allowed", "revoked"), [({"other": "client:chat"}, 2), ({}, 1)], ids=["allowed", "unrevoked"]
)
def test_every_key_of_a_role_must_be_revoked(cli, servers, allowed, revoked):
    make_key(Path("site"), "client:chat", "second")
    keys = dict.fromkeys(map(read_public, ["client-chat", "second"][:revoked]), "client:chat")
    servers.make_roles = lambda _: Roles(Allowlist(lambda: allowed), lambda: keys)
    assert "has another allowlist" in cli(CONFIG, *REMOVE, code=1).err


@two_cells
def test_only_the_unconfirmed_cell_is_named(cli, servers):
    servers.closed = {SECOND}
    error = cli(CONFIG, *REMOVE, "--cell=a", code=1).err
    assert f"not done: cell b: its directory does not answer at {SECOND}" in error
    assert revocation.CHART_REMEDY in error


@two_cells
def test_cell_flag_selects_one_cell_outside_a_site(cli, servers):
    servers.closed = {SECOND}
    command = *REMOVE, f"--list={ALLOWED}", "--endpoints=@site/cells"
    cli(*command, "--cell=a")
    assert "cell b: " in cli(*command, code=1).err


def test_one_open_port_of_a_cell_is_enough(cli, servers):
    command = *REMOVE, f"--list={ALLOWED}", list_endpoints(FIRST, SECOND)
    servers.closed = {SECOND}
    cli(*command)
    servers.closed = {FIRST, SECOND}
    assert "not done: its directory does not answer" in cli(*command, code=1).err


def test_address_without_a_key_confirms_nothing(cli, servers):
    endpoints = f"{list_endpoints(FIRST)},{SECOND}"
    error = cli(*REMOVE, f"--list={ALLOWED}", endpoints, code=1).err
    assert "the directory's address is unknown" in error


@pytest.mark.parametrize("flag", [f"--list={ALLOWED}", "--key=site/node.key"])
def test_configuration_and_admin_key_are_found_beside_the_allowlist(cli, servers, flag):
    cli(*REMOVE, flag)
    assert servers.asked == [read_public("admin")]


@pytest.mark.parametrize(("key_folder", "code"), [("site", 0), ("other", 1)])
def test_configuration_above_the_allowlist_must_use_its_keys(cli, servers, key_folder, code):
    Path("site/pinfold.toml").unlink()
    Path("pinfold.toml").write_text(
        f'client.endpoints = ["{FIRST}#{read_public("directory")}"]\n'
        f'keys.file = "{Path(key_folder).absolute()}/admin.key"\n'
    )
    error = cli(*REMOVE, f"--list={ALLOWED}", code=code).err
    assert ("the directory's address is unknown" in error) is bool(code)


def test_host_without_a_usable_key_asks_for_one(cli, servers):
    shutil.move("site/admin.key", "elsewhere.key")
    Path("site/directory.key").unlink()
    command = *REMOVE, f"--list={ALLOWED}", "--endpoints=@site/cells"
    assert "this host has no key" in cli(*command, code=1).err
    cli(*command, "--key=elsewhere.key")


@pytest.mark.parametrize(
    ("failures", "error"),
    [
        ({"admin": "UnknownKey: no"}, ""),
        ({"admin": "UnknownKey: no", "directory": "UnknownKey: no"}, "refuses this host's keys"),
        ({"admin": ""}, "does not answer"),
    ],
)
def test_only_a_refused_key_is_followed_by_the_next(cli, servers, failures, error):
    servers.failures = {read_public(name): cause for name, cause in failures.items()}
    assert error in cli(CONFIG, *REMOVE, code=int(bool(error))).err


@pytest.mark.parametrize(
    ("state", "problem"),
    [
        ("silent", "does not answer"),
        ("outdated", "has not received the allowlist"),
        ("without counters", "has not received the allowlist"),
        ("mapped", "has given its shared memory"),
        ("obeying", "still obeys the key"),
    ],
)
def test_node_that_may_serve_the_key_keeps_the_revocation_open(cli, servers, state, problem):
    make_key(Path("site"), "client:chat", "second")
    counters = {
        "silent": None,
        "without counters": {},
        "outdated": {VERSION_COUNTER: 1},
        "mapped": {VERSION_COUNTER: 1, MAPPED_PREFIX + read_public("second"): 1},
        "obeying": {VERSION_COUNTER: 1, TRUSTED_PREFIX + read_public("second"): 1},
    }
    servers.lines = [LINE]
    servers.node_counters["n1"] = counters[state]
    error = cli(CONFIG, *REMOVE, code=1).err
    assert f"node n1 {problem}" in error
    assert revocation.CHART_REMEDY not in error


def test_command_waits_for_the_last_node(cli, servers):
    servers.lines = [LINE, evolve(LINE, node="n2", address="n2")]
    servers.applied_ms["n2"] = 500
    cli(CONFIG, *REMOVE)
    assert servers.now_ms == 500


def test_stores_and_ended_nodes_need_not_confirm(cli, servers):
    ended = evolve(LINE, address="ended", alive=False)
    servers.lines = [evolve(LINE, store=True), evolve(LINE, stopped=True), ended]
    servers.node_counters = {"n1": None, "ended": None}
    servers.closed = {"ended"}
    assert cli(CONFIG, *REMOVE).err == ""


def test_command_waits_for_the_lease_of_a_node_that_refuses_connections(cli, servers):
    servers.lines = [LINE]
    servers.closed = {"n1"}
    assert "node n1 has a lease, but refuses" in cli(CONFIG, *REMOVE, code=1).err
    assert servers.now_ms == 3_000


def test_nodes_must_confirm_the_revocation_of_a_nodes_key(cli, servers):
    """That key can read every tenant's data at a node that has an older allowlist."""
    servers.lines = [LINE]
    servers.applied_ms["n1"] = 3_500
    assert "node n1 has not received" in cli(CONFIG, "keys", "remove", "node:*", code=1).err


def test_directory_without_a_version_confirms_nothing(cli, servers, monkeypatch):
    monkeypatch.setattr(Roles, "collect_counters", lambda _: {})
    assert "has another allowlist" in cli(CONFIG, *REMOVE, code=1).err


def test_directorys_own_key_is_never_taken_from_its_answer(cli, servers):
    own = read_public("directory")
    servers.make_roles = lambda _: Roles(Allowlist(dict, own_key=own))
    command = "keys", "remove", f"--list={ALLOWED}", "--endpoints=@site/cells"
    assert "is not on the allowlist" in cli(*command, own, code=1).err
    assert "by its public key" in cli(*command, "directory", code=2).err
    assert read_revoked_keys(ALLOWED) == {}


@two_cells
def test_cell_stays_whole_if_the_sites_file_cannot_be_edited(cli, servers, monkeypatch):
    cli("site", "site", "--nodes=a/n1,b/n2")
    servers.closed = {SECOND}
    before = read_files(Path("site"))
    monkeypatch.setitem(sys.modules, "tomlkit", None)

    assert "pip install" in cli(CONFIG, "remove-cell", "b", code=2).err

    assert read_files(Path("site")) == before


def test_revoked_key_stays_marked_and_cannot_be_added(cli, servers):
    key = read_public("client-chat")
    cli(CONFIG, *REMOVE)
    assert read_revoked_keys(ALLOWED) == {key: "client:chat"}
    assert "revoked for good" in cli(CONFIG, "keys", "add", key, "--role=admin", code=2).err


@two_cells
@pytest.mark.parametrize(
    ("flags", "asks_both"),
    [
        ([CONFIG], True),
        ([CONFIG, "--cell=a"], True),
        ([f"--list={ALLOWED}", "--endpoints=@site/cells"], True),
        ([f"--list={ALLOWED}", "--endpoints=@site/cells", "--cell=a"], False),
    ],
)
def test_added_key_must_reach_every_selected_cell(cli, servers, flags, asks_both):
    servers.applied_ms[SECOND] = 2_500
    error = cli(*ADD, *flags, code=int(asks_both)).err
    assert ("(cell b: its directory has another allowlist" in error) is asks_both
    cli(*ADD, *flags)


@two_cells
def test_stopped_cell_can_be_removed_while_it_is_listed_or_has_a_cluster_id(cli, servers):
    servers.closed = {SECOND}
    assert "next: copy cells and pinfold.toml" in cli(CONFIG, "remove-cell", "b").out
    assert "unknown cell" in cli(CONFIG, "remove-cell", "b", code=2).err
    assert "cell b removed" in cli(CONFIG, "remove-cell", "b", "--cluster=c1").out


@two_cells
def test_cell_without_nodes_in_the_sites_file_is_removed_without_an_edit(cli, servers, monkeypatch):
    servers.closed = {SECOND}
    monkeypatch.setitem(sys.modules, "tomlkit", None)
    assert "cell b removed" in cli(CONFIG, "remove-cell", "b").out


def test_site_warns_of_a_key_file_that_is_revoked(cli, servers):
    cli(CONFIG, *REMOVE)
    warning = json.loads(cli("site", "site", "--tenants=chat", "--json").err)["warning"]
    assert "client-chat.key is revoked" in warning


@pytest.mark.parametrize("is_by_role", [True, False])
def test_key_that_only_a_directory_lists_is_revoked(cli, servers, is_by_role):
    key = read_key(make_key(Path("elsewhere"), "client:other")).pair.public

    def read_allowed():
        return {} if key in read_revoked_keys(ALLOWED) else {key: "client:other"}

    servers.make_roles = lambda _: Roles(
        Allowlist(read_allowed), lambda: read_revoked_keys(ALLOWED)
    )
    servers.closed = {SECOND}
    flags = f"--list={ALLOWED}", list_endpoints(FIRST, SECOND)
    cli("keys", "remove", "client:other" if is_by_role else key, *flags)
    assert read_revoked_keys(ALLOWED) == {key: "client:other" if is_by_role else "unknown"}


@pytest.mark.parametrize("obstacle", ["closed port", "no key"])
def test_stopped_or_unauthenticated_directory_is_not_asked_for_keys(cli, servers, obstacle):
    servers.closed = {FIRST} if obstacle == "closed port" else set()
    endpoints = f"--endpoints={FIRST}" if obstacle == "no key" else list_endpoints(FIRST)
    result = cli("keys", "remove", "client:other", f"--list={ALLOWED}", endpoints, code=1)
    assert "is not on the allowlist" in result.err
    assert servers.asked == []


@pytest.fixture
def rotation(cli, servers, monkeypatch):
    """The directories' `old` and `new` keys, and the addresses of those that are `running`."""
    old = read_public("directory")
    Path("site/directory.key").unlink()
    cli("site", "site")
    rotation = SimpleNamespace(old=old, new=read_public("directory"), running=[])

    def fetch_directory_welcomes(addresses, _timeout_ms, _key):
        return {each: None for each in addresses if each in rotation.running}

    monkeypatch.setattr(handshakes, "fetch_directory_welcomes", fetch_directory_welcomes)
    return rotation


def test_old_key_stays_in_the_cell_list_while_a_directory_runs_with_it(cli, servers, rotation):
    addresses = [f"{at}#{key}" for key in (rotation.old, rotation.new) for at in (FIRST, SECOND)]
    CELLS.write_text(format_cells({"a": addresses}))
    rotation.running = addresses[:1]
    servers.closed = {SECOND}
    error = cli(CONFIG, "keys", "remove", rotation.old, code=1).err
    assert f"directory {FIRST} still runs with the key" in error
    assert rotation.old in CELLS.read_text()


def test_old_key_is_retired_only_once_a_directory_shows_its_new_one(cli, servers, rotation):
    command = CONFIG, "keys", "remove", rotation.old
    assert "its directory does not answer" in cli(*command, code=1).err
    rotation.running = [f"{FIRST}#{rotation.new}"]
    servers.lines = [LINE]
    counters = servers.make_roles("n1").collect_counters()
    servers.node_counters["n1"] = counters | {TRUSTED_PREFIX + rotation.new: 1}
    cli(*command)
    assert rotation.old not in CELLS.read_text()


def test_newest_key_of_any_cell_cannot_be_retired(cli, rotation):
    keys = rotation.old, rotation.new
    cells = {
        "a": [f"{FIRST}#{key}" for key in keys],
        "b": [f"{SECOND}#{key}" for key in reversed(keys)],
    }
    CELLS.write_text(format_cells(cells))
    assert "newest key" in cli(CONFIG, "keys", "remove", rotation.old, code=2).err
    assert read_revoked_keys(ALLOWED) == {}
