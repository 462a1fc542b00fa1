"""Asks the workers of a starting engine what only they know: their model, layers and settings."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from importlib import import_module
from math import gcd
from typing import Any

from attrs import Factory, frozen
from vllm.model_executor.layers.attention import Attention
from vllm.model_executor.layers.linear import QKVParallelLinear
from vllm.platforms import current_platform
from vllm.v1.worker.worker_base import WorkerBase

from pinfold.engines.callers import list_calling_frames
from pinfold.engines.identity import to_plain_data
from pinfold.engines.identity.resolved import (
    describe_device,
    list_quantized_types,
    read_loaded_config,
)
from pinfold.engines.vllm.compat import list_manager_params, map_layer_specs
from pinfold.engines.vllm.guards import find_objects_under_construction
from pinfold.engines.vllm.settings import SETTINGS, read_changed_settings
from pinfold.engines.vllm.shards import has_context_parallelism, is_quantized_while_loading


@frozen
class Survey:
    """The response of one worker, about the KV cache groups that are stored."""

    settings: dict[str, Any]
    layers: dict[str, dict[str, Any]]
    """The KV spec and the attention backend of each layer."""
    replicas: list[int]
    """For each group, the number of consecutive ranks that have equal KV in all of its layers."""
    config: dict[str, Any] = Factory(dict)
    """The model's configuration after loading."""
    families: dict[str, list[str]] = Factory(dict)
    """The effects of the settings that count only for this model's family."""
    quantized_kv: dict[str, Any] = Factory(dict)
    """The real types of the KV and the device's architecture, if any of the KV is quantized."""

    def describe_layers(self, *, with_heads: bool) -> dict[str, Any]:
        """Without `with_heads`, omit the one field that depends on the tensor-parallel size."""
        omitted = () if with_heads else ("num_kv_heads",)
        return {
            name: {field: value for field, value in layer.items() if field not in omitted}
            for name, layer in self.layers.items()
        }


def survey_workers(groups: Sequence[Any]) -> list[Survey]:
    """Return each worker's response about these offloaded groups, or none outside an engine."""
    for core in find_objects_under_construction(import_module("vllm.v1.engine.core").EngineCore):
        numbers = [group.group_id for group in groups]
        return list(core.model_executor.collective_rpc(_survey_worker, args=(numbers,)))
    return []


def repeats_an_earlier_rank(groups: Sequence[Any], rank: int) -> bool:
    """Return whether an earlier rank has the calling worker's KV, in each of these groups."""
    for frame in list_calling_frames(WorkerBase):
        worker = frame.f_locals["self"]
        if worker.vllm_config.parallel_config.pipeline_parallel_size > 1:
            return False  # the other stages' layers count too, and only the scheduler knows them
        counts = _count_group_replicas(worker, [group.group_id for group in groups])
        return all(rank % count for count in counts)
    return False


def _survey_worker(worker: Any, groups: Sequence[int]) -> Survey:
    config = worker.vllm_config
    modules = config.compilation_config.static_forward_context
    layers = {}
    for number in groups:
        group = worker.model_runner.kv_cache_config.kv_cache_groups[number]
        for name, spec in map_layer_specs(group).items():
            layers[name] = _describe_layer(modules.get(name), spec, list_manager_params(group))
    models = [each for each in (worker.get_model(), worker.get_draft_model()) if each is not None]
    return Survey(
        read_changed_settings(config),
        layers,
        _count_group_replicas(worker, groups),
        read_loaded_config(config.model_config, worker.get_model()),
        SETTINGS.describe_families(models, config.model_config),
        _describe_quantized_kv(worker, layers),
    )


def _describe_quantized_kv(worker: Any, layers: Mapping[str, Any]) -> dict[str, Any]:
    """A spec calls every fp8 format uint8, and a checkpoint can quantize KV without any flag."""
    config = worker.vllm_config
    modules = config.compilation_config.static_forward_context
    types = [config.cache_config.cache_dtype]
    for name, layer in layers.items():
        types += [layer.get("dtype"), *layer.get("dtypes", ())]
        types.append(getattr(modules.get(name), "kv_cache_dtype", None))
    if not (quantized := list_quantized_types(types)):
        return {}
    return {
        "types": quantized,
        "fp8": str(current_platform.fp8_dtype()),
        "device": describe_device(current_platform, worker.model_runner.device.index or 0),
    }


def _count_group_replicas(worker: Any, groups: Sequence[int]) -> list[int]:
    config = worker.vllm_config
    modules = config.compilation_config.static_forward_context
    head_replicas = _find_head_replicas(worker)
    replicas = []
    for number in groups:
        group = worker.model_runner.kv_cache_config.kv_cache_groups[number]
        counts = [config.parallel_config.tensor_parallel_size]
        for name, spec in map_layer_specs(group).items():
            counts.append(_count_replicas(config, spec, head_replicas.get(modules.get(name), 1)))
        replicas.append(gcd(*counts))
    return replicas


def _describe_layer(module: Any, spec: Any, params: Sequence[Any]) -> dict[str, Any]:
    layer: dict[str, Any] = {"spec": type(spec).__name__, "backend": _name_backend(module)}
    for source in (spec, *params):
        for field in dataclasses.fields(source):
            value = getattr(source, field.name)
            if value is not None and not SETTINGS.is_neutral(f"kv_spec.{field.name}"):
                layer[field.name] = to_plain_data(value)
    return layer


def _name_backend(module: Any) -> str:
    if module is None:
        return ""
    backend = module.get_attn_backend()
    has_no_name = getattr(backend.get_name, "__isabstractmethod__", False)
    return str(backend.__name__ if has_no_name else backend.get_name())


def _count_replicas(config: Any, spec: Any, head_replicas: int) -> int:
    """Return how many consecutive ranks have equal KV in one layer."""
    if has_context_parallelism(config):
        return 1  # they hold different tokens
    if shards := getattr(spec, "max_tp_shards", None):  # vLLM's own count, as for MLA
        return int(max(1, config.parallel_config.tensor_parallel_size // shards))
    return head_replicas if getattr(spec, "num_kv_heads", None) == 1 else 1


def _find_head_replicas(worker: Any) -> Mapping[Any, int]:
    """Return, for attention layers, the number of ranks that compute each of their KV heads.

    The layer's own projection decides. The model's number of KV heads would be wrong for a draft
    model, and for a model whose layers have different numbers.
    """
    config = worker.vllm_config
    draft = config.speculative_config and config.speculative_config.draft_model_config
    replicas = {}
    for model, model_config in (
        (worker.get_model(), config.model_config),
        (worker.get_draft_model(), draft),
    ):
        if model is None or not model_config or _may_quantize_by_rank(model_config):
            continue
        for parent in model.modules():
            layers = [child for child in parent.children() if isinstance(child, Attention)]
            if len(layers) == 1:
                replicas[layers[0]] = _count_projection_replicas(parent)
    return replicas


def _may_quantize_by_rank(model_config: Any) -> bool:
    return is_quantized_while_loading(model_config) or bool(model_config.quantization_config)


def _count_projection_replicas(block: Any) -> int:
    projections = [each for each in block.modules() if isinstance(each, QKVParallelLinear)]
    return int(projections[0].num_kv_head_replicas) if len(projections) == 1 else 1
