"""Reads from shared memory into device tensors, which the device verifies."""

import asyncio
import threading
from contextlib import ExitStack
from pathlib import Path

import pytest

pytest.importorskip("torch", reason="needs torch: make torch")

import torch

import pinfold
from pinfold import CallFailed, Key, Layout, LocalCache
from pinfold.backends.device import TRIAL_VARIABLE, availability
from pinfold.backends.device.copier import DeviceCopier
from pinfold.backends.device.segments import describe_tensors
from pinfold.backends.tiers.slab import Slab
from pinfold.client import calls, shared_memory
from pinfold.client.device import DeviceTarget
from pinfold.client.device_reads import register_groups
from pinfold.client.internals import get_local_reader, get_runner
from pinfold.core.ids import group_id
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from tests.support.cuda_double import IS_REAL
from tests.support.device_path import (
    DEVICE,
    PIECE_BYTES,
    device_path_fixture,  # noqa: F401
    draw_bytes,
    list_fallbacks,
)
from tests.support.processes import SHORT_INTERVALS, SHORT_LEASE
from tests.support.waiting import wait_until

KV = draw_bytes(3, 2, 2, 15, 128).view(torch.int16)
"""Three blocks of K and V, none of which ends on a slot boundary."""


def make_key(name):
    return Key("t", "m", "1", Layout(KV.dtype, KV.shape[1:]), str(name), len(KV))


def make_target():
    return torch.zeros((3, 2, 2, 20, 64), dtype=KV.dtype, device=DEVICE)[:, :, :, :15]


@pytest.fixture(name="cache")
def cache_fixture(path):
    path.get_copier()
    with LocalCache("64MiB") as cache:
        for number in range(3):
            cache.put_cache(make_key(number), list(KV + number))
        yield cache
    wait_until(lambda: not path.registered, "the registrations have ended with the cache")


@pytest.fixture(name="host_reads")
def host_reads_fixture(monkeypatch):
    """The reads that copy shared memory on the host."""
    reads = []
    copy_blocks = shared_memory._copy_blocks

    def record(*arguments):
        reads.append(threading.current_thread())
        return copy_blocks(*arguments)

    monkeypatch.setattr(shared_memory, "_copy_blocks", record)
    return reads


@pytest.fixture(name="cluster")
def cluster_fixture():
    values = SHORT_INTERVALS | {
        "node.dram": "16MiB",
        "node.ssd": "0",
        "directory.node_lease": SHORT_LEASE,
    }
    with LocalCluster(ClusterOptions(("n1",), stores=(), values=values)) as cluster:
        yield cluster


@pytest.mark.parametrize(
    "arrange",
    [lambda kv: kv, list, lambda kv: [(layer[0], layer[1]) for layer in kv]],
    ids=["one tensor", "a tensor per block", "pairs"],
)
def test_read_passes_through_no_host_copy(path, cache, host_reads, caplog, arrange):
    targets = [make_target() for _ in range(3)]
    results = cache.get_into_many([(make_key(n), arrange(targets[n])) for n in range(3)])
    assert all(torch.equal(targets[n].cpu(), KV + n) for n in range(3))
    assert (host_reads, list_fallbacks(caplog)) == ([], [])
    plain = cache.get_cache(make_key(1))
    assert (results[1].route, results[1].blocks) == (plain.route, plain.blocks)
    assert (results[1].checksums, results[1].data) == (plain.checksums, ())


def test_read_of_some_blocks_has_only_their_checksums(cache):
    first, _, last = cache.get_cache(make_key(0)).checksums
    assert cache.get_cache(make_key(0), blocks=[0, 2]).checksums == (first, last)


def test_read_leaves_the_rest_of_a_larger_tensor(path, cache, host_reads):
    target = torch.zeros(KV.numel() + 100, dtype=KV.dtype, device=DEVICE)
    cache.get_into(make_key(0), target)
    assert torch.equal(target.cpu(), torch.cat([KV.flatten(), KV.new_zeros(100)]))
    assert host_reads == []


def test_too_small_tensor_is_refused_and_unchanged(path, cache):
    memory = torch.zeros(KV.numel(), dtype=KV.dtype, device=DEVICE)
    with pytest.raises(ValueError, match="the group has"):
        cache.get_into(make_key(0), memory[:-1])
    assert not memory.cpu().any()


def test_read_follows_the_callers_queued_work(path, cache):
    target = make_target()
    path.gpu.delay()
    target.fill_(7)
    cache.get_into(make_key(0), target)
    assert torch.equal(target.cpu(), KV)


def test_small_read_needs_no_kernel(path, cache, monkeypatch):
    monkeypatch.setattr(shared_memory, "DEVICE_PATH_BYTES_MIN", 2 * KV.nbytes)
    cache.get_into(make_key(0), make_target())
    assert path.copies == []
    cache.get_into_many([(make_key(n), make_target()) for n in range(2)])
    assert path.copies != []


def test_only_the_pieces_with_read_blocks_are_registered(path, cache):
    cache.get_into(make_key(0), make_target())
    assert 0 < sum(path.registered.values()) <= KV.nbytes + 2 * PIECE_BYTES


def test_chunk_that_is_evicted_during_its_copy_is_a_miss(path, cache, monkeypatch):
    upload = DeviceCopier.upload

    def upload_and_evict(copier, blocks):
        verified = upload(copier, blocks)
        cache.evict_cache(make_key(1))
        cache.await_gone(make_key(1))
        return verified

    monkeypatch.setattr(DeviceCopier, "upload", upload_and_evict)
    results = cache.get_into_many([(make_key(n), make_target()) for n in range(3)])
    assert [isinstance(each, CallFailed) for each in results] == [False, True, False]


def flip_a_bit_in_the_node(cluster, cache, key):
    [memory] = get_runner(cache).shared_memory.values()
    slab = Slab(memory)
    [(start, _)] = slab.find_entry(group_id(key)).blocks[1]
    offset = len(memory) - len(slab.data) + start
    descriptors = Path(f"/proc/{cluster.nodes['n1'].pid}/fd").iterdir()
    memfd = next(each for each in descriptors if each.readlink().name == "memfd:pinfold (deleted)")
    with memfd.open("r+b", buffering=0) as file:
        file.seek(offset)
        file.write(bytes([memory[offset] ^ 1]))


@pytest.mark.server_warns("storage I/O failed")
@pytest.mark.processes
def test_flipped_bit_in_the_node_is_a_miss(path, cluster):
    with pinfold.connect(cluster.endpoint) as cache:
        for number in range(2):
            cache.put_cache(make_key(number), list(KV))
        flip_a_bit_in_the_node(cluster, cache, make_key(0))
        targets = [make_target(), make_target()]
        damaged, _ = cache.get_into_many([(make_key(n), targets[n]) for n in range(2)])
    assert isinstance(damaged, CallFailed)
    assert not targets[0][1].cpu().any()
    assert torch.equal(targets[1].cpu(), KV)


def count_mapped_slabs():
    lines = Path("/proc/self/maps").read_text().splitlines()
    return len({line.split()[4] for line in lines if "memfd:pinfold " in line})


@pytest.mark.processes
def test_killed_node_is_freed_without_a_call_and_hits_resume(path, cluster, host_reads):
    others = count_mapped_slabs()
    with pinfold.connect(cluster.endpoint) as cache:
        for number in range(2):
            cache.put_cache(make_key(number), list(KV + number))
            target = make_target()
            cache.get_into(make_key(number), target)
            assert torch.equal(target.cpu(), KV + number)
            assert path.registered
            cluster.kill("n1")
            wait_until(lambda: count_mapped_slabs() <= others, "the old memory is unmapped")
            assert not path.registered
            cluster.restart("n1")
    assert host_reads == []


@pytest.mark.processes
def test_asyncio_and_submitted_reads_use_the_device(path, cluster, host_reads):
    targets = [make_target(), make_target()]

    async def read():
        async with await pinfold.connect_async(cluster.endpoint) as cache:
            await cache.put_cache(make_key(0), list(KV))
            await cache.get_into(make_key(0), targets[0])

    asyncio.run(read())
    with pinfold.connect(cluster.endpoint) as cache:
        cache.put_cache(make_key(1), list(KV))
        cache.submit_get_into(make_key(1), targets[1]).result()
    assert all(torch.equal(each.cpu(), KV) for each in targets)
    assert host_reads == []
    assert path.copies


def test_device_read_is_reported_to_the_node(path, cache, monkeypatch):
    reported = []
    monkeypatch.setattr(get_runner(cache), "record_local_read", lambda *read: reported.append(read))
    got = cache.get_into(make_key(0), make_target())
    assert reported == [(got.route.address, got.route.copy, 0, 1)]


def refuse_registration(path, cache):
    path.can_register = False
    return make_target()


def fill_the_device(path, cache):
    path.free_bytes = 0
    return make_target()


def store_with_crc32(path, cache):
    cache.evict_cache(make_key(0))
    cache.await_gone(make_key(0))
    cache.put_cache(make_key(0), list(KV), checksum="crc32")
    return make_target()


def transpose_the_target(path, cache):
    return torch.zeros((3, 2, 2, 64, 15), dtype=KV.dtype, device=DEVICE).transpose(3, 4)


@pytest.mark.parametrize(
    ("prepare", "reason"),
    [
        (refuse_registration, "cannot be page-locked: fail_to_register has failed with CUDA error"),
        (fill_the_device, "too little free memory"),
        (store_with_crc32, "the checksum crc32"),
        (transpose_the_target, "short contiguous runs"),
    ],
)
def test_host_serves_and_one_line_says_why(path, cache, host_reads, caplog, prepare, reason):
    target = prepare(path, cache)
    for _ in range(2):
        cache.get_into(make_key(0), target.zero_())
        assert torch.equal(target.cpu(), KV)
    [line] = list_fallbacks(caplog)
    assert reason in line
    assert len(host_reads) == 2


def test_group_with_a_tiny_block_is_read_by_the_host(path, cache, caplog):
    key = Key("t", "m", "1", Layout(), "tiny", 2)
    data = draw_bytes(1_240)
    cache.put_cache(key, list(data.split(1_000)))
    target = torch.zeros(1_240, dtype=torch.uint8, device=DEVICE)
    cache.get_into(key, target)
    assert torch.equal(target.cpu(), data)
    assert len(list_fallbacks(caplog)) == 1


@pytest.mark.skipif(not IS_REAL, reason="needs a real graph capture")
@pytest.mark.parametrize("mode", ["global", "thread_local"])
def test_end_of_a_registration_leaves_a_capture_intact(path, mode):
    with ExitStack() as stack:
        cache = stack.enter_context(LocalCache("64MiB"))
        cache.put_cache(make_key(0), list(KV))
        cache.get_into(make_key(0), make_target())
        assert path.registered
        counter = torch.zeros(1, device=DEVICE)
        graph = torch.cuda.CUDAGraph()
        with torch.cuda.graph(graph, capture_error_mode=mode):
            counter += 1
            stack.close()
            wait_until(lambda: not path.registered, "the registration has ended")
            counter += 1
    graph.replay()
    assert counter.item() == 2


@pytest.mark.skipif(not IS_REAL, reason="needs a real graph capture")
@pytest.mark.parametrize("mode", ["global", "thread_local"])
def test_registration_leaves_another_threads_capture_intact(path, cache, mode):
    entries = cache._local_reader.find_entries([group_id(make_key(0))])
    thread = threading.Thread(target=register_groups, args=[path.get_copier(), entries])
    counter = torch.zeros(1, device=DEVICE)
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph, capture_error_mode=mode):
        counter += 1
        thread.start()
        wait_until(lambda: not thread.is_alive(), "the registration has returned")
        counter += 1
    graph.replay()
    assert counter.item() == 2
    assert path.registered


def test_device_path_is_off_outside_of_trials(path, cache, host_reads, caplog, monkeypatch):
    monkeypatch.delenv(TRIAL_VARIABLE)
    cache.put_cache(make_key(3), list(path.make_tensor(KV)))
    target = transpose_the_target(path, cache)
    cache.get_into(make_key(3), target)
    assert torch.equal(target.cpu(), KV)
    assert (path.copies, len(host_reads), list_fallbacks(caplog)) == ([], 1, [])
    assert availability.get_device_copier(DEVICE) is None


def test_read_into_host_memory_logs_no_fallback(path, cache, caplog):
    target = torch.zeros_like(KV)
    cache.get_into(make_key(0), target)
    assert torch.equal(target, KV)
    assert (path.copies, list_fallbacks(caplog)) == ([], [])


def test_target_with_a_host_buffer_is_read_by_the_host(path, cache, caplog):
    on_device = make_target()[:2]
    on_host = bytearray(KV[2].nbytes)
    cache.get_into(make_key(0), [*on_device, on_host])
    assert torch.equal(on_device.cpu(), KV[:2])
    assert on_host == KV[2].numpy().tobytes()
    assert list_fallbacks(caplog) == [availability.UNSUPPORTED_LAYOUT]


def test_small_batch_fills_a_target_that_has_only_addresses(path, cache, monkeypatch):
    monkeypatch.setattr(shared_memory, "DEVICE_PATH_BYTES_MIN", 2**30)
    targets = [path.make_tensor(torch.zeros_like(KV)) for _ in range(2)]
    requests = [calls.make_get_into_request(make_key(n), targets[n], "") for n in range(2)]
    requests[0].target = DeviceTarget(DEVICE, describe_tensors(targets[:1]))
    assert None not in get_local_reader(cache).read_many(requests)
    assert all(torch.equal(targets[n].cpu(), KV + n) for n in range(2))


def test_read_of_registered_groups_registers_nothing(path, cache):
    entries = get_local_reader(cache).find_entries([group_id(make_key(n)) for n in ("miss", 1)])
    register_groups(path.get_copier(), entries)
    path.can_register = False
    cache.get_into(make_key(1), make_target())
    assert path.copies
