"""Which addresses count as remote, and what a folder and an allowlist record of keys."""

import pytest

from pinfold.settings import etcd, key_history
from pinfold.settings.addresses import is_reachable_from_other_hosts
from pinfold.settings.key_history import KeyHistory, extend_key_history, read_key_history
from pinfold.settings.keys import AllowlistFile, edit_allowlist
from pinfold.settings.sources import ConfigError, load

LOCAL = "http://127.0.0.1:1"
REMOTE = f"{LOCAL},https://etcd.invalid:1"
FIRST, SECOND = ({letter * 43: "client:a"} for letter in "AE")


@pytest.mark.parametrize(
    ("address", "is_reachable"),
    [("tcp://0.0.0.0:1", True), ("tcp://127.0.0.1:1", False), ("ipc:///run/a", False)],
)
def test_only_tcp_beyond_loopback_is_reachable_from_other_hosts(address, is_reachable):
    assert is_reachable_from_other_hosts(address) is is_reachable


@pytest.mark.parametrize(
    ("endpoints", "values"),
    [
        (LOCAL, {}),
        (REMOTE, {"etcd.user": "u"}),
        (REMOTE, {"etcd.cert_file": "c"}),
        (REMOTE, {"etcd.allow_anonymous": "true"}),
    ],
)
def test_allowlist_needs_a_local_etcd_credentials_or_consent(endpoints, values):
    etcd.check_etcd_may_hold_allowlist(load({"etcd.endpoints": endpoints} | values).settings)
    with pytest.raises(ConfigError, match="used without a login"):
        etcd.check_etcd_may_hold_allowlist(load({"etcd.endpoints": REMOTE}).settings)


def test_key_history_only_grows(tmp_path):
    folder = tmp_path / "new" / "data"
    assert read_key_history(folder) is None
    extend_key_history(folder, {})
    assert read_key_history(folder) == {}
    for revoked in (FIRST, SECOND, FIRST):
        extend_key_history(folder, revoked)
    assert read_key_history(folder) == FIRST | SECOND


def test_known_revocations_need_no_writable_disk(tmp_path, monkeypatch):
    def refuse(*_):
        raise OSError(30, "Read-only file system")

    extend_key_history(tmp_path, FIRST)
    monkeypatch.setattr(key_history, "replace_text", refuse)
    extend_key_history(tmp_path, FIRST)
    history = KeyHistory(tmp_path)
    history.add(SECOND)
    assert (history.revoked, history.recorded) == (FIRST | SECOND, FIRST)
    monkeypatch.undo()
    history.add({})
    assert history.recorded == read_key_history(tmp_path) == FIRST | SECOND


def test_saved_history_is_not_read_at_each_poll(tmp_path, monkeypatch):
    history = KeyHistory(tmp_path)
    history.add(FIRST)
    reads = []
    monkeypatch.setattr(key_history, "read_site_entries", reads.append)
    history.add(FIRST)
    assert reads == []


def test_allowlist_ignores_a_revoked_key_that_is_listed_again(tmp_path):
    file = tmp_path / "allowed"
    with edit_allowlist(file, FIRST) as roles:
        roles.update(SECOND)
    (key,) = FIRST
    file.write_text(f"{file.read_text()}{key} admin\n")
    loader = AllowlistFile(file)
    assert (loader(), loader(), loader.revoked) == (SECOND, None, FIRST)


@pytest.mark.parametrize("name", ["keys.file", "etcd.user", "etcd.prefix"])
def test_etcd_must_be_closed_for_access_keys_or_a_login(name):
    assert etcd.expects_closed_etcd(load({name: "x"}).settings) is (name != "etcd.prefix")


@pytest.mark.parametrize(
    ("scheme", "values", "expected"),
    [
        ("", {}, "http://a:1"),
        ("HTTPS://", {}, "https://a:1"),
        ("", {"etcd.ca_file": "ca"}, "https://a:1"),
        ("", {"etcd.cert_file": "cert", "etcd.key_file": "key"}, "https://a:1"),
    ],
)
def test_anonymous_write_uses_tls_if_the_directory_does(monkeypatch, scheme, values, expected):
    pytest.importorskip("grpc", reason="needs grpcio")
    monkeypatch.setattr(etcd, "connect_etcd", lambda settings: settings.etcd)
    monkeypatch.setattr(
        "pinfold.backends.metadata.etcd_anonymous.try_anonymous_write", lambda client, _: client
    )
    used = etcd.ask_for_anonymous_write(load(values).settings, f"{scheme}a:1")
    assert (used.endpoints, used.cert_file) == ((expected,), "")
