"""Tests of a shared store in a folder that several processes use.

Only the steward cleans up the folder.
"""

import subprocess
import sys
from pathlib import Path

import pytest

from pinfold.backends.tier import ByteTier, FolderTier, TierError, TierFull, TierLost, TierRefused
from pinfold.backends.tiers import blockfile, filetier, shared
from pinfold.backends.tiers.remote import RemoteDirectoryStore
from pinfold.backends.tiers.ssd import SsdTier
from pinfold.core.effects import Instance
from pinfold.core.ids import CopyId, Tier
from pinfold.testing.disk import RecordingFiles
from pinfold.testing.samples import make_sample
from pinfold.testing.tiers import FileTierConformance, TierConformance, expect_error
from tests.support.open_files import list_open_files

put = TierConformance.put
write = TierConformance.write
assert_readable = TierConformance.assert_readable


class TestRemoteDirectoryStore(FileTierConformance):
    """The conformance suite on a store in a shared folder."""

    tier = Tier.REMOTE_SSD

    def open_in(self, directory: Path, files: RecordingFiles | None = None) -> FolderTier:
        return RemoteDirectoryStore(directory, files=files)

    def open_small_tier(self) -> ByteTier | None:
        return RemoteDirectoryStore(self.folder / "small", capacity_bytes=6000)


def test_nodes_can_read_and_delete_each_others_objects(tmp_path: Path) -> None:
    writer, reader, steward = (RemoteDirectoryStore(tmp_path / "store") for _ in range(3))
    sample = make_sample(1)
    write(writer, sample)
    expect_error(TierLost, reader.load, sample.instance, sample.spec, (0,))
    assert reader.scan().found == ()
    writer.verify(sample.instance, sample.spec, sample.manifest)
    assert_readable(reader, sample)
    assert reader.scan().found[0].manifest == sample.manifest
    steward.release(sample.instance)
    steward.release(sample.instance)
    expect_error(TierLost, reader.load, sample.instance, sample.spec, (0,))
    expect_error(TierLost, writer.load, sample.instance, sample.spec, (0,))


def test_dead_writers_partial_object_can_be_released(tmp_path: Path) -> None:
    writer = RemoteDirectoryStore(tmp_path / "store")
    steward = RemoteDirectoryStore(tmp_path / "store")
    sample = make_sample(1)
    write(writer, sample, (0,))
    writer.close()
    # Opening the store deletes nothing.
    assert RemoteDirectoryStore(tmp_path / "store").copies() == (sample.copy,)
    assert steward.scan().found == ()
    steward.release(sample.instance)
    assert steward.copies() == ()


@pytest.mark.parametrize(("own_version", "other_version"), [(2, 3), (3, 2)])
def test_store_scan_ignores_objects_of_other_format_version(
    own_version: int, other_version: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The steward neither lists nor deletes such objects."""

    def set_block_file_format_version(version: int) -> None:
        for module in (blockfile, filetier):
            monkeypatch.setattr(module, "VERSION", version)

    store = RemoteDirectoryStore(tmp_path / "store")
    sample = make_sample(1)
    set_block_file_format_version(other_version)
    put(store, sample)
    set_block_file_format_version(own_version)
    assert (store.copies(), len(store.scan().foreign)) == ((), 1)
    store.release(sample.instance)
    set_block_file_format_version(other_version)
    assert_readable(store, sample)


def test_writer_cannot_publish_deleted_object(tmp_path: Path) -> None:
    writer = RemoteDirectoryStore(tmp_path / "store")
    steward = RemoteDirectoryStore(tmp_path / "store")
    sample = make_sample(1)
    write(writer, sample)
    steward.release(sample.instance)
    expect_error(TierLost, writer.verify, sample.instance, sample.spec, sample.manifest)
    assert steward.copies() == ()
    writer.release(sample.instance)


def test_second_writer_of_an_object_is_refused(tmp_path: Path) -> None:
    first = RemoteDirectoryStore(tmp_path / "store")
    second = RemoteDirectoryStore(tmp_path / "store")
    sample = make_sample(1)
    write(first, sample, (0,))
    expect_error(TierRefused, write, second, sample)
    put(first, sample)
    expect_error(TierRefused, write, second, sample)
    assert_readable(second, sample)


def test_store_capacity_counts_writes_of_all_nodes(tmp_path: Path) -> None:
    first, second = (
        RemoteDirectoryStore(tmp_path / "store", capacity_bytes=10_000) for _ in range(2)
    )
    put(first, make_sample(1))
    put(second, make_sample(2))
    assert first.used_bytes == second.used_bytes > 8192
    expect_error(TierFull, put, first, make_sample(3))
    second.release(make_sample(1).instance)
    put(first, make_sample(3))


def test_shared_store_reads_ssd_tier_files(tmp_path: Path) -> None:
    sample = make_sample(1)
    tier = SsdTier(tmp_path / "ssd")
    put(tier, sample)
    tier.close()
    store = RemoteDirectoryStore(tmp_path / "ssd")
    assert_readable(store, sample)
    assert store.scan().foreign == ("lock",)


CHILD_SCRIPT = """
import sys
from pathlib import Path
from pinfold.backends.tiers.remote import RemoteDirectoryStore
from pinfold.backends.tier import TierLost
from pinfold.testing.samples import make_sample
from pinfold.testing.tiers import TierConformance

store, first = RemoteDirectoryStore(Path(sys.argv[1])), int(sys.argv[2])
read = 0
for number in range(first, first + 30):
    TierConformance.put(store, make_sample(number))
    if number % 3 == 0:
        store.release(make_sample(number).instance)
    for copy in store.copies():
        other = make_sample(copy.revision)
        try:
            TierConformance.assert_readable(store, other)
            read += 1
        except TierLost:
            pass  # not published yet, or released since it was listed
    store.scan()
print(read)
"""


@pytest.mark.processes
def test_processes_use_shared_store_concurrently(tmp_path: Path) -> None:
    RemoteDirectoryStore(tmp_path / "store").close()
    children = [
        subprocess.Popen(
            [sys.executable, "-c", CHILD_SCRIPT, str(tmp_path / "store"), str(first)],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        for first in (100, 200, 300)
    ]
    for child in children:
        out, err = child.communicate(timeout=60)
        assert child.returncode == 0, err
        assert int(out) >= 20
    store = RemoteDirectoryStore(tmp_path / "store")
    expected = [
        number for first in (100, 200, 300) for number in range(first, first + 30) if number % 3
    ]
    assert [found.copy.revision for found in store.scan().found] == expected
    for number in expected:
        store.release(Instance(CopyId(0, number, 0), Tier.REMOTE_SSD))
    assert list((tmp_path / "store").iterdir()) == []


def test_failed_listing_closes_the_folder(tmp_path, monkeypatch):
    monkeypatch.setattr(shared, "NAMES_PER_PAGE", 1)
    store = RemoteDirectoryStore(tmp_path)
    store._files.owner = "cluster"
    (tmp_path / "notes").touch()
    open_before = list_open_files(tmp_path)
    with pytest.raises(TierError) as caught:
        store.page(1, ())
    assert "ownership marker" in str(caught.value)
    assert list_open_files(tmp_path) == open_before
