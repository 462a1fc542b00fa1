"""Model identity: fingerprints, named revisions and resets."""

import fcntl
import json
import os
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from threading import Barrier
from unittest.mock import Mock

import pytest

from pinfold.engines.identity import Identity, Unidentified, check_version, identify_model_weights
from pinfold.engines.identity import model as identity
from tests.support.waiting import spend_time

TICK_S = 0.02
"""A delay in seconds that exceeds the granularity of file timestamps."""


@pytest.fixture
def write_checkpoint(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))

    def write_file(name, content="weights", file="model.safetensors"):
        (tmp_path / name / file).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name / file).write_text(content)
        return str(tmp_path / name)

    return write_file


def make_model_identity(commit="c", parts=None, **options):
    return Identity(
        "org/model", parts or {}, lambda: identify_model_weights("org/model", commit), **options
    )


def test_checkpoint_folder_is_identified_by_content(write_checkpoint):
    first = identify_model_weights(write_checkpoint("a"))
    assert (
        identify_model_weights(write_checkpoint("b") + "/")
        == identify_model_weights(write_checkpoint("b", file="README.md"))
        == first
    )
    assert identify_model_weights(write_checkpoint("b", file="modeling.py")) != first
    assert identify_model_weights(write_checkpoint("a", "Weights")) != first
    write_checkpoint("c", '{"weight_map": {"w": "sub/1.bin"}}', "model.index.json")
    assert identify_model_weights(
        write_checkpoint("c", "1", "sub/1.bin")
    ) != identify_model_weights(write_checkpoint("c", "2", "sub/1.bin"))


def test_fingerprint_is_cached_until_a_file_changes(write_checkpoint, tmp_path, monkeypatch):
    monkeypatch.setattr(identity, "SETTLED_NS", 0)
    folder = write_checkpoint("a")
    file = tmp_path / "a" / "model.safetensors"
    first = identify_model_weights(folder)
    before = file.stat()
    identity._hash_files_cached.cache_clear()
    with monkeypatch.context() as patch:
        patch.delattr(identity, "file_digest")
        assert identify_model_weights(folder) == first
    spend_time(TICK_S)
    write_checkpoint("a", "Weights")
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert identify_model_weights(folder) != first


def test_weights_changed_after_loading_are_unidentified(write_checkpoint, tmp_path):
    folder = write_checkpoint("a")
    other = write_checkpoint("b")
    loaded_ns = time.time_ns()  # noqa: TID251  files have wall times
    assert identify_model_weights(folder, loaded_ns=loaded_ns) == identify_model_weights(other)
    spend_time(TICK_S)
    (tmp_path / "latest").symlink_to(other)
    for path in (write_checkpoint("a", "new"), str(tmp_path / "latest")):
        with pytest.raises(Unidentified, match="changed after"):
            identify_model_weights(path, loaded_ns=loaded_ns)


def test_hub_snapshot_is_identified_by_its_commit(write_checkpoint, tmp_path):
    snapshot = tmp_path / "models--org--model" / "snapshots" / ("a" * 40)
    snapshot.mkdir(parents=True)
    (snapshot / "model.safetensors").symlink_to(write_checkpoint("blobs") + "/model.safetensors")
    assert (
        identify_model_weights(str(snapshot))
        == identify_model_weights("org/model", "a" * 40)
        == ("org/model", "a" * 40)
    )


def test_unidentified_weights_get_an_identity_that_no_other_engine_shares(write_checkpoint, caplog):
    assert (
        make_model_identity().name
        == make_model_identity().name
        != make_model_identity(parts={"dtype": "fp8"}).name
    )
    assert make_model_identity(None).name != make_model_identity(None).name
    assert "set the option revision" in caplog.text
    assert (
        make_model_identity(None, revision="v1").name
        == make_model_identity(revision="v1").name
        != make_model_identity(revision="v1", dummy=True).name
    )
    with pytest.raises(Unidentified, match="no weight files"):
        identify_model_weights(write_checkpoint("a", file="config.json"))
    with pytest.raises(Unidentified, match="load format"):
        identify_model_weights(write_checkpoint("a"), load_format="remote_instance")


def test_revision_file_names_no_initial_weights_and_each_write_counts_once(tmp_path):
    file = tmp_path / "revision"
    file.write_text("v1\n")
    identity = make_model_identity(revision_file=str(file))
    assert identity.name == make_model_identity().name
    for _ in range(2):
        assert identity.take_new_revision() is None
        spend_time(TICK_S)
        file.write_text("v1\n")
        assert identity.take_new_revision() == make_model_identity(revision="v1").name


@pytest.mark.parametrize("content", [b"", b"\n", bytes(7), b"step\0\0\0", b"step-\xc3"])
def test_half_written_revision_file_names_no_weights(tmp_path, content):
    file = tmp_path / "revision"
    file.write_text("v1")
    identity = make_model_identity(revision_file=str(file))
    file.write_bytes(content)
    assert identity.take_new_revision() is None


@pytest.mark.parametrize(
    "options", [{"revision": 0}, {"revision_file": 1}, {"revision": "a", "revision_file": "b"}]
)
def test_invalid_revision_options_are_rejected(options):
    with pytest.raises(ValueError, match="revision"):
        make_model_identity(**options)


def test_only_an_untested_engine_version_warns(caplog):
    for version in ("1.0+cpu", "2.0"):
        check_version("vLLM", version, ["1.0"], identity.LOG)
    assert caplog.messages == ["pinfold: vLLM 2.0 is untested; tested versions: 1.0"]


def test_concurrent_processes_hash_a_checkpoint_once(write_checkpoint, tmp_path, monkeypatch):
    """Each thread has its own lock on the cache's file, as each rank has."""
    monkeypatch.setattr(identity, "SETTLED_NS", 0)
    monkeypatch.setattr(identity, "_hash_files_cached", identity._hash_files_cached.__wrapped__)
    folder = write_checkpoint("a")
    (tmp_path / "link").symlink_to(folder)
    paths = [folder, str(tmp_path / "link")] * 4
    arrived = Barrier(len(paths))
    locks = Mock(wraps=fcntl, LOCK_EX=fcntl.LOCK_EX)
    locks.flock = lambda *args: (arrived.wait(60), fcntl.flock(*args))
    monkeypatch.setattr(identity, "fcntl", locks)
    digest = Mock(wraps=identity.file_digest)
    monkeypatch.setattr(identity, "file_digest", digest)
    log = Mock()
    with ThreadPoolExecutor(len(paths)) as ranks:
        names = set(ranks.map(partial(identify_model_weights, log=log), paths))
    assert (len(names), digest.call_count) == (1, 1)
    log.info.assert_called_once()
    assert "hashing" in log.info.call_args[0][0]


def test_unwritable_fingerprint_cache_only_warns(write_checkpoint, tmp_path, monkeypatch, caplog):
    expected = identify_model_weights(write_checkpoint("a"))
    monkeypatch.setattr(identity, "SETTLED_NS", 0)
    monkeypatch.setenv("XDG_CACHE_HOME", "/dev/null")
    assert identify_model_weights(write_checkpoint("b")) == expected
    assert "set XDG_CACHE_HOME" in caplog.text


@pytest.mark.parametrize("encode", [dict, json.dumps], ids=["vllm", "sglang"])
def test_loader_credentials_change_the_identity_but_are_not_logged(encode, caplog):
    caplog.set_level("INFO")
    names = set()
    for secret in "hunter1", "hunter2":
        loader = {"model_loader_extra_config": encode({"s3_secret": secret}), "load_format": "s3"}
        names.add(Identity("m", {"load": loader}, Mock(), revision="r").name)
    assert len(names) == 2
    assert '"load_format": "s3"' in caplog.text
    assert "hunter" not in caplog.text
