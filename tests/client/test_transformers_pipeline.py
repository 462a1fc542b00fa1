"""`PrefixCache` in `transformers.pipeline()`, on a tiny random model."""

from importlib import import_module
from importlib.util import find_spec

import pytest

import pinfold

if not all(map(find_spec, ("torch", "transformers"))):
    pytest.skip("needs torch and transformers: make transformers", allow_module_level=True)

TEXT = " ".join(f"w{3 + number % 97}" for number in range(140))
OPTIONS = {"max_new_tokens": 4, "min_new_tokens": 4, "do_sample": False}


@pytest.fixture(name="model")
def model_fixture():
    import torch
    import transformers  # takes seconds, so not during collection

    torch.manual_seed(0)
    config = transformers.LlamaConfig(
        vocab_size=100,
        hidden_size=32,
        intermediate_size=32,
        num_hidden_layers=2,
        num_attention_heads=2,
        initializer_range=0.2,
    )
    return transformers.LlamaForCausalLM(config).eval()


@pytest.fixture
def wrap_with_prefix_cache():
    with pinfold.LocalCache("16MiB") as cache:
        yield lambda model: import_module("pinfold.engines.transformers").PrefixCache(model, cache)


def make_pipeline(model):
    import tokenizers
    import transformers

    vocabulary = {f"w{number}": number for number in range(100)}
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, unk_token="w0"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    tokenizer = transformers.PreTrainedTokenizerFast(
        tokenizer_object=words, eos_token="w2", pad_token="w0", padding_side="left"
    )
    return transformers.pipeline("text-generation", model=model, tokenizer=tokenizer, device="cpu")


def test_second_pipeline_call_loads_the_prompt(model, wrap_with_prefix_cache):
    expected = make_pipeline(model)(TEXT, **OPTIONS)
    cached = wrap_with_prefix_cache(model)
    model.generate = cached.generate
    generate = make_pipeline(model)
    for cached_tokens in (0, 128):
        assert (generate(TEXT, **OPTIONS), cached.cached_tokens) == (expected, cached_tokens)
    del model.generate
    assert generate(TEXT, **OPTIONS) == expected


@pytest.mark.parametrize(
    ("prompts", "options"),
    [("w3 w4", {}), (TEXT, {"num_beams": 2}), ([TEXT, "w3 w4"], {"batch_size": 2})],
    ids=["short", "beams", "batch"],
)
def test_call_without_a_hit_gives_the_models_result(
    model, wrap_with_prefix_cache, prompts, options
):
    generate = make_pipeline(model)
    expected = generate(prompts, **OPTIONS | options)
    model.generate = wrap_with_prefix_cache(model).generate
    assert generate(prompts, **OPTIONS | options) == expected


def test_wrapping_generate_twice_bypasses_first_cache_wrapper(model, wrap_with_prefix_cache):
    """A notebook cell that runs twice wraps a model whose method is already replaced."""
    first = wrap_with_prefix_cache(model)
    model.generate = first.generate
    generate = make_pipeline(model)
    expected = generate(TEXT, **OPTIONS)
    second = wrap_with_prefix_cache(model)
    model.generate = second.generate
    first.cached_tokens = -1
    assert generate(TEXT, **OPTIONS) == expected
    assert (first.cached_tokens, second.cached_tokens) == (-1, 128)


def test_passing_cache_wrapper_as_model_raises_helpful_error(model, wrap_with_prefix_cache):
    with pytest.raises(AttributeError, match=r"set model\.generate = cached\.generate"):
        make_pipeline(wrap_with_prefix_cache(model))
