"""Tests of the SSD tier: its file format, crashes, corruption, full disks and other processes."""

import errno
import hashlib
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from attrs import evolve

from pinfold.backends.tier import TierCorrupt, TierFull, TierIo, TierLost, TierRefused
from pinfold.backends.tiers import blockfile
from pinfold.backends.tiers.files import Files
from pinfold.backends.tiers.filetier import parse_file_name, published_file_name
from pinfold.backends.tiers.ssd import SsdTier
from pinfold.core.ids import CopyId, manifest_hash
from pinfold.testing.faulty_tiers import SsdTierKit
from pinfold.testing.samples import make_sample
from pinfold.testing.tiers import TierConformance, expect_error
from tests.support.open_files import list_open_files

put = TierConformance.put
write = TierConformance.write
assert_readable = TierConformance.assert_readable


class TestSsdTier(SsdTierKit):
    """The conformance suite on the SSD tier."""


class TestSsdTierWithXxh3(SsdTierKit):
    checksum = "xxh3"


def test_block_file_format_version_2_is_unchanged() -> None:
    """A failure means that existing files have become unreadable.

    If the change is intended, raise `VERSION` and document what happens to old files.
    """
    sample = make_sample(7)
    header = blockfile.encode_header(sample.copy, sample.spec, sample.checksums, sample.manifest)
    assert len(header) == 4096
    assert header.startswith(b"pinfold\n\x02\x00")
    assert (
        hashlib.sha256(header).hexdigest()
        == "366419030c69125072d3659fb14026c25f48ebabcc8846152978e9c89eacab67"
    )


def test_block_file_header_round_trips(tmp_path: Path) -> None:
    sample = make_sample(7, (5,) * 3000)
    tier = SsdTier(tmp_path / "t")
    put(tier, sample)
    layout = blockfile.compute_file_layout(sample.copy, sample.spec)
    assert layout.data_offset > 4096
    assert layout.data_offset % 4096 == 0
    raw = (tmp_path / "t" / published_file_name(sample.copy)).read_bytes()
    assert len(raw) == layout.file_bytes == tier.used_bytes
    assert raw[layout.data_offset :] == b"".join(sample.data)
    header = blockfile.decode_header("f", raw[: layout.data_offset], len(raw))
    assert header == blockfile.BlockFileHeader(
        sample.copy, sample.spec, sample.checksums, sample.manifest, layout
    )
    tier.close()


def test_only_copy_ids_parse_as_file_names() -> None:
    assert parse_file_name("c0.12.3.blocks") == (CopyId(0, 12, 3), True)
    assert parse_file_name("c0.12.3.part") == (CopyId(0, 12, 3), False)
    for foreign_name in (
        "c0.12.3",
        "c0.12.blocks",
        "c00.12.3.blocks",
        "c0.12.3.blocks~",
        "xc0.1.1.part",
        "c-1.-1.-1.part",
    ):
        assert parse_file_name(foreign_name) is None


def test_ssd_scan_detects_every_bit_flip(tmp_path: Path) -> None:
    sample = make_sample(1)
    tier = SsdTier(tmp_path / "t")
    put(tier, sample)
    path = tmp_path / "t" / published_file_name(sample.copy)
    original = path.read_bytes()
    padding = range(
        original.rindex(b"}") + 1,
        blockfile.compute_file_layout(sample.copy, sample.spec).data_offset,
    )
    for offset in [
        offset for offset in range(len(original)) if offset not in padding or offset % 16 == 0
    ]:
        broken = bytearray(original)
        broken[offset] ^= 1 << offset % 8
        path.write_bytes(broken)
        report = tier.scan()
        assert report.found == (), f"byte {offset}"
        assert len(report.damaged) + len(report.refused) == 1
        # Bytes 8 and 9 hold the version.
        assert bool(report.refused) == (offset in (8, 9)), f"byte {offset}"
    path.write_bytes(original)
    assert len(tier.scan().found) == 1
    tier.close()


def test_ssd_scan_detects_wrong_file_length(tmp_path: Path) -> None:
    sample = make_sample(1)
    tier = SsdTier(tmp_path / "t")
    put(tier, sample)
    path = tmp_path / "t" / published_file_name(sample.copy)
    original = path.read_bytes()
    for length in (0, 1, 31, 32, 33, 4095, 4096, 4097, len(original) - 1, len(original) + 1):
        path.write_bytes(original.ljust(length, b"\0")[:length])
        report = tier.scan()
        assert (report.found, len(report.damaged)) == ((), 1), length
    tier.close()
    # A damaged file does not prevent opening.
    assert SsdTier(tmp_path / "t").copies() == (sample.copy,)


def test_file_of_other_format_version_is_refused_and_kept(tmp_path: Path) -> None:
    sample = make_sample(1)
    tier = SsdTier(tmp_path / "t")
    put(tier, sample)
    tier.close()
    path = tmp_path / "t" / published_file_name(sample.copy)
    raw = bytearray(path.read_bytes())
    raw[8] = 9
    path.write_bytes(raw)
    tier = SsdTier(tmp_path / "t")
    report = tier.scan()
    assert [each.sentence for each in report.refused] == [
        "c0.1.0.blocks has format version 9; this pinfold reads version 2"
    ]
    assert (report.found, report.damaged) == ((), ())
    expect_error(TierRefused, tier.load, sample.instance, sample.spec, (0,))
    assert path.read_bytes() == raw
    assert tier.used_bytes == len(raw)
    tier.close()


def test_file_renamed_to_another_copy_is_corrupt(tmp_path: Path) -> None:
    first, second = make_sample(1, (50, 50)), make_sample(2, (50, 50))
    tier = SsdTier(tmp_path / "t")
    put(tier, first)
    tier.close()
    (tmp_path / "t" / published_file_name(first.copy)).rename(
        tmp_path / "t" / published_file_name(second.copy)
    )
    tier = SsdTier(tmp_path / "t")
    expect_error(TierCorrupt, tier.load, second.instance, second.spec, (0,))
    assert "contains a different copy, c0.1.0" in tier.scan().damaged[0].sentence
    tier.close()


def test_ssd_space_accounting_survives_restart(tmp_path: Path) -> None:
    first, second = make_sample(1), make_sample(2)
    file_bytes = blockfile.compute_file_layout(first.copy, first.spec).file_bytes
    tier = SsdTier(tmp_path / "t", capacity_bytes=file_bytes + 100)
    write(tier, first, (0,))
    assert tier.used_bytes == file_bytes
    expect_error(TierFull, write, tier, second)
    put(tier, first)
    tier.close()
    tier = SsdTier(tmp_path / "t", capacity_bytes=file_bytes + 100)
    assert tier.used_bytes == file_bytes
    expect_error(TierFull, write, tier, second)
    tier.release(first.instance)
    tier.release(first.instance)
    assert tier.used_bytes == 0
    put(tier, second)
    tier.close()


@pytest.mark.parametrize(
    ("call", "error_number", "error"),
    [
        ("posix_fallocate", errno.ENOSPC, TierFull),
        ("posix_fallocate", errno.EDQUOT, TierFull),
        ("posix_fallocate", errno.EIO, TierIo),
        ("pwritev", errno.ENOSPC, TierFull),
        ("pwritev", errno.EIO, TierIo),
        ("fsync", errno.EIO, TierIo),
        ("fsync", errno.ENOSPC, TierFull),
        ("rename", errno.EACCES, TierIo),
        ("pread", errno.EIO, TierIo),
    ],
)
def test_failed_syscall_raises_tier_error_without_publishing(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    call: str,
    error_number: int,
    error: type[TierIo],
) -> None:
    tier = SsdTier(tmp_path / "t")
    first = make_sample(1)
    second = make_sample(2)

    def raise_os_error(*_: object) -> None:
        raise OSError(error_number, os.strerror(error_number))

    with monkeypatch.context() as patch:
        patch.setattr(os, call, raise_os_error)
        raised = expect_error(error, put, tier, first)
    assert os.strerror(error_number) in str(raised)
    assert tier.scan().found == ()
    expect_error(TierLost, tier.load, first.instance, first.spec, (0,))
    tier.release(first.instance)
    assert (tier.copies(), tier.used_bytes) == ((), 0)
    put(tier, second)
    assert_readable(tier, second)
    tier.close()


def test_aborted_write_leaks_no_file_or_descriptor(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tier = SsdTier(tmp_path / "t")
    first = make_sample(1)
    second = make_sample(2)
    write(tier, first)
    assert len(list_open_files(tmp_path / "t")) == 2
    tier.release(first.instance)

    def raise_enospc(*_: object) -> None:
        raise OSError(errno.ENOSPC, "full")

    monkeypatch.setattr(os, "posix_fallocate", raise_enospc)
    expect_error(TierFull, write, tier, second)
    assert list_open_files(tmp_path / "t") == [str(tmp_path / "t" / "lock")]
    assert os.listdir(tmp_path / "t") == ["lock"]
    tier.close()


def test_fsync_is_not_retried_after_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tier = SsdTier(tmp_path / "t")
    sample = make_sample(1)
    write(tier, sample)
    fsync = os.fsync
    calls = []

    def fail_first_fsync(fd: int) -> None:
        calls.append(fd)
        if len(calls) == 1:
            raise OSError(errno.EIO, "lost")
        fsync(fd)

    monkeypatch.setattr(os, "fsync", fail_first_fsync)
    assert not expect_error(
        TierIo, tier.verify, sample.instance, sample.spec, sample.manifest
    ).definite
    assert "can no longer be published" in str(
        expect_error(TierIo, tier.verify, sample.instance, sample.spec, sample.manifest)
    )
    assert len(calls) == 1
    tier.close()


def test_failed_folder_sync_unpublishes_the_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tier = SsdTier(tmp_path / "t")
    sample = make_sample(1)
    write(tier, sample)

    def fail_folder_sync(_: Files) -> None:
        raise TierIo("the directory can't be synced", definite=False)

    monkeypatch.setattr(Files, "sync_directory", fail_folder_sync)
    expect_error(TierIo, tier.verify, sample.instance, sample.spec, sample.manifest)
    expect_error(TierLost, tier.load, sample.instance, sample.spec, (0,))
    assert os.listdir(tmp_path / "t") == ["lock"]
    tier.close()


def test_short_reads_and_writes_are_continued(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pread = os.pread
    pwritev = os.pwritev
    monkeypatch.setattr(os, "pread", lambda fd, count, at: pread(fd, min(count, 37), at))
    monkeypatch.setattr(os, "pwritev", lambda fd, views, at: pwritev(fd, [views[0][:53]], at))
    tier = SsdTier(tmp_path / "t")
    sample = make_sample(1)
    put(tier, sample)
    assert_readable(tier, sample)
    tier.close()


def test_ssd_tier_works_without_fallocate(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def raise_unsupported(*_: object) -> None:
        raise OSError(errno.EOPNOTSUPP, "no")

    monkeypatch.setattr(os, "posix_fallocate", raise_unsupported)
    tier = SsdTier(tmp_path / "t")
    sample = make_sample(1)
    put(tier, sample)
    assert_readable(tier, sample)
    tier.close()


def test_invalid_ssd_folder_raises_tier_error(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    expect_error(TierRefused, SsdTier, tmp_path / "file")
    expect_error(TierLost, SsdTier, tmp_path / "no" / "parent")


def test_ssd_lock_error_names_the_holder_and_close_frees_the_lock(tmp_path: Path) -> None:
    tier = SsdTier(tmp_path / "t")
    assert str(os.getpid()) in str(expect_error(TierRefused, SsdTier, tmp_path / "t"))
    tier.close()
    SsdTier(tmp_path / "t").close()


def test_quick_scan_skips_data_but_load_verifies_it(tmp_path: Path) -> None:
    tier = SsdTier(tmp_path / "t")
    sample = make_sample(1)
    put(tier, sample)
    tier.close()
    path = tmp_path / "t" / published_file_name(sample.copy)
    raw = bytearray(path.read_bytes())
    raw[-1] ^= 1
    path.write_bytes(raw)
    tier = SsdTier(tmp_path / "t")
    assert len(tier.scan(verify_bytes=False).found) == 1
    assert tier.scan().found == ()
    expect_error(TierCorrupt, tier.load, sample.instance, sample.spec, (3,))
    assert tier.load(sample.instance, sample.spec, (0,))[0] == sample.checksums[:1]
    tier.close()


def test_ssd_tier_stores_group_without_blocks(tmp_path: Path) -> None:
    sample = make_sample(1)
    empty = evolve(sample.spec, sizes=())
    manifest = manifest_hash(empty.checksum, (), ())
    tier = SsdTier(tmp_path / "t")
    tier.write(sample.instance, empty, (), (), ())
    assert tier.verify(sample.instance, empty, manifest) == manifest
    assert tier.load(sample.instance, empty, ()) == ((), ())
    tier.close()


KILLED_WRITER_SCRIPT = """
import os, signal, sys
from pathlib import Path
from pinfold.backends.tiers.files import Files
from pinfold.backends.tiers.ssd import SsdTier
from pinfold.testing.samples import make_sample

last, steps = int(sys.argv[2]), 0

def make_killable_step(name):
    real = getattr(Files, name)
    def step(self, *args):
        global steps
        if steps == last:
            os.kill(os.getpid(), signal.SIGKILL)
        steps += 1
        return real(self, *args)
    return step

for name in ("create", "write", "opened", "sync", "rename", "sync_directory"):
    setattr(Files, name, make_killable_step(name))

tier = SsdTier(Path(sys.argv[1]))
one = make_sample(2)
for block in one.blocks:
    tier.write(one.instance, one.spec, (block,), (one.checksums[block],), (one.data[block],))
tier.verify(one.instance, one.spec, one.manifest)
print("sealed", flush=True)
"""


@pytest.mark.processes
def test_kill_at_any_step_leaves_whole_copy_or_none(tmp_path: Path) -> None:
    earlier = make_sample(1)
    new_sample = make_sample(2)
    outcomes: list[tuple[int, tuple[str, ...]]] = []
    while True:
        directory = tmp_path / f"t{len(outcomes)}"
        tier = SsdTier(directory)
        put(tier, earlier)
        tier.close()
        command = [sys.executable, "-c", KILLED_WRITER_SCRIPT, str(directory), str(len(outcomes))]
        child = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
        assert child.returncode in (0, -signal.SIGKILL), child.stderr
        tier = SsdTier(directory)  # the lock was released when its holder exited
        report = tier.scan()
        assert report.damaged == ()
        assert [each.copy for each in report.found] == list(tier.copies())
        for sample in (earlier, new_sample)[: len(report.found)]:
            assert_readable(tier, sample)
        if child.stdout == "sealed\n":
            assert len(report.found) == 2
            break
        outcomes.append((len(report.found), report.removed))
        tier.close()
    tier.close()
    # A kill before `create` leaves nothing. A kill before any of the next eight steps (4 writes,
    # read-back, header, sync, rename) leaves a temporary file. A kill before the folder sync leaves
    # the published copy.
    assert outcomes == [(1, ())] + [(1, ("c0.2.0.part",))] * 8 + [(2, ())]
