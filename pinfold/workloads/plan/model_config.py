"""Reads a model's Hugging Face `config.json`, and finds the type of each layer."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any, Final

from pinfold.system.text_files import read_text

Config = dict[str, Any]

FULL: Final = "full attention"
LATENT: Final = "latent attention"
SPARSE: Final = "sparse attention"
CHUNKED: Final = "chunked attention"
WINDOW: Final = "sliding window"
COMPRESSED_4: Final = "4-fold compressed attention"
COMPRESSED_128: Final = "128-fold compressed attention"
RECURRENT: Final = "recurrent"
NO_KV: Final = "without KV"

REMEDY: Final = "pass --token-bytes instead of --model"

_CONFIG_BYTES_MAX: Final = 1 << 24
_LAYERS_MAX: Final = 10_000

_TYPE_NAMES: Final = {
    "full_attention": FULL,
    "attention": FULL,
    "indexed_attention": SPARSE,
    "deepseek_sparse_attention": SPARSE,
    "minimax_m3_sparse": SPARSE,
    "chunked_attention": CHUNKED,
    "sliding_attention": WINDOW,
    "compressed_sparse_attention": COMPRESSED_4,
    "heavily_compressed_attention": COMPRESSED_128,
    "linear_attention": RECURRENT,
    "mamba": RECURRENT,
    "conv": RECURRENT,
    "moe": NO_KV,
    "mlp": NO_KV,
}
_TYPE_LISTS: Final = {
    "layer_types": _TYPE_NAMES,
    "layers_block_type": _TYPE_NAMES,
    "hybrid_override_pattern": {"*": FULL, "M": RECURRENT, "E": NO_KV, "-": NO_KV},
    "hybrid_layer_pattern": {"0": FULL, "1": WINDOW},
    "attn_type_list": {"0": RECURRENT, "1": FULL},
    "compress_ratios": {"0": WINDOW, "4": COMPRESSED_4, "128": COMPRESSED_128},
}
"""The fields that have one entry per layer, with the meaning of each entry."""

_FAMILY_DEFAULTS: Final[dict[str, Config]] = {
    "gemma2": {"sliding_window_pattern": 2},
    "gemma3_text": {
        "sliding_window_pattern": 6,
        "num_attention_heads": 8,
        "num_key_value_heads": 4,
        "head_dim": 256,
    },
    "nemotron_h": {"mamba_ssm_cache_dtype": "float32"},
}
"""The values that published files omit, by `model_type`."""

_LAYOUT_FIELD: Final = re.compile(
    r"mamba|ssm_|state_size|linear_(att|num)|conv(1d)?_|hybrid|compress_ra|window|swa_|local_att"
    r"|(attn|attention|block)_(layer|types)|layer_pattern|full_attn|use_cla|ut_steps"
)
"""Matches the fields with which models describe layers other than full attention."""
_WINDOW_FIELDS: Final = ("sliding_window", "use_sliding_window", "max_window_layers")
_INDEX_FIELD: Final = re.compile(r"index(er)?_")
_ENCODER_FIELDS: Final = ("is_encoder_decoder", "cross_attention_layers")


def read_config(path: Path) -> Config:
    """Return the language model's fields from a `config.json` or its folder. Raises ValueError."""
    try:
        file = path / "config.json" if path.is_dir() else path
        # JSON's own rule also accepts UTF-32, and UTF-16 without a byte-order mark.
        config = json.loads(read_text(file, _CONFIG_BYTES_MAX, json.detect_encoding))
    except (OSError, ValueError, RecursionError) as error:
        raise ValueError(f"expected 8b, 70b or a config.json: {error}") from None
    if not isinstance(config, dict):
        raise ValueError("config.json must contain a JSON object")
    for name in ("text_config", "llm_config", "language_config"):
        if isinstance(config.get(name), dict):
            config |= {key: value for key, value in config[name].items() if value is not None}
    return _FAMILY_DEFAULTS.get(str(config.get("model_type")), {}) | config


def get_count(config: Config, *names: str, default: int | None = None) -> int:
    """Return the first of these fields that is set. Raises ValueError."""
    for name in names:
        value = config.get(name)
        if type(value) is int and (0 < value < 2**32 or value == default):
            return value
        if value is not None:
            raise ValueError(f"{name} in config.json must be a positive integer, got {value!r:.40}")
    if default is None:
        raise ValueError(f"config.json has no {names[0]}: {REMEDY}")
    return default


def get_section(config: Config, name: str) -> Config:
    section = config.get(name) or {}
    if not isinstance(section, dict):
        raise ValueError(f"{name} in config.json must be an object")
    return section


def _get_list(config: Config, name: str, length: int = 0) -> list[Any]:
    """Return a list or a string's letters. Entries beyond `length` describe draft layers."""
    entries = config.get(name)
    if not isinstance(entries, list | str) or len(entries) < length:
        raise ValueError(f"{name} in config.json must be a list that covers every layer")
    return list(entries[: length or None])


def list_layer_types(config: Config) -> list[str]:
    """Return the type of each layer. Raises ValueError for one whose KV size is unknown."""
    for name in _ENCODER_FIELDS:
        if config.get(name):
            raise _make_field_error(name)
    layers = _count_layers(config)
    types = _read_listed_types(config, layers) or _infer_types(config, layers)
    types = [refine_layer_type(config, kind, layer) for layer, kind in enumerate(types)]
    if not {SPARSE, COMPRESSED_4} & set(types):
        for name, value in config.items():
            if value and _INDEX_FIELD.match(name):
                raise _make_field_error(name)
    # These layers read the KV of earlier ones.
    shared = min(layers, get_count(config, "num_kv_shared_layers", default=0))
    return types[: layers - shared] + [NO_KV] * shared


def _count_layers(config: Config) -> int:
    listed = config.get("layers_block_type")
    default = len(listed) if isinstance(listed, list) and listed else None
    layers = get_count(config, "num_hidden_layers", "n_layer", "num_layers", default=default)
    if layers > _LAYERS_MAX:
        raise ValueError(f"config.json has {layers} layers, but the limit is {_LAYERS_MAX}")
    return layers


def _read_listed_types(config: Config, layers: int) -> list[str]:
    """Return the types that the file states, or [] if it has no such field."""
    for name, meanings in _TYPE_LISTS.items():
        if config.get(name):
            entries = list(map(str, _get_list(config, name, layers)))
            for entry in entries:
                if entry not in meanings:
                    raise ValueError(
                        f"{name} in config.json has the unknown layer type {entry!r:.60}: {REMEDY}"
                    )
            return [meanings[entry] for entry in entries]
    if config.get("block_configs"):
        return list(map(_read_block_type, _get_list(config, "block_configs", layers)))
    if linear := get_section(config, "linear_attn_config"):
        numbers = _get_list(linear, "kda_layers")  # counted from 1
        return [RECURRENT if layer + 1 in numbers else FULL for layer in range(layers)]
    for name in ("full_attn_idxs", "attn_layer_indices"):
        if config.get(name):
            numbers = _get_list(config, name)
            return [FULL if layer in numbers else RECURRENT for layer in range(layers)]
    for name, other in (("full_attention_interval", RECURRENT), ("sliding_window_pattern", WINDOW)):
        if config.get(name):
            period = get_count(config, name)
            return [other if (layer + 1) % period else FULL for layer in range(layers)]
    return []


def _read_block_type(block: Any) -> str:
    if not isinstance(block, dict) or "attention" not in block:
        raise _make_field_error("block_configs")
    attention = get_section(block, "attention")
    if attention.get("window_length") or attention.get("mamba"):
        raise _make_field_error("block_configs")
    return NO_KV if attention.get("no_op") or attention.get("replace_with_linear") else FULL


def _infer_types(config: Config, layers: int) -> list[str]:
    """Assume attention in every layer, unless a field suggests otherwise."""
    for name, value in config.items():
        if value and _LAYOUT_FIELD.search(name) and name not in _WINDOW_FIELDS:
            raise _make_field_error(name)
    if not config.get("sliding_window") or not config.get("use_sliding_window", True):
        return [FULL] * layers
    first_window = get_count(config, "max_window_layers", default=0)
    return [FULL if layer < first_window else WINDOW for layer in range(layers)]


def refine_layer_type(config: Config, kind: str, layer: int) -> str:
    """Distinguish the kinds of attention that a file lists under one name."""
    if kind == WINDOW:
        context = config.get("max_position_embeddings")
        if type(context) is not int or get_count(config, "sliding_window") < context:
            return WINDOW
    elif kind != FULL:
        return kind
    if config.get("kv_lora_rank"):
        return SPARSE if config.get("index_head_dim") else LATENT
    sparse = get_section(config, "sparse_attention_config")
    if sparse.get("use_sparse_attention", bool(sparse)):
        flags = _get_list(sparse, "sparse_attention_freq")
        return SPARSE if layer >= len(flags) or flags[layer] else FULL
    return FULL


def has_own_index(config: Config, layer: int) -> bool:
    """Return whether a sparse layer has index keys, or reuses an earlier layer's selection."""
    if layer >= _count_layers(config):
        return True  # a draft layer
    for name, shared in (("indexer_types", "shared"), ("index_topk_pattern", "S")):
        if config.get(name):
            return bool(_get_list(config, name, layer + 1)[layer] != shared)
    offset = get_count(config, "index_skip_topk_offset", default=2)
    return max(0, layer - offset + 1) % get_count(config, "index_topk_freq", default=1) == 0


def apply_layer_overrides(config: Config, kind: str, layer: int) -> Config:
    """Return the fields as they apply to one layer, whose heads may differ from the others'."""
    overrides: Config = {}
    if kind == WINDOW:
        for name in ("num_key_value_heads", "head_dim", "v_head_dim", "kv_lora_rank"):
            overrides[name] = config.get(f"swa_{name}")
    else:
        overrides["head_dim"] = config.get("global_head_dim")
        if config.get("attention_k_eq_v", True):
            overrides["num_key_value_heads"] = config.get("num_global_key_value_heads")
    if config.get("block_configs") and layer < _count_layers(config):
        attention = get_section(_get_list(config, "block_configs", layer + 1)[layer], "attention")
        heads = get_count(config, "num_attention_heads")
        overrides["num_key_value_heads"] = heads // get_count(attention, "n_heads_in_group")
    by_layer = get_section(config, "per_layer_config")
    for key in by_layer:
        if key.isdecimal() and int(key) == layer:  # the keys may have leading zeros
            overrides |= get_section(by_layer, key)
    return config | {name: value for name, value in overrides.items() if value is not None}


def _make_field_error(name: str) -> ValueError:
    return ValueError(f"config.json sets {name!r:.60}, whose effect on the KV is unknown: {REMEDY}")
