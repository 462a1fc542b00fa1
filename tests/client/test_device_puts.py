"""Puts of device tensors, which the device gathers and hashes."""

import asyncio
import zlib
from contextlib import ExitStack

import pytest

pytest.importorskip("torch", reason="needs torch: make torch")

import torch

import pinfold
from pinfold import Key, Layout, LocalCache, Tier
from pinfold.backends import tensors
from pinfold.backends.device import TRIAL_VARIABLE, staging
from pinfold.backends.device.availability import UNSUPPORTED_LAYOUT
from pinfold.client import chains, device_puts
from pinfold.client.batches import RequestBatch
from pinfold.client.device import HashedBlocks
from pinfold.client.put_rounds import should_stage
from pinfold.core.ids import group_id
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from tests.support.device_path import (
    device_path_fixture,  # noqa: F401
    draw_bytes,
    list_fallbacks,
)

BLOCK_BYTES = 6_553
"""Not a multiple of a word."""
GROUPS = 7
DATA = draw_bytes(GROUPS, 2, BLOCK_BYTES)
KEYS = [Key("t", "m", "1", Layout(), str(number), 2) for number in range(GROUPS)]


@pytest.fixture(autouse=True)
def make_five_groups_fit(path, monkeypatch):
    monkeypatch.setattr(staging, "PIECE_BYTES", 2**15)
    monkeypatch.setattr(staging, "STAGING_BYTES", 2**16)
    path.get_copier()


@pytest.fixture(name="cache")
def cache_fixture():
    with LocalCache("16MiB") as cache:
        yield cache


@pytest.fixture(name="host_downloads")
def host_downloads_fixture(monkeypatch):
    downloads = []
    download_blocks = tensors.download_blocks

    def record(blocks, *options):
        downloads.append(len(blocks))
        return download_blocks(blocks, *options)

    monkeypatch.setattr(tensors, "download_blocks", record)
    return downloads


def make_chunks(path):
    return [list(group) for group in path.make_tensor(DATA)]


def list_intact(cache):
    """Read on the host, which verifies the device's checksums with `xxhash`."""
    results = zip(cache.get_many(KEYS), DATA, strict=True)
    return [
        number
        for number, (got, group) in enumerate(results)
        if not isinstance(got, pinfold.CallFailed) and b"".join(got.data) == group.numpy().tobytes()
    ]


@pytest.mark.parametrize(("run", "runs"), [(1, [1] * 7), (3, [1, 3, 3]), (32, [2, 5])])
def test_chain_is_stored_in_rounds_of_whole_runs(path, cache, host_downloads, run, runs):
    chunks = make_chunks(path)
    assert [done.created for done in cache.store_chain(KEYS, chunks, run=run)] == [True] * GROUPS
    assert list_intact(cache) == list(range(GROUPS))
    copies = [route.copy for route in cache.locate_chain(KEYS)]
    assert sorted(map(copies.count, set(copies))) == runs
    assert host_downloads == []
    assert sum(path.staging.values()) == 2**16


def test_rounds_keep_parents_and_neighbors(path):
    parents = [None] * 6 + [KEYS[0]]
    options = {"keep_pin": False, "device": None, "tier": Tier.DRAM, "run": 1}
    rounds = chains.iter_put_rounds(zip(KEYS, make_chunks(path), strict=True), parents, **options)
    _, last = [[(each.op.spec.parent, each.op.beside) for each in puts] for puts in rounds]
    assert last == [(None, group_id(KEYS[4])), (group_id(KEYS[0]), None)]


def test_put_follows_the_callers_queued_work(path, cache, host_downloads):
    ready = path.make_tensor(DATA[0])
    source = path.make_tensor(DATA[1])
    path.gpu.delay()
    source.copy_(ready)
    cache.put_cache(KEYS[0], [(source[0, :4_000], source[0, 4_000:]), source[1]])
    assert (list_intact(cache), host_downloads) == ([0], [])


@pytest.mark.processes
def test_asyncio_puts_use_the_device(path, host_downloads):
    chunks = make_chunks(path)

    async def store(endpoint):
        async with pinfold.connect_async(endpoint) as cache:
            await cache.put_cache(KEYS[0], chunks[0])
            return await cache.store_chain(KEYS, chunks[1:], start=1, run=2)

    options = ClusterOptions(("n1",), stores=(), values={"node.dram": "16MiB", "node.ssd": "0"})
    with LocalCluster(options) as cluster, pinfold.connect(cluster.endpoint) as cache:
        assert len(asyncio.run(store(cluster.endpoint))) == GROUPS - 1
        assert (list_intact(cache), host_downloads) == (list(range(GROUPS)), [])


def test_choice_of_the_path_leaves_an_iterator_of_puts_whole(path):
    puts = zip(KEYS, make_chunks(path), strict=True)
    assert not should_stage(None, puts, Tier.DRAM, keep_pin=False)
    assert len(list(puts)) == GROUPS


def test_puts_are_staged_only_in_trials(path, monkeypatch):
    puts = [(KEYS[0], make_chunks(path)[0])]
    assert should_stage(None, puts, Tier.DRAM, keep_pin=False)
    monkeypatch.delenv(TRIAL_VARIABLE)
    assert not should_stage(None, puts, Tier.DRAM, keep_pin=False)


def test_group_id_in_place_of_a_key_is_named(path, cache):
    with pytest.raises(TypeError, match="Key"):
        cache.put_cache(group_id(KEYS[0]), make_chunks(path)[0])


def test_invalid_last_group_stores_nothing(path, cache):
    chunks = make_chunks(path)
    typed = Key("t", "m", "1", Layout("int16"), "typed", 2)
    wrong = [path.make_tensor(torch.ones(512))] * 2
    for key, blocks in (KEYS[-1], chunks[-1][:1]), (typed, wrong):
        with pytest.raises(ValueError, match=r"were given|dtype"):
            cache.put_many([*zip(KEYS[:-1], chunks, strict=False), (key, blocks)])
    assert list_intact(cache) == []


@pytest.mark.parametrize("leased_bytes", [1, 2**16])
def test_put_beside_another_call_leaves_its_memory_alone(path, cache, host_downloads, leased_bytes):
    area = staging.get_staging_area(path.get_copier().driver)
    with area.lease(leased_bytes) as space:
        cache.store_chain(KEYS, make_chunks(path))
        assert not any(area.memory[space.start : space.stop])
    assert list_intact(cache) == list(range(GROUPS))
    assert bool(host_downloads) == (leased_bytes == 2**16)


def test_lease_is_the_first_stretch_that_suffices_or_else_the_longest(path):
    area = staging.StagingArea(path.get_copier().driver, 6 * 2**15)
    with ExitStack() as stack:
        with area.lease(1):
            stack.enter_context(area.lease(2**15 + 1))
        spaces = [stack.enter_context(area.lease(size)) for size in (2**20, 1, 1)]
    assert spaces == [range(3 * 2**15, 6 * 2**15), range(2**15), range(0)]
    with area.lease(2**20) as space:
        assert len(space) == 6 * 2**15


def test_host_takes_over_in_the_middle_of_a_call(path, cache, host_downloads, caplog, monkeypatch):
    download = device_puts._download

    def download_and_fill_the_device(*arguments):
        staged = download(*arguments)
        path.can_allocate = False
        return staged

    monkeypatch.setattr(device_puts, "_download", download_and_fill_the_device)
    cache.store_chain(KEYS, make_chunks(path))
    assert list_intact(cache) == list(range(GROUPS))
    assert sum(host_downloads) == 2 * 2
    assert list_fallbacks(caplog) == ["device memory is exhausted"]


def test_other_puts_stay_on_the_host(path, cache, monkeypatch):
    chunks = make_chunks(path)
    assert cache.put_cache(KEYS[0], chunks[0], checksum="crc32").created
    assert cache.get_cache(KEYS[0]).checksum == "crc32"
    [pinned] = cache.put_many([(KEYS[1], chunks[1])], keep_pin=True)
    cache.unpin_cache(pinned.hold)
    cache.put_cache(KEYS[2], [chunks[2][0], DATA[2, 1]])
    cache.put_cache(KEYS[3], [(chunks[3][0],), path.make_tensor(DATA[3].T.contiguous())[:, 1]])
    monkeypatch.setattr(device_puts, "DEVICE_PATH_BYTES_MIN", 2 * BLOCK_BYTES + 1)
    cache.put_cache(KEYS[4], chunks[4])
    assert list_intact(cache) == list(range(5))
    assert path.copies == []


def test_devices_checksums_are_not_taken_for_another_algorithm(cache):
    blocks = HashedBlocks([each.numpy().tobytes() for each in DATA[0]], checksums=[1, 2])
    cache.put_cache(KEYS[0], blocks, checksum="crc32")
    assert list_intact(cache) == [0]
    assert cache.get_cache(KEYS[0], blocks=[1]).checksums == (zlib.crc32(blocks[1]),)


def test_only_puts_that_start_on_a_device_and_use_xxh3_are_staged(path):
    def is_staged(blocks, **options):
        return should_stage(None, [(KEYS[0], blocks)], Tier.DRAM, keep_pin=False, **options)

    blocks = make_chunks(path)[0]
    assert is_staged(blocks)
    assert not is_staged(blocks, checksum="crc32")
    assert not is_staged(list(DATA[0]))
    assert not is_staged([b"first", b"second"])
    assert not is_staged([block[0] for block in blocks]), "scalars have no blocks"
    assert not is_staged([])
    assert not should_stage(None, [], Tier.DRAM, keep_pin=False)


def test_put_of_host_memory_logs_no_fallback(connection_type, caplog):
    with connection_type.open_local_cache("16MiB") as cache:
        cache.put_cache(KEYS[0], list(DATA[0].numpy()))
        assert list_intact(cache) == [0]
    assert list_fallbacks(caplog) == []


def keep_as_bytes(path, data):
    return data.numpy().tobytes()


def place_on_another_device(path, data):
    if torch.cuda.device_count() < 2:
        pytest.skip("needs two devices")
    return torch.empty(data.shape, dtype=data.dtype, device="cuda:1").copy_(data)


def place_on_the_device(path, data):
    return path.make_tensor(data)


@pytest.mark.parametrize(
    ("place", "size"),
    [(keep_as_bytes, 512), (place_on_another_device, 512), (place_on_the_device, 240)],
)
def test_one_unsuitable_block_leaves_the_call_to_the_host(path, cache, caplog, place, size):
    first, second, *_ = make_chunks(path)
    data = draw_bytes(size)
    cache.put_many([(KEYS[0], first), (KEYS[1], [second[0], place(path, data)])])
    assert list_intact(cache) == [0]
    assert bytes(cache.get_cache(KEYS[1]).data[1]) == data.numpy().tobytes()
    assert (path.copies, list_fallbacks(caplog)) == ([], [UNSUPPORTED_LAYOUT])


@pytest.mark.parametrize(
    ("options", "message"),
    [({"parents": [None] * (GROUPS - 1)}, "need as many parents"), ({"run": 0}, "run must be")],
)
def test_invalid_option_is_refused_before_the_first_round(path, cache, options, message):
    with pytest.raises(ValueError, match=message):
        cache.put_many(zip(KEYS, make_chunks(path), strict=True), **options)
    assert (path.copies, list_intact(cache)) == ([], [])


@pytest.mark.parametrize("timeout_ms", [0, 600_000])
def test_rounds_share_the_timeout_of_their_call(path, connection_type, monkeypatch, timeout_ms):
    timeouts_ms = []
    iter_rounds = RequestBatch.iter_rounds

    def record(batch, config, remaining_ms):
        timeouts_ms.append(remaining_ms)
        return iter_rounds(batch, config, remaining_ms)

    monkeypatch.setattr(RequestBatch, "iter_rounds", record)
    with connection_type.open_local_cache("16MiB") as cache:
        cache.store_chain(KEYS, make_chunks(path), timeout_ms=timeout_ms)
        first_ms, second_ms = timeouts_ms
        assert 1 < second_ms <= first_ms == (timeout_ms or cache.config.timeout_ms)
