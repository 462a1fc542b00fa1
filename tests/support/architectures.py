"""Small random instances of popular models, with their kinds of layers, windows and RoPE."""

from copy import deepcopy
from importlib import import_module
from typing import NamedTuple

import pytest
import torch


class Architecture(NamedTuple):
    model_type: str
    text: dict
    wrapper: dict | None = None
    """The settings of a multimodal checkpoint, besides those of its text model."""


SIZES = {
    "vocab_size": 300,
    "hidden_size": 64,
    "intermediate_size": 64,
    "num_hidden_layers": 4,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 16,
    "initializer_range": 0.1,
    "pad_token_id": 0,
    "bos_token_id": 1,
    "eos_token_id": 2,
}
IMAGE_TOKEN = 290
WINDOW = 24
SHORT_RANGE = 200
SLIDING = {"sliding_window": WINDOW, "layer_types": ["sliding_attention", "full_attention"] * 2}
MOE = {"moe_intermediate_size": 16, "num_experts_per_tok": 2}
QWEN_MOE = MOE | {"num_experts": 4, "shared_expert_intermediate_size": 16}
ROUTED = MOE | {"n_routed_experts": 4, "n_group": 1, "topk_group": 1}
MLA = {"num_key_value_heads": 4} | dict.fromkeys(
    ["q_lora_rank", "kv_lora_rank", "qk_rope_head_dim", "qk_nope_head_dim", "v_head_dim"], 16
)
DELTA = {
    "linear_key_head_dim": 8,
    "linear_value_head_dim": 8,
    "linear_num_key_heads": 2,
    "linear_num_value_heads": 4,
}
MAMBA = {"mamba_n_heads": 8, "mamba_d_state": 8, "mamba_chunk_size": 24}
CONV = {"layer_types": ["conv", "full_attention"] * 2}
SHARED_KV = {
    "num_kv_shared_layers": 2,
    "vocab_size_per_layer_input": 300,
    "hidden_size_per_layer_input": 8,
}
VISION = {
    "hidden_size": 32,
    "intermediate_size": 32,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "image_size": 32,
    "patch_size": 4,
}
LLAVA = {"vision_config": VISION | {"num_hidden_layers": 2}, "image_token_index": IMAGE_TOKEN}
PIXTRAL = LLAVA | {"vision_config": VISION | {"image_size": 128, "head_dim": 16}}
GEMMA3_VISION = {
    "vision_config": VISION,
    "mm_tokens_per_image": 64,
    "image_token_index": IMAGE_TOKEN,
}
IDEFICS = {
    "vision_config": VISION,
    "scale_factor": 2,
    "image_token_id": IMAGE_TOKEN,
    "pad_token_id": 0,
}
QWEN_VISION = {
    "vision_config": {
        "depth": 1,
        "hidden_size": 32,
        "intermediate_size": 32,
        "num_heads": 2,
        "out_hidden_size": 64,
        "patch_size": 4,
        "deepstack_visual_indexes": [0],
    },
    "image_token_id": IMAGE_TOKEN,
    "video_token_id": 291,
    "vision_start_token_id": 292,
    "vision_end_token_id": 293,
}


def make_rope(rope_type, **parameters):
    return {"rope_parameters": {"rope_type": rope_type, "rope_theta": 1e4, **parameters}}


MROPE = make_rope("default", mrope_section=[4, 2, 2])
QWEN3_5 = (
    DELTA
    | {"head_dim": 64}
    | make_rope(
        "default", mrope_section=[3, 3, 2], mrope_interleaved=True, partial_rotary_factor=0.25
    )
)
# The prompts are longer than this original range, so that the scaling takes effect.
SCALED = {"factor": 8.0, "original_max_position_embeddings": 64}
LONGROPE = make_rope(
    "longrope",
    short_factor=[1.0] * 6,
    long_factor=[4.0] * 6,
    partial_rotary_factor=0.75,
    original_max_position_embeddings=SHORT_RANGE,
)
GEMMA3_ROPE = {
    "rope_parameters": {
        "sliding_attention": {"rope_type": "default", "rope_theta": 1e4},
        "full_attention": {"rope_type": "linear", "rope_theta": 1e6, "factor": 8.0},
    }
}
GEMMA4 = SLIDING | SHARED_KV | {"global_head_dim": 32}
GEMMA4_UNIFIED = SLIDING | {"global_head_dim": 32}
LFM3 = SLIDING | {"layer_types": ["conv", "sliding_attention", "conv", "full_attention"]}
GEMMA4_TOKENS = {"image_token_id": IMAGE_TOKEN, "video_token_id": 291, "audio_token_id": 294}
GEMMA4_VISION = GEMMA4_TOKENS | {
    "vision_config": VISION
    | {
        "num_key_value_heads": 2,
        "head_dim": 16,
        "pooling_kernel_size": 2,
        "position_embedding_size": 64,
    }
}
GEMMA4_PATCHES = GEMMA4_TOKENS | {
    "vision_config": {
        "patch_size": 2,
        "pooling_kernel_size": 2,
        "mm_embed_dim": 32,
        "output_proj_dims": 32,
        "mm_posemb_size": 64,
    }
}

POPULAR = {
    "Llama-3": Architecture(
        "llama", make_rope("llama3", low_freq_factor=1.0, high_freq_factor=4.0, **SCALED)
    ),
    "Qwen2.5": Architecture("qwen2", {}),
    "Qwen3": Architecture("qwen3", {}),
    "Mistral-7B-v0.3": Architecture("mistral", {"sliding_window": None}),
    "SmolLM3": Architecture("smollm3", {}),
    "DeepSeek-V3": Architecture("deepseek_v3", MLA | ROUTED | make_rope("yarn", **SCALED)),
    "GLM-4.5": Architecture("glm4_moe", ROUTED),
    "Phi-4-mini": Architecture(
        "phi3",
        LONGROPE | {"sliding_window": 262144, "original_max_position_embeddings": SHORT_RANGE},
    ),
    "gpt-oss": Architecture(
        "gpt_oss", SLIDING | {"num_local_experts": 4, "num_experts_per_tok": 2}
    ),
    "Gemma-3-1B": Architecture("gemma3_text", SLIDING),
    "Gemma-3-4B": Architecture("gemma3", SLIDING | GEMMA3_ROPE, GEMMA3_VISION),
    "Gemma-4": Architecture("gemma4", GEMMA4, GEMMA4_VISION),
    "Gemma-4-12B": Architecture("gemma4_unified", GEMMA4_UNIFIED, GEMMA4_PATCHES),
    "Granite-SWA": Architecture("granite_swa", SLIDING),
    "LFM3": Architecture("lfm3", LFM3),
    "Ministral-3": Architecture(
        "mistral3",
        {"model_type": "ministral3"} | make_rope("yarn", llama_4_scaling_beta=0.1, **SCALED),
        PIXTRAL,
    ),
    "Qwen3-VL": Architecture("qwen3_vl", MROPE, QWEN_VISION),
    "Qwen3.5": Architecture("qwen3_5", QWEN3_5, QWEN_VISION),
    "Qwen3.5-MoE": Architecture("qwen3_5_moe", QWEN3_5 | QWEN_MOE, QWEN_VISION),
    "LFM2": Architecture("lfm2", CONV),
    "Granite-4-H": Architecture(
        "granitemoehybrid",
        MAMBA | {"layer_types": ["mamba", "attention"] * 2, "shared_intermediate_size": 16},
    ),
    "Nemotron-3": Architecture(
        "nemotron_h",
        ROUTED
        | {
            "layers_block_type": ["mamba", "moe", "attention", "mamba"],
            "mamba_num_heads": 8,
            "mamba_head_dim": 16,
            "ssm_state_size": 8,
            "n_groups": 1,
            "chunk_size": 24,
            "moe_shared_expert_intermediate_size": 16,
        },
    ),
}
OTHERS = {
    "Falcon-H1": Architecture("falcon_h1", MAMBA | {"mamba_d_ssm": 64}),
    "Gemma-3n-text": Architecture(
        "gemma3n_text",
        SLIDING
        | SHARED_KV
        | {"laurel_rank": 4, "activation_sparsity_pattern": [0.95, 0.0, 0.0, 0.0]},
    ),
    "Gemma-4-text": Architecture("gemma4_text", GEMMA4),
    "Gemma-4-12B-text": Architecture("gemma4_unified_text", GEMMA4_UNIFIED),
    "Gemma-4-large": Architecture(
        "gemma4",
        GEMMA4
        | {
            "use_bidirectional_attention": "vision",
            "attention_k_eq_v": True,
            "num_global_key_value_heads": 1,
            "num_kv_shared_layers": 0,
        },
        GEMMA4_VISION,
    ),
    "Granite-4-dense": Architecture(
        "granitemoehybrid",
        {
            "layer_types": ["attention"] * 4,
            "position_embedding_type": "rope",
            "num_local_experts": 0,
        },
    ),
    "Idefics3": Architecture("idefics3", {"model_type": "llama"}, IDEFICS),
    "LFM2-MoE": Architecture("lfm2_moe", CONV | MOE | {"num_experts": 4}),
    "LLaVA": Architecture("llava", {"model_type": "llama"}, LLAVA),
    "Llama-4-text": Architecture(
        "llama4_text",
        {
            "attention_chunk_size": WINDOW,
            "floor_scale": WINDOW,
            "intermediate_size_mlp": 64,
            "num_local_experts": 2,
        },
    ),
    "Mamba-2": Architecture(
        "mamba2", {"num_heads": 8, "n_groups": 1, "state_size": 8, "chunk_size": 24}
    ),
    "Mistral-7B-v0.1": Architecture("mistral", {"sliding_window": WINDOW}),
    "Olmo-Hybrid": Architecture("olmo_hybrid", DELTA),
    "Phi-3-mini": Architecture("phi3", {"sliding_window": WINDOW}),
    "Qwen2.5-VL": Architecture("qwen2_5_vl", MROPE, QWEN_VISION),
    "Qwen3-Next": Architecture("qwen3_next", DELTA | QWEN_MOE),
    "Qwen3-VL-MoE": Architecture("qwen3_vl_moe", MROPE | QWEN_MOE, QWEN_VISION),
    "Qwen3.5-text": Architecture("qwen3_5_text", QWEN3_5),
    "Qwen3.5-MoE-text": Architecture("qwen3_5_moe_text", QWEN3_5 | QWEN_MOE),
    "SmolVLM2": Architecture("smolvlm", {"model_type": "llama"}, IDEFICS),
}
ARCHITECTURES = POPULAR | OTHERS


def list_architectures(*quick, among=ARCHITECTURES):
    """Return a test's parameters, of which all but `quick` are marked as slow."""
    slow = [pytest.param(name, marks=pytest.mark.slow) for name in among if name not in quick]
    return [*quick, *slow]


def build_model(name, **settings):
    library = import_module("transformers")  # imported late: it takes seconds
    model_type, text, wrapper = deepcopy(ARCHITECTURES[name])
    text = SIZES | text | settings
    torch.manual_seed(0)
    if wrapper is None:
        config = library.AutoConfig.for_model(model_type, **text)
        return library.AutoModelForCausalLM.from_config(config).eval()
    config = library.AutoConfig.for_model(model_type, text_config=text, **wrapper)
    return library.AutoModelForImageTextToText.from_config(config).eval()


def draw_tokens(count, seed):
    return torch.randint(3, 280, (count,), generator=torch.Generator().manual_seed(seed)).tolist()


def make_inputs(*rows):
    """Return the prompts as a tokenizer does that pads on the left."""
    width = max(map(len, rows))
    ids = [[0] * (width - len(row)) + row for row in rows]
    mask = [[0] * (width - len(row)) + [1] * len(row) for row in rows]
    return {"input_ids": torch.tensor(ids), "attention_mask": torch.tensor(mask)}


class Answer(NamedTuple):
    hit: int
    tokens: list[int]
    """The first sequence, with its prompt."""


def ask(cached, *rows, reply=2, tolerance=1e-5, **options):
    """Generate with and without the cache, and require equal tokens and nearly equal logits."""
    options |= make_inputs(*rows)
    options |= {"min_new_tokens": reply, "max_new_tokens": reply}
    outputs = []
    for generator in cached, cached.model:
        torch.manual_seed(1)
        outputs.append(
            generator.generate(**options, output_logits=True, return_dict_in_generate=True)
        )
    output, expected = outputs
    logits = torch.stack(expected.logits)
    error = (torch.stack(output.logits) - logits).abs().max() / logits.abs().max()
    assert error <= tolerance, f"the logits differ by a relative {error:.1e}"
    assert torch.equal(output.sequences, expected.sequences)
    return Answer(cached.cached_tokens, output.sequences[0].tolist())


def add_probe(monkeypatch, kind, name, method):
    """Replace a method by one that only observes, and that `PrefixCache` therefore accepts."""
    patches = import_module("pinfold.engines.transformers.patches")
    is_replaced = patches._is_replaced
    monkeypatch.setattr(kind, name, method)
    monkeypatch.setattr(
        patches,
        "_is_replaced",
        lambda owner, name, value: value is not method and is_replaced(owner, name, value),
    )


class CallAtToken:
    """A streamer that calls each function after the reply's token with that number, from 1."""

    def __init__(self, functions):
        self._functions = functions
        self._tokens = -1  # the first call has the prompt

    def put(self, _):
        self._tokens += 1
        if self._tokens in self._functions:
            self._functions[self._tokens]()

    def end(self):
        pass


def press_ctrl_c(*_, **__):
    raise KeyboardInterrupt
