"""Which models and requests may share KV: only those whose KV vLLM itself would reuse.

vLLM consults a connector even where it has turned its own prefix cache off, and then hashes less.
Every list here names what is known to be safe, so that anything new is left out.
"""

from __future__ import annotations

import inspect
import re
from functools import cache
from importlib import import_module
from itertools import compress
from typing import Any, Final

from vllm import envs

from pinfold.engines.vllm.compat import list_layer_managers, list_layer_specs

MANAGERS: Final = frozenset(
    {
        "FullAttentionManager",
        "SinkFullAttentionManager",
        "SlidingWindowManager",
        "ChunkedLocalAttentionManager",
    }
)
"""The kinds of layer whose KV depends only on the prefix, with or without prefix caching."""
CONFIG_HOOKS: Final = frozenset(
    {
        "DeepseekV32ForCausalLM",
        "Ernie4_5_VLMoeForConditionalGenerationConfig",
        "Gemma4Config",
        "Gemma4ForConditionalGenerationConfig",
        "GlmMoeDsaForCausalLM",
        "GptOssForCausalLMConfig",
        "JinaVLForSequenceClassificationConfig",
        "MistralLarge4ForCausalLM",
        "MuseGlimmerAttentionConfig",
        "PixtralForConditionalGenerationConfig",
        "Qwen2ForRewardModelConfig",
        "Qwen3ForSequenceClassificationConfig",
        "Qwen3VLForSequenceClassificationConfig",
    }
)
"""Those of vLLM's hooks for single architectures that never turn prefix caching off."""
HASHED_INPUTS: Final = frozenset(
    {
        "prompt_token_ids",
        "prompt_embeds",
        "prompt_is_token_ids",
        "mm_features",
        "lora_request",
        "cache_salt",
    }
)
OTHER_ARGUMENTS: Final = frozenset(
    {
        "request_id",
        "sampling_params",
        "pooling_params",
        "client_index",
        "arrival_time",
        "priority",
        "trace_headers",
        "block_hasher",
        "block_hashes",
        "resumable",
        "session_id",
        "reasoning_ended",
        "reasoning_parser_kwargs",
        "abort_immediately",
        "kv_hints",
    }
)
"""The arguments of vLLM's `Request` that do not change its KV.

Some change its scheduling or its blocks. The seeds of `draw_request_arguments` compare the tokens
of such requests with those of an engine without a cache.
"""
CONTENT_HASH: Final = re.compile(r"(content:)?([0-9a-f]{64}){1,2}")
"""The name of a multimodal input that vLLM has hashed, unlike a counter or a client's UUID."""
COUNTED_MEDIA: Final = (
    "multimodal inputs, which vLLM does not hash with --no-enable-prefix-caching and "
    "--mm-processor-cache-gb 0; remove one of the two flags"
)


def check_model_reuses_prefixes(config: Any, kv_cache_config: Any) -> None:
    """Raise ValueError unless a cached prefix gives this model's usual output."""
    model = config.model_config
    groups = kv_cache_config.kv_cache_groups
    is_caching = config.cache_config.enable_prefix_caching
    # vLLM caches the prefixes of a purely recurrent model only on request.
    is_opted_in = is_caching and model.attn_type == "attention_free" and not model.pooler_config
    specs = [spec for group in groups for spec in list_layer_specs(group)]
    if not (model.is_prefix_caching_supported or is_opted_in) or any(
        getattr(spec, "non_causal", False) for spec in specs
    ):
        pooler = model.pooler_config
        pooling = f", {pooler.seq_pooling_type}/{pooler.tok_pooling_type} pooling" if pooler else ""
        raise ValueError(
            f"pinfold: vLLM does not reuse prefixes for {model.architecture} ({model.attn_type}"
            f"{pooling}), so cached KV would change its output; remove --kv-transfer-config"
        )
    if not is_caching and (reason := _find_reason_to_disable_prefix_caching(model, groups)):
        raise ValueError(
            f"pinfold: prefix caching is off, and reusing KV is not known to be safe with "
            f"{reason}; pass --enable-prefix-caching, or remove --kv-transfer-config if vLLM turns "
            "it off"
        )


def _find_reason_to_disable_prefix_caching(model: Any, groups: list[Any]) -> str:
    """vLLM does not record whether it or the user turned prefix caching off."""
    hooks = import_module("vllm.model_executor.models.config").MODELS_CONFIG_MAP
    for name in (model.architecture, *model.architectures):
        if name in hooks and hooks[name].__name__ not in CONFIG_HOOKS:
            return f"the architecture {name}"
    managers = {each.__name__ for group in groups for each in list_layer_managers(group)}
    if unknown := sorted(managers - MANAGERS):
        return f"the layers of {', '.join(unknown)}"
    if model.is_diffusion:
        return "a diffusion model"
    return "VLLM_BATCH_INVARIANT" if envs.VLLM_BATCH_INVARIANT else ""


def check_tier_can_share_all_requests(config: Any, kv_cache_config: Any) -> None:
    """Raise ValueError where a secondary tier, which sees no request, would have to bypass some."""
    check_model_reuses_prefixes(config, kv_cache_config)
    if _are_media_named_by_counter(config):
        raise ValueError(f"pinfold: a secondary tier cannot bypass {COUNTED_MEDIA}")


def _are_media_named_by_counter(config: Any) -> bool:
    """Return whether vLLM names images, audio and video by a counter of its process."""
    multimodal = config.model_config.multimodal_config
    return multimodal is not None and not (
        multimodal.mm_processor_cache_gb or config.cache_config.enable_prefix_caching
    )


def find_unhashed_input(config: Any, request: Any) -> str:
    """Describe an input that vLLM's block hashes do not identify by content, or return ""."""
    if request.mm_features and _are_media_named_by_counter(config):
        return COUNTED_MEDIA
    if not all(CONTENT_HASH.fullmatch(each.mm_hash or "") for each in request.mm_features):
        return "multimodal inputs that the client names by a UUID; omit the UUIDs"
    if request.prompt_is_token_ids is not None and _has_token_zero(request):
        return "both embeddings and token 0, which vLLM hashes like an embedding of zeros"
    if request.pooling_params is not None and request.pooling_params.extra_kwargs:
        return "pooling inputs such as token types, which vLLM does not hash"
    request_class: Any = type(request)
    for name, default in _list_unknown_arguments(request_class).items():
        if getattr(request, name, ...) is not default:
            return f"the argument {name}, which is new in this vLLM version"
    return ""


def _has_token_zero(request: Any) -> bool:
    """vLLM hashes each embedding's position as token 0, and leaves out the mask."""
    return 0 in compress(request.prompt_token_ids, request.prompt_is_token_ids)


@cache
def _list_unknown_arguments(request_class: type) -> dict[str, Any]:
    arguments = inspect.signature(request_class).parameters
    unknown = arguments.keys() - HASHED_INPUTS - OTHER_ARGUMENTS
    return {name: arguments[name].default for name in sorted(unknown)}
