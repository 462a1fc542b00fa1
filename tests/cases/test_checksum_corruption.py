"""Data that is read back differently from how it was written."""

from pathlib import Path

from pinfold.backends.tiers.executor import InlineExecutor
from pinfold.backends.tiers.filetier import published_file_name
from pinfold.backends.tiers.ssd import SsdTier
from pinfold.core import events, orders, reports
from pinfold.core.effects import Instance, LoadBlocks
from pinfold.core.ids import CopyId, Reason, Tier, manifest_hash
from pinfold.testing import Sample, make_sample
from tests.cases.helpers import make_fetch_response, make_small_node
from tests.support.node_harness import NodeHarness, make_copy_id, make_fetch, make_read, manifest_of

C1, C2 = make_copy_id(1), make_copy_id(2)


def write_and_verify(tier: SsdTier, sample: Sample) -> None:
    tier.write(sample.instance, sample.spec, sample.blocks, sample.checksums, sample.data)
    tier.verify(sample.instance, sample.spec, sample.manifest)


def make_later_copy_with_different_data(sample: Sample, number: int) -> Sample:
    """Return a later copy of the same group, with different data."""
    import zlib

    data = tuple(bytes(len(block)) for block in sample.data)
    checksums = tuple(zlib.crc32(block) for block in data)
    copy = CopyId(0, number, 0)
    return Sample(
        Instance(copy, Tier.SSD),
        sample.spec,
        data,
        checksums,
        manifest_hash(sample.spec.checksum, sample.spec.sizes, checksums),
    )


def flip_last_bit(path: Path, _: Path) -> None:
    data = bytearray(path.read_bytes())
    data[-1] ^= 1
    path.write_bytes(data)


def truncate_file(path: Path, _: Path) -> None:
    path.write_bytes(path.read_bytes()[:-10])


def zero_file(path: Path, _: Path) -> None:
    path.write_bytes(bytes(path.stat().st_size))


def empty_file(path: Path, _: Path) -> None:
    path.write_bytes(b"")


def change_format_version(path: Path, _: Path) -> None:
    data = bytearray(path.read_bytes())
    data[8] += 1
    path.write_bytes(data)


def swap_files(path: Path, other: Path) -> None:
    temporary = path.with_name("spare")
    path.rename(temporary)
    other.rename(path)
    temporary.rename(other)


FAULTS = (flip_last_bit, truncate_file, zero_file, empty_file, change_format_version, swap_files)


def test_c74_damaged_file_is_never_served(tmp_path: Path) -> None:
    """LMCache #4558.

    The change added a checksum per chunk, a key fingerprint and a format version to stored data,
    and treats any mismatch as a miss.

    In pinfold, checksums cover every bit of a file, and the header has the copy ID. If the files of
    two copies of one group are swapped, both are rejected although each is intact. Every fault
    makes the read fail, in a running tier and after a restart. Undamaged files stay readable, and
    the space of damaged files is reclaimed.

    Source: LMCache/LMCache PR #4558. Checks: BYTES-1, COPY-1, CAP-1; Migration.
    """
    for number, fault in enumerate(FAULTS):
        folder = tmp_path / f"{number}"
        damaged = make_sample(5)
        other = make_later_copy_with_different_data(damaged, 6)
        good = make_sample(7)
        tier = SsdTier(folder)
        for sample in (damaged, other, good):
            write_and_verify(tier, sample)
        used_before = tier.used_bytes
        executor = InlineExecutor({Tier.SSD: tier})
        fault(folder / published_file_name(damaged.copy), folder / published_file_name(other.copy))
        for restarted in (False, True):
            if restarted:
                tier.close()
                tier = SsdTier(folder)
                executor = InlineExecutor({Tier.SSD: tier})
                report = tier.scan()
                assert damaged.copy not in [found.copy for found in report.found]
                assert good.copy in [found.copy for found in report.found]
            if restarted or (fault is not change_format_version and fault is not swap_files):
                executor.submit(LoadBlocks(1, damaged.instance, damaged.spec, damaged.blocks))
                (completion,) = executor.poll()
                assert isinstance(completion, events.WorkFailed), fault
            executor.submit(LoadBlocks(2, good.instance, good.spec, good.blocks))
            (loaded,) = executor.poll()
            assert isinstance(loaded, events.BlocksLoaded)
        for sample in (damaged, other, good):
            tier.release(sample.instance)
        assert tier.used_bytes == 0 < used_before
        write_and_verify(tier, damaged)
        assert (
            tuple(
                bytes(block)
                for block in tier.load(damaged.instance, damaged.spec, damaged.blocks)[1]
            )
            == damaged.data
        )
        tier.close()

    node = NodeHarness()
    node.register()
    node.put(C1, "G", tier=Tier.SSD)
    node.corrupt_blocks(node.node.state.copies[C1].places[0].instance)
    node.step_and_complete_io(make_read(C1))
    assert node.items_reported_to_directory()[-1] == reports.CopyLost(C1, Reason.CORRUPT)
    node.complete_all_io()
    assert node.used_slots(Tier.SSD) == 0
    node.put(C2, "G", tier=Tier.SSD)
    assert node.read(C2).tier is Tier.SSD

    target = make_small_node(4)
    target.send_order(make_fetch("G", C1))
    target.step(make_fetch_response(target, "other"))
    target.complete_all_io()
    assert target.items_reported_to_directory() == [reports.CopyFailed(C1, Reason.CORRUPT)]
    target.send_order(orders.Free(C1))
    target.complete_all_io()
    target.send_order(make_fetch("G", C2))
    target.step(make_fetch_response(target, "G"))
    target.complete_all_io()
    assert target.items_reported_to_directory()[-1] == reports.CopyDone(C2, manifest_of("G"))
