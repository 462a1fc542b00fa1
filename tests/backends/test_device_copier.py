"""The device path's kernels and batches, against `xxhash` and plain indexing."""

import os
import random
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import pairwise

import pytest

pytest.importorskip("torch", reason="needs torch: make torch")

import numpy as np
import torch
import xxhash

import pinfold.backends.device
from pinfold.backends.device import availability, buffer, copier, driver
from pinfold.backends.device.copier import BlockCopy, HostRange
from pinfold.backends.device.segments import SKIPPED, Segments, describe_tensors, pack_bounds
from tests.support.cuda_double import IS_REAL, make_device_tensor
from tests.support.device_path import (
    BUFFER_BYTES,
    DEVICE,
    device_path_fixture,  # noqa: F401
    draw_bytes,
    list_fallbacks,
)

GAP_BYTES = 24


def hash_on_host(data):
    return xxhash.xxh3_64_intdigest(data.numpy()) % 2**63


class Blocks:
    """Blocks in page-locked memory, and zeroed, shuffled segments with gaps on the device."""

    def __init__(self, path, lengths, count=1, seed=0):
        size = sum(lengths)
        self.data = draw_bytes(count, size, seed=seed)
        self.host = torch.empty(count, size, dtype=torch.uint8, pin_memory=True).copy_(self.data)
        slot_bytes = max(lengths) + GAP_BYTES
        slots = random.Random(seed).sample(range(count * len(lengths)), count * len(lengths))
        self._offsets = np.reshape(slots, (count, -1)) * slot_bytes
        self._lengths = lengths
        self.device = path.make_tensor(torch.zeros(len(slots) * slot_bytes, dtype=torch.uint8))
        self.copies = [
            BlockCopy(
                [HostRange(row.data_ptr(), size, self.host.data_ptr())],
                Segments(self.device.data_ptr() + offsets, pack_bounds(lengths)),
                hash_on_host(row),
            )
            for row, offsets in zip(self.host, self._offsets, strict=True)
        ]

    def has_only(self, numbers):
        """Whether these blocks are on the device, and all its other bytes are still 0."""
        expected = torch.zeros(len(self.device), dtype=torch.uint8)
        for number in numbers:
            parts = self.data[number].split(list(self._lengths))
            for offset, part in zip(self._offsets[number], parts, strict=True):
                expected[offset : offset + len(part)] = part
        return torch.equal(self.device.cpu(), expected)


@pytest.mark.parametrize(
    "size",
    [241, 256, 1_023, 1_024, 1_025, 1_088, 1_089, 2_048, 8_193, 32_768, 33_792, 33_793, 70_001],
)
def test_checksum_equals_xxhash(path, size):
    blocks = Blocks(path, [size], seed=size)
    assert path.get_copier().upload(blocks.copies) == [True]
    assert blocks.has_only([0])
    blocks.host.zero_()
    assert path.get_copier().download(blocks.copies) == [hash_on_host(blocks.data[0])]
    assert torch.equal(blocks.host, blocks.data)


@pytest.mark.parametrize("lengths", [(4_096,) * 3, (1, 7, 30_000, 8), (136, 128, 1_000)])
def test_blocks_of_several_batches_make_a_round_trip(path, lengths):
    count = min(20, 5 * BUFFER_BYTES // sum(lengths))
    blocks = Blocks(path, lengths, count)
    assert path.get_copier().upload(blocks.copies) == [True] * count
    assert blocks.has_only(range(count))
    blocks.host.zero_()
    assert path.get_copier().download(blocks.copies) == list(map(hash_on_host, blocks.data))
    assert torch.equal(blocks.host, blocks.data)


@pytest.mark.parametrize("position", [0, 1_023, 1_024, 2_935, 2_936, 2_999])
def test_block_with_a_flipped_bit_never_reaches_its_segments(path, position):
    blocks = Blocks(path, [1_000, 2_000], count=3)
    blocks.host[1, position] ^= 1 << position % 8
    assert path.get_copier().upload(blocks.copies) == [True, False, True]
    assert blocks.has_only([0, 2])


def test_download_has_the_current_bytes_of_the_segments(path):
    """The buffers still hold the bytes of earlier batches."""
    blocks = Blocks(path, [256, 256])
    blocks.device.copy_(torch.full(blocks.device.shape, 7, dtype=torch.uint8))
    sevens = torch.full([512], 7, dtype=torch.uint8)
    assert path.get_copier().download(blocks.copies) == [hash_on_host(sevens)]
    assert torch.equal(blocks.host[0], sevens)


def test_block_in_several_host_ranges_is_joined(path):
    blocks = Blocks(path, [512])
    [whole] = blocks.copies[0].host
    ranges = [HostRange(whole.address, 200, 0), HostRange(whole.address + 200, 312, 1)]
    assert path.get_copier().upload([blocks.copies[0]._replace(host=ranges)]) == [True]
    assert blocks.has_only([0])


def test_blocks_of_different_layouts_keep_their_order(path):
    first = Blocks(path, [512], count=2)
    second = Blocks(path, [256, 256], count=2, seed=1)
    second.host[0, 0] ^= 1
    mixed = [first.copies[0], second.copies[0], first.copies[1], second.copies[1]]
    assert path.get_copier().upload(mixed) == [True, False, True, True]
    assert first.has_only([0, 1])
    assert second.has_only([1])


def test_skipped_segments_are_verified_but_not_written(path):
    blocks = Blocks(path, [512, 512], count=2)
    blocks.copies[0].device.addresses[:] = SKIPPED
    assert path.get_copier().upload(blocks.copies) == [True, True]
    assert blocks.has_only([1])


def test_adjacent_blocks_share_a_copy_only_within_a_region(path):
    blocks = Blocks(path, [1_024], count=4)
    [last] = blocks.copies[3].host
    blocks.copies[3] = blocks.copies[3]._replace(host=[last._replace(region=0)])
    path.get_copier().upload(blocks.copies)
    assert path.copies[1:-1] == [3_072, 1_024]


def test_largest_accepted_block_stays_inside_the_buffer(path):
    sizes = range(BUFFER_BYTES, 0, -1)
    one_segment = (Segments(np.ones(1, np.int64), pack_bounds([size])) for size in sizes)
    largest = next(filter(path.get_copier().can_copy, one_segment))
    end = buffer.divide_buffer(0, largest, 1).checksums + 8
    assert BUFFER_BYTES - 128 < end <= BUFFER_BYTES
    assert not path.get_copier().can_copy(largest._replace(bounds=pack_bounds([240])))
    assert path.get_copier().can_copy(largest._replace(bounds=pack_bounds([241])))


def test_block_of_another_size_on_the_host_is_refused(path):
    blocks = Blocks(path, [512])
    short = blocks.copies[0]._replace(host=[blocks.copies[0].host[0]._replace(size_bytes=500)])
    with pytest.raises(ValueError, match="another size"):
        path.get_copier().upload([short])


def test_concurrent_callers_get_their_own_blocks(path):
    callers = [Blocks(path, [20_000], count=5, seed=seed) for seed in range(3)]
    with ThreadPoolExecutor(len(callers)) as threads:
        results = threads.map(path.get_copier().upload, [each.copies for each in callers])
        assert list(results) == [[True] * 5] * 3
    assert all(each.has_only(range(5)) for each in callers)


def test_long_call_queues_only_a_few_batches_ahead(path, monkeypatch):
    monkeypatch.setattr(copier, "BATCH_BLOCKS_MAX", 1)
    device_copier = path.get_copier()
    start_batch = device_copier._start_batch
    queue_lengths = []

    def start_and_count(blocks, positions, enqueue, queued):
        start_batch(blocks, positions, enqueue, queued)
        queue_lengths.append(len(queued))

    monkeypatch.setattr(device_copier, "_start_batch", start_and_count)
    blocks = Blocks(path, [512], count=6)  # the copies have only the addresses of its memory
    assert device_copier.upload(blocks.copies) == [True] * 6
    assert queue_lengths == [1, 2, 3, 4, 4, 4]


def test_interrupted_upload_has_ended_its_batches(path, monkeypatch):
    blocks = Blocks(path, [40_000], count=4)
    device_copier = path.get_copier()
    scatter = device_copier._kernels.scatter_verified_blocks

    def scatter_and_interrupt(batch):
        scatter(batch)
        raise KeyboardInterrupt

    monkeypatch.setattr(device_copier._kernels, "scatter_verified_blocks", scatter_and_interrupt)
    with pytest.raises(KeyboardInterrupt):
        device_copier.upload(blocks.copies)
    assert blocks.has_only([0, 1])


def test_nearly_full_device_keeps_its_memory(path):
    blocks = Blocks(path, [512])
    device_copier = path.get_copier()
    path.free_bytes = 2**30 - 1
    with pytest.raises(driver.DevicePathError, match="too little free memory"):
        device_copier.upload(blocks.copies)
    path.free_bytes = 2**30
    assert device_copier.upload(blocks.copies) == [True]


def test_copier_with_buffers_needs_no_further_free_memory(path):
    """torch keeps the buffers, so the device does not count them as free."""
    blocks = Blocks(path, [512])
    assert path.get_copier().upload(blocks.copies) == [True]
    path.free_bytes = 0
    assert path.get_copier().upload(blocks.copies) == [True]


def test_buffer_is_freed_before_another_batch_can_take_its_stream(path, monkeypatch):
    device_copier = path.get_copier()
    allocate = device_copier.driver.allocate_on_device
    use_stream = device_copier.driver.use_stream
    events = []

    class Buffer:
        def __init__(self, size):
            self.data_ptr = allocate(size).data_ptr

        def __del__(self):
            events.append("buffer freed")

    @contextmanager
    def use_stream_and_record(stream):
        with use_stream(stream):
            yield
        events.append("stream left")

    monkeypatch.setattr(device_copier.driver, "allocate_on_device", Buffer)
    monkeypatch.setattr(device_copier.driver, "use_stream", use_stream_and_record)
    blocks = Blocks(path, [512])
    device_copier.upload(blocks.copies)
    assert events == ["buffer freed", "stream left"]


def test_failed_allocation_is_repeated_only_after_a_pause(path, monkeypatch):
    blocks = Blocks(path, [512])
    device_copier = path.get_copier()
    monkeypatch.setattr(copier, "monotonic", lambda: 100.0)
    path.can_allocate = False
    with pytest.raises(driver.DevicePathError, match="device memory is exhausted"):
        device_copier.upload(blocks.copies)
    path.can_allocate = True
    with pytest.raises(driver.DevicePathError, match="too little free memory"):
        device_copier.upload(blocks.copies)
    monkeypatch.setattr(copier, "monotonic", lambda: 110.0)
    assert device_copier.upload(blocks.copies) == [True]


def break_checksums(patch):
    patch.setattr(buffer, "CONSTANTS", buffer.CONSTANTS ^ 1)


def skip_gathering(patch):
    from pinfold.backends.device import kernels

    patch.setattr(kernels, "gather_blocks", lambda batch: None)


def skip_verification(patch):
    from pinfold.backends.device import kernels

    scatter = kernels.scatter_verified_blocks
    patch.setattr(
        kernels, "scatter_verified_blocks", lambda b: scatter(b._replace(expected=b.checksums))
    )


def report_each_upload_as(patch, is_intact):
    upload = copier.DeviceCopier.upload
    patch.setattr(copier.DeviceCopier, "upload", lambda *call: [is_intact for _ in upload(*call)])


def report_intact_blocks_as_damaged(patch):
    report_each_upload_as(patch, False)


def report_damaged_blocks_as_intact(patch):
    report_each_upload_as(patch, True)


def download_only_checksums(patch):
    patch.setattr(copier.DeviceCopier, "download", lambda _, blocks: [blocks[0].expected])


def remove_triton(patch):
    patch.delattr(pinfold.backends.device, "kernels", raising=False)
    patch.delitem(sys.modules, "pinfold.backends.device.kernels", raising=False)
    patch.setitem(sys.modules, "triton", None)


@pytest.mark.parametrize(
    ("fault", "reason"),
    [
        (break_checksums, "checksum differs"),
        (skip_verification, "checksum differs"),
        (report_intact_blocks_as_damaged, "checksum differs"),
        (report_damaged_blocks_as_intact, "checksum differs"),
        (download_only_checksums, "a block has changed"),
        (skip_gathering, "does not read the device's memory"),
        (remove_triton, "import of triton"),
    ],
)
def test_failed_self_test_gives_no_copier_and_one_line(path, monkeypatch, caplog, fault, reason):
    fault(monkeypatch)
    assert availability.get_device_copier(DEVICE) is None
    assert availability.get_device_copier(DEVICE) is None
    [line] = list_fallbacks(caplog)
    assert line.startswith("the self-test on cuda:0 has failed")
    assert reason in line


@pytest.mark.skipif(IS_REAL, reason="queues work on the test double")
def test_self_test_waits_for_the_previous_user_of_its_memory(path, monkeypatch):
    allocate = driver.Driver.allocate_on_device
    copies_before_last_use = []

    def allocate_memory_in_use(owner, size):
        monkeypatch.setattr(driver.Driver, "allocate_on_device", allocate)
        torch.cuda.current_stream().add(lambda: copies_before_last_use.append(len(path.copies)))
        return allocate(owner, size)

    monkeypatch.setattr(driver.Driver, "allocate_on_device", allocate_memory_in_use)
    path.get_copier()
    assert copies_before_last_use == [0]


def read_segments(memory, segments):
    """Return the bytes of segments within the storage of a host tensor."""
    starts = segments.addresses - memory.data_ptr()
    lengths = np.diff(np.frombuffer(segments.bounds, np.int64))
    flat = memory.view(-1).view(torch.uint8).numpy()
    return b"".join(flat[a : a + n].tobytes() for a, n in zip(starts, lengths, strict=True))


@pytest.mark.parametrize(
    "select",
    [
        lambda kv: [kv],
        lambda kv: [kv[1, 2, 3, 4]],
        lambda kv: [kv[:, :, 2:5]],
        lambda kv: [kv[:, 1:2, ::2]],
        lambda kv: [kv.permute(2, 0, 1, 3)],
        lambda kv: [kv[1, :, :3], kv[0], kv[1, 2, 5]],
        lambda kv: [kv[0, 0, 0].expand(3, 64)],
    ],
)
def test_segments_of_tensors_hold_their_bytes_in_c_order(path, select):
    host = draw_bytes(2, 3, 8, 128).view(torch.int16)
    on_device = path.make_tensor(host)
    segments = describe_tensors(select(on_device))
    segments.addresses[:] += host.data_ptr() - on_device.data_ptr()
    expected = b"".join(each.contiguous().numpy().tobytes() for each in select(host))
    assert read_segments(host, segments) == expected
    ends = sorted({0, len(expected), *random.Random(0).choices(range(len(expected)), k=3)})
    blocks = segments.split([end - start for start, end in pairwise(ends)])
    parts = [read_segments(host, each) for each in blocks]
    assert parts == [expected[start:end] for start, end in pairwise(ends)]


def test_split_keeps_skipped_segments_and_drops_the_rest():
    segments = Segments(np.array([SKIPPED, 1_000, 2_000]), pack_bounds([10, 10, 10]))
    blocks = segments.split([4, 11])
    assert [each.addresses.tolist() for each in blocks] == [[SKIPPED], [SKIPPED, 1_000]]
    assert [each.size_bytes for each in segments.split([25])] == [25]


def test_tensors_without_usable_segments_are_refused(path):
    host = draw_bytes(4, 256)
    tensor = path.make_tensor(host)
    assert describe_tensors([tensor[:, :128]]) is not None
    for parts in [tensor[:, :127]], [tensor.transpose(0, 1)], [tensor[:0]], [tensor, host], [host]:
        assert describe_tensors(parts) is None


@pytest.mark.skipif(IS_REAL, reason="makes tensors of the test double")
@pytest.mark.parametrize("make_view", [torch.conj, torch._neg_view])
def test_conjugated_or_negated_view_has_no_segments(path, make_view):
    host = torch.ones(64, dtype=torch.complex64)
    plain = path.make_tensor(host)
    assert describe_tensors([plain, plain]) is not None
    assert describe_tensors([plain, make_device_tensor(make_view(host), DEVICE)]) is None


COMPILE = """
import triton
from triton.backends.compiler import GPUTarget
from pinfold.backends.device import kernels

for kernel, constants in [
    (kernels._sum_each_kib, {"tile_kib": kernels.TILE_KIB}),
    (kernels._walk_sums, {"steps": kernels.WALK_STEPS}),
    (kernels._copy_segments, {"is_gather": False, "tile": 1_024}),
    (kernels._copy_segments, {"is_gather": True, "tile": 1_024}),
]:
    types = {name: "constexpr" if name in constants else "i64" for name in kernel.arg_names}
    source = triton.compiler.ASTSource(kernel, types, constants)
    print(len(triton.compile(source, target=GPUTarget("cuda", 90, 32)).asm["cubin"]))
"""


def test_kernels_compile_for_a_gpu(tmp_path):
    """The interpreter accepts code that the compiler refuses."""
    pytest.importorskip("triton", reason="needs Triton: make transformers")
    environment = os.environ | {"TRITON_CACHE_DIR": str(tmp_path)}
    sizes = subprocess.check_output([sys.executable, "-c", COMPILE], env=environment, text=True)
    assert [int(size) > 0 for size in sizes.split()] == [True] * 4


@pytest.mark.skipif(not IS_REAL, reason="too large for Triton's interpreter")
@pytest.mark.parametrize("lengths", [(2**16,) * 512, (2**25,), (27_962_026,), (2**13,) * 3_584])
def test_blocks_of_real_size_make_a_round_trip(path, monkeypatch, lengths):
    monkeypatch.setattr(availability, "BUFFER_BYTES", copier.BUFFER_BYTES)
    blocks = Blocks(path, lengths, count=10)
    blocks.host[7, 12_345_678] ^= 4
    assert path.get_copier().upload(blocks.copies) == [number != 7 for number in range(10)]
    assert blocks.has_only([0, 1, 2, 3, 4, 5, 6, 8, 9])
    blocks.host.zero_()
    assert path.get_copier().download(blocks.copies[:7]) == list(map(hash_on_host, blocks.data[:7]))
    assert torch.equal(blocks.host[:7], blocks.data[:7])
