"""`PrefixCache` with batches, several samples, stopped replies and threads."""

from concurrent.futures import ThreadPoolExecutor
from functools import partial
from importlib import import_module
from importlib.util import find_spec

import pytest

if not all(map(find_spec, ("torch", "transformers", "peft"))):
    pytest.skip("needs torch, transformers and peft: make transformers", allow_module_level=True)


from tests.client.test_transformers_adapter import (  # noqa: F401  fixtures
    cache_fixture,
    list_engine_warnings,
    make_prefix_cache,
    short_pieces,
    single_torch_thread,
)
from tests.support.architectures import (
    CallAtToken,
    ask,
    build_model,
    draw_tokens,
    list_architectures,
    make_inputs,
    press_ctrl_c,
)

DOCUMENT = draw_tokens(70, seed=0)
QUESTIONS = [DOCUMENT + draw_tokens(count, seed=count) for count in (3, 0, 20, 90)]


@pytest.mark.parametrize(
    "name", ["Llama-3", "DeepSeek-V3", "Ministral-3", "Qwen3-VL", "Phi-4-mini"]
)
def test_padded_batch_shares_its_prefix_with_single_prompts(cache, name):
    cached = make_prefix_cache(build_model(name), cache)
    assert [ask(cached, *QUESTIONS).hit for _ in range(2)] == [0, 64]
    assert ask(cached, *QUESTIONS[:2], do_sample=True, num_return_sequences=2).hit == 64
    assert ask(cached, QUESTIONS[-1]).hit == 64


def test_logits_processors_see_the_callers_padding(cache):
    seen = []

    def record(ids, scores):
        seen.append(ids.tolist())
        return scores

    cached = make_prefix_cache(build_model("Llama-3"), cache)
    ask(cached, DOCUMENT)
    options = {"logits_processor": [record], "repetition_penalty": 2.0, "no_repeat_ngram_size": 2}
    assert ask(cached, *QUESTIONS, **options).hit == 64
    assert seen[:2] == seen[2:]


@pytest.mark.parametrize(
    ("name", "settings"),
    [("Gemma-3-1B", {}), ("LFM2", {}), ("Llama-4-text", {"attention_chunk_size": 1_000})],
)
def test_padded_batch_needs_full_attention(cache, name, settings, caplog):
    cached = make_prefix_cache(build_model(name, **settings), cache)
    ask(cached, DOCUMENT)
    assert ask(cached, *QUESTIONS).hit == 0
    assert ask(cached, [*DOCUMENT, 5, 6], [*DOCUMENT, 7, 8]).hit == 64
    (warning,) = list_engine_warnings(caplog)
    assert "padd" in warning


def test_batch_hits_only_what_all_rows_share(cache):
    cached = make_prefix_cache(build_model("Llama-3"), cache, chunk_tokens=10)
    ask(cached, DOCUMENT)
    others = [5, *DOCUMENT], DOCUMENT[:25] + DOCUMENT, DOCUMENT[:30], DOCUMENT
    assert [ask(cached, DOCUMENT, other).hit for other in others] == [0, 20, 30, 69]


@pytest.mark.parametrize("name", list_architectures("Llama-3", "Gemma-3-1B", "Qwen3.5"))
def test_beams_load_and_store_their_prompt(cache, name, caplog):
    cached = make_prefix_cache(build_model(name), cache, chunk_tokens=8)
    beams = partial(ask, cached, reply=5, num_beams=3, tolerance=1e-4)
    chat = beams(QUESTIONS[0])
    assert chat.hit == 0
    assert beams(chat.tokens[:-1] + [5] * 3, num_return_sequences=2).hit == 72
    assert beams(QUESTIONS[0], do_sample=True).hit == 72
    assert beams([*QUESTIONS[0], 5], [*QUESTIONS[0], 6]).hit == 72
    assert ask(cached, QUESTIONS[0], tolerance=1e-4).hit == 72
    assert list_engine_warnings(caplog) == []


@pytest.mark.parametrize("name", ["Llama-3", "Qwen3-VL"])
def test_beams_of_a_padded_batch_hit(cache, name):
    cached = make_prefix_cache(build_model(name), cache)
    assert [ask(cached, *QUESTIONS, reply=4, num_beams=2).hit for _ in range(2)] == [0, 64]


def test_beams_that_share_too_little_store_the_right_prefix(cache, monkeypatch):
    """The chunks then come from the first row of a cache that the search has reordered."""
    monkeypatch.setattr("pinfold.engines.transformers.costs.SHORT_TOKENS", 0)
    cached = make_prefix_cache(build_model("Llama-3"), cache)
    rows = [DOCUMENT + draw_tokens(70, seed) for seed in (1, 2)]
    assert ask(cached, *rows, reply=6, num_beams=3).hit == 0
    monkeypatch.undo()
    assert ask(cached, rows[0]).hit == 64


@pytest.mark.parametrize("source", ["argument", "config", "model"])
def test_arguments_that_name_the_defaults_hit(cache, source, caplog):
    cached = make_prefix_cache(build_model("Llama-3"), cache)
    options = {"cache_implementation": "dynamic"}
    if source == "config":
        options = {"generation_config": import_module("transformers").GenerationConfig(**options)}
    elif source == "model":
        cached.model.generation_config.cache_implementation = options.pop("cache_implementation")
    assert [ask(cached, DOCUMENT, synced_gpus=False, **options).hit for _ in range(2)] == [0, 64]
    assert list_engine_warnings(caplog) == []


@pytest.mark.parametrize("name", ["Llama-3", "Gemma-3-1B"])
def test_several_sequences_store_no_reply(cache, name):
    cached = make_prefix_cache(build_model(name), cache, chunk_tokens=8)
    chat = ask(cached, DOCUMENT, reply=12, do_sample=True, num_return_sequences=3)
    assert ask(cached, chat.tokens).hit == 64


@pytest.mark.parametrize("samples", [1, 2])
@pytest.mark.parametrize("name", ["Llama-3", "Gemma-3-1B", "LFM2"])
def test_stopped_reply_keeps_its_prefill(cache, name, samples):
    cached = make_prefix_cache(build_model(name), cache)
    options = {"do_sample": True, "num_return_sequences": samples}
    with pytest.raises(KeyboardInterrupt):
        ask(cached, DOCUMENT, reply=5, streamer=CallAtToken({2: press_ctrl_c}), **options)
    assert ask(cached, DOCUMENT).hit == 64


@pytest.mark.parametrize("name", ["Llama-3", "Gemma-3-1B", "LFM2"])
def test_prefill_that_stops_between_layers_stores_nothing(cache, name):
    cached = make_prefix_cache(build_model(name), cache)
    layer_class = type(cached.model.model.layers[0])
    forward = layer_class.forward

    def stop_at_third_layer(layer, *arguments, **options):
        if layer is cached.model.model.layers[2]:
            press_ctrl_c()
        return forward(layer, *arguments, **options)

    for prompt, hit in (DOCUMENT, 0), (QUESTIONS[-1], 64):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(layer_class, "forward", stop_at_third_layer)
            with pytest.raises(KeyboardInterrupt):
                ask(cached, prompt)
        assert ask(cached, prompt).hit == hit


@pytest.mark.parametrize("name", ["Gemma-3-1B", "LFM2"])
def test_threads_share_one_prefix_cache(cache, name):
    cached = make_prefix_cache(build_model(name), cache)
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(lambda prompt: ask(cached, prompt), QUESTIONS * 2))
    assert ask(cached, QUESTIONS[-1]).hit == 128


@pytest.mark.parametrize("name", ["Qwen3-VL", "Qwen3.5"])
def test_other_call_after_the_prefill_changes_nothing(cache, monkeypatch, name):
    """Qwen's calls leave their offsets on the model, one for each row."""
    model = build_model(name)
    generate = type(model).generate

    def generate_after_a_batch(self, *arguments, **options):
        generate(self, **make_inputs([5, 6, 7], [8, 9]), max_new_tokens=1)
        return generate(self, *arguments, **options)

    monkeypatch.setattr(type(model), "generate", generate_after_a_batch)
    cached = make_prefix_cache(model, cache)
    assert [ask(cached, draw_tokens(90, seed=0)).hit for _ in range(2)] == [0, 64]
