"""A half-written allowlist, cell list or certificate never takes effect."""

import logging
from types import SimpleNamespace

import pytest

from pinfold.backends.metadata.etcd_credentials import CredentialFile
from pinfold.settings import keys
from pinfold.settings.cells import CellFile
from pinfold.system import watching

LOG = logging.getLogger(__name__)


@pytest.fixture
def settle(monkeypatch):
    """Return a function that polls before and after the time in which a file becomes stable."""
    clock = SimpleNamespace(now=0)
    monkeypatch.setattr(watching, "monotonic_ns", lambda: clock.now)

    def poll_twice(poll):
        assert poll() is None
        clock.now += watching.SETTLE_NS
        return poll()

    return poll_twice


@pytest.fixture
def allowed(tmp_path):
    (tmp_path / "allowed").touch()
    for role in ("directory", "client:chat", "node:n12", "admin"):
        keys.make_key(tmp_path, role)
    loader = keys.AllowlistFile(tmp_path / "allowed", LOG)
    assert len(loader()) == 3
    return loader


def list_cuts_inside_lines(text):
    ends = [end for end in range(1, len(text)) if "\n" not in text[end - 1 : end + 1]]
    return ["", *(text[:end] for end in ends), " \n", "\0" * 500]


def test_cut_allowlist_is_ignored(allowed, settle):
    text = allowed.file.read_text()
    for cut in list_cuts_inside_lines(text):
        allowed.file.write_text(cut)
        assert settle(allowed) is None, cut
        assert str(allowed.file) in allowed.watch.problem
    allowed.file.write_text(text)
    assert len(settle(allowed)) == 3
    assert not allowed.watch.problem


def test_cut_cell_list_is_ignored(tmp_path, settle):
    text = "# racks\na=tcp://127.0.0.1:7400\nb=tcp://127.0.0.1:7500\n"
    (file := tmp_path / "cells").write_text(text)
    cells = CellFile(file, LOG)
    applied = []
    for version in [*list_cuts_inside_lines(text), "c=tcp://127.0.0.1:1\n"]:
        file.write_text(version)
        settle(lambda: cells.poll(applied.append))
    assert applied == [{"c": ("tcp://127.0.0.1:1",)}]


@pytest.mark.parametrize("ending", ["\n", ""])
def test_allowlist_cut_inside_a_comment_is_ignored(allowed, settle, ending):
    """The rest of such a file is valid, and would revoke every key."""
    comments = "# chat, search and batch\n#\n"
    allowed.file.write_text(comments + allowed.file.read_text().rstrip() + ending)
    assert len(settle(allowed)) == 3
    for cut in ("#", "# chat"):
        allowed.file.write_text(cut)
        assert settle(allowed) is None, cut


def test_cell_list_cut_before_a_comma_is_ignored(tmp_path, settle):
    first = "a=tcp://127.0.0.1:7400"
    (file := tmp_path / "cells").write_text(f"{first},b=tcp://127.0.0.1:7500\n")
    cells = CellFile(file, LOG)
    applied = []
    for version, count in [(first, 0), (first + "\n", 1)]:
        file.write_text(version)
        settle(lambda: cells.poll(applied.append))
        assert len(applied) == count


@pytest.mark.parametrize("text", ["\0" * 12, "new-pa" + "\0" * 6])
def test_zero_filled_password_is_ignored(tmp_path, settle, text):
    """A crash can leave a file at its full size, without some of its data."""
    (file := tmp_path / "password").write_text("old")
    credential = CredentialFile(str(file), LOG, is_pem=False)
    file.write_text(text)
    settle(credential.refresh)
    assert credential.text == "old"
    assert "zero bytes" in credential.watch.problem


def test_cut_certificate_is_ignored(tmp_path, settle):
    text = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n" * 2
    (file := tmp_path / "ca").write_text(text)
    credential = CredentialFile(str(file), LOG, is_pem=True)
    for cut in list_cuts_inside_lines(text):
        file.write_text(cut)
        settle(credential.refresh)
        assert credential.text == text


@pytest.mark.parametrize("ending", ["\n", ""])
def test_removed_line_revokes_and_is_logged(allowed, settle, caplog, ending):
    caplog.set_level(logging.INFO)
    lines = [line for line in allowed.file.read_text().splitlines() if "client:chat" not in line]
    allowed.file.write_text("\n".join(lines) + ending)
    assert sorted(settle(allowed).values()) == ["admin", "node:n12"]
    assert "removed client:chat" in caplog.text


def test_command_revokes_the_last_key_at_once(tmp_path, settle):
    keys.make_key(tmp_path, "admin")
    loader = keys.AllowlistFile(tmp_path / "allowed")
    assert loader()
    keys.write_allowlist(loader.file, {})
    assert loader() == {}


def test_emptied_allowlist_is_neither_loaded_nor_edited(allowed):
    allowed.file.write_text("")
    assert keys.AllowlistFile(allowed.file)() is None
    with pytest.raises(keys.KeyFileError, match="is empty"):
        keys.make_key(allowed.file.parent, "client:new")


def test_revoked_key_in_an_older_allowlist_is_logged(allowed, settle, caplog):
    roles = keys.read_allowlist(allowed.file)
    revoked, *others = roles
    allowed.revoked[revoked] = roles[revoked]
    allowed.file.write_text(f"# older\n{allowed.file.read_text()}")
    with caplog.at_level(logging.INFO):
        assert list(settle(allowed)) == others
    assert f"ignored the revoked key {revoked}" in caplog.text
