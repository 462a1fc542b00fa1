"""The parts of a model identity, as read from vLLM's configuration."""

from __future__ import annotations

import json
import os
import platform
import re
from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from typing import Any, Final
from uuid import uuid4

from vllm.distributed.kv_transfer.kv_connector.utils import get_current_attn_backends
from vllm.logger import init_logger
from vllm.platforms import current_platform
from vllm.v1.kv_offload.file_mapper import FileMapper
from vllm.version import __version__

from pinfold.engines.identity import (
    Identity,
    Unidentified,
    Weights,
    check_version,
    extract_model_config_fields,
    hash_json_value,
    identify_model_weights,
)
from pinfold.engines.identity.resolved import choose_config, list_quantized_types
from pinfold.engines.versions import describe_unsupported, read_identity_fields, require_attributes
from pinfold.engines.vllm import compat
from pinfold.engines.vllm.loaders import respell_loader_flags
from pinfold.engines.vllm.settings import SETTINGS, read_changed_settings
from pinfold.engines.vllm.shards import has_context_parallelism, has_draft_model
from pinfold.engines.vllm.survey import Survey
from pinfold.engines.vllm.tested import TESTED

ENGINE: Final = f"vLLM {__version__}"
CHUNK_FORMAT: Final = 3 if compat.APPENDS_WHOLE_BLOCK_TABLES else 2
"""The chunk format version, which is part of every identity. Increment it when chunks that earlier
releases stored must not be loaded. With vLLM 0.32, format 2 misplaced streaming input.
"""
PLAIN_SPECS: Final = frozenset(
    {
        "AttentionSpec",
        "ChunkedLocalAttentionSpec",
        "FullAttentionSpec",
        "MLAAttentionSpec",
        "SlidingWindowSpec",
    }
)
"""The KV specs that follow from the identity's other parts."""
log = init_logger("vllm.pinfold")
require_vllm_attributes = partial(require_attributes, ENGINE, tested=TESTED)
describe_unsupported_vllm = partial(describe_unsupported, ENGINE, tested=TESTED)
_read_fields = partial(read_identity_fields, ENGINE, tested=TESTED)


def describe_kv_layout_for_identity(spec: Any, chunk_bytes: int) -> dict[str, Any]:
    """Return the identity parts that vLLM passes to a secondary tier.

    A chunk is ordered by worker, so only the canonical and replicated layouts can be shared between
    different parallel sizes.
    """
    portable = spec.config.canonical_layout or spec.config.replicated_layout
    mapper = FileMapper.from_offloading_spec(
        "", spec, spec.blocks_per_chunk, parallel_agnostic=portable
    )
    fields = mapper.get_run_config()
    del fields["model_name"]
    # Hash the KV cache groups: they list every layer, which is too long for the log.
    fields["kv_cache_groups"] = hash_json_value(fields["kv_cache_groups"])
    return {
        "engine": check_version("vLLM", __version__, TESTED, log),
        "chunk_format": CHUNK_FORMAT,
        "layout": fields
        | {"rank": mapper.rank, "order": spec.config.kv_cache_layout, "chunk_bytes": chunk_bytes},
        "PYTHONHASHSEED": os.environ.get("PYTHONHASHSEED"),
    }


def isolate_faulty_kernels(config: Any) -> dict[str, str]:
    """Return an identity part that no other engine has, if this one computes wrong KV."""
    if not compat.miscomputes_mla(config):
        return {}
    log.warning(
        "pinfold: not sharing KV with other engines: on a CPU, vLLM 0.32's custom operations "
        """compute MLA wrongly; pass --compilation-config '{"custom_ops": ["none"]}'"""
    )
    return {"private": uuid4().hex}


def build_tier_identity(
    path: str, layout: dict[str, Any], *, model: str, revision: str, revision_file: str
) -> Identity:
    """Return the identity of a tier that is configured through `secondary_tiers`.

    Such a tier knows only the model's path, so it shares only under a `revision`.
    """
    if revision_file:
        raise ValueError("pinfold: the option revision_file requires PinfoldConnector")

    def identify_weights() -> Weights:
        raise Unidentified(
            f"a secondary tier, unlike PinfoldConnector, sees only the path {path}, and not its "
            "hub revision, overrides or quantization"
        )

    return Identity(model or path, layout, identify_weights, revision=revision, log=log)


def build_engine_identity(
    config: Any,
    layout: dict[str, Any],
    surveys: Sequence[Survey] = (),
    *,
    model: str,
    revision: str,
    revision_file: str,
) -> Identity:
    """Return the identity for `PinfoldConnector`, which has the whole `VllmConfig`.

    The parts that are named here are always present, as in the identities of stored chunks. A new
    setting needs no entry: `describe_settings_and_layers` includes it.
    """
    target = config.model_config
    load = config.load_config
    loader = _read_fields(load, "load_format", "model_loader_extra_config", "ignore_patterns")
    parts: dict[str, Any] = layout | {
        "model": _collect_model_identity_fields(target, surveys),
        "load": loader | respell_loader_flags(config),
        "cache": _read_fields(
            config.cache_config,
            "cache_dtype",
            "kv_cache_dtype_skip_layers",
            "mamba_cache_dtype",
            "mamba_ssm_cache_dtype",
            "use_replayssm",
            "kv_sharing_fast_prefill",
            "swa_bounded_replay",
            "prefix_caching_hash_algo",
            optional=compat.OPTIONAL_CACHE_FIELDS,
        ),
        "attention": _collect_attention_identity_fields(config),
        "draft": _collect_draft_model_identity_fields(config),
        # Include the partition, because the layout lists only the first stage's layers.
        "VLLM_PP_LAYER_PARTITION": os.environ.get("VLLM_PP_LAYER_PARTITION"),
    }
    has_shards_option = "shards" in layout and "tp_size" not in layout["layout"]
    if has_shards_option and has_draft_model(config):
        parts["draft"].pop("draft_tensor_parallel_size", None)
    parts |= describe_settings_and_layers(config, layout, surveys)
    return Identity(
        model or get_model_name(target),
        parts,
        lambda: _identify_weights(config, target, load),
        revision=revision,
        revision_file=revision_file,
        dummy=load.load_format == "dummy",
        log=log,
    )


def describe_settings_and_layers(
    config: Any, layout: dict[str, Any], surveys: Sequence[Survey]
) -> dict[str, Any]:
    """Return the identity parts that a plain attention model with default settings does not have.

    The workers' settings count, because vLLM changes some there, and their hosts can differ.
    """
    layers = [layer for survey in surveys for layer in survey.layers.values()]
    is_plain = all(layer["spec"] in PLAIN_SPECS for layer in layers)
    conditions = {
        "recurrent layers": not is_plain,  # as far as pinfold knows, any other layer may be one
        "context parallelism": has_context_parallelism(config),
        "a draft model": has_draft_model(config),
    }
    traits = {trait for trait, holds in conditions.items() if holds}
    settings = [
        {name: value for name, value in each.items() if SETTINGS.may_change_kv(name, traits)}
        for each in [survey.settings for survey in surveys] or [read_changed_settings(config)]
    ]
    by_rank: dict[str, list[Any]] = {
        "settings": settings,
        "families": [survey.families for survey in surveys],
        "quantized_kv": [survey.quantized_kv for survey in surveys],
    }
    parts = {name: _merge_ranks(values) for name, values in by_rank.items() if any(values)}
    if not layers:
        return parts
    # vLLM omits this field if engines of other tensor-parallel sizes share the chunks.
    is_portable = "parallel_agnostic" not in layout["layout"]
    ranks = [survey.describe_layers(with_heads=not is_portable) for survey in surveys]
    log.info("pinfold: KV cache layers: %s", _summarize_layers(ranks))
    default_backends = _list_default_backends(config)
    has_own_backend = any(layer["backend"] not in default_backends for layer in layers)
    if traits or has_own_backend or any(_has_own_type(config, layer) for layer in layers):
        parts["layers"] = hash_json_value(_merge_ranks(ranks))
    return parts


def _has_own_type(config: Any, layer: dict[str, Any]) -> bool:
    """Return whether neither the flags nor `Survey.quantized_kv` give the type of a layer's KV."""
    dtype = layer.get("dtype")
    from_flags = str(config.model_config.dtype), f"torch.{config.cache_config.cache_dtype}"
    return dtype not in (None, *from_flags) and not list_quantized_types([dtype])


def _merge_ranks(values: list[Any]) -> Any:
    """Return the value that all ranks have, or else that of each."""
    return values[0] if all(value == values[0] for value in values) else values


def _summarize_layers(ranks: Sequence[dict[str, Any]]) -> str:
    """Return each distinct description once, after the number of its layers."""
    names_by_text = defaultdict[str, set[str]](set)
    for layers in ranks:
        for name, layer in layers.items():
            names_by_text[json.dumps(layer, sort_keys=True)].add(name)
    return "; ".join(f"{len(names)} of {text}" for text, names in names_by_text.items())


def get_model_name(model_config: Any) -> str:
    """Return the model's name as the user gave it.

    For weights in object storage, `model_config.model` is only a temporary folder.
    """
    return str(model_config.model_weights or model_config.model).rstrip("/")


def _engine_start_ns(config: Any) -> int:
    """Return the time at which vLLM built its configuration, which is its instance ID.

    Ray appends `_dp0`, `_dp1` and so on for data-parallel replicas. If the rest is not a number,
    return 1, so that every file counts as changed since the start.
    """
    digits = config.instance_id.partition("_")[0]
    return int(digits) if digits.isdigit() else 1


def _identify_weights(config: Any, model: Any, load: Any) -> Weights:
    commit = None if model.model_weights else getattr(model.revision, "resolved", None)
    return identify_model_weights(
        get_model_name(model),
        commit,
        load_format=load.load_format,
        loaded_ns=_engine_start_ns(config),
        log=log,
    )


def _collect_model_identity_fields(model: Any, surveys: Sequence[Survey] = ()) -> dict[str, Any]:
    typed = extract_model_config_fields(model.hf_config)
    fields = _merge_ranks([choose_config(typed, survey.config) for survey in surveys] or [typed])
    multimodal = (
        "mm_processor_kwargs",
        "media_io_kwargs",
        "video_pruning_rate",
        "video_pruning_method",
        "mm_encoder_attn_dtype",
    )
    return (
        {"config": fields}
        | _describe_rotary_length(model, json.dumps(fields))
        | _read_fields(model.multimodal_config, *multimodal)
        | _read_fields(
            model,
            "dtype",
            "quantization",
            "quantization_config",
            "model_impl",
            "model_class_overrides",
            "code_revision",
            "disable_sliding_window",
            "runner_type",
        )
    )


def _describe_rotary_length(model: Any, config_text: str) -> dict[str, Any]:
    """Return the context length if it selects the rotary frequencies."""
    require_vllm_attributes(model, "original_max_model_len", "using_transformers_backend")
    length = {"max_model_len": model.max_model_len}
    # With a length of -1, the model is built for its full context, which vLLM then shortens.
    origin = {"is_length_fitted": model.original_max_model_len == -1}
    if "long_factor" in config_text:
        # LongRoPE has one set of frequencies for all lengths beyond the original one.
        originals = re.findall(r'"original_max_position_embeddings": (\d+)', config_text)
        is_long = all(model.max_model_len > int(original) for original in originals)
        return length if is_long else length | origin
    if 'type": "dynamic"' in config_text:
        # Otherwise, vLLM's dynamic scaling depends only on its factor.
        if "max_trained_positions" in config_text or model.using_transformers_backend():
            return length | origin
    return {}


def _collect_attention_identity_fields(config: Any) -> dict[str, Any]:
    parts = _read_fields(
        config.attention_config,
        "backend_per_kind",
        "indexer_kv_dtype",
        "use_non_causal",
        optional=compat.OPTIONAL_ATTENTION_FIELDS,
    )
    parts["backend"] = _list_default_backends(config)
    if current_platform.is_cpu():  # the CPU backend packs KV for the instruction set
        parts["cpu"] = [platform.machine(), current_platform._is_amx_tile_supported()]
    return parts | _read_fields(config, optional=compat.OPTIONAL_ENGINE_FIELDS)


def _list_default_backends(config: Any) -> list[Any]:
    try:
        return [backend.get_name() for backend in get_current_attn_backends(config, [])]
    except (ValueError, RuntimeError, AssertionError):
        # No default backend fits, so the layers chose their backends by device.
        return [config.attention_config.backend, current_platform.get_device_name()]


def _collect_draft_model_identity_fields(config: Any) -> dict[str, Any] | None:
    speculative = config.speculative_config
    if speculative is None:
        return None
    parts = _read_fields(
        speculative, "method", "attention_backend", "kv_cache_dtype", "draft_tensor_parallel_size"
    )
    draft = speculative.draft_model_config
    target = config.model_config
    if draft is not None and (get_model_name(draft), draft.revision) != (
        get_model_name(target),
        target.revision,
    ):
        parts |= _collect_model_identity_fields(draft)
        try:
            parts["weights"] = _identify_weights(
                config, draft, speculative.draft_load_config or config.load_config
            )
        except Unidentified as error:
            log.warning(
                "pinfold: not sharing KV with other engines: cannot identify the draft model: %s",
                error,
            )
            parts["weights"] = uuid4().hex
    return parts
