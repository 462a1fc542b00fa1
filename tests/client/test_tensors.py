"""Tensors and arrays as sources and targets: every round trip is exact, or a clear error."""

import random
from concurrent.futures import wait
from threading import Event

import pytest

pytest.importorskip("torch", reason="needs torch: make torch")

import numpy as np
import torch

import pinfold
from pinfold import Key, Layout, LocalCache, Tier
from pinfold.client.buffers import ReadTarget
from pinfold.core.ids import group_id
from tests.support.awaiting import BLOCKING_ONLY
from tests.support.cuda_double import make_gpu

DTYPES = [
    torch.float32,
    torch.float16,
    torch.bfloat16,
    torch.float8_e4m3fn,
    torch.int8,
    torch.uint8,
    torch.int64,
    torch.complex128,
]
KV = torch.arange(2 * 4 * 16 * 8.0).view(2, 4, 16, 8)
KEY = Key("t", "m", "1", Layout(KV.dtype, KV.shape), "p", 1)


@pytest.fixture(name="cache")
def cache_fixture(connection_type):
    with connection_type.open_local_cache("8MiB") as cache:
        cache.put_cache(KEY, [KV])
        yield cache


def tensor_bytes(tensor):
    return (
        torch.empty(tensor.shape, dtype=tensor.dtype)
        .copy_(tensor.cpu())
        .view(-1)
        .view(torch.uint8)
        .numpy()
        .tobytes()
    )


def make_random_view(rng, shape, dtype):
    """Return a random tensor, its host copy, and a function that selects a `shape` view of
    either.
    """
    is_plain = rng.random() < 0.3
    order = list(range(len(shape))) if is_plain else rng.sample(range(len(shape)), len(shape))
    cuts = [(0, 1) if is_plain else (rng.randrange(2), rng.randint(1, 2)) for _ in shape]
    lengths = [start + step * shape[axis] for axis, (start, step) in zip(order, cuts, strict=True)]
    host = torch.randint(
        100, lengths, generator=torch.Generator().manual_seed(rng.getrandbits(32))
    ).to(dtype)
    pool = torch.empty(lengths, dtype=dtype, device=rng.choice(["cpu", "cuda"])).copy_(host)
    index = tuple(slice(start, None, step) for start, step in cuts)
    return (
        pool,
        host,
        lambda each: each[index].permute([order.index(axis) for axis in range(len(shape))]),
    )


def convert_blocks_to_random_buffer_type(rng, blocks):
    """Return `blocks` as a list in a randomly chosen form: tensors, arrays or tuples of slices."""
    if (
        blocks.is_cpu
        and blocks.dtype not in (torch.bfloat16, torch.float8_e4m3fn)
        and rng.random() < 0.3
    ):
        blocks = blocks.numpy()
    return [tuple(block) if block.ndim > 1 and rng.random() < 0.4 else block for block in blocks]


def test_random_tensor_round_trips_are_exact_or_refused(monkeypatch):
    make_gpu(monkeypatch)
    with LocalCache("32MiB", hbm="16MiB") as cache:
        for seed in range(200):
            rng = random.Random(seed)
            dtype = rng.choice(DTYPES)
            shape = [rng.randint(1, 5) for _ in range(rng.randint(2, 4))]
            key = Key("t", "m", "1", Layout(dtype, shape[1:]), str(seed), shape[0])
            with torch.inference_mode(rng.random() < 0.5):
                pool, host, select = make_random_view(rng, shape, dtype)
                values = select(host)
                cache.put_cache(
                    key,
                    convert_blocks_to_random_buffer_type(rng, select(pool)),
                    tier=rng.choice([Tier.HBM, Tier.DRAM]),
                )
                assert b"".join(cache.get_cache(key).data) == tensor_bytes(values), seed
                other = (
                    [shape[0], *rng.sample(shape[1:], len(shape) - 1)]
                    if rng.random() < 0.3
                    else shape
                )
                pool, expected, select = make_random_view(rng, other, dtype)
                target = (
                    select(pool)
                    if rng.random() < 0.4
                    else convert_blocks_to_random_buffer_type(rng, select(pool))
                )
                if other == shape:
                    select(expected).copy_(values)
            if other == shape:
                cache.get_into(key, target)
            else:
                with pytest.raises(ValueError, match="but the key's layout specifies"):
                    cache.get_into(key, target)
            assert tensor_bytes(pool) == tensor_bytes(expected), seed


@pytest.mark.parametrize(
    ("target", "message"),
    [
        (torch.zeros(2, 4, 64, 8), "has shape"),
        (torch.zeros(2, 16, 4, 8), "has shape"),
        (torch.zeros(1, 4, 16, 8).expand(2, -1, -1, -1), "share memory"),
        (KV.to_sparse(), "dense"),
        (KV.to("meta"), "dense"),
        ([(KV[0], KV[1].half())], "one dtype"),
        ([(KV[0], KV[1].transpose(0, 1))], "has shape"),
        ([()], "one dtype"),
        (torch.zeros(4_096)[::2], "the buffer has 8192"),
        (np.zeros(512, object), "Python objects"),
    ],
)
def test_unsuitable_target_tensor_is_refused(cache, target, message):
    with pytest.raises(ValueError, match=message):
        cache.get_into(KEY, target)


def test_target_tensor_must_have_exact_size_if_key_has_no_layout(cache):
    with pytest.raises(ValueError, match="the buffer has 16384"):
        cache.get_into(group_id(KEY), torch.zeros(2, 4, 64, 8))


@pytest.mark.parametrize("device", ["cpu", "cuda"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.uint8])
def test_read_into_oversized_buffer_leaves_the_extra_bytes_unchanged(
    cache, monkeypatch, device, dtype
):
    make_gpu(monkeypatch)
    target = torch.zeros(5_000, dtype=dtype, device=device)
    cache.get_into(KEY, target)
    assert tensor_bytes(target) == tensor_bytes(KV).ljust(target.nbytes, b"\0")


def test_tensors_that_require_grad_are_accepted(cache):
    pool = torch.zeros(2, 4, 64, 8, requires_grad=True)
    cache.get_into(KEY, pool[:, :, :16])
    assert not cache.put_cache(KEY, [pool[:, :, :16]]).created


@pytest.mark.parametrize("is_shared", [True, False])
@pytest.mark.parametrize("cancel", [True, False])
@BLOCKING_ONLY
def test_future_is_done_only_when_its_buffer_is_filled(cache, monkeypatch, is_shared, cancel):
    copying = Event()
    proceed = Event()
    finish = ReadTarget.flush_staging
    monkeypatch.setattr(
        ReadTarget,
        "flush_staging",
        lambda *args: (copying.set(), proceed.wait(30), finish(*args))[-1],
    )
    if not is_shared:
        monkeypatch.setattr(type(cache._loop), "shared_memory", {})
    target = torch.zeros(2, 4, 64, 8)[:, :, :16]
    future = cache.submit_get_into(KEY, target)
    assert copying.wait(10)
    assert not cancel or future.cancel()
    assert not future.done()
    proceed.set()
    assert wait([future], 30).done
    assert future.cancelled() == cancel
    assert torch.equal(target, KV)


@BLOCKING_ONLY
def test_future_reports_a_miss_or_a_small_buffer(cache):
    assert isinstance(
        cache.submit_get_into(bytes(16), bytearray(1)).exception(30), pinfold.CallFailed
    )
    assert isinstance(cache.submit_get_into(KEY, bytearray(1)).exception(30), ValueError)
