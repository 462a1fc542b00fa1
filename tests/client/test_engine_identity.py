"""Model identity: fingerprints, named revisions and resets."""

import os
import time

import pytest

from pinfold.engines import identity
from pinfold.engines.identity import Identity, Unidentified, check_version, find_weights

TICK_S = 0.02
"""A delay in seconds that exceeds the granularity of file timestamps."""


@pytest.fixture
def checkpoint(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))

    def write(name, content="weights", file="model.safetensors"):
        (tmp_path / name / file).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name / file).write_text(content)
        return str(tmp_path / name)

    return write


def engine(commit="c", parts=None, **options):
    return Identity("org/model", parts or {}, lambda: find_weights("org/model", commit), **options)


def test_content_identifies_a_folder(checkpoint):
    first = find_weights(checkpoint("a"))
    assert (
        find_weights(checkpoint("b") + "/")
        == find_weights(checkpoint("b", file="README.md"))
        == first
    )
    assert find_weights(checkpoint("b", file="modeling.py")) != first
    assert find_weights(checkpoint("a", "Weights")) != first
    checkpoint("c", '{"weight_map": {"w": "sub/1.bin"}}', "model.index.json")
    assert find_weights(checkpoint("c", "1", "sub/1.bin")) != find_weights(
        checkpoint("c", "2", "sub/1.bin")
    )


def test_the_fingerprint_is_cached_until_a_file_changes(checkpoint, tmp_path, monkeypatch):
    monkeypatch.setattr(identity, "SETTLED_NS", 0)
    folder, file = checkpoint("a"), tmp_path / "a" / "model.safetensors"
    first, before = find_weights(folder), file.stat()
    identity._hash_files_cached.cache_clear()
    with monkeypatch.context() as patch:
        patch.delattr(identity, "file_digest")
        assert find_weights(folder) == first
    time.sleep(TICK_S)
    checkpoint("a", "Weights")
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert find_weights(folder) != first


def test_files_that_changed_after_loading_identify_nothing(checkpoint, tmp_path):
    folder, other, loaded_ns = checkpoint("a"), checkpoint("b"), time.time_ns()
    assert find_weights(folder, loaded_ns=loaded_ns) == find_weights(other)
    time.sleep(TICK_S)
    (tmp_path / "latest").symlink_to(other)
    for path in (checkpoint("a", "new"), str(tmp_path / "latest")):
        with pytest.raises(Unidentified, match="changed after"):
            find_weights(path, loaded_ns=loaded_ns)
    (tmp_path / "revision").write_text("v2")
    assert (
        engine(revision_file=str(tmp_path / "revision"), loaded_ns=loaded_ns)
        .name[1]
        .startswith("private-")
    )


def test_a_hub_snapshot_has_the_identity_of_its_commit(checkpoint, tmp_path):
    snapshot = tmp_path / "models--org--model" / "snapshots" / ("a" * 40)
    snapshot.mkdir(parents=True)
    (snapshot / "model.safetensors").symlink_to(checkpoint("blobs") + "/model.safetensors")
    assert (
        find_weights(str(snapshot))
        == find_weights("org/model", "a" * 40)
        == ("org/model", "a" * 40)
    )


def test_unknown_weights_are_not_shared(checkpoint, caplog):
    assert engine().name == engine().name != engine(parts={"dtype": "fp8"}).name
    assert engine(None).name != engine(None).name
    assert "set the option revision" in caplog.text
    assert (
        engine(None, revision="v1").name
        == engine(revision="v1").name
        != engine(revision="v1", dummy=True).name
    )
    with pytest.raises(Unidentified, match="no weight files"):
        find_weights(checkpoint("a", file="config.json"))
    with pytest.raises(Unidentified, match="load format"):
        find_weights(checkpoint("a"), load_format="remote_instance")


def test_a_reset_shares_only_under_a_newly_written_name(tmp_path):
    file = tmp_path / "revision"
    one, other, fixed = (
        engine(revision_file=str(file)),
        engine(revision_file=str(file), dummy=True),
        engine(revision="v2"),
    )
    assert one.name == engine().name
    file.write_text("v2\n")
    for each in (one, other, fixed):
        each.reset()
    assert one.name == other.name == engine(revision_file=str(file)).name != fixed.name
    one.reset()
    assert one.name not in (other.name, fixed.name, engine().name)
    time.sleep(TICK_S)
    file.write_text("v2\n")
    one.reset()
    assert one.name == other.name


@pytest.mark.parametrize(
    "options", [{"revision": 0}, {"revision_file": 1}, {"revision": "a", "revision_file": "b"}]
)
def test_bad_options_are_refused(options):
    with pytest.raises(ValueError, match="revision"):
        engine(**options)


def test_only_an_untested_version_warns(caplog):
    for version in ("1.0+cpu", "2.0"):
        check_version("vLLM", version, ["1.0"], identity.LOG)
    assert caplog.messages == ["pinfold: vLLM 2.0 is untested; tested versions: 1.0"]
