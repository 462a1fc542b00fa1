"""`PrefixCache` with sliding windows, recurrent layers and multimodal checkpoints."""

import pickle
import weakref
from importlib import import_module
from importlib.util import find_spec

import pytest

if not all(map(find_spec, ("torch", "transformers", "peft"))):
    pytest.skip("needs torch, transformers and peft: make transformers", allow_module_level=True)

import torch

import pinfold
from pinfold.engines.identity import tensor_checksums
from pinfold.engines.transformers import cached_call, layers
from tests.client.test_transformers_adapter import (  # noqa: F401  fixtures
    cache_fixture,
    compact_passes_fixture,
    list_engine_warnings,
    make_prefix_cache,
    short_pieces,
    single_torch_thread,
)
from tests.support.architectures import (
    IMAGE_TOKEN,
    LONGROPE,
    OTHERS,
    POPULAR,
    SHORT_RANGE,
    WINDOW,
    ask,
    build_model,
    draw_tokens,
    make_inputs,
)

CHUNK = 16
DOCUMENT = draw_tokens(100, seed=0)
FIRST = DOCUMENT + draw_tokens(35, seed=1)
SECOND = DOCUMENT + draw_tokens(20, seed=2)
THIRD = DOCUMENT + draw_tokens(5, seed=3)
ONLY_WINDOWS = {"Mistral-7B-v0.1", "Phi-3-mini"}


def wrap_model(name, cache, **settings):
    return make_prefix_cache(build_model(name, **settings), cache, chunk_tokens=CHUNK)


@pytest.mark.parametrize(
    "name", [*POPULAR, *[pytest.param(name, marks=pytest.mark.slow) for name in OTHERS]]
)
def test_architecture_hits_from_a_reopened_folder(tmp_path, name, caplog, compact_passes):
    # Without pinfold too, its logits move by 2e-5 if the last token has a pass of its own.
    tolerance = 1e-4 if name == "Qwen3-Next" else 1e-5
    with pinfold.LocalCache("16MiB", "64MiB", tmp_path) as cache:
        chat = ask(wrap_model(name, cache), FIRST, reply=10, tolerance=tolerance)
    with pinfold.LocalCache("16MiB", "64MiB", tmp_path) as cache:
        cached = wrap_model(name, cache)
        compact_passes.clear()
        hits = [
            ask(cached, SECOND).hit,
            ask(cached, THIRD, do_sample=True, num_return_sequences=2).hit,
            ask(cached, chat.tokens + [7] * 5).hit,
        ]
    past = import_module("transformers").DynamicCache(config=cached.model.config)
    is_recurrent = any(hasattr(layer, "conv_states") for layer in past.layers)
    assert hits == ([64, 96, 128] if is_recurrent else [96, 96, 144])
    has_attention = any(hasattr(layer, "keys") for layer in past.layers)
    is_plainly_causal = has_attention and name not in ONLY_WINDOWS
    uses_sdpa = cached.model.config._attn_implementation == "sdpa"
    assert bool(compact_passes) == (is_plainly_causal and uses_sdpa)
    assert list_engine_warnings(caplog) == []


@pytest.mark.parametrize(
    ("name", "layer", "field"),
    [
        ("Gemma-3-1B", 0, "values"),
        ("Gemma-3-1B", 1, "values"),
        ("Gemma-4", 0, "keys"),
        ("DeepSeek-V3", 0, "keys"),
        ("Llama-4-text", 0, "values"),
        ("LFM2", 0, "conv_states"),
        ("Qwen3.5", 0, "conv_states"),
        ("Qwen3.5", 0, "recurrent_states"),
        ("Granite-4-H", 0, "recurrent_states"),
        ("Nemotron-3", 0, "recurrent_states"),
        ("Falcon-H1", 0, "recurrent_states"),
        ("Falcon-H1", 0, "values"),
    ],
)
def test_comparison_fails_if_a_loaded_layer_is_zeroed(cache, monkeypatch, name, layer, field):
    restore = layers.CacheFormat.restore_kv

    def restore_and_zero(self, past, *arguments):
        restore(self, past, *arguments)
        getattr(past.layers[layer], field)[0].zero_()

    cached = wrap_model(name, cache)
    assert [ask(cached, FIRST[:34]).hit for _ in range(2)] == [0, 32]
    monkeypatch.setattr(layers.CacheFormat, "restore_kv", restore_and_zero)
    with pytest.raises(AssertionError, match="the logits differ"):
        ask(cached, FIRST[:34])


@pytest.mark.parametrize("name", ["Gemma-3-1B", "Qwen3.5", "Granite-4-H"])
def test_bfloat16_hit_in_inference_mode_is_close(cache, name):
    cached = make_prefix_cache(build_model(name).bfloat16(), cache, chunk_tokens=CHUNK)
    with torch.inference_mode():
        assert [ask(cached, FIRST[:40], reply=1, tolerance=0.05).hit for _ in range(2)] == [0, 32]


@pytest.mark.parametrize("name", ["Qwen3-VL", "Qwen3.5"])
def test_image_shares_its_earlier_text_and_leaves_no_offset(cache, name):
    cached = wrap_model(name, cache)
    ask(cached, FIRST)
    prompt = [*FIRST, 292, *[IMAGE_TOKEN] * 16, 293, 6]
    image = {
        "mm_token_type_ids": (torch.tensor([prompt]) == IMAGE_TOKEN).long(),
        "pixel_values": torch.randn(64, 96),
        "image_grid_thw": torch.tensor([[1, 8, 8]]),
    }
    assert ask(cached, prompt, **image).hit == 128
    assert ask(cached, FIRST, mm_token_type_ids=0 * torch.tensor([FIRST])).hit == 128


def test_only_token_types_of_text_are_cached(cache):
    cached = wrap_model("Gemma-3-4B", cache)
    ones = torch.ones(1, len(FIRST), dtype=torch.long)
    hits = [ask(cached, FIRST, token_type_ids=kind * ones).hit for kind in (1, 0, 1, 0)]
    assert hits == [0, 0, 0, 128]


def count_stored_bytes(cache):
    return sum(group.spec.size_bytes for group in list_groups(cache))


def list_groups(cache):
    return list(cache._loop.transport._directory.machine.state.groups.values())


@pytest.mark.parametrize("name", ["Phi-4-mini", "GLM-4.5"])
def test_longrope_hits_and_stores_only_in_its_short_range(cache, name):
    """At the end of that range, Phi computes everything again, and other models continue."""
    cached = wrap_model(name, cache, **LONGROPE)
    long = draw_tokens(SHORT_RANGE + 1, seed=0)
    assert ask(cached, long).hit == 0
    assert ask(cached, long[:-3], reply=14).hit == 0
    assert [ask(cached, prompt).hit for prompt in (long, long[:-1], long[:40])] == [0, 192, 32]
    assert sum(len(group.spec.chunks) for group in list_groups(cache)) == SHORT_RANGE // CHUNK


def test_phi_3_reports_no_hit_that_it_discards(cache):
    cached = wrap_model("Phi-3-mini", cache, original_max_position_embeddings=SHORT_RANGE)
    long = draw_tokens(SHORT_RANGE + 1, seed=0)
    assert [ask(cached, prompt).hit for prompt in (long[:40], long, long[:40])] == [0, 0, 32]


@pytest.mark.parametrize("name", ["Gemma-3-1B", "LFM2"])
def test_stored_bytes_grow_linearly(cache, name):
    cached = make_prefix_cache(build_model(name), cache)
    totals = []
    for length in 1_025, 2_049:
        cached.generate(**make_inputs(draw_tokens(length, seed=length)), max_new_tokens=1)
        totals.append(count_stored_bytes(cache))
    assert totals[1] == 3 * totals[0] > 0


def test_long_document_has_a_state_every_512_tokens(cache):
    cached = make_prefix_cache(build_model("LFM2"), cache)
    document = draw_tokens(1_400, seed=0)
    assert [ask(cached, document[:end]).hit for end in (1_400, 1_300, 700)] == [0, 1_024, 512]


@pytest.mark.parametrize(
    ("name", "tokens"), [("LFM2", 8_200), ("Mamba-2", 300), ("Gemma-3-1B", 300)]
)
def test_miss_reads_the_weights_twice_and_only_then_stores(cache, monkeypatch, name, tokens):
    cached = make_prefix_cache(build_model(name), cache)
    monkeypatch.setattr(cached_call, "PIECE_TOKENS", 512)
    embeddings = cached.model.get_input_embeddings().weight
    events = []
    view_storage_bytes = tensor_checksums.view_storage_bytes
    store_chain = cache.store_chain

    def record_read(tensor):
        events.extend(["read"] * (tensor is embeddings))
        return view_storage_bytes(tensor)

    def record_store(*arguments, **options):
        events.append("store")
        return store_chain(*arguments, **options)

    monkeypatch.setattr(tensor_checksums, "view_storage_bytes", record_read)
    monkeypatch.setattr(cache, "store_chain", record_store)
    cached.generate(**make_inputs(draw_tokens(tokens, seed=0)), max_new_tokens=2)
    assert events[:2] == ["read", "read"]
    assert set(events[2:]) == {"store"}


@pytest.mark.parametrize(
    ("states", "ends"),
    [
        (0, [80]),
        (1, [80]),
        (2, [64, 80]),
        (4, [32, 64, 80]),
        (5, [16, 32, 48, 64, 80]),
    ],
)
def test_states_beyond_the_memory_limit_are_thinned_out(cache, monkeypatch, states, ends):
    cached = make_prefix_cache(build_model("Mamba-2"), cache, chunk_tokens=8)
    monkeypatch.setattr(cached_call, "STATE_TOKENS", 16)
    document = draw_tokens(81, seed=0)
    ask(cached, draw_tokens(9, seed=1))
    state_bytes = count_stored_bytes(cache)
    monkeypatch.setattr(cached_call, "STATE_BYTES_MAX", states * state_bytes)
    ask(cached, document)
    assert count_stored_bytes(cache) == (1 + len(ends)) * state_bytes
    assert [ask(cached, document[: end + 1]).hit for end in ends] == ends


def test_returned_cache_is_ordinary_and_holds_only_the_window(cache):
    cached = wrap_model("Gemma-3-1B", cache)
    for _ in range(2):
        output = cached.generate(
            **make_inputs(FIRST), min_new_tokens=75, max_new_tokens=75, return_dict_in_generate=True
        )
        keys = output.cache.layers[0].keys
        assert keys.untyped_storage().nbytes() <= WINDOW * keys[:, :, 0].nbytes
        assert b"pinfold" not in pickle.dumps(output.cache)
    assert ask(cached, output.sequences[0].tolist()).hit == 208


def test_window_history_releases_the_devices_tensors():
    history = layers.WindowHistory()
    references = []
    for tokens in [500] + [1] * 200:
        keys = torch.ones(1, 1, tokens, 1)
        references.append(weakref.ref(keys))
        history.append(keys, keys)
        del keys
        assert sum(each().numel() for each in references if each() is not None) < 64
    assert history.join()[0].numel() == 700


def test_only_the_last_window_of_a_hit_goes_to_the_device():
    model = build_model("Gemma-3-1B")
    described = layers.CacheFormat(model(torch.tensor([[5]])).cache)
    for pair in described.kv.values():
        pair[:] = [each._replace(device=torch.device("meta")) for each in pair]
    loaded = described.allocate_kv(10 * CHUNK)
    assert [keys.is_cpu for keys, _ in loaded] == [True, False] * 2
    past = import_module("transformers").DynamicCache(config=model.config)
    described.restore_kv(past, loaded, 160)
    assert [layer.keys.shape[2] for layer in past.layers if layer.keys.is_meta] == [
        WINDOW - 1,
        160,
    ] * 2


@pytest.mark.parametrize("name", ["LFM2", "Gemma-4-large"])
def test_warning_names_the_version_that_a_model_needs(cache, monkeypatch, caplog, name):
    def make_past_of_old_version(self):
        past = import_module("transformers").DynamicCache(config=self.text_config)
        if name == "LFM2":
            del past.layers[0].cumulative_length_linear
        else:
            past.layers.clear()
        return past

    target = "pinfold.engines.transformers.live_model.LiveModel.make_past"
    monkeypatch.setattr(target, make_past_of_old_version)
    cached = wrap_model(name, cache)
    assert [ask(cached, FIRST).hit for _ in range(2)] == [0, 0]
    (warning,) = list_engine_warnings(caplog)
    assert "need transformers 5.26" in warning


def test_last_state_is_kept_if_the_branch_has_no_room_for_its_own(cache, monkeypatch):
    monkeypatch.setattr(cached_call, "STATE_BYTES_MAX", 0)
    cached = wrap_model("LFM2", cache)
    prompts = DOCUMENT[:20] + FIRST[-15:], DOCUMENT[:35], DOCUMENT[:35], DOCUMENT[:20]
    assert [ask(cached, prompt).hit for prompt in prompts] == [0, 0, 32, 0]
