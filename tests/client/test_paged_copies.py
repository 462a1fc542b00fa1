"""Copies between a paged KV cache and a window, on the CPU and on the CUDA test double."""

from concurrent.futures import ThreadPoolExecutor

import pytest

pytest.importorskip("torch", reason="needs torch: make torch")

import torch

from pinfold.backends.tensors import wait_for_cuda_event
from pinfold.engines.transfer.gate import DeviceGate
from pinfold.engines.transfer.jobs import WorkerJob
from pinfold.engines.transfer.paged import (
    CpuCopier,
    GpuCopier,
    Piece,
    TransferWindow,
    find_round_trip_copy_error,
    stack_evenly_spaced_layers,
)
from tests.support.cuda_double import FakeGpu
from tests.support.waiting import wait_until

BLOCKS = 12
PER_CHUNK = 4


@pytest.fixture(name="gpu")
def gpu_fixture(monkeypatch):
    return FakeGpu(monkeypatch)


def make_layers(device, widths=(64, 128)):
    return [torch.zeros(BLOCKS, width, dtype=torch.int8, device=device) for width in widths]


def allocate_chunk_staging_buffer(copier):
    [row] = TransferWindow(1, copier.row_bytes, pinned=copier.is_cuda).take(1, lambda: False)
    return row


def call_in_other_thread(function, *args):
    with ThreadPoolExecutor(1) as thread:
        thread.submit(function, *args).result()


@pytest.mark.parametrize("widths", [(64, 128), (5, 8)], ids=["aligned", "unaligned"])
def test_partial_chunk_load_changes_only_its_target_blocks(widths):
    layers = make_layers("cpu", widths)
    for layer in layers:
        layer.random_(100)
    expected = [layer.clone() for layer in layers]
    copier = CpuCopier([[], layers], PER_CHUNK)
    row = allocate_chunk_staging_buffer(copier)
    copier.copy_blocks_to_host(Piece(1, 0, [7, 2, 9, 4]), row, None)
    copier.copy_blocks_from_host([(Piece(1, 1, [11, 1]), row)], None)
    for layer, before in zip(layers, expected, strict=True):
        before[[11, 1]] = before[[2, 9]]
        assert torch.equal(layer, before)


@pytest.mark.parametrize("is_interleaved", [False, True])
@pytest.mark.parametrize(
    ("order", "stack_sizes"),
    [([0, 1, 2, 3, 4], [5]), ([0, 2, 4], [3]), ([0, 1, 3, 4], [2, 2]), ([4, 1, 0], [1, 1, 1])],
)
def test_layers_of_one_allocation_are_copied_together(order, stack_sizes, is_interleaved):
    memory = torch.randint(100, (5 * BLOCKS * 64,), dtype=torch.int8)
    cache = memory.view(BLOCKS, 5, 64).transpose(0, 1) if is_interleaved else memory.view(5, -1, 64)
    layers = [cache[layer] for layer in order]
    expected = cache.clone()
    assert list(map(len, stack_evenly_spaced_layers(layers))) == stack_sizes
    copier = CpuCopier([layers], PER_CHUNK)
    row = allocate_chunk_staging_buffer(copier)
    copier.copy_blocks_to_host(Piece(0, 0, [7, 2, 9, 4]), row, None)
    chunk = torch.cat([layer[[7, 2, 9, 4]].flatten() for layer in layers])
    assert torch.equal(row[: len(chunk)], chunk)
    copier.copy_blocks_from_host([(Piece(0, 1, [11, 1]), row)], None)
    for layer in order:
        expected[layer, [11, 1]] = expected[layer, [2, 9]]
    assert torch.equal(cache, expected)


def test_chunk_of_layerless_kv_group_is_zero_filled():
    copier = CpuCopier([[], make_layers("cpu")], PER_CHUNK)
    row = allocate_chunk_staging_buffer(copier).fill_(7)
    copier.copy_blocks_to_host(Piece(0, 0, [1, 2, 3, 4]), row, None)
    assert not row[: copier.chunk_bytes[0]].any()


def test_gpu_and_cpu_copy_the_same_bytes(gpu, monkeypatch):
    monkeypatch.setattr("pinfold.engines.transfer.paged.RANGES_MAX", 3)
    initial = torch.randint(100, (BLOCKS, 64), dtype=torch.int8)

    def copy_out_and_in(device, kind, *args):
        cache = make_layers(device, [64])[0].copy_(initial)
        copier = kind([[cache[:, 40:45], cache[:, :32]], [], [cache[:, 48:]]], PER_CHUNK, *args)
        rows = TransferWindow(3, copier.row_bytes, pinned=False).take(3, lambda: False)
        after = copier.record_cuda_event()
        for group, row in enumerate(rows):
            copier.copy_blocks_to_host(Piece(group, 0, [7, 2, 9, 4]), row.fill_(1), after)
        pieces = Piece(0, 1, [11, 1]), Piece(1, 0, [3]), Piece(2, 3, [0]), Piece(0, 0, [5])
        copier.copy_blocks_from_host([(piece, rows[piece.group]) for piece in pieces], after)
        return torch.cat([*rows, cache.cpu().flatten()])

    on_gpu = copy_out_and_in("cuda:0", GpuCopier, gpu.copy_ranges)
    assert torch.equal(on_gpu, copy_out_and_in("cpu", CpuCopier))


@pytest.mark.parametrize(
    ("width", "sizes"), [(64, [128, 128, 64]), (32, [32] * 5)], ids=["whole pages", "shard"]
)
def test_gpu_copy_merges_blocks_that_are_adjacent_on_both_sides(gpu, width, sizes):
    copied = []

    def copy_ranges(sources, targets, range_sizes, is_source_ready):
        copied.extend(range_sizes.tolist())
        gpu.copy_ranges(sources, targets, range_sizes, is_source_ready)

    layers = make_layers("cuda:0", [64, 64])
    copier = GpuCopier([[layer[:, :width] for layer in layers]], PER_CHUNK, copy_ranges)
    row = allocate_chunk_staging_buffer(copier).random_(100)
    batch = [(Piece(0, 0, [1, 2, 7, 8]), row), (Piece(0, 0, [9]), row)]
    copier.copy_blocks_from_host(batch, copier.record_cuda_event())
    assert copied == sizes * len(layers)
    chunk = row[: copier.chunk_bytes[0]].view(len(layers), PER_CHUNK, width)
    for layer, blocks in zip(layers, chunk, strict=True):
        assert torch.equal(layer.cpu()[[1, 2, 7, 8, 9], :width], blocks[[0, 1, 2, 3, 0]])


def test_gpu_copy_refuses_blocks_outside_the_cache_or_the_chunk(gpu):
    copier = GpuCopier([make_layers("cuda:0")], PER_CHUNK, lambda *_: pytest.fail("copied"))
    row = allocate_chunk_staging_buffer(copier)
    for piece in Piece(0, 0, [BLOCKS]), Piece(0, 0, [-1]), Piece(0, PER_CHUNK - 1, [1, 2]):
        with pytest.raises(IndexError, match="outside"):
            copier.copy_blocks_from_host([(piece, row)], copier.record_cuda_event())


def test_download_waits_for_the_engines_stream(gpu):
    engine_stream = torch.cuda.Stream("cuda:1")
    with torch.cuda.stream(engine_stream):
        layers = make_layers("cuda:1")
        copier = GpuCopier([layers], PER_CHUNK, gpu.copy_ranges)
        gpu.delay()
        for layer in layers:
            layer.fill_(3)
        after = copier.record_cuda_event()
    row = allocate_chunk_staging_buffer(copier)
    call_in_other_thread(copier.copy_blocks_to_host, Piece(0, 0, [1, 2, 3, 4]), row, after)
    assert (row[: copier.chunk_bytes[0]] == 3).all()


def test_upload_waits_for_the_engines_earlier_gpu_writes(gpu):
    layers = make_layers("cuda:0")
    copier = GpuCopier([layers], PER_CHUNK, gpu.copy_ranges)
    gpu.delay()
    for layer in layers:
        layer.fill_(3)  # the previous owner of the blocks
    row = allocate_chunk_staging_buffer(copier).fill_(5)
    call_in_other_thread(
        copier.copy_blocks_from_host, [(Piece(0, 0, [1, 2, 3, 4]), row)], copier.record_cuda_event()
    )
    row.fill_(9)  # the row is free again
    for layer in layers:
        assert layer.cpu()[:6, 0].tolist() == [3, 5, 5, 5, 5, 3]


def test_gate_sleeps_until_the_step_ends_on_its_device(gpu):
    gate = DeviceGate()
    ended = []
    with torch.cuda.device(1):
        copier = GpuCopier([make_layers("cuda:1")], PER_CHUNK, gpu.copy_ranges)
        step = torch.cuda.current_stream()
        job = WorkerJob("request", True, copier.record_cuda_event())
        gate.admit(job, lambda: ended.append(not step.work))
    assert wait_until(lambda: ended) == [True]
    gate.close()
    assert (gpu.broken_rules, gpu.contexts) == ([], {1})


def test_upload_passes_the_work_on_all_of_the_models_streams(gpu):
    streams = [torch.cuda.Stream() for _ in range(61)]  # as in DeepSeek V3.2
    copier = GpuCopier([make_layers("cuda:0")], PER_CHUNK, gpu.copy_ranges)
    after = copier.record_cuda_event()
    for stream in streams:
        stream.add(lambda: pytest.fail("the upload has waited for a later step"))
    copier.copy_blocks_from_host([(Piece(0, 0, [1]), allocate_chunk_staging_buffer(copier))], after)
    assert gpu.bus_bytes


def test_chunk_crosses_the_bus_once_from_pinned_memory(gpu):
    copier = GpuCopier([make_layers("cuda:0")], PER_CHUNK, gpu.copy_ranges)
    copier.copy_blocks_to_host(
        Piece(0, 0, [1, 2, 3, 4]), allocate_chunk_staging_buffer(copier), copier.record_cuda_event()
    )
    assert (gpu.bus_bytes, gpu.pageable_bytes) == (copier.chunk_bytes[0], 0)


@pytest.mark.parametrize("is_device_current", [False, True])
def test_copies_open_a_context_only_on_their_device(monkeypatch, is_device_current):
    gpu = FakeGpu(monkeypatch)
    copier = GpuCopier([make_layers("cuda:1")], PER_CHUNK, gpu.copy_ranges)
    if is_device_current:
        with torch.cuda.device(1):
            window = TransferWindow(1, copier.row_bytes, pinned=True)
    else:
        window = TransferWindow(1, copier.row_bytes, pinned=True, device=copier.device)
    [row] = window.take(1, lambda: False)
    piece = Piece(0, 0, [1, 2, 3, 4])
    after = copier.record_cuda_event()
    call_in_other_thread(wait_for_cuda_event, after)
    assert after.stream.done >= after.position
    call_in_other_thread(copier.copy_blocks_to_host, piece, row, after)
    call_in_other_thread(copier.copy_blocks_from_host, [(piece, row)], after)
    call_in_other_thread(window.close)
    assert gpu.contexts == {1}


def test_window_stays_pageable_if_pinning_fails(monkeypatch, caplog):
    gpu = FakeGpu(monkeypatch)
    gpu.can_pin = False
    layers = make_layers("cuda:0")
    copier = GpuCopier([layers], PER_CHUNK, gpu.copy_ranges)
    windows = [TransferWindow(1, copier.row_bytes, pinned=True) for _ in range(2)]
    for layer in layers:
        layer.fill_(3)  # a pending error would fail this kernel
    for window in windows:
        [row] = window.take(1, lambda: False)
        copier.copy_blocks_to_host(Piece(0, 0, [1, 2, 3, 4]), row, copier.record_cuda_event())
        assert (row[: copier.chunk_bytes[0]] == 3).all()
        window.close()
    [warning] = caplog.messages
    assert "lower cpu_bytes_to_use" in warning


def test_staging_buffer_is_not_handed_out_again_until_released():
    window = TransferWindow(3, 4_096, pinned=False)
    first, second = window.take(2, lambda: False), window.take(2, lambda: False)
    assert (len(first), len({row.data_ptr() for row in first + second})) == (2, 3)
    assert window.take(1, iter([False, True]).__next__) == []
    window.release(second)
    assert window.take(2, lambda: False)[0].data_ptr() == second[0].data_ptr()


@pytest.mark.parametrize(
    ("select_views", "wrong"),
    [
        (lambda a, b: [a, b], ""),
        (lambda a, b: [a], "b"),
        (lambda a, b: [a[:, :32], b], "a"),
        (lambda a, b: [a, b.view(-1, 64)], "b"),
    ],
    ids=["correct", "missing layer", "half a page", "wrong stride"],
)
def test_self_test_names_the_layer_that_is_copied_wrongly(select_views, wrong):
    layers = {"a": torch.rand(BLOCKS, 2, 8), "b": torch.rand(BLOCKS, 2, 16)}
    before = {name: layer.clone() for name, layer in layers.items()}
    views = select_views(*(layer.view(BLOCKS, -1).view(torch.int8) for layer in layers.values()))
    copier = CpuCopier([views], PER_CHUNK)
    row = allocate_chunk_staging_buffer(copier)
    found = find_round_trip_copy_error(
        layers,
        PER_CHUNK,
        lambda blocks: copier.copy_blocks_to_host(Piece(0, 0, blocks), row, None),
        lambda blocks: copier.copy_blocks_from_host([(Piece(0, 0, blocks), row)], None),
    )
    assert found == wrong
    assert all(torch.equal(layers[name], before[name]) for name in layers)


@pytest.mark.parametrize("outside", [-1, BLOCKS])
def test_piece_with_one_block_outside_the_cache_has_no_addresses(outside):
    copier = CpuCopier([make_layers("cpu")], PER_CHUNK)
    with pytest.raises(IndexError, match="outside the KV cache"):
        copier.describe_blocks(Piece(0, 0, [3, outside]))
