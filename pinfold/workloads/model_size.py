"""The KV bytes per token of a model, from its Hugging Face `config.json`."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any, Final

PRESETS: Final = {"8b": 128 * 2**10, "70b": 320 * 2**10}
"""K and V for 32 or 80 layers, 8 heads, head size 128 and 2-byte values."""

_CONFIG_BYTES_MAX: Final = 1 << 24
_VALUE_BYTES: Final = {"float16": 2, "bfloat16": 2, "float32": 4}
_OTHER_LAYOUTS: Final = (
    "attention_chunk_size",
    "attn_layer_period",
    "attn_type_list",
    "block_configs",
    "block_types",
    "compress_ratios",
    "cross_attention_layers",
    "full_attention_interval",
    "full_attn_idxs",
    "hybrid_override_pattern",
    "index_head_dim",
    "is_encoder_decoder",
    "layers_block_type",
    "linear_attn_config",
    "mamba_d_state",
    "num_kv_shared_layers",
    "state_size",
)
"""Fields of models whose layers do not all keep the same K and V for every token."""


def find_token_bytes(model: str) -> int:
    """Return the KV size of a preset, a `config.json` or its folder. Raises ValueError."""
    if model in PRESETS:
        return PRESETS[model]
    path = Path(model)
    try:
        with (path / "config.json" if path.is_dir() else path).open("rb") as file:
            config = json.loads(file.read(_CONFIG_BYTES_MAX))
    except (OSError, ValueError, RecursionError) as error:
        raise ValueError(f"expected {', '.join(PRESETS)} or a config.json: {error}") from None
    if not isinstance(config, dict):
        raise ValueError("config.json must contain a JSON object")
    for name in ("text_config", "llm_config", "language_config"):
        if isinstance(config.get(name), dict):
            config |= {key: value for key, value in config[name].items() if value is not None}
    if name := _find_other_layout(config):
        raise ValueError(
            f"config.json sets {name}, but only full attention in every layer is modeled: pass "
            "--token-bytes for an estimate"
        )
    layers = _get_count(config, "num_hidden_layers", "n_layer", "num_layers")
    return layers * _count_layer_values(config) * _find_value_bits(config) // 8


def _find_other_layout(config: dict[str, Any]) -> str:
    """Return the field that rules out full attention in every layer, or ""."""
    if isinstance(config.get("layer_types"), list):
        if any(kind != "full_attention" for kind in config["layer_types"]):
            return "layer_types"
    elif config.get("sliding_window") and config.get("use_sliding_window", True):
        context = config.get("max_position_embeddings")
        if type(context) is not int or _get_count(config, "sliding_window") < context:
            return "sliding_window"
    return next((name for name in _OTHER_LAYOUTS if config.get(name)), "")


def _count_layer_values(config: dict[str, Any]) -> int:
    if config.get("kv_lora_rank"):  # latent attention keeps one vector for all heads
        return _get_count(config, "kv_lora_rank") + _get_count(config, "qk_rope_head_dim")
    heads = _get_count(config, "num_attention_heads", "n_head")
    kv_heads = _get_count(
        config,
        "num_key_value_heads",
        "num_kv_heads",
        "n_head_kv",
        "multi_query_group_num",
        default=heads,
    )
    if config.get("multi_query") and not config.get("new_decoder_architecture"):
        kv_heads = 1
    key_size = _get_count(config, "head_dim", "kv_channels", default=0)
    key_size = key_size or _get_count(config, "hidden_size", "n_embd", "n_embed") // heads
    if not key_size:
        raise ValueError("hidden_size in config.json is less than num_attention_heads")
    return kv_heads * (key_size + _get_count(config, "v_head_dim", default=key_size))


def _find_value_bits(config: dict[str, Any]) -> int:
    quantization = config.get("quantization_config")
    if isinstance(quantization, dict) and isinstance(quantization.get("kv_cache_scheme"), dict):
        return _get_count(quantization["kv_cache_scheme"], "num_bits")
    dtype = str(config.get("dtype") or config.get("torch_dtype") or "float16")
    if dtype not in _VALUE_BYTES:
        raise ValueError(f"config.json has the unknown dtype {dtype!r}: pass --token-bytes")
    return 8 * _VALUE_BYTES[dtype]


def _get_count(config: dict[str, Any], *names: str, default: int | None = None) -> int:
    for name in names:
        value = config.get(name)
        if type(value) is int and value > 0:
            return value
        if value is not None:
            raise ValueError(f"{name} in config.json must be a positive integer, got {value!r:.40}")
    if default is None:
        raise ValueError(f"config.json has no {names[0]}: pass --token-bytes")
    return default
