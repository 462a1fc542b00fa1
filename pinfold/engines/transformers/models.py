"""The transformers models in which a prefix's KV depends on nothing but the prefix."""

from __future__ import annotations

import inspect
import re
import sys
from collections.abc import Iterator
from functools import partial
from types import BuiltinFunctionType, FunctionType, MethodType
from typing import Any, Final

MODEL_TYPES: Final = frozenset(
    """
    apertus apertus1p5_text arcee aria_text axk1 biogpt bitnet bloom codegen cohere cohere2 ctrl
    dbrx deepseek_v2 deepseek_v3 diffllama dots1 ernie4_5 ernie4_5_moe exaone exaone4 falcon
    falcon_h1 flex_olmo gemma gemma2 gemma3_text gemma3n_text gemma4_text gemma4_unified_text glm
    glm4 glm4_moe glm4_moe_lite gpt2 gpt_bigcode gpt_neo gpt_neox gpt_neox_japanese gpt_oss gptj
    granite granite_swa granitemoe granitemoehybrid granitemoeshared helium hunyuan_v1_dense
    hunyuan_v1_moe hy_v3 hyperclovax internlm3 iquestcoder jais2 jetmoe lfm2 lfm2_moe lfm3 llama
    llama4_text longcat_flash mamba2 mellum minicpm3 minicpm5_moe minimax_m2 ministral ministral3
    mistral mixtral mpt nanochat nemotron nemotron_h olmo olmo2 olmo3 olmo_hybrid olmoe opt
    param2moe persimmon phi phi3 qwen2 qwen2_moe qwen3 qwen3_5_moe_text qwen3_5_text qwen3_moe
    qwen3_next sarvam_mla sarvam_moe seed_oss smollm3 solar_open stablelm starcoder2 xglm youtu
    """.split()  # noqa: SIM905  one name per line would take 80 lines
)
"""Causal models. A test compares each one's logits with and without the cache."""
MULTIMODAL_TYPES: Final = frozenset(
    """
    gemma3 gemma4 gemma4_unified idefics3 llava mistral3 qwen2_5_vl qwen3_5 qwen3_5_moe qwen3_vl
    qwen3_vl_moe smolvlm
    """.split()  # noqa: SIM905
)
"""Models that pass text and images to their own causal model, or to one above. Tested alike."""
ADAPTER_TYPES: Final = frozenset(
    """
    ADALORA BOFT FOURIERFT HRA IA3 LN_TUNING LOHA LOKR LORA MISS OFT RANDLORA ROAD VBLORA VERA
    """.split()  # noqa: SIM905
)
"""PEFT methods that transform each token by itself. They have the same test."""
SAFE_SETTINGS: Final[dict[str, tuple[object, ...]]] = {
    "rope_type": ("default", "linear", "yarn", "llama3", "proportional", "longrope"),
    "is_causal": (True,),
    "use_bidirectional_attention": (None, False, "vision"),
}
"""The values with which a token's KV depends neither on later tokens nor on the prompt's length.

For LongRoPE, that holds up to `find_token_limit`.
"""
ATTENTION: Final = re.compile(
    r"eager|sdpa|flex_attention|flash_attention_\d|kernels-community/.*flash-attn.*"
)
"""The attention implementations that come with transformers."""
COMPILED_MODULE: Final = "torch._dynamo.eval_frame.OptimizedModule"
MODULE_ORIGINS: Final = ("transformers.", "peft.", "torch.nn.modules.", COMPILED_MODULE)
"""The packages whose modules keep their state where the identity sees it."""
FOUR_BIT_MODULE: Final = "bitsandbytes.nn.modules.Linear4bit"
FUNCTION_ORIGINS: Final = frozenset(
    {"transformers", "peft", "torch", "accelerate", "kernels", "functools"}
)
"""The packages whose functions a module may have as attributes, such as an activation."""


class Uncacheable(Exception):
    """This call must run without the cache. The message gives the reason."""


def find_reason_not_to_reuse(model: Any, fields: dict[str, Any]) -> str:
    """Return why the model's prefixes are not known to be reusable, or "" if they are.

    `fields` is the model's configuration as plain data.
    """
    return next(_list_reasons(model, fields), "")


def find_token_limit(fields: dict[str, Any]) -> int:
    """Return LongRoPE's short range, beyond which it rotates all tokens differently.

    Phi-3 discards its cache at the end of that range even without LongRoPE.
    """
    limits: list[int] = [
        value["original_max_position_embeddings"]
        for _, value in _list_text_fields(fields)
        if isinstance(value, dict) and value.get("rope_type") == "longrope"
    ]
    if fields.get("model_type") == "phi3":
        limits.append(fields["original_max_position_embeddings"])
    return min(limits, default=sys.maxsize)


def _list_reasons(model: Any, fields: dict[str, Any]) -> Iterator[str]:
    yield from _list_reasons_in_config(model.config, fields)
    is_four_bit = (fields.get("quantization_config") or {}).get("load_in_4bit", False)
    if getattr(model, "is_quantized", False) and not is_four_bit:
        yield "quantized models are not supported, except with bitsandbytes' 4-bit weights"
    for adapter in getattr(model, "peft_config", {}).values():
        if (method := getattr(adapter.peft_type, "value", adapter.peft_type)) not in ADAPTER_TYPES:
            yield f"the PEFT method {method} is not supported"
    for module in model.modules():
        yield from _list_reasons_in_module(module)
    # The encoders of images and audio are bidirectional, but see no text.
    decoder = model.get_decoder() if model.config.model_type in MULTIMODAL_TYPES else model
    for module in decoder.modules():
        if not vars(module).get("is_causal", True):
            yield f"a {type(module).__name__} is not causal"


def _list_reasons_in_config(config: Any, fields: dict[str, Any]) -> Iterator[str]:
    if config.is_encoder_decoder:
        yield "only decoder-only models are supported"
    text = config.get_text_config(decoder=True)
    if text is not config and config.model_type not in MULTIMODAL_TYPES:
        yield f"the multimodal model type {config.model_type} is not on the list of tested types"
    if text.model_type not in MODEL_TYPES and text.model_type != f"{config.model_type}_text":
        yield f"the model type {text.model_type} is not on the list of tested types"
    if not ATTENTION.fullmatch(str(text._attn_implementation)):
        yield f"the attention implementation {text._attn_implementation} is unknown"
    for name, value in _list_text_fields(fields):
        if name in SAFE_SETTINGS and value not in SAFE_SETTINGS[name]:
            yield f"with {name}={value!r}, KV may depend on the rest of the prompt"


def _list_reasons_in_module(module: Any) -> Iterator[str]:
    kind = type(module)
    state = vars(module).copy()  # another thread's call may add an attribute
    path = f"{kind.__module__}.{kind.__name__}"
    if not path.startswith(MODULE_ORIGINS) and path != FOUR_BIT_MODULE:
        yield f"the class {kind.__name__} of {kind.__module__} is not part of transformers"
    for name, value in state.items():
        # A program replaces `generate` to use the cache in a pipeline.
        if callable(value) and name != "generate" and _is_foreign_function(value):
            yield f"{name} of a {kind.__name__} is replaced by an unknown function"
    if "forward" in state and path != COMPILED_MODULE and not _wraps_own_forward(module):
        yield f"forward of a {kind.__name__} is replaced"
    if "_hf_hook" in state and type(state["_hf_hook"]).__name__ != "AlignDevicesHook":
        yield "the model has forward hooks"
    for variant in state.get("lora_variant", {}).values():
        if not type(variant).__name__.startswith("Dora"):
            yield f"the LoRA variant {type(variant).__name__} is not supported"


def _wraps_own_forward(module: Any) -> bool:
    """Return whether `forward` leads to the module's method, as after `torch.compile`."""
    innermost: object = inspect.unwrap(module.forward, stop=inspect.ismethod)
    return innermost == MethodType(type(module).forward, module)


def _is_foreign_function(function: Any) -> bool:
    if hasattr(function, "__wrapped__"):
        if _is_foreign_function(function.__wrapped__):
            return True
    elif isinstance(function, partial) and not _is_plain(
        [function.args, [*function.keywords.values()]]
    ):
        return True  # the identity could not have its arguments by value
    if isinstance(function, partial):
        return _is_foreign_function(function.func)
    return find_package(function) not in FUNCTION_ORIGINS


def _is_plain(value: Any) -> bool:
    if isinstance(value, list | tuple):
        return all(map(_is_plain, value))
    return isinstance(value, bool | int | float | str | None) or type(value).__name__ == "dtype"


def find_package(function: Any) -> str:
    """Return the top-level package in which a callable is written."""
    if isinstance(function, MethodType):
        return find_package(function.__func__)
    # A wrapper copies the `__module__` of the function that it wraps, but not its globals.
    if isinstance(function, FunctionType):
        origin = function.__globals__.get("__name__")
    elif isinstance(function, BuiltinFunctionType | type):
        origin = function.__module__ or "builtins"
    else:
        origin = type(function).__module__
    return str(origin).partition(".")[0]


def _list_text_fields(fields: dict[str, Any]) -> Iterator[tuple[str, Any]]:
    for name, value in fields.items():
        yield name, value
        if isinstance(value, dict) and name not in ("vision_config", "audio_config"):
            yield from _list_text_fields(value)
