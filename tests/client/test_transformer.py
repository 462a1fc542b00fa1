"""End to end: a toy model that resumes from cached KV, in any tier, computes identical logits."""

from __future__ import annotations

import os
from itertools import count
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("torch")

import torch
from attrs import evolve
from torch import Tensor

import pinfold
from benchmarks.toy import ToyTransformer
from pinfold.core.ids import Key, Layout, Tier
from pinfold.embed.local import LocalCache
from tests.support.waiting import wait_until

DEVICE = os.environ.get("PINFOLD_DEVICE", "cpu")
LAYERS = 3
HEADS = 4
DIM = 16
VOCABULARY = 97
PREFIX = list(range(5, 69))
SUFFIX = [7, 11, 13]
LAYOUT = Layout("float32", (2, HEADS, len(PREFIX), DIM))
KEY = Key(
    "tenant",
    "toy",
    "seed-0",
    LAYOUT,
    "prefix-of-64",
    LAYERS,
    layers=(0, LAYERS),
    tokens=(0, len(PREFIX)),
)


@pytest.fixture(scope="module")
def toy_model() -> ToyTransformer:
    return ToyTransformer(LAYERS, HEADS, DIM, VOCABULARY, DEVICE)


def store_prefix(cache: Any, model: ToyTransformer, tier: Tier = Tier.DRAM) -> None:
    """Store the prefix's KV layer by layer, as an engine computes it."""
    _, layers = model(PREFIX)
    with cache.begin(KEY, layers[0].nbytes, tier=tier) as writer:
        for layer, kv in enumerate(layers):
            writer.write(layer, kv)
        writer.seal()


def load_prefix(cache: Any) -> list[Tensor]:
    past = [torch.empty(LAYOUT.shape, device=DEVICE) for _ in range(LAYERS)]
    cache.get_into(KEY, past)
    return past


def is_prefix_served_from_tier(cache: Any, *tiers: Tier) -> bool:
    return cache.get_cache(KEY, blocks=[0]).tier in tiers


def test_logits_are_bit_identical_from_every_tier(
    toy_model: ToyTransformer, tmp_path: Path
) -> None:
    """Covers DRAM, SSD, a reopened cache and the HBM tier."""
    expected, _ = toy_model(SUFFIX, toy_model(PREFIX)[1])
    with LocalCache("4MiB", "64MiB", tmp_path) as cache:
        store_prefix(cache, toy_model)
        assert torch.equal(toy_model(SUFFIX, load_prefix(cache))[0], expected)
        numbers = count()

        def is_on_disk() -> bool:
            """Put another group, which demotes the least recently used ones, and check the prefix's
            tier.
            """
            cache.put_cache(Key("t", "m", "1", Layout(), str(next(numbers)), 1), [bytes(2**20)])
            return cache.locate([KEY], touch=False).routes[0].tier is Tier.SSD

        wait_until(is_on_disk, "the prefix is demoted to SSD")
        assert torch.equal(toy_model(SUFFIX, load_prefix(cache))[0], expected)
    with LocalCache("4MiB", "64MiB", tmp_path, hbm="4MiB", device=DEVICE) as cache:
        assert torch.equal(toy_model(SUFFIX, load_prefix(cache))[0], expected)
        cache.evict_cache(KEY)
        cache.await_gone(KEY)
        store_prefix(cache, toy_model, Tier.HBM)
        assert is_prefix_served_from_tier(cache, Tier.HBM)
        assert torch.equal(toy_model(SUFFIX, load_prefix(cache))[0], expected)


def test_one_flipped_byte_is_a_miss_not_wrong_kv(toy_model: ToyTransformer) -> None:
    with LocalCache("4MiB") as cache:
        store_prefix(cache, toy_model)
        tier = cache._loop._wire._storage_executor._tier_set.tiers[Tier.DRAM]  # type: ignore[attr-defined]
        tier._slab[5_000] ^= 1
        with pytest.raises(pinfold.CallFailed, match="Corrupt"):
            load_prefix(cache)


def test_tensor_that_mismatches_the_key_layout_is_refused(toy_model: ToyTransformer) -> None:
    _, layers = toy_model(PREFIX)
    with LocalCache("4MiB") as cache:
        for wrong, message in (
            (
                [each.half() for each in layers],
                "has dtype float16, but the key's layout specifies float32",
            ),
            ([each.reshape(2, HEADS, DIM, -1) for each in layers], "has shape"),
        ):
            with pytest.raises(ValueError, match=message):
                cache.put_cache(KEY, wrong)
        cache.put_cache(KEY, layers)
        with pytest.raises(ValueError, match="has dtype float64"):
            cache.get_into(KEY, [torch.empty(LAYOUT.shape, dtype=torch.float64)] * LAYERS)
        with pytest.raises(ValueError, match="its buffer has 10"):
            cache.get_into(KEY, [bytearray(10)] * LAYERS)
        with pytest.raises(ValueError, match=f"has {LAYERS} blocks, but 1 buffers"):
            cache.get_into(KEY, [bytearray(10)])
        with pytest.raises(ValueError, match="has dtype float64"):
            cache.get_into(KEY, torch.empty((LAYERS, *LAYOUT.shape), dtype=torch.float64))
        with pytest.raises(ValueError, match=r"specifies uint8: use Layout\('float32'"):
            cache.put_cache(evolve(KEY, layout=pinfold.Layout()), layers)
        with pytest.raises(TypeError, match=r"requires a `pinfold.Key`, got 'hello'"):
            cache.put_cache("hello", layers)  # type: ignore[arg-type]
        with pytest.raises(TypeError, match="16-byte group ID, got 'hello'"):
            cache.get_cache("hello")  # type: ignore[arg-type]
        assert pinfold.Layout(torch.float32, list(LAYOUT.shape)) == LAYOUT  # type: ignore[arg-type]
