"""A KV cache that `PrefixCache` returns continues as one of plain `generate` does."""

from importlib.util import find_spec

import pytest

if not all(map(find_spec, ("torch", "transformers", "peft"))):
    pytest.skip("needs torch, transformers and peft: make transformers", allow_module_level=True)

import torch

from tests.client.test_transformers_adapter import (  # noqa: F401  fixtures
    cache_fixture,
    make_prefix_cache,
    short_pieces,
    single_torch_thread,
)
from tests.support.architectures import draw_tokens, list_architectures, make_inputs
from tests.support.images import MULTIMODAL, TEXT_ONLY, Image, build_seeing_model, make_prompt

DOCUMENT = draw_tokens(40, seed=0)
OPTIONS = TEXT_ONLY | {
    "min_new_tokens": 3,
    "max_new_tokens": 3,
    "output_logits": True,
    "return_dict_in_generate": True,
}


def continue_chat(model, generator, inputs):
    """Return the logits of a second turn, which continues from the first one's cache."""
    if hasattr(model.base_model, "rope_deltas"):  # an earlier chat leaves its offset on the model
        tokens, image, _ = make_prompt(model, Image(9, 6, 6), [5])
        model.generate(**make_inputs(tokens), **image, max_new_tokens=1)
    torch.manual_seed(1)
    first = generator.generate(**inputs, **OPTIONS)
    hit = getattr(generator, "cached_tokens", 0)
    ids = torch.nn.functional.pad(first.sequences, (0, 5), value=7)
    mask = (ids != 0).long()
    second = generator.generate(input_ids=ids, attention_mask=mask, cache=first.cache, **OPTIONS)
    return hit, torch.stack(second.logits)


def check_continuation(cache, model, inputs):
    cached = make_prefix_cache(model, cache, chunk_tokens=16)
    _, expected = continue_chat(model, model, inputs)
    hits = []
    for _ in range(2):
        hit, logits = continue_chat(model, cached, inputs)
        hits.append(hit)
        assert (logits - expected).abs().max() <= 1e-4 * expected.abs().max()
    assert hits[0] == 0 < hits[1]


@pytest.mark.parametrize("name", list_architectures("Qwen3-VL", "Qwen3.5", "Gemma-3-1B"))
def test_cache_of_a_text_continues(cache, name):
    check_continuation(cache, build_seeing_model(name), make_inputs(DOCUMENT))


@pytest.mark.parametrize("name", list_architectures("Qwen3.5"))
def test_cache_of_samples_continues(cache, name):
    samples = {"do_sample": True, "num_return_sequences": 2}
    check_continuation(cache, build_seeing_model(name), make_inputs(DOCUMENT) | samples)


@pytest.mark.parametrize("name", ["Llama-3", "Qwen3-VL", "Qwen2.5-VL"])
def test_cache_of_a_padded_batch_continues(cache, name):
    check_continuation(cache, build_seeing_model(name), make_inputs(DOCUMENT, DOCUMENT[:-5]))


@pytest.mark.parametrize("name", list_architectures("Qwen3-VL", "Qwen3.5", among=MULTIMODAL))
def test_cache_of_an_image_continues(cache, name):
    model = build_seeing_model(name)
    tokens, image, _ = make_prompt(model, [5], Image(1), DOCUMENT)
    check_continuation(cache, model, make_inputs(tokens) | image)
