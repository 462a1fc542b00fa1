"""What a worker decides while it loads a model, and which no setting of the engine shows."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

from pinfold.engines.identity.model import extract_model_config_fields

PLAIN_TYPES: Final = frozenset({"auto", "bf16", "bfloat16", "float16", "float32", "float64"})
"""The types of KV whose bytes mean the same on every device."""
DERIVED_FIELDS: Final = frozenset(
    {
        # Defaults and aliases, which follow from the rest of the identity.
        "architectures",
        "attention_bias",
        "attn_output_gate",
        "dtype",
        "encoder_only",
        "hidden_size",
        "is_mm_prefix_lm",
        "language_only",
        "linear_num_key_heads_cpu",
        "linear_num_value_heads_cpu",
        "moe_layer_freq",
        "num_hidden_layers",
        "num_ln_in_parallel_attn",
        "original_num_attention_heads",
        "original_total_num_kv_heads",
        "projector_hidden_act",
        "qk_norm",
        "total_num_heads",
        "total_num_kv_heads",
        # The output layer, which follows the last KV.
        "final_logit_softcapping",
        "num_labels",
        "tie_word_embeddings",
        # Copies of settings, which are classified themselves.
        "max_model_len",
        "ple_offload_backend",
        "ple_offload_dir",
        "ple_offload_embedding",
    }
)
"""Fields that models write into their configuration, but that distinguish no two engines' KV."""


def find_changed_fields(before: Mapping[str, Any], after: Mapping[str, Any]) -> dict[str, Any]:
    """Return the new value of each changed field that is not derived. A deleted one has None."""
    changed: dict[str, Any] = {}
    for name in sorted((before.keys() | after.keys()) - DERIVED_FIELDS):
        old, new = before.get(name), after.get(name)
        if isinstance(old, dict) and isinstance(new, dict):
            if nested := find_changed_fields(old, new):
                changed[name] = nested
        elif old != new:
            changed[name] = new
    return changed


def choose_config(typed: dict[str, Any], loaded: dict[str, Any]) -> dict[str, Any]:
    """Return a worker's configuration, unless it says no more than the one before loading.

    Stored chunks are named by the latter.
    """
    return loaded if find_changed_fields(typed, loaded) else typed


def read_loaded_config(model_config: Any, model: Any) -> dict[str, Any]:
    """Return the configuration that a model runs with. `model_config` is its engine's."""
    fields: dict[str, Any] = extract_model_config_fields(model_config.hf_config)
    text = model_config.hf_text_config
    # A multimodal model can give its language model a copy, which that one then changes.
    for name, child in model.named_children():
        own = getattr(child, "config", text)
        if own is not text and type(own) is type(text):
            if changed := find_changed_fields(*map(extract_model_config_fields, (text, own))):
                fields[f"{name}.config"] = changed
    return fields


def list_quantized_types(types: Iterable[object]) -> list[str]:
    """Return the names of those that are quantized. Each is a torch type, a name or None."""
    names = {str(each).removeprefix("torch.") for each in types if each is not None}
    return sorted(names - PLAIN_TYPES)


def describe_device(platform: Any, index: int) -> str:
    """Return a device's architecture, or else its name. `platform` is vLLM's or SGLang's."""
    try:
        capability = platform.get_device_capability(index)
        if capability is None or not capability.major:
            return f"{platform.device_name} {platform.get_device_name(index)}"
    except RuntimeError:  # the engines' base platforms implement neither method
        return str(platform.device_name)
    return f"{platform.device_name} {capability.major}.{capability.minor}"
