"""The compact masks of `PrefixCache`, and the estimate of whether a hit saves time."""

import random
import weakref
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from types import SimpleNamespace

import pytest

if not all(map(find_spec, ("torch", "transformers", "peft"))):
    pytest.skip("needs torch, transformers and peft: make transformers", allow_module_level=True)

import torch
from torch.nn.functional import scaled_dot_product_attention

from pinfold.engines.transformers import attention, costs
from tests.client.test_transformers_adapter import (  # noqa: F401  fixtures
    cache_fixture,
    compact_passes_fixture,
    make_prefix_cache,
    short_pieces,
    single_torch_thread,
)
from tests.support.architectures import ask, build_model, draw_tokens

CHUNK = 4
LAYER_TYPES = "full_attention", "sliding_attention"


def draw_attention(rng):
    """Return a query, a key and a value, and the causal mask of their lengths."""
    batch, rows = rng.randint(1, 2), rng.randint(1, 40)
    columns = rows + rng.randint(1, 40)
    tensors = [torch.randn(batch, 4, length, 8) for length in (rows, columns, columns)]
    return tensors, torch.ones(batch, 1, rows, columns, dtype=torch.bool).tril(columns - rows)


@pytest.mark.parametrize("name", ["attend_in_blocks", "attend_with_causal_bias"])
def test_compact_mask_gives_the_plain_masks_result(name):
    rng = random.Random(0)
    for _ in range(20):
        (query, key, value), mask = draw_attention(rng)
        options = {"scale": rng.random(), "enable_gqa": rng.random() < 0.5}
        if options["enable_gqa"]:
            key, value = key[:, :2], value[:, :2]
        expected = scaled_dot_product_attention(query, key, value, attn_mask=mask, **options)
        torch.testing.assert_close(getattr(attention, name)(query, key, value, **options), expected)


def test_every_other_mask_is_left_as_it_is(compact_passes):
    rng = random.Random(1)
    for number in range(40):
        tensors, mask = draw_attention(rng)
        if number % 4:
            mask.view(-1)[rng.randrange(mask.numel())] ^= True
        else:
            mask = mask.float()  # a bias
        expected = scaled_dot_product_attention(*tensors, attn_mask=mask)
        with attention.CompactMasks():
            assert torch.equal(scaled_dot_product_attention(*tensors, attn_mask=mask), expected)
    assert not compact_passes


def test_verdicts_keep_no_mask_alive(compact_passes):
    """On a model that is split over devices, each layer gets its own copy of the mask."""
    tensors, mask = draw_attention(random.Random(2))
    with attention.CompactMasks():
        copy = mask.clone()
        scaled_dot_product_attention(*tensors, attn_mask=copy)
        reference = weakref.ref(copy)
        del copy
        assert compact_passes
        assert reference() is None


def test_each_mask_of_one_shape_has_its_own_verdict():
    """A freed mask's address is soon another's."""
    tensors, causal = draw_attention(random.Random(4))
    with attention.CompactMasks():
        for sees_first_key in [True, False] * 10:
            mask = causal.clone()
            mask[..., 0] = sees_first_key
            expected = scaled_dot_product_attention(*tensors, mask)  # left as it is
            output = scaled_dot_product_attention(*tensors, attn_mask=mask)
            torch.testing.assert_close(output, expected)
            del mask


def draw_layer_types(rng, first):
    """Return three to five layers of both kinds."""
    others = [*LAYER_TYPES, *rng.choices(LAYER_TYPES, k=rng.randint(0, 2))]
    return [first, *rng.sample(others, len(others))]


@pytest.mark.parametrize("first", LAYER_TYPES)
@pytest.mark.parametrize("name", ["Gemma-3-1B", "Qwen3"])
def test_drawn_order_of_layers_gives_equal_logits(cache, compact_passes, name, first):
    """After a prefix that is shorter than the window, both kinds of masks have one shape."""
    rng = random.Random(f"{name} {first}")
    for seed in range(3):
        layer_types = draw_layer_types(rng, first)
        window = rng.randint(CHUNK + 2, 3 * CHUNK)
        model = build_model(
            name,
            num_hidden_layers=len(layer_types),
            layer_types=layer_types,
            sliding_window=window,
            use_sliding_window=True,
        )
        cached = make_prefix_cache(model, cache, chunk_tokens=CHUNK)
        prompt = draw_tokens(rng.randint(5 * CHUNK, 7 * CHUNK), seed)
        for hit in CHUNK, rng.randint(2, 4) * CHUNK:
            ask(cached, [*prompt[:hit], 1], reply=1)
            compact_passes.clear()
            assert ask(cached, prompt[:hit] + draw_tokens(20, seed=hit)).hit == hit
            assert compact_passes


def test_other_threads_keep_their_masks(compact_passes):
    tensors, mask = draw_attention(random.Random(2))
    with ThreadPoolExecutor(1) as other, attention.CompactMasks():
        other.submit(scaled_dot_product_attention, *tensors, attn_mask=mask).result()
        assert not compact_passes
        scaled_dot_product_attention(*tensors, attn_mask=mask)
        assert compact_passes


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::UserWarning:torch")
def test_model_that_is_compiled_as_one_graph_hits(cache):
    model = build_model("Llama-3", num_hidden_layers=1)
    model.compile(backend="eager", fullgraph=True, dynamic=True)
    cached = make_prefix_cache(model, cache)
    assert [ask(cached, draw_tokens(100, seed=0)).hit for _ in range(2)] == [0, 64]


@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::UserWarning:torch")
@pytest.mark.parametrize("wrappers", ["compile", "compile lora", "lora compile"])
def test_wrapper_that_generate_bypasses_compiles_nothing(cache, wrappers):
    def refuse_graph(*_):
        raise AssertionError("a graph was compiled")

    peft = import_module("peft")
    lora = peft.LoraConfig(target_modules=["k_proj"], init_lora_weights=False)
    wrap = {
        "compile": partial(torch.compile, backend=refuse_graph),
        "lora": partial(peft.get_peft_model, peft_config=lora),
    }
    model = build_model("Llama-3", num_hidden_layers=2)
    for name in wrappers.split():
        model = wrap[name](model).eval()
    cached = make_prefix_cache(model, cache)
    document = draw_tokens(100, seed=0)
    assert [ask(cached, [*document, 5], [*document, 6]).hit for _ in range(2)] == [0, 64]


def test_no_hit_is_ignored_that_release_0_9_uses(monkeypatch):
    rng = random.Random(3)
    cases = []
    for _ in range(2_000):
        heads, width = rng.randint(1, 128), rng.choice([32, 64, 128, 256])
        hidden = rng.choice([heads * width, rng.randint(256, 8_192)])
        config = SimpleNamespace(
            hidden_size=hidden, num_attention_heads=heads, _attn_implementation="sdpa"
        )
        half = SimpleNamespace(shape=(width,))
        layers = SimpleNamespace(kv={0: (half, half)}, windows={}, states={})
        total = int(2 ** rng.uniform(11, 17))
        cases.append((config, layers, rng.randrange(1, total), total))
    used = {number for number, case in enumerate(cases) if costs.is_prefix_worth_using(*case)}
    monkeypatch.setattr(costs, "MASKED_ATTENTION_FACTOR", 1.2)
    monkeypatch.setattr(costs, "MASK_ENTRY_COST", 450)
    assert {n for n, case in enumerate(cases) if costs.is_prefix_worth_using(*case)} < used
