"""Which allowlists the key commands read and change, with an etcd and without a directory."""

import socket
from pathlib import Path

import pytest

from pinfold.backends.metadata.etcd_allowlist import SharedAllowlist
from pinfold.cli.allowlists import update_allowlists
from pinfold.cli.common import CliContext
from pinfold.cli.key_backups import read_cell_key_history, restore_key_history
from pinfold.cli.revocation import KeyList, read_key_lists, revoke_keys
from pinfold.core.errors import WorldError
from pinfold.settings import etcd as etcd_settings
from pinfold.settings.key_history import extend_key_history
from pinfold.settings.keys import KeyFileError, read_revoked_keys, write_allowlist
from tests.support.processes import make_cli_runner

pytestmark = pytest.mark.processes
IN_FILE = {"A" * 43: "admin"}
IN_ETCD = {"E" * 43: "client:chat"}
ALLOWED = Path("allowed")
FILE_SETTINGS = [{"keys.list": "allowed"}, {"keys.file": "admin.key"}]


@pytest.fixture(autouse=True)
def use_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def shared(etcd):
    allowlist = SharedAllowlist(etcd.client("/pinfold/0"))
    allowlist.update(lambda _: IN_ETCD)
    return allowlist


@pytest.fixture
def stopped_etcd(monkeypatch):
    """The URL of a port that refuses connections, which the commands try only briefly."""
    connect = etcd_settings.connect_etcd

    def connect_impatiently(settings):
        client = connect(settings)
        client.retry_period_s = 0.001
        return client

    monkeypatch.setattr(etcd_settings, "connect_etcd", connect_impatiently)
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{reserved.getsockname()[1]}"


def make_context(url, settings=None):
    return CliContext({"etcd.endpoints": url, **(settings or {})})


def test_file_is_read_beside_etcd_only_if_it_is_configured_and_readable(etcd, shared):
    write_allowlist(ALLOWED, IN_FILE)
    only_etcd = {"": KeyList(IN_ETCD, {})}
    contexts = [make_context(etcd.urls[0], settings) for settings in FILE_SETTINGS]
    assert read_key_lists(make_context(etcd.urls[0])) == only_etcd
    for context in contexts:
        assert read_key_lists(context) == only_etcd | {None: KeyList(IN_FILE, {})}

    ALLOWED.unlink()
    ALLOWED.symlink_to(ALLOWED)  # which not even root can read

    for context in contexts:
        assert read_key_lists(context) == only_etcd


def test_only_list_must_be_configured_and_readable():
    with pytest.raises(KeyFileError, match="no key allowlist configured"):
        read_key_lists(CliContext())
    ALLOWED.symlink_to(ALLOWED)
    with pytest.raises(KeyFileError, match="allowed"):
        read_key_lists(CliContext({"keys.list": "allowed"}))


@pytest.mark.parametrize("settings", FILE_SETTINGS)
def test_stopped_etcd_fails_a_revocation_only_after_the_file_has_it(stopped_etcd, settings):
    write_allowlist(ALLOWED, IN_FILE)
    with pytest.raises(WorldError, match="etcd"):
        revoke_keys(make_context(stopped_etcd, settings), "admin")
    assert read_revoked_keys(ALLOWED) == IN_FILE


def test_stopped_etcd_is_named_if_it_has_the_only_list(stopped_etcd):
    with pytest.raises(WorldError, match=stopped_etcd.rpartition("/")[2]):
        read_key_lists(make_context(stopped_etcd))


def test_file_also_marks_a_revoked_key_that_only_etcd_listed(etcd, shared):
    write_allowlist(ALLOWED, IN_FILE)
    assert revoke_keys(make_context(etcd.urls[0], FILE_SETTINGS[0]), "client:chat") == IN_ETCD
    assert (shared.read(), shared.revoked) == ({}, IN_ETCD)
    assert read_revoked_keys(ALLOWED) == IN_ETCD


def test_sites_file_starts_the_list_of_a_new_cell(etcd, capfd):
    make_cli_runner(capfd)("site", "site", f"--etcd={etcd.urls[0]}", "--tenants=chat")
    context = CliContext(file="site/pinfold.toml")
    update_allowlists(context, lambda roles: roles | IN_FILE)
    lists = read_key_lists(context)
    assert lists[""] == lists[None]


def test_key_history_joins_the_folders_and_etcds_revocations(etcd, shared):
    settings = make_context(etcd.urls[0], {"directory.data": "data"}).config.settings
    shared.revoke(IN_ETCD)
    assert read_cell_key_history(settings) == IN_ETCD
    extend_key_history(Path("data"), IN_FILE)
    assert read_cell_key_history(settings) == IN_FILE | IN_ETCD

    restore_key_history(settings, etcd.client("/pinfold/0"))

    shared.read()
    assert shared.revoked == IN_FILE | IN_ETCD
