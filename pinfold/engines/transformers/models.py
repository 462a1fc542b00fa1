"""The transformers models in which a prefix's KV depends on nothing but the prefix's tokens."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any, Final

MODEL_TYPES: Final = frozenset(
    """
    apertus apertus1p5_text arcee aria_text axk1 biogpt bitnet bloom codegen cohere ctrl dbrx
    deepseek_v2 deepseek_v3 diffllama dots1 ernie4_5 ernie4_5_moe exaone exaone4 falcon flex_olmo
    gemma glm glm4 glm4_moe glm4_moe_lite gpt2 gpt_bigcode gpt_neo gpt_neox gpt_neox_japanese gptj
    granite granitemoe granitemoeshared helium hunyuan_v1_dense hunyuan_v1_moe hy_v3 hyperclovax
    internlm3 iquestcoder jais2 jetmoe llama longcat_flash mellum minicpm3 minicpm5_moe minimax_m2
    ministral3 mistral mixtral mpt nanochat nemotron olmo olmo2 olmoe opt param2moe persimmon phi
    phi3 qwen2 qwen2_moe qwen3 qwen3_moe sarvam_mla sarvam_moe seed_oss smollm3 solar_open stablelm
    starcoder2 xglm youtu
    """.split()  # noqa: SIM905  one name per line would take 80 lines
)
"""Causal models. A test compares each one's logits with and without the cache."""
ADAPTER_TYPES: Final = frozenset(
    """
    ADALORA BOFT FOURIERFT HRA IA3 LN_TUNING LOHA LOKR LORA MISS OFT RANDLORA ROAD VBLORA VERA
    """.split()  # noqa: SIM905
)
"""PEFT methods that transform each token by itself. They have the same test."""
SAFE_SETTINGS: Final[dict[str, tuple[object, ...]]] = {
    "rope_type": ("default", "linear", "yarn", "llama3", "proportional"),
    "is_causal": (True,),
    "use_bidirectional_attention": (None, False),
}
"""The values with which a token's KV depends neither on later tokens nor on the prompt's length."""
ATTENTION: Final = re.compile(
    r"eager|sdpa|flex_attention|flash_attention_\d|kernels-community/.*flash-attn.*"
)
"""The attention implementations that come with transformers."""


def find_reason_not_to_reuse(model: Any, fields: dict[str, Any]) -> str:
    """Return why the model's prefixes are not known to be reusable, or "" if they are.

    `fields` is the model's configuration as plain data.
    """
    config = model.config
    if config.is_encoder_decoder or config.get_text_config(decoder=True) is not config:
        return "only decoder-only text models are supported"
    if getattr(model, "is_quantized", False):
        return "quantized models are not supported"
    if config.model_type not in MODEL_TYPES:
        return f"the model type {config.model_type} is not known to have causal, full attention"
    if not ATTENTION.fullmatch(str(config._attn_implementation)):
        return f"the attention implementation {config._attn_implementation} is unknown"
    for name, value in _list_nested_fields(fields):
        if name in SAFE_SETTINGS and value not in SAFE_SETTINGS[name]:
            return f"with {name}={value!r}, KV may depend on the rest of the prompt"
    for adapter in getattr(model, "peft_config", {}).values():
        if (method := getattr(adapter.peft_type, "value", adapter.peft_type)) not in ADAPTER_TYPES:
            return f"the PEFT method {method} is not supported"
    return next(filter(None, map(_find_reason_in_module, model.modules())), "")


def _find_reason_in_module(module: Any) -> str:
    kind = type(module)
    state = vars(module)
    if "config" in state and not kind.__module__.startswith(("transformers.", "peft.")):
        return f"the class {kind.__name__} is not part of transformers"
    if not state.get("is_causal", True):
        return f"a {kind.__name__} is not causal"
    for variant in state.get("lora_variant", {}).values():
        if not type(variant).__name__.startswith("Dora"):
            return f"the LoRA variant {type(variant).__name__} is not supported"
    return ""


def _list_nested_fields(fields: dict[str, Any]) -> Iterator[tuple[str, Any]]:
    for name, value in fields.items():
        yield name, value
        if isinstance(value, dict):
            yield from _list_nested_fields(value)
