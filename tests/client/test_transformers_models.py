"""The models and adapters that `PrefixCache` caches, and those that it runs uncached."""

from importlib import import_module
from importlib.util import find_spec

import pytest

if not all(map(find_spec, ("torch", "transformers", "peft"))):
    pytest.skip("needs torch, transformers and peft: make transformers", allow_module_level=True)

from pinfold.engines.transformers.models import (
    ADAPTER_TYPES,
    MODEL_TYPES,
    MULTIMODAL_TYPES,
    Uncacheable,
)
from tests.client.test_transformers_adapter import (  # noqa: F401  fixtures
    PROMPT,
    cache_fixture,
    count_hit_tokens,
    list_engine_warnings,
    make_prefix_cache,
    make_tiny_model,
    short_pieces,
    single_torch_thread,
    torch,
)
from tests.support.architectures import ARCHITECTURES, WINDOW, build_model

FORKED = torch.cat([PROMPT[:, :70], PROMPT[:, :20]], 1)
"""A prompt that has the first chunk of `PROMPT`, but another length and other later tokens."""
SMALL = {
    **dict.fromkeys(["head_dim", "v_head_dim", "qk_rope_head_dim", "qk_nope_head_dim"], 8),
    **dict.fromkeys(["q_lora_rank", "kv_lora_rank", "expert_ffn_hidden_size"], 8),
    **dict.fromkeys(["moe_intermediate_size", "shared_expert_intermediate_size"], 8),
    **dict.fromkeys(["num_experts", "num_local_experts", "n_routed_experts", "moe_num_experts"], 4),
    **dict.fromkeys(["num_experts_per_tok", "moe_topk", "moe_k", "num_layers"], 2),
    **dict.fromkeys(["n_group", "topk_group", "n_shared_experts"], 1),
    **dict.fromkeys(["ffn_hidden_size", "ffn_dim", "word_embed_proj_dim"], 32),
    "rotary_dim": 4,
}
"""Small values for the settings that only some models have."""
SPECIAL = {
    "dbrx": {
        "d_model": 32,
        "attn_config": {"kv_n_heads": 2, "rope_theta": 1e4, "clip_qkv": 8.0},
        "ffn_config": {"hidden_size": 32, "ffn_hidden_size": 32},
    },
    "starcoder2": {"sliding_window": WINDOW},
    "gpt_neo": {"attention_types": [[["global", "local"], 1]], "window_size": 16},
}
TESTED_AS_ARCHITECTURES = {each.model_type for each in ARCHITECTURES.values()}


def test_each_multimodal_type_is_tested():
    assert MULTIMODAL_TYPES <= TESTED_AS_ARCHITECTURES


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning:torch")  # some models use torch.jit
@pytest.mark.parametrize("kind", sorted(MODEL_TYPES - TESTED_AS_ARCHITECTURES))
def test_listed_model_gives_equal_logits_after_a_hit(cache, kind, caplog):
    caplog.set_level("INFO", "pinfold.engines")
    settings = import_module("transformers").AutoConfig.for_model(kind).to_dict()
    config = {name: value for name, value in SMALL.items() if name in settings}
    if settings.get("sliding_window"):
        config["sliding_window"] = WINDOW
    if len(layer_types := sorted(set(settings.get("layer_types") or ()))) > 1:
        config["layer_types"] = layer_types
    model = make_tiny_model(kind, num_key_value_heads=4, **config | SPECIAL.get(kind, {}))
    cached = make_prefix_cache(model, cache)
    assert [count_hit_tokens(cached, each, use_cache=True) for each in (PROMPT, FORKED)] == [0, 64]
    (parts,) = [each for each in list_engine_warnings(caplog) if "identity parts" in each]
    assert '"attributes"' not in parts, "an unedited model must keep its earlier identity"
    assert count_hit_tokens(cached, FORKED, use_cache=True, num_beams=3) == 64
    batch = torch.cat([PROMPT[:, :100], torch.nn.functional.pad(FORKED, (10, 0))])
    has_window = any(import_module("transformers").DynamicCache(config=model.config).is_sliding)
    assert count_hit_tokens(cached, batch, use_cache=True) == (0 if has_window else 64)


def make_peft_model(method, **options):
    peft = import_module("peft")
    config = peft.PEFT_TYPE_TO_CONFIG_MAPPING[method](task_type="CAUSAL_LM", **options)
    model = peft.get_peft_model(make_tiny_model(), config).eval()
    for parameter in model.parameters():
        if parameter.requires_grad:  # a new adapter would change nothing
            parameter.detach().add_(torch.randn_like(parameter), alpha=0.05)
    return model


@pytest.mark.filterwarnings("ignore:::peft")
@pytest.mark.parametrize("method", [*sorted(ADAPTER_TYPES), "DORA"])
def test_listed_adapter_gives_equal_logits_after_a_hit(cache, method):
    options = {"target_modules": ["k_proj", "v_proj"]} | {
        "ADALORA": {"total_step": 1},
        "DORA": {"use_dora": True},
        "FOURIERFT": {"n_frequency": 16},
        "IA3": {"feedforward_modules": []},
        "LN_TUNING": {"target_modules": ["input_layernorm"]},
        "LORA": {"modules_to_save": ["input_layernorm"], "trainable_token_indices": [5, 6]},
        "MISS": {"r": 4},
        "ROAD": {"group_size": 4},
        "VBLORA": {"vector_length": 8},
    }.get(method, {})
    cached = make_prefix_cache(
        make_peft_model("LORA" if method == "DORA" else method, **options), cache
    )
    assert [count_hit_tokens(cached), count_hit_tokens(cached, FORKED)] == [0, 64]
    with cached.model.disable_adapter():
        assert [count_hit_tokens(cached), count_hit_tokens(cached, FORKED)] == [0, 64]


def make_model_with_bidirectional_layers():
    model = make_tiny_model()
    for layer in model.model.layers:
        layer.self_attn.is_causal = False
    return model


def make_model_with_own_attention_class():
    model = make_tiny_model()
    attention = model.model.layers[0].self_attn
    attention.__class__ = type("OwnAttention", (type(attention),), {"__module__": "own"})
    return model


def make_model_with_own_attention_function():
    def attend_to_all(_module, query, key, value, *_, **__):
        attend = torch.nn.functional.scaled_dot_product_attention
        return attend(query, key, value, enable_gqa=True).transpose(1, 2), None

    import_module("transformers").AttentionInterface.register("own", attend_to_all)
    model = make_tiny_model()
    model.set_attn_implementation("own")
    return model


UNKNOWN = {
    "model type roformer": lambda: make_tiny_model("roformer"),
    "model type phimoe": lambda: make_tiny_model("phimoe"),
    "is_causal=False": lambda: make_tiny_model(is_causal=False),
    "cache layer DynamicCompressedLayer": lambda: make_tiny_model(
        layer_types=["indexed_attention"] * 2
    ),
    "rope_type='dynamic'": lambda: make_tiny_model(rope_scaling={"type": "dynamic", "factor": 2.0}),
    "LlamaAttention is not causal": make_model_with_bidirectional_layers,
    "class OwnAttention": make_model_with_own_attention_class,
    "implementation own": make_model_with_own_attention_function,
    "PROMPT_TUNING": lambda: make_peft_model("PROMPT_TUNING", num_virtual_tokens=4),
    "ALoraLinearVariant": lambda: make_peft_model(
        "LORA", target_modules=["k_proj"], alora_invocation_tokens=PROMPT[0, 3:5].tolist()
    ),
}


@pytest.mark.filterwarnings("ignore:::peft")
@pytest.mark.parametrize("reason", UNKNOWN)
def test_model_not_known_as_safe_runs_uncached(cache, reason, caplog):
    cached = make_prefix_cache(UNKNOWN[reason](), cache)
    assert [count_hit_tokens(cached), count_hit_tokens(cached, FORKED)] == [0, 0]
    (warning,) = list_engine_warnings(caplog)
    assert reason in warning


@pytest.mark.parametrize("name", ["inputs_embeds", "token_type_ids"])
def test_inputs_besides_tokens_neither_load_nor_store(cache, name):
    cached = make_prefix_cache(make_tiny_model("gpt2"), cache)
    value = {
        "inputs_embeds": torch.rand(1, 150, 32, device=PROMPT.device),
        "token_type_ids": torch.zeros_like(PROMPT),
    }[name]
    calls = [{name: value}, {}, {name: value}, {}]
    assert [count_hit_tokens(cached, **options) for options in calls] == [0, 0, 0, 128]


def test_renamed_name_of_transformers_is_refused(cache, monkeypatch):
    model = make_tiny_model()
    monkeypatch.delattr(import_module("transformers").GenerationMixin, "_prepare_generation_config")
    with pytest.raises(RuntimeError, match=r"transformers 5.* has no _prepare_generation_config"):
        make_prefix_cache(model, cache)


def test_qwen_without_its_step_for_positions_is_uncacheable():
    prompts = import_module("pinfold.engines.transformers.prompts")
    model = build_model("Qwen3-VL")
    model._prepare_position_ids_for_generation = None
    with pytest.raises(Uncacheable, match="positions in another way"):
        prompts.read_prompt(model, PROMPT, None, {})


def test_renamed_switch_of_peft_is_refused(cache):
    model = make_peft_model("LORA", target_modules=["k_proj"])
    del model.base_model.model.model.layers[0].self_attn.k_proj.scaling
    with pytest.raises(RuntimeError, match="PEFT is not supported: Linear has no scaling"):
        make_prefix_cache(model, cache)


def test_untested_transformers_version_logs_a_warning(cache, monkeypatch, caplog):
    model = make_tiny_model()
    adapter = import_module("pinfold.engines.transformers.prefix_cache")
    monkeypatch.setattr(adapter._transformers, "__version__", "5.99.0")
    make_prefix_cache(model, cache)
    (warning,) = list_engine_warnings(caplog)
    assert "transformers 5.99.0 is untested" in warning
