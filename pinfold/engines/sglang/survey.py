"""Reads what this process's worker has resolved while it loaded the model."""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Any

from sglang.srt import platforms, runtime_context
from sglang.srt.managers.scheduler import Scheduler
from sglang.srt.mem_cache import kv_cache_dtype

from pinfold.engines.callers import list_calling_frames
from pinfold.engines.identity import extract_model_config_fields
from pinfold.engines.identity.resolved import (
    choose_config,
    describe_device,
    list_quantized_types,
    read_loaded_config,
)
from pinfold.engines.sglang.settings import SETTINGS
from pinfold.engines.versions import require_attributes


def survey_worker(storage_config: Any, pool: Any, traits: Collection[str]) -> dict[str, Any]:
    """Return the model's configuration, and the identity parts that only some servers have."""
    args = runtime_context.get_model()
    draft = runtime_context.get_spec()
    require_attributes("SGLang", args, "kv_cache_dtype")
    require_attributes("SGLang", draft, "speculative_draft_kv_cache_dtype")
    typed = extract_model_config_fields(runtime_context.process_model_config().hf_config)
    parts = {"config": typed}
    types = [
        pool.dtype,  # all fp8 formats are uint8 here
        args.kv_cache_dtype,
        draft.speculative_draft_kv_cache_dtype,
        # Since SGLang 1.0, the name ends with the real type of the device's pool.
        *re.findall(r"\bdtype_(\w+)$", storage_config.model_name or ""),
    ]
    if runner := _find_model_runner():
        types.append(runner.kv_cache_dtype)
        loaded = read_loaded_config(runner.model_config, runner.model)
        parts["config"] = choose_config(typed, loaded)
        if families := SETTINGS.describe_families([runner.model], runner.model_config):
            parts["families"] = families
    quantized = list_quantized_types(types)
    # These keep quantized keys for their indexer, whatever type the main pool has.
    if quantized or "sparse_attention" in traits or "compressed_attention" in traits:
        parts["quantized_kv"] = {"types": quantized} | describe_device_formats()
    return parts


def describe_device_formats() -> dict[str, str]:
    """Return what decides the meaning of quantized bytes, besides the settings."""
    require_attributes("SGLang", kv_cache_dtype, "fp8_dtype")
    runner = _find_model_runner()
    return {
        "fp8": str(kv_cache_dtype.fp8_dtype),
        "device": describe_device(platforms.current_platform, runner.gpu_id if runner else 0),
    }


def find_scheduler() -> Any:
    """Return the scheduler that is attaching the backend, or None."""
    return next((frame.f_locals["self"] for frame in list_calling_frames(Scheduler)), None)


def _find_model_runner() -> Any:
    scheduler = find_scheduler()
    if scheduler is None:
        return None
    require_attributes("SGLang", scheduler, "tp_worker.model_runner")
    runner = scheduler.tp_worker.model_runner
    require_attributes("SGLang", runner, "gpu_id", "kv_cache_dtype", "model", "model_config")
    return runner
