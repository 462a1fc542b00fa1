"""Loads and stores of KV on a device, on the CUDA test double or with PINFOLD_DEVICE=cuda."""

import threading
from concurrent.futures import Future, ThreadPoolExecutor
from importlib.util import find_spec
from itertools import accumulate, pairwise
from random import Random
from unittest.mock import Mock

import pytest

if not all(map(find_spec, ("torch", "transformers", "peft"))):
    pytest.skip("needs torch, transformers and peft: make transformers", allow_module_level=True)

import torch

from pinfold import CallFailed, Key, Layout, LocalCache
from pinfold.backends import tensors
from pinfold.backends.device import TRIAL_VARIABLE, availability
from pinfold.backends.tiers import hbm
from pinfold.core.client.calls import Failed
from pinfold.core.errors import Refusal
from pinfold.core.runs import RECOMMENDED_RUN
from pinfold.engines.outage import KnownChunks
from pinfold.engines.transformers import packing, transfers
from pinfold.system import gil
from tests.client.test_cuda import injects_faults
from tests.client.test_transformers_adapter import (  # noqa: F401  fixtures
    PROMPT,
    cache_fixture,
    count_hit_tokens,
    make_prefix_cache,
    make_tiny_model,
    short_pieces,
    single_torch_thread,
)
from tests.support.cuda_double import IS_REAL, make_gpu
from tests.support.device_path import DEVICE, device_path_fixture  # noqa: F401  a fixture
from tests.support.torch_operations import log_all_threads
from tests.support.waiting import WAIT_S, wait_until

MIB = 2**20
SIZES = {"DRAM": {"dram": "128MiB"}, "HBM": {"dram": "16MiB", "hbm": "128MiB"}}


@pytest.fixture(name="gpu")
def gpu_fixture(monkeypatch):
    """A device on which the device path is off."""
    monkeypatch.setattr(availability, "_copiers", {DEVICE: None})
    gpu = make_gpu(monkeypatch)
    yield gpu
    assert gpu.broken_rules == []


def limit_buffers(patch, pack_bytes, window_bytes):
    for module in packing, transfers:
        patch.setattr(module, "PACK_BYTES", pack_bytes)
    counts = {window_bytes: 8, 8 * window_bytes: 1}
    patch.setattr(tensors, "WINDOW_BYTES", window_bytes)
    patch.setattr(tensors, "WINDOW_COUNTS", counts)
    patch.setattr(tensors, "WINDOWS", tensors.WindowPool(counts))


class Prompt:
    """Random KV in chunks of these lengths. `formats` has a shape and a dtype for each layer."""

    def __init__(self, cache, formats, lengths, name="a"):
        self.cache = cache
        self.bounds = list(accumulate(lengths, initial=0))
        self.chain = [
            Key("t", "m", "1", Layout(), f"{name}{chunk}", len(formats))
            for chunk in range(len(lengths))
        ]
        self.layers = [
            [(torch.rand(1, heads, self.bounds[-1], width) + 1).to(dtype) for width in widths]
            for heads, widths, dtype in formats
        ]
        self.failures = []
        self.transfers = transfers.CallTransfers(cache, KnownChunks(cache), self.failures.append)

    def make_empty_layers(self):
        return [
            [torch.zeros(each.shape, dtype=each.dtype, device="cuda") for each in pair]
            for pair in self.layers
        ]

    def upload(self):
        layers = self.make_empty_layers()
        for pair, originals in zip(layers, self.layers, strict=True):
            for each, original in zip(pair, originals, strict=True):
                each.copy_(original, non_blocking=True)
        return layers

    def store(self, layers):
        self.transfers.store_kv(self.chain, 0, layers, self.bounds)

    def load(self, layers):
        self.transfers.find_prefix(self.chain, needs_state=False)
        return self.transfers.load_kv(self.chain, layers, self.bounds)

    def check_layers(self, layers, chunks):
        end = self.bounds[chunks]
        for pair, originals in zip(layers, self.layers, strict=True):
            for each, original in zip(pair, originals, strict=True):
                assert torch.equal(each.cpu()[:, :, :end], original[:, :, :end])

    def check_stored_bytes(self):
        """A block is a layer's K and then its V, as in every earlier release."""
        for key, (start, end) in zip(self.chain, pairwise(self.bounds), strict=True):
            expected = [
                b"".join(each[:, :, start:end].view(torch.uint8).numpy().tobytes() for each in pair)
                for pair in self.layers
            ]
            assert list(map(bytes, self.cache.get_cache(key).data)) == expected

    def check_round_trip(self):
        self.store(self.upload())
        self.check_stored_bytes()
        layers = self.make_empty_layers()
        assert self.load(layers) == len(self.chain)
        self.check_layers(layers, len(self.chain))
        assert self.failures == []


def make_small_prompt(cache, name="a"):
    """Twelve chunks of 8 KiB."""
    return Prompt(cache, [(2, (64, 64), torch.bfloat16)] * 2, [8] * 12, name)


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize("tier", SIZES)
def test_irregular_layers_keep_their_bytes_up_to_a_missing_chunk(gpu, monkeypatch, tier, seed):
    random = Random(seed)
    limit_buffers(monkeypatch, random.choice([1, 40_000, MIB]), random.choice([512, 16_384]))
    widths = random.choice([[1, 3, 8], [64, 128]])
    dtypes = torch.bfloat16, torch.float32
    formats = [
        (random.randint(1, 3), random.choices(widths, k=2), random.choice(dtypes)) for _ in range(3)
    ]
    lengths = random.choices([8, 8, 8, 8, 3], k=14)
    with LocalCache(**SIZES[tier]) as cache, torch.cuda.stream(torch.cuda.Stream()):
        monkeypatch.setattr(transfers, "RECOMMENDED_RUN", 1)  # an eviction takes a whole run
        prompt = Prompt(cache, formats, lengths)
        fetchers = record_fetches(monkeypatch)
        prompt.check_round_trip()
        assert cache.get_cache(prompt.chain[0]).tier.name == tier
        assert not (tier == "HBM" and fetchers)
        missing = random.randrange(len(lengths))
        cache.evict_cache(prompt.chain[missing])
        cache.await_gone(prompt.chain[missing])
        layers = prompt.make_empty_layers()
        assert prompt.load(layers) == missing
        prompt.check_layers(layers, missing)


@pytest.mark.parametrize(("tier", "has_path"), [("DRAM", False), ("DRAM", True), ("HBM", False)])
def test_gib_of_an_8b_model_takes_at_most_3_000_operations(gpu, monkeypatch, tier, has_path):
    """Without a GPU, the heads and all buffers have a sixteenth of their size."""
    if has_path:
        if not IS_REAL:
            pytest.skip("needs a GPU: Triton's interpreter would take minutes")
        monkeypatch.setenv(TRIAL_VARIABLE, "1")
        availability._copiers.clear()
        assert availability.get_device_copier(DEVICE)
    scale = 1 if IS_REAL else 16
    limit_buffers(monkeypatch, packing.PACK_BYTES // scale, tensors.WINDOW_BYTES // scale)
    monkeypatch.setattr(hbm, "STAGING_BYTES", hbm.STAGING_BYTES // scale)
    for name in "BATCH_BYTES_MAX", "STORE_BYTES_MIN":
        monkeypatch.setattr(transfers, name, getattr(transfers, name) // scale)
    sizes = dict.fromkeys(SIZES[tier], f"{2048 // scale}MiB")
    with log_all_threads(monkeypatch) as names, LocalCache(**sizes) as cache:
        prompt = Prompt(cache, [(8, (128 // scale,) * 2, torch.bfloat16)] * 32, [64] * 128)
        sources = prompt.upload()
        targets = prompt.make_empty_layers()
        counts = []
        for move, layers in (prompt.store, sources), (prompt.load, targets):
            torch.cuda.synchronize()
            names.clear()
            move(layers)
            torch.cuda.synchronize()
            counts.append(len(names) - names.count("is_pinned"))  # `RealGpu` asks that
        print(f"torch operations per GiB in {tier}: {counts[0]} stored, {counts[1]} loaded")
        prompt.check_layers(targets, len(prompt.chain))
    assert max(counts) <= 3_000


def record_fetches(patch, before_fetch=lambda keys: None):
    """Return a list that gets the thread of each batch that is fetched into host memory."""
    threads = []
    load = KnownChunks.load

    def record(known, targets, timeout_ms):
        if isinstance(targets[0][1], memoryview):
            threads.append(threading.current_thread())
            before_fetch([key for key, _ in targets])
        return load(known, targets, timeout_ms)

    patch.setattr(KnownChunks, "load", record)
    return threads


def test_batches_are_fetched_together_and_uploaded_by_the_caller(gpu, cache, monkeypatch):
    limit_buffers(monkeypatch, pack_bytes=32_768, window_bytes=16_384)
    monkeypatch.setattr("os.cpu_count", lambda: 2)
    together = threading.Barrier(3, timeout=WAIT_S)
    fetchers = record_fetches(monkeypatch, lambda _: together.wait())
    uploaders = set()
    unpack_tensor = tensors.unpack_tensor

    def record_upload(*arguments):
        uploaders.add(threading.current_thread())
        unpack_tensor(*arguments)

    monkeypatch.setattr(tensors, "unpack_tensor", record_upload)
    prompt = make_small_prompt(cache)
    prompt.check_round_trip()
    assert len(fetchers) == 6
    assert uploaders == {threading.current_thread()}
    gpu.bus_bytes = gpu.pageable_bytes = 0
    prompt.load(prompt.make_empty_layers())
    assert (gpu.bus_bytes, gpu.pageable_bytes) == (12 * 8_192, 0)


def test_device_path_gets_whole_packs(path, monkeypatch):
    limit_buffers(monkeypatch, pack_bytes=32_768, window_bytes=8_192)
    for name in "BATCH_BYTES_MAX", "STORE_BYTES_MIN":
        monkeypatch.setattr(transfers, name, 8_192)
    fetchers = record_fetches(monkeypatch)
    lengths = []
    run_requests = LocalCache._run_requests

    def record_length(cache, requests, timeout_ms):
        lengths.append(len(requests))
        return run_requests(cache, requests, timeout_ms)

    monkeypatch.setattr(LocalCache, "_run_requests", record_length)
    with LocalCache("16MiB") as cache:
        make_small_prompt(cache).check_round_trip()
        assert path.registered
    wait_until(lambda: not path.registered, "the registrations have ended with the cache")
    assert (fetchers, lengths) == ([], [4] * 6)


def test_load_needs_no_thread(gpu, cache, monkeypatch):
    limit_buffers(monkeypatch, pack_bytes=32_768, window_bytes=16_384)
    fetchers = record_fetches(monkeypatch)
    start = threading.Thread.start

    def refuse_fetchers(thread):
        if thread.name == "pinfold-fetch":
            raise RuntimeError("can't start new thread")
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", refuse_fetchers)
    make_small_prompt(cache).check_round_trip()
    assert fetchers == [threading.current_thread()] * 6


def test_transfers_need_no_window(gpu, cache, monkeypatch):
    monkeypatch.setattr(tensors, "WINDOWS", tensors.WindowPool({tensors.WINDOW_BYTES: 0}))
    fetchers = record_fetches(monkeypatch)
    make_small_prompt(cache).check_round_trip()
    assert fetchers == []


@injects_faults
@pytest.mark.parametrize("tier", SIZES)
def test_transfers_need_no_free_device_memory(gpu, tier):
    with LocalCache(**SIZES[tier]) as cache:
        prompt = make_small_prompt(cache)
        sources = prompt.upload()
        targets = prompt.make_empty_layers()
        gpu.is_full = True
        prompt.store(sources)
        assert prompt.load(targets) == len(prompt.chain)
        prompt.check_layers(targets, len(prompt.chain))


def test_closed_cache_fails_a_load_once(gpu, monkeypatch):
    limit_buffers(monkeypatch, pack_bytes=32_768, window_bytes=16_384)
    with LocalCache("16MiB") as cache:
        prompt = make_small_prompt(cache)
    assert prompt.transfers.load_kv(prompt.chain, prompt.make_empty_layers(), prompt.bounds) == 0
    assert len(prompt.failures) == 1


@pytest.mark.parametrize("is_interrupted", [True, False], ids=["interrupt", "miss"])
def test_window_is_not_lent_while_a_fetch_may_write_to_it(gpu, cache, monkeypatch, is_interrupted):
    limit_buffers(monkeypatch, pack_bytes=MIB, window_bytes=6 * 8_192)
    prompt = make_small_prompt(cache)
    prompt.store(prompt.upload())
    late_buffers = []
    is_fetching = threading.Event()
    may_end = threading.Event()

    def load(_, targets, timeout_ms):
        if targets[0][0] != prompt.chain[0]:
            late_buffers.append(targets[0][1])
            is_fetching.set()
            may_end.wait(WAIT_S)
            late_buffers.clear()
        is_fetching.wait(WAIT_S)
        if is_interrupted:
            raise KeyboardInterrupt
        return []

    record_fetches(monkeypatch)
    monkeypatch.setattr(KnownChunks, "load", load)
    if is_interrupted:
        with pytest.raises(KeyboardInterrupt):
            prompt.load(prompt.make_empty_layers())
        late = torch.frombuffer(late_buffers[0], dtype=torch.uint8).data_ptr()
        streams = [tensors.Streams(prompt.make_empty_layers()[0]) for _ in range(8)]
        assert late not in {each.allocate_staging(1).data_ptr() for each in streams}
        may_end.set()
    else:
        exception = Future.exception
        monkeypatch.setattr(Future, "exception", lambda self: may_end.set() or exception(self))
        assert prompt.load(prompt.make_empty_layers()) == 0
        assert late_buffers == []


def test_large_block_takes_the_large_window(gpu, monkeypatch):
    limit_buffers(monkeypatch, pack_bytes=MIB, window_bytes=4_096)
    block = torch.zeros(8 * 4_096, dtype=torch.uint8, device="cuda")
    assert tensors.download_blocks([[block]]) == [bytes(len(block))]
    assert (gpu.bus_bytes, gpu.pageable_bytes) == (len(block), 0)


def test_page_locked_memory_is_bounded_for_any_threads_and_sizes(gpu, monkeypatch):
    limit_buffers(monkeypatch, pack_bytes=MIB, window_bytes=16_384)
    pinned = []
    empty = torch.empty

    def record_pinning(*shape, pin_memory=False, **options):
        memory = empty(*shape, pin_memory=pin_memory, **options)
        pinned.extend([memory.nbytes] * pin_memory)
        return memory

    monkeypatch.setattr(torch, "empty", record_pinning)
    threads = 12
    together = threading.Barrier(threads, timeout=WAIT_S)
    scatter_blocks = tensors.scatter_blocks

    def scatter_together(*arguments):
        together.wait()  # each thread now has its staging memory
        scatter_blocks(*arguments)

    def move(number):
        with torch.cuda.stream(torch.cuda.Stream()):
            for size in 1_000 + number, 9_000 + 997 * number, 40_000 * (number + 1):
                data = torch.randint(256, (size,), dtype=torch.uint8)
                key = Key("t", "m", "1", Layout(), f"{number} {size}", 1)
                on_device = torch.empty(size, dtype=torch.uint8, device="cuda")
                cache.put_cache(key, [on_device.copy_(data)])
                cache.get_into(key, on_device.zero_())
                assert torch.equal(on_device.cpu(), data)

    monkeypatch.setattr(tensors, "scatter_blocks", scatter_together)
    with LocalCache("16MiB") as cache, ThreadPoolExecutor(threads) as pool:
        list(pool.map(move, range(threads)))
    assert sorted(pinned) == [16_384] * 8 + [8 * 16_384]


@pytest.mark.parametrize("window", [None, 24], ids=["full attention", "window"])
@pytest.mark.parametrize("tier", SIZES)
def test_packed_model_equals_the_uncached_one(monkeypatch, tier, window):
    monkeypatch.setattr(packing, "PACKING_DEVICES", {"cuda" if IS_REAL else "cpu"})
    limit_buffers(monkeypatch, pack_bytes=16_384, window_bytes=8_192)
    kinds = ["sliding_attention" if window else "full_attention", "full_attention"]
    model = make_tiny_model(
        "qwen3", head_dim=8, use_sliding_window=True, sliding_window=window, layer_types=kinds
    )
    with LocalCache(**SIZES[tier], device=str(model.device)) as cache:
        cached = make_prefix_cache(model, cache, chunk_tokens=16)
        prompts = PROMPT[:, :70], PROMPT, PROMPT
        assert [count_hit_tokens(cached, prompt) for prompt in prompts] == [0, 64, 144]


def test_pack_ends_with_a_run(monkeypatch):
    token_bytes = 2 * 8
    monkeypatch.setattr(packing, "PACK_BYTES", (RECOMMENDED_RUN + 5) * token_bytes)
    chunks = RECOMMENDED_RUN + 8
    layer = torch.zeros(1, 1, chunks, 2), torch.zeros(1, 1, chunks, 2)
    packer = packing.Packer([layer], list(range(chunks + 1)), torch.device("cpu"))
    assert list(map(len, packer.packs)) == [RECOMMENDED_RUN, 8]


@pytest.mark.parametrize(("bytes_max", "length"), [(1, 1), (30, 3), (10**6, RECOMMENDED_RUN)])
def test_batch_is_limited_by_its_bytes_and_by_a_run(bytes_max, length):
    chunks = [[torch.zeros(10, dtype=torch.uint8)]] * 100
    assert transfers._split_into_batches(chunks, bytes_max)[0] == slice(0, length)


def test_pack_is_copied_in_the_widest_words(monkeypatch):
    layer = [torch.zeros(1, 1, 4, 8, dtype=torch.bfloat16)] * 2
    packer = packing.Packer([layer], [0, 4], torch.device("cpu"))
    sizes = []
    monkeypatch.setattr(torch.Tensor, "copy_", lambda target, _: sizes.append(target.itemsize))
    packer.pack(range(1))
    assert sizes == [8, 8]


def test_layers_without_a_whole_chunk_store_nothing(gpu, cache):
    prompt = make_small_prompt(cache)
    prompt.transfers.store_kv(prompt.chain, 0, prompt.upload(), [0])
    assert (prompt.load(prompt.make_empty_layers()), prompt.failures) == (0, [])


def test_hbm_tier_gets_whole_packs(gpu, monkeypatch):
    limit_buffers(monkeypatch, pack_bytes=32_768, window_bytes=8_192)
    for name in "BATCH_BYTES_MAX", "STORE_BYTES_MIN":
        monkeypatch.setattr(transfers, name, 8_192)
    lengths = []
    run_requests = LocalCache._run_requests

    def record_length(cache, requests, timeout_ms):
        lengths.append(len(requests))
        return run_requests(cache, requests, timeout_ms)

    monkeypatch.setattr(LocalCache, "_run_requests", record_length)
    with LocalCache("16MiB", hbm="16MiB") as cache:
        prompt = make_small_prompt(cache)
        prompt.check_round_trip()
    assert lengths == [4] * 6
    assert prompt.transfers.name_source(prompt.chain).endswith(" HBM")


def test_load_ends_at_a_gap_before_chunks_of_another_tier(gpu, monkeypatch):
    limit_buffers(monkeypatch, pack_bytes=32_768, window_bytes=8_192)
    with LocalCache("16MiB", hbm="16MiB") as cache:
        prompt = make_small_prompt(cache)
        prompt.transfers.store_kv(prompt.chain, 0, prompt.layers, prompt.bounds[:3])
        prompt.transfers.store_kv(prompt.chain, 4, prompt.upload(), prompt.bounds[:5])
        routes = prompt.transfers.find_each(prompt.chain[:8])
        tiers = [route and route.tier.name for route in routes]
        assert tiers == ["DRAM"] * 2 + [None] * 2 + ["HBM"] * 4
        assert (
            prompt.transfers.load_kv(prompt.chain, prompt.make_empty_layers(), prompt.bounds) == 2
        )


def test_hbm_tier_of_another_device_is_read_through_windows(gpu, monkeypatch):
    fetchers = record_fetches(monkeypatch)
    with LocalCache("16MiB", hbm="16MiB", device="cpu") as cache:
        prompt = make_small_prompt(cache)
        prompt.store(prompt.layers)
        assert prompt.load(prompt.make_empty_layers()) == len(prompt.chain)
        assert prompt.transfers.name_source(prompt.chain).endswith(" HBM")
    assert fetchers


def test_kernels_are_not_compiled_without_a_node_on_this_host(gpu, cache, monkeypatch):
    monkeypatch.setattr(transfers, "list_local_nodes", lambda _: [])
    monkeypatch.setattr(transfers, "get_device_copier", None)
    make_small_prompt(cache).check_round_trip()


@pytest.mark.parametrize(("cores", "windows"), [(None, 2), (64, 6)])
def test_load_takes_one_window_more_than_cores_up_to_six(gpu, cache, monkeypatch, cores, windows):
    limit_buffers(monkeypatch, pack_bytes=32_768, window_bytes=8_192)
    prompt = make_small_prompt(cache)
    prompt.store(prompt.layers)
    keeps_gil = set()
    record_fetches(
        monkeypatch, lambda _: keeps_gil.add(gil.should_keep_gil(gil.PARALLEL_BYTES_MIN))
    )
    borrow = Mock(wraps=tensors.WINDOWS.borrow)
    monkeypatch.setattr(tensors.WINDOWS, "borrow", borrow)
    monkeypatch.setattr("os.cpu_count", lambda: cores)
    assert prompt.load(prompt.make_empty_layers()) == len(prompt.chain)
    assert (borrow.call_count, keeps_gil) == (windows, {False})


@pytest.mark.parametrize(
    ("reasons", "is_late", "is_outage"),
    [
        ([], True, False),
        (["Overloaded"], False, False),
        (["Overloaded"], True, True),
        (["Overloaded", "Unreachable"], False, True),
    ],
    ids=["late hit", "prompt refusal", "late refusal", "one unanswered"],
)
def test_only_a_late_or_unanswered_miss_ends_the_stores(
    cache, monkeypatch, reasons, is_late, is_outage
):
    prompt = make_small_prompt(cache)
    prompt.store(prompt.layers)
    clock = Mock(return_value=0)
    load = KnownChunks.load

    def load_and_fail(known, targets, timeout_ms):
        clock.return_value += is_late * timeout_ms
        failed = [CallFailed(Failed(Refusal(reason), definite=True)) for reason in reasons]
        return load(known, targets, timeout_ms)[: len(targets) - len(failed)] + failed

    monkeypatch.setattr(KnownChunks, "load", load_and_fail)
    monkeypatch.setattr(transfers, "monotonic_ms", clock)
    assert prompt.load(prompt.layers) == len(prompt.chain) - len(reasons)
    assert (len(prompt.failures), prompt.transfers.can_store) == (is_outage, not is_outage)
