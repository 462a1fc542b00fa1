"""Device tensors and the HBM tier, on the CUDA test double.

`make gpu` runs the same tests on a real device.
"""

import asyncio
from concurrent.futures import wait
from itertools import accumulate
from random import Random
from unittest.mock import Mock

import pytest

pytest.importorskip("torch", reason="needs torch: make torch")

import torch

import pinfold
from pinfold import Key, Layout, LocalCache, Tier
from pinfold.backends import tensors
from pinfold.backends.checksums import get_checksum_function
from pinfold.backends.tiers.hbm import HbmTier
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from pinfold.testing.samples import make_sample
from pinfold.testing.tiers import TierConformance
from tests.support.cuda_double import IS_REAL, FakeGpu, make_gpu
from tests.support.embed_hosts import start_threads
from tests.support.waiting import wait_until

KV = torch.randn((3, 2, 4, 61, 32), generator=torch.Generator().manual_seed(0))
"""Three blocks, none of which ends on a slot boundary."""
injects_faults = pytest.mark.skipif(IS_REAL, reason="injects a fault into the test double")


@pytest.fixture(name="gpu")
def gpu_fixture(monkeypatch):
    gpu = make_gpu(monkeypatch)
    yield gpu
    assert gpu.broken_rules == []


@pytest.fixture(name="cache")
def cache_fixture(gpu):
    with LocalCache("8MiB", hbm="2MiB") as cache:
        yield cache


def make_key(name):
    return Key("t", "m", "1", Layout(KV.dtype, KV.shape[1:]), str(name), len(KV))


def make_zero_tensor_on_gpu():
    """Return a zeroed, non-contiguous device tensor with the shape of `KV`."""
    return torch.zeros((3, 2, 4, 80, 32), device="cuda")[:, :, :, :61]


def make_kv_tensor_with_pending_gpu_write(gpu):
    """Return KV tensors whose last kernel is still queued on the current stream."""
    ready = make_zero_tensor_on_gpu().copy_(KV)
    kv = make_zero_tensor_on_gpu()
    gpu.delay()
    return [(layer[0], layer[1]) for layer in kv.copy_(ready)]


def equals_expected_kv_tensor(target):
    """Compare `target` with `KV` on a new stream, which does not wait for queued work."""
    with torch.cuda.stream(torch.cuda.Stream()):
        return torch.equal(target.cpu(), KV)


def load_and_verify(cache, name):
    """Load a group, check its contents, and return the tier that served it."""
    target = make_zero_tensor_on_gpu()
    got = cache.get_into(make_key(name), target)
    assert equals_expected_kv_tensor(target)
    return got.tier


def put_streaming(cache, name, blocks):
    with cache.begin(make_key(name), KV[0].nbytes, tier=Tier.HBM) as writer:
        for index, block in enumerate(blocks):
            writer.write(index, block)
        writer.seal()


def test_only_dram_transfers_cross_the_gpu_bus(gpu, cache):
    def count_bus_crossings(call):
        gpu.bus_bytes = gpu.pageable_bytes = 0
        call()
        assert gpu.pageable_bytes < KV.nbytes / 400
        return round(gpu.bus_bytes / KV.nbytes, 2)  # checksums take 8 bytes per slot

    kv = make_kv_tensor_with_pending_gpu_write(gpu)
    targets = [make_zero_tensor_on_gpu() for _ in range(3)]
    assert count_bus_crossings(lambda: cache.put_cache(make_key("hbm"), kv, tier=Tier.HBM)) == 0
    assert (
        count_bus_crossings(lambda: cache.store_chain([make_key("chain")], [kv], tier=Tier.HBM))
        == 0
    )
    assert (
        count_bus_crossings(
            lambda: cache.submit_put(make_key("future"), kv, tier=Tier.HBM).result()
        )
        == 0
    )
    assert count_bus_crossings(lambda: put_streaming(cache, "streamed", kv)) == 0
    assert count_bus_crossings(lambda: cache.put_cache(make_key("dram"), kv)) == 1
    assert count_bus_crossings(lambda: cache.get_into_many([(make_key("miss"), targets[0])])) == 0
    assert count_bus_crossings(lambda: cache.get_into(make_key("dram"), targets[0])) == 1
    assert count_bus_crossings(lambda: cache.get_into(make_key("hbm"), list(targets[1]))) == 0
    assert (
        count_bus_crossings(lambda: wait([cache.submit_get_into(make_key("streamed"), targets[2])]))
        == 0
    )
    assert all(map(equals_expected_kv_tensor, targets))


@pytest.mark.parametrize("tier", [Tier.HBM, Tier.DRAM])
def test_device_copies_are_ordered_after_callers_cuda_stream(gpu, cache, tier):
    with torch.cuda.stream(stream := torch.cuda.Stream()), torch.inference_mode():
        cache.put_cache(make_key(1), make_kv_tensor_with_pending_gpu_write(gpu), tier=tier)
        gpu.delay()
        target = make_zero_tensor_on_gpu()
        future = cache.submit_get_into(make_key(1), target)
    wait([future])
    assert equals_expected_kv_tensor(target)
    stream.synchronize()
    assert equals_expected_kv_tensor(target), "the target's zeroing ran after the load"
    assert b"".join(cache.get_cache(make_key(1)).data) == KV.numpy().tobytes()


def test_async_calls_use_the_callers_cuda_stream(gpu, cache):
    client = pinfold.AsyncConnection(cache._loop)

    async def call_on_new_stream(call):
        with torch.cuda.stream(stream := torch.cuda.Stream()), torch.inference_mode():
            task = asyncio.create_task(call())
        await task
        stream.synchronize()

    async def run_scenario():
        await call_on_new_stream(
            lambda: client.put_cache(make_key(0), make_kv_tensor_with_pending_gpu_write(gpu))
        )
        await call_on_new_stream(
            lambda: client.put_many(
                (make_key(1), make_kv_tensor_with_pending_gpu_write(gpu)) for _ in range(1)
            )
        )
        await call_on_new_stream(
            lambda: client.store_chain(
                [make_key(2)], chunks=[make_kv_tensor_with_pending_gpu_write(gpu)]
            )
        )
        async with await client.begin(make_key(3), KV[0].nbytes) as writer:
            for index in range(3):
                await call_on_new_stream(
                    lambda index=index: writer.write(
                        index, make_kv_tensor_with_pending_gpu_write(gpu)[index]
                    )
                )
            await writer.seal()
        await call_on_new_stream(lambda: client.get_into(make_key(0), make_target()))
        await call_on_new_stream(lambda: client.get_into_many([(make_key(1), make_target())]))
        await call_on_new_stream(
            lambda: client.load_prefix([make_key(2), make_key(3)], [make_target(), make_target()])
        )

    def make_target():
        gpu.delay()
        targets.append(make_zero_tensor_on_gpu())
        return targets[-1]

    targets = []
    asyncio.run(run_scenario())
    assert list(map(equals_expected_kv_tensor, targets)) == [True] * 4


def test_hbm_slab_is_on_the_callers_device(gpu):
    last = torch.cuda.device_count() - 1
    with torch.cuda.device(last), torch.inference_mode(), LocalCache("8MiB", hbm="2MiB") as cache:
        assert cache._loop.device.tier.device == torch.device("cuda", last)
        cache.put_cache(
            make_key(1), make_kv_tensor_with_pending_gpu_write(gpu), tier=Tier.HBM, timeout_ms=3_000
        )
        assert load_and_verify(cache, 1) is Tier.HBM


@pytest.mark.skipif(IS_REAL, reason="other tests have opened contexts in this process")
@pytest.mark.parametrize("tier", [Tier.HBM, Tier.DRAM])
def test_cache_opens_a_context_only_on_its_device(monkeypatch, tier):
    """No thread selects a device, neither the caller nor the cache's own."""
    gpu = FakeGpu(monkeypatch)
    kv = torch.zeros(KV.shape, device="cuda:1")
    target = torch.zeros(KV.shape, device="cuda:1")
    with LocalCache("8MiB", hbm="2MiB" if tier is Tier.HBM else 0, device="cuda:1") as cache:
        cache.put_cache(make_key("device"), list(kv.copy_(KV)), tier=tier)
        cache.put_cache(make_key("host"), list(KV), tier=tier)
        assert b"".join(cache.get_cache(make_key("device")).data) == KV.numpy().tobytes()
        assert cache.submit_get_into(make_key("host"), target).result().tier is tier
        asyncio.run(pinfold.AsyncConnection(cache._loop).get_into(make_key("device"), target))
    assert torch.equal(target.cpu(), KV)
    assert gpu.contexts == {1}


def test_embedded_pool_copies_beside_the_model(gpu):
    pool = torch.zeros((8, 65_536), dtype=torch.uint8, device="cuda")
    sent, filled = (Key("t", "m", "1", Layout(), name, 1) for name in "ab")
    with start_threads(pool) as (cache, node):
        with cache.reserve(node, filled, 100) as group:
            gpu.delay()
            group.blocks[0].fill_(7)
            group.seal()
        make_kv_tensor_with_pending_gpu_write(gpu)
        cache.put_cache(sent, [b"abc"])
        found = [bytes(cache.get_cache(key).data[0]) for key in (sent, filled)]
    assert found == [b"abc", bytes([7]) * 100]


def test_hbm_slab_is_zeroed_before_the_first_copy(gpu):
    gpu.delay()
    tier = HbmTier(8)
    sample = make_sample(1, (100,), slots=(0,), tier=Tier.HBM)
    TierConformance.put(tier, sample)
    torch.cuda.current_stream().synchronize()
    TierConformance.assert_readable(tier, sample)


def test_device_checksums_survive_demotion_and_restart(gpu, tmp_path):
    with LocalCache("1MiB", "64MiB", tmp_path, hbm="1MiB") as cache:
        kv = make_kv_tensor_with_pending_gpu_write(gpu)
        assert all(cache.put_cache(make_key(n), kv, tier=Tier.HBM).created for n in range(16))
        assert {load_and_verify(cache, n) for n in reversed(range(16))} == {
            Tier.HBM,
            Tier.DRAM,
            Tier.SSD,
        }
    with LocalCache("1MiB", "64MiB", tmp_path) as cache:
        assert {load_and_verify(cache, n) for n in range(16)} == {Tier.SSD}


def test_group_larger_than_the_hbm_slab_goes_to_dram(gpu):
    with LocalCache("8MiB", hbm="64KiB") as cache:
        cache.put_cache(make_key(1), make_kv_tensor_with_pending_gpu_write(gpu), tier=Tier.HBM)
        assert load_and_verify(cache, 1) is Tier.DRAM


def test_repeated_put_for_another_tier_is_idempotent(gpu, cache):
    for first, second in ((Tier.HBM, Tier.DRAM), (Tier.DRAM, Tier.HBM)):
        cache.put_cache(make_key(first), make_kv_tensor_with_pending_gpu_write(gpu), tier=first)
        assert not cache.put_cache(make_key(first), list(KV), tier=second).created


@pytest.mark.parametrize("algorithm", ["", "xxh3"])
def test_corrupt_device_memory_is_never_delivered(gpu, cache, algorithm):
    cache.put_cache(
        make_key(1), make_kv_tensor_with_pending_gpu_write(gpu), tier=Tier.HBM, checksum=algorithm
    )
    assert load_and_verify(cache, 1) is Tier.HBM
    cache._loop.device.tier._slab[70_000:70_001].add_(1)
    with pytest.raises(pinfold.CallFailed, match="Corrupt"):
        load_and_verify(cache, 1)


def test_device_checksum_detects_bit_flips_and_reordering():
    dot = get_checksum_function("dot63")
    data = KV.numpy().tobytes()[:8_195]
    flipped = [
        data[:at] + bytes([data[at] ^ 0x80]) + data[at + 1 :] for at in range(0, len(data), 17)
    ]
    variants = [
        data,
        b"",
        data[4:8] + data[:4] + data[8:],
        data[4096:8192] + data[:4096] + data[8192:],
        *flipped,
    ]
    assert len(set(map(dot, variants))) == len(variants)
    assert dot(bytes(range(256)) * 17) == 0x1C1100909ABBD387, "stored data depends on this value"


@pytest.mark.processes
def test_node_demotes_from_dram_to_hbm_and_promotes_on_read():
    values = {
        "node.dram": "1MiB",
        "node.hbm": "8MiB",
        "node.ssd": "0",
        "node.device": "cuda" if IS_REAL else "cpu",
    }
    with (
        LocalCluster(ClusterOptions(("n1",), stores=(), values=values)) as cluster,
        pinfold.connect(cluster.endpoint) as cache,
    ):
        for n in range(12):
            cache.put_cache(make_key(n), list(KV))
        assert [cache.get_cache(make_key(n)).tier for n in (11, 0)] == [Tier.DRAM, Tier.HBM]
        wait_until(
            lambda: cache.get_cache(make_key(0)).tier is Tier.DRAM, "promoted to shared memory"
        )


def test_evicted_hbm_group_is_a_miss(gpu, cache):
    cache.put_cache(make_key(1), make_kv_tensor_with_pending_gpu_write(gpu), tier=Tier.HBM)
    cache.evict_cache(make_key(1))
    assert cache.load_prefix([make_key(1)], [make_zero_tensor_on_gpu()]) == []


@injects_faults
def test_cuda_graph_capture_does_not_disable_the_hbm_tier(gpu):
    tier = HbmTier(8)
    sample = make_sample(1, (100,), slots=(0,), tier=Tier.HBM)
    TierConformance.put(tier, sample)
    with gpu.capture(), pytest.raises(pinfold.TierError, match="capturing"):
        tier.load(sample.instance, sample.spec, (0,))
    TierConformance.assert_readable(tier, sample)


@injects_faults
def test_cuda_event_is_checked_once_more_before_timing_out(gpu):
    tier = HbmTier(8, timeout_s=0)
    sample = make_sample(1, (100,), slots=(0,), tier=Tier.HBM)
    TierConformance.put(tier, sample)
    TierConformance.assert_readable(tier, sample)


@injects_faults
def test_put_goes_through_host_memory_if_gpu_memory_is_full(gpu, cache):
    kv = make_kv_tensor_with_pending_gpu_write(gpu)
    gpu.is_full = True
    cache.put_cache(make_key(1), kv, tier=Tier.HBM)
    gpu.is_full = False
    assert load_and_verify(cache, 1) is Tier.HBM


@injects_faults
def test_copies_use_pageable_memory_if_pinning_fails(gpu, caplog):
    gpu.can_pin = False
    with LocalCache("8MiB", hbm="2MiB") as cache:
        for tier in (Tier.HBM, Tier.DRAM):
            cache.put_cache(make_key(tier), make_kv_tensor_with_pending_gpu_write(gpu), tier=tier)
            assert load_and_verify(cache, tier) is tier
            assert b"".join(cache.get_cache(make_key(tier)).data) == KV.numpy().tobytes()
    [warning] = caplog.messages
    assert "ulimit -l" in warning


@injects_faults
def test_lost_hbm_tier_gets_no_promotions_or_puts(gpu, tmp_path, monkeypatch):
    # The device fails before its groups have files, from which they would be served.
    monkeypatch.setattr("pinfold.core.node.tiering.write_behind", lambda _: None)
    with LocalCache("1MiB", "4MiB", tmp_path, hbm="8MiB") as cache:
        cache.put_cache(make_key("cold"), list(KV), tier=Tier.SSD)
        cache.put_many([(make_key(name), list(KV)) for name in ("read", "unread")], tier=Tier.HBM)
        gpu.error = "CUDA error: an illegal memory access was encountered"
        with pytest.raises(pinfold.CallFailed):
            cache.get_cache(make_key("read"))
        wait_until(
            lambda: cache.find_prefix([make_key("unread")]) == 0, "its contents are reported lost"
        )
        writes = []
        monkeypatch.setattr(HbmTier, "write", lambda *args: writes.append(args))
        wait_until(
            lambda: writes or cache.get_cache(make_key("cold")).tier is Tier.DRAM, "promoted"
        )
        assert writes == []
        assert all(
            cache.put_cache(make_key(n), list(KV), tier=Tier.HBM).created for n in range(40)
        ), "the puts exceed the capacity of the remaining tiers"
        assert writes == []


def test_long_chain_pins_only_a_window(gpu, monkeypatch):
    """The window is smaller than a chunk, and no pinned memory outlives its download."""
    pinned = []
    real = tensors.Streams.allocate_staging

    def allocate_and_record(streams, size):
        memory = real(streams, size)
        pinned.extend([memory] if streams.by_device else [])
        return memory

    monkeypatch.setattr(tensors, "WINDOW_BYTES", KV[0].nbytes)
    monkeypatch.setattr(tensors, "WINDOW_COUNTS", {KV[0].nbytes: 1})
    monkeypatch.setattr(tensors.Streams, "allocate_staging", allocate_and_record)
    for blocks in (
        make_kv_tensor_with_pending_gpu_write(gpu),
        [[make_zero_tensor_on_gpu().copy_(KV)]],
    ):
        views = tensors.download_blocks(blocks)
        assert b"".join(views) == KV.numpy().tobytes()
        starts = {torch.frombuffer(view, dtype=torch.uint8).data_ptr() for view in views}
        assert starts.isdisjoint(memory.data_ptr() for memory in pinned)
    assert [memory.nbytes for memory in pinned] == [KV[0].nbytes] * 3


def test_staging_of_device_tensors_takes_no_pageable_memory(gpu):
    pageable = bytearray(16)
    for tensor, is_pageable in (KV, True), (make_zero_tensor_on_gpu(), False):
        streams = tensors.Streams([tensor])
        (staging,) = tensors.make_staging_buffers(streams, [16], lambda _: memoryview(pageable))
        pageable[0] = 0
        staging[0] = 1
        assert pageable[0] == is_pageable


def test_window_is_writable_after_a_use_in_inference_mode(gpu):
    pool = tensors.WindowPool({16: 1})
    device = torch.device("cuda", 0)
    with torch.inference_mode(), pool.borrow(16, device) as window:
        address = window.data_ptr()
    with pool.borrow(16, device) as window:
        assert window.fill_(1).data_ptr() == address


@pytest.mark.parametrize("tier", [Tier.HBM, Tier.DRAM])
@pytest.mark.parametrize("seed", range(4))
def test_blocks_keep_their_bytes_whether_or_not_they_are_adjacent(gpu, cache, tier, seed):
    random = Random(seed)
    sizes = random.choices([1, 5, 16, 4_096, 4_096, 8_192], k=7) + [4_096] * 2
    data = torch.randint(256, (2 * sum(sizes),), dtype=torch.uint8)

    def cut_blocks(memory):
        gaps = [random.choice([0, 0, size]) for size in sizes]
        ends = accumulate(map(sum, zip(gaps, sizes, strict=True)))
        return [memory[end - size : end] for end, size in zip(ends, sizes, strict=True)]

    sources = cut_blocks(torch.zeros(len(data), dtype=torch.uint8, device="cuda").copy_(data))
    expected = [each.cpu().numpy().tobytes() for each in sources]
    key = Key("t", "m", "1", Layout(), "adjacent", len(sizes))
    cache.put_cache(key, sources, tier=tier)
    assert list(map(bytes, cache.get_cache(key).data)) == expected
    memory = torch.zeros(len(data), dtype=torch.uint8, device="cuda")
    targets = cut_blocks(memory)
    assert cache.get_into(key, targets).tier is tier
    assert [each.cpu().numpy().tobytes() for each in targets] == expected
    assert memory.cpu().sum() == sum(map(sum, expected)), "a gap was written to"


def test_only_neighbors_in_one_storage_are_merged():
    memory = torch.arange(16, dtype=torch.float32)
    array = memory.numpy()
    numbers = torch.zeros(4, dtype=torch.complex64)
    unmerged = [
        [torch.from_numpy(array[:4]), torch.from_numpy(array[4:8])],
        [memory[:4], memory.clone()[4:8]],
        [memory[:4], memory.view(torch.int32)[4:8]],
        [memory[:4], memory[4:8].view(2, 2).t()],
        [memory[:4].view(2, 2).t(), memory[4:8]],
        [numbers[:2], numbers[2:].conj()],
    ]
    assert [len(tensors.merge_adjacent_tensors(parts)) for parts in unmerged] == [2] * 6
    merged = tensors.merge_adjacent_tensors(memory[1:].split(3), bytes_max=24)
    assert [each.tolist() for each in merged] == [each.tolist() for each in memory[1:].split(6)]


@pytest.mark.skipif(IS_REAL, reason="needs two devices")
@pytest.mark.parametrize(("device", "current"), [("cuda:1", 1), ("cpu", 0)])
def test_kernels_run_on_the_device_of_their_tensors(gpu, device, current):
    with tensors.select_device(torch.device(device)):
        assert torch.cuda.current_device() == current


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (torch.OutOfMemoryError(), True),
        (RuntimeError("MPS backend out of memory"), True),
        (RuntimeError("an illegal memory access"), False),
        (ValueError("the prompt 'out of memory' is too short"), False),
    ],
)
def test_only_errors_of_a_device_mean_that_it_is_out_of_memory(error, expected):
    assert tensors.is_out_of_memory(error) == expected


def test_next_staging_allocation_reuses_the_window(gpu, monkeypatch):
    monkeypatch.setattr(tensors, "WINDOWS", tensors.WindowPool({16: 1}))
    streams = tensors.Streams([make_zero_tensor_on_gpu()])
    first = streams.allocate_staging(16)
    assert streams.allocate_staging(16).data_ptr() == first.data_ptr()
    streams.release_staging()


def test_consecutive_reads_pin_one_window(gpu, monkeypatch):
    monkeypatch.setattr(tensors, "WINDOWS", tensors.WindowPool({2 * KV.nbytes: 1}))
    monkeypatch.setattr(
        tensors, "allocate_host_bytes", allocate := Mock(wraps=tensors.allocate_host_bytes)
    )
    with LocalCache("8MiB") as cache:
        cache.put_cache(make_key(1), list(KV))
        assert [load_and_verify(cache, 1) for _ in range(2)] == [Tier.DRAM] * 2
    assert allocate.call_count == 1


def test_strided_host_tensor_is_copied_without_a_window(monkeypatch):
    monkeypatch.setattr(tensors.Streams, "allocate_staging", None)
    strided = KV[:, :, :, :30]
    [view] = tensors.download_blocks([[strided]], lambda size: memoryview(bytearray(size)))
    assert bytes(view) == strided.numpy().tobytes()


def test_negated_view_is_stored_with_its_values():
    with LocalCache("8MiB") as cache:
        cache.put_cache(make_key(1), list(torch._neg_view(KV)))
        assert b"".join(cache.get_cache(make_key(1)).data) == (-KV).numpy().tobytes()


@pytest.mark.parametrize(
    ("sizes", "expected"), [([3], [3]), ([9], [8]), ([3, 5], [3, 5]), ([8, 0], [8, 0])]
)
def test_each_tensor_gets_a_view_of_at_most_its_size(sizes, expected):
    parts = [torch.zeros(size, dtype=torch.uint8) for size in sizes]
    pairs = tensors.split_bytes_by_tensor_sizes(torch.zeros(8, dtype=torch.uint8), parts)
    assert [view.nbytes for view, _ in pairs] == expected


def test_merged_view_of_tensors_that_require_grad_is_writable():
    memory = torch.zeros(8, requires_grad=True)
    [merged] = tensors.merge_adjacent_tensors([memory[:4], memory[4:]])
    merged.fill_(1)
    assert memory.tolist() == [1] * 8


@pytest.mark.parametrize("tensor", [KV.to("meta"), torch.eye(2).to_sparse(), KV[:, :1]])
def test_pool_must_be_dense_and_contiguous(tensor):
    with pytest.raises(ValueError, match="must be a dense, contiguous tensor"):
        tensors.TensorPool(tensor)
