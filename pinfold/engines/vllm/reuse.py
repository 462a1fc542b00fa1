"""Which models and requests may share KV: only those whose KV vLLM itself would reuse.

vLLM consults a connector even where it has turned its own prefix cache off, and then hashes less.
Every list here names what is known to be safe, so that anything new is left out.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import cache, partial
from importlib import import_module
from itertools import compress
from typing import Any, Final

from attrs import frozen
from vllm import envs

from pinfold.engines.vllm.compat import list_layer_managers, list_layer_specs
from pinfold.engines.vllm.media import Media, MediaNames, is_readable
from pinfold.engines.vllm.model import log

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


def _are_media_named_by_counter(config: Any) -> bool:
    """Return whether vLLM names images, audio and video by a counter of its process."""
    multimodal = config.model_config.multimodal_config
    return multimodal is not None and not (
        multimodal.mm_processor_cache_gb or config.cache_config.enable_prefix_caching
    )


@frozen
class Inputs:
    """What a request's cache keys need beyond vLLM's block hashes."""

    are_covered: Callable[[], bool]
    """Whether the keys then stand for its content. A waiting request is asked in every step."""
    media: Media | None = None


class InputChecker:
    """Examines each new request of one engine."""

    def __init__(self, config: Any) -> None:
        self._config = config
        self._names = MediaNames()

    def examine(self, request: Any) -> Inputs:
        if request.resumable:  # it gets new inputs as it runs
            return Inputs(partial(self._are_hashed, request))
        is_hashed = self._are_hashed(request)
        if not (request.mm_features and all(map(is_readable, request.mm_features))):
            return Inputs(partial(bool, is_hashed))
        # Also if the request bypasses pinfold, because it still fills vLLM's own caches.
        media = self._names.identify(request)
        if media.is_ambiguous():
            log.warning_once("pinfold: not caching requests with a UUID that names several inputs")
        return Inputs(lambda: is_hashed and not media.is_ambiguous(), media)

    def _are_hashed(self, request: Any) -> bool:
        if unhashed := find_unhashed_input(self._config, request):
            log.warning_once("pinfold: not caching requests with %s", unhashed)
        return not unhashed


def find_unhashed_input(config: Any, request: Any) -> str:
    """Describe an input whose content no cache key would cover, or return ""."""
    if request.mm_features and _are_media_named_by_counter(config):
        return COUNTED_MEDIA
    if not all(map(is_readable, request.mm_features)):
        return "multimodal inputs that the scheduler cannot read; use --mm-processor-cache-type lru"
    if request.mm_features and request.resumable:
        return "multimodal streaming input"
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
