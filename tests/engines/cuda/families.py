"""Small configurations of current model families, and the flags with which fleets serve them.

Each has few layers, and the KV heads of one rank of a large model.
"""

from typing import NamedTuple

SMALL = {
    "hidden_size": 512,
    "intermediate_size": 256,
    "vocab_size": 1_000,
    "pad_token_id": 0,
    "bos_token_id": 1,
    "eos_token_id": 2,
    "max_position_embeddings": 32_768,
    "num_hidden_layers": 4,
}
EXPERTS = {"moe_intermediate_size": 128, "num_experts_per_tok": 2}
DEEPSEEK = EXPERTS | {"n_routed_experts": 8, "q_lora_rank": 256, "num_nextn_predict_layers": 1}
LATENT = DEEPSEEK | {"n_group": 1, "topk_group": 1, "first_k_dense_replace": 1}
FP8_WEIGHTS = {
    "quant_method": "fp8",
    "activation_scheme": "dynamic",
    "fmt": "e4m3",
    "scale_fmt": "ue8m0",
    "weight_block_size": [128, 128],
}
# For fp8 KV, vLLM would choose version 4, which compiles its kernels with CUTLASS.
FP8_KV = {"kv_cache_dtype": "fp8", "attention_config": {"flash_attn_version": 3}}
TWO_RANKS = {"tensor_parallel_size": 2}


def use_mtp(tokens):
    return {"speculative_config": {"method": "mtp", "num_speculative_tokens": tokens}}


def make_heads(attention, kv=1):
    return {"num_attention_heads": attention, "num_key_value_heads": kv}


class Family(NamedTuple):
    config_class: str
    architecture: str
    shape: dict
    flags: dict
    checkpoint_fields: dict = {}  # noqa: RUF012  # never changed
    """Those of a published `config.json` that the class does not take."""

    def save_config(self, folder):
        import transformers

        config = getattr(transformers, self.config_class)(**SMALL | self.shape)
        config.update({"architectures": [self.architecture], **self.checkpoint_fields})
        config.to_json_file(folder / "config.json", use_diff=False)
        return folder


FAMILIES = {
    "DeepSeek V3": Family(
        "DeepseekV3Config", "DeepseekV3ForCausalLM", LATENT | make_heads(16, 16), TWO_RANKS
    ),
    "DeepSeek V3.2": Family(
        "DeepseekV32Config", "DeepseekV32ForCausalLM", LATENT | make_heads(64, 64), use_mtp(1)
    ),
    "DeepSeek V4": Family(
        "DeepseekV4Config",
        "DeepseekV4ForCausalLM",
        DEEPSEEK | {"num_hidden_layers": 7, "o_lora_rank": 128},
        FP8_KV | {"block_size": 256},
        {"expert_dtype": "fp8", "quantization_config": FP8_WEIGHTS},
    ),
    "Gemma 4": Family(
        "Gemma4TextConfig",
        "Gemma4ForCausalLM",
        make_heads(8, 4)
        | {
            "num_hidden_layers": 6,
            "num_global_key_value_heads": 1,
            "attention_k_eq_v": True,
            "sliding_window": 1_024,
            "hidden_size_per_layer_input": 0,
            "vocab_size_per_layer_input": 1_000,
        },
        {},
    ),
    "GLM-4.7": Family(
        "Glm4MoeConfig",
        "Glm4MoeForCausalLM",
        EXPERTS
        | make_heads(12)
        | {"n_routed_experts": 8, "head_dim": 128, "num_nextn_predict_layers": 1},
        use_mtp(1),
    ),
    "gpt-oss": Family(
        "GptOssConfig",
        "GptOssForCausalLM",
        make_heads(8) | {"num_local_experts": 4, "num_experts_per_tok": 2},
        {},
    ),
    "Llama 4": Family(
        "Llama4TextConfig",
        "Llama4ForCausalLM",
        make_heads(5) | {"num_local_experts": 2, "intermediate_size_mlp": 256},
        FP8_KV,
    ),
    "Nemotron-H": Family(
        "NemotronHConfig",
        "NemotronHForCausalLM",
        EXPERTS
        | make_heads(4)
        | {
            "num_hidden_layers": 8,
            "hybrid_override_pattern": "MEM*EMEM",
            "n_routed_experts": 8,
            "moe_shared_expert_intermediate_size": 128,
            "mamba_num_heads": 16,
            "mamba_head_dim": 64,
            "n_groups": 1,
        },
        FP8_KV,
    ),
    "Qwen3 MoE": Family(
        "Qwen3MoeConfig",
        "Qwen3MoeForCausalLM",
        EXPERTS | make_heads(8) | {"num_experts": 8, "head_dim": 128},
        TWO_RANKS,
    ),
    "Qwen3.5": Family(
        "Qwen3_5MoeTextConfig",
        "Qwen3_5MoeForCausalLM",
        EXPERTS
        | make_heads(4)
        | {
            "num_hidden_layers": 8,
            "num_experts": 8,
            "shared_expert_intermediate_size": 128,
            "head_dim": 256,
            "linear_num_key_heads": 2,
            "linear_num_value_heads": 8,
        },
        use_mtp(1),
        {"mamba_ssm_dtype": "float32", "mtp_num_hidden_layers": 1},
    ),
}
