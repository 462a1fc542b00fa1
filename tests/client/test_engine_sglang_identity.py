"""An SGLang server's name and stale KV, for orders of calls that need no engine."""

import pytest

from pinfold.engines.identity import Weights
from pinfold.engines.identity.weight_tracker import Checksum
from pinfold.engines.sglang.identity import ServerIdentity
from tests.support.waiting import wait_until

FIRST = Checksum("first")
SECOND = Checksum("second")


def start_server(checksum=FIRST, *, is_late=False, **options):
    identity = ServerIdentity("server", "m", {}, lambda: Weights("m", "initial"), **options)
    identity.start_tracking(checksum, is_late=is_late)
    return identity


def read_revision(identity):
    _, revision = identity.name
    return "private" if revision.startswith("private-") else revision.partition("#")[0]


@pytest.mark.parametrize("is_announced", [False, True])
@pytest.mark.parametrize(
    ("checksum", "revision", "is_stale"),
    [(FIRST, "initial", False), (SECOND, "checksum-second", True), (None, "private", True)],
)
def test_name_follows_the_checksum(is_announced, checksum, revision, is_stale):
    server = start_server()
    if is_announced:
        server.record_update("a test")
        assert (read_revision(server), server.has_stale_kv) == ("private", True)
    server.record_checksum(checksum)
    assert (read_revision(server), server.has_stale_kv) == (revision, is_stale)


def test_kv_of_other_weights_is_stale_until_a_flush():
    server = start_server()
    server.record_checksum(SECOND)
    server.record_checksum(SECOND)
    assert server.has_stale_kv
    server.record_flush()
    server.record_checksum(FIRST)
    assert (read_revision(server), server.has_stale_kv) == ("initial", False)


def test_partial_checksum_trusts_no_update_and_no_clear():
    partial = FIRST._replace(gap="a test")
    updated, cleared = start_server(partial), start_server(partial)
    for server in (updated, cleared):
        server.record_checksum(partial)
        assert read_revision(server) == "initial"
    updated.record_update("a test")
    updated.record_checksum(partial)
    assert (read_revision(updated), updated.has_stale_kv) == ("private", True)
    cleared.record_checksum(partial, is_clear=True)
    assert read_revision(cleared) == "private"


@pytest.mark.parametrize("is_clear", [False, True])
def test_kv_from_before_a_late_attachment_gets_no_new_name(is_clear):
    server = start_server(is_late=True)
    server.record_checksum(FIRST)
    assert not server.has_stale_kv
    if not is_clear:
        server.record_update("a test")
    server.record_checksum(FIRST, is_clear=is_clear)
    assert server.has_stale_kv
    server.record_flush()
    server.record_checksum(FIRST, is_clear=is_clear)
    assert not server.has_stale_kv


@pytest.mark.parametrize(("has_failed", "revision"), [(False, "v1"), (True, "private")])
def test_revision_file_names_only_a_successful_update(tmp_path, has_failed, revision):
    file = tmp_path / "revision"
    server = start_server(revision_file=str(file))
    server.record_update("a test")
    if has_failed:
        server.record_failed_update()
    wait_until(lambda: file.write_text("v1") and server.has_new_revision(), "the file is new")
    server.record_checksum(SECOND)
    assert read_revision(server) == "private"
    server.record_checksum(SECOND, is_clear=True)
    assert read_revision(server) == revision


def test_flush_keeps_a_private_name_and_warns_once(tmp_path, caplog):
    server = start_server(revision_file=str(tmp_path / "revision"))
    names = set()
    for _ in range(3):
        server.record_flush()
        server.record_checksum(SECOND)
        names.add(server.name)
    assert len(names) == caplog.text.count("their version is unknown") == 1


def test_each_possible_change_of_unnamed_weights_gives_another_private_name(tmp_path):
    server = start_server(None, revision_file=str(tmp_path / "revision"))
    partial = FIRST._replace(gap="a test")
    changes = [
        lambda: server.record_update("a test"),
        lambda: server.record_update("a test"),
        lambda: server.record_checksum(None),
        lambda: server.record_checksum(None),
        lambda: server.record_checksum(SECOND),
        lambda: server.record_checksum(partial),
        lambda: server.record_checksum(partial, is_clear=True),
        lambda: server.record_checksum(partial, is_clear=True),
    ]
    names = set()
    for number, change in enumerate(changes):
        change()
        assert read_revision(server) == "private"
        assert server.name not in names, number
        names.add(server.name)


def test_revision_file_names_each_update_that_a_partial_checksum_misses(tmp_path):
    file = tmp_path / "revision"
    partial = FIRST._replace(gap="a test")
    server = start_server(partial, revision_file=str(file))
    for revision in ("v1", "v2"):
        server.record_update("a test")
        server.record_failed_update()
        server.record_update("a retry")
        wait_until(lambda text=revision: file.write_text(text) and server.has_new_revision())
        server.record_checksum(partial, is_clear=True)
        assert read_revision(server) == revision
