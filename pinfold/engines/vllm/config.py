"""Translates the options of `PinfoldConnector` into a configuration of vLLM's offloading."""

from __future__ import annotations

from copy import copy
from difflib import get_close_matches
from typing import Any, Final

from attrs import fields_dict
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.config import build_offloading_config
from vllm.platforms import current_platform
from vllm.v1.core.single_type_kv_cache_manager import MambaManager

from pinfold.engines.vllm.catalog import Options
from pinfold.engines.vllm.compat import list_layer_managers
from pinfold.engines.vllm.guards import (
    all_gather_worker_properties,
    can_kv_cache_group_omit_blocks,
    check_workers_share_staging_pool,
)
from pinfold.engines.vllm.model import log
from pinfold.engines.vllm.shards import check_engine_can_be_sharded

OPTIONS: Final = tuple(fields_dict(Options))
"""pinfold's entries of `kv_connector_extra_config`. All others are vLLM's."""
SWITCHES: Final = ("recompute_slow_loads", "transfer_process")
"""The options that are true or false. They do not apply to the staging pool."""
POOL_OPTIONS: Final = (
    "secondary_tiers",
    "spec_name",
    "canonical_layout",
    "eviction_policy",
    "store_threshold",
    "max_tracker_size",
    "sync_load_budget_bytes",
    "access_mode",
)
"""vLLM's options that need its staging pool."""
CHUNK_TOKENS: Final = 256
POOL_PROMPTS: Final = 4
"""The default size of the pool or the windows, in prompts of maximum length."""
POOL_BYTES_MIN: Final = 64 * 2**20
POOL_BYTES_MAX: Final = 8 * 2**30


def make_config_with_offloading_spec(vllm_config: Any) -> Any:
    """Return a copy of the configuration that names `WorkerSpec`, or adds a `PinfoldTier`."""
    extra = dict(vllm_config.kv_transfer_config.kv_connector_extra_config)
    options = {name: extra.pop(name) for name in OPTIONS if name in extra}
    for name in extra:
        if similar := get_close_matches(name, OPTIONS, 1, 0.8):
            raise ValueError(
                f"pinfold: unknown option {name!r} in kv_connector_extra_config; did you mean "
                f"{similar[0]!r}?"
            )
    if not options.get("endpoint"):
        raise ValueError(
            'pinfold: kv_connector_extra_config needs an endpoint, such as {"endpoint": '
            '"tcp://HOST:7400"}'
        )
    for name in SWITCHES:
        if not isinstance(value := options.get(name, True), bool):
            raise TypeError(f"pinfold: the option {name} must be true or false, not {value!r}")
    parallel = vllm_config.parallel_config
    if parallel.distributed_executor_backend == "external_launcher" and parallel.world_size > 1:
        raise ValueError(
            "pinfold: --distributed-executor-backend external_launcher runs a scheduler in each "
            "worker, and their lookups and identities could disagree; use mp or ray"
        )
    defaults: dict[str, Any] = {"self_describing_kv_events": True}
    can_copy = current_platform.is_cpu() or current_platform.is_cuda_alike()
    uses_pool = not can_copy or any(map(extra.get, POOL_OPTIONS))
    if options.get("shards") is not None:
        check_engine_can_be_sharded(vllm_config, options["shards"], uses_pool=uses_pool)
    if not uses_pool:
        extra |= {"spec_name": "WorkerSpec", "spec_module_path": f"{__package__}.spec"}
        extra["pinfold"] = Options(**options), vllm_config
    else:
        tier = {"type": "PinfoldTier", "module_path": __package__, "vllm_config": vllm_config}
        for name in ("shards", *SWITCHES):
            options.pop(name, None)
        tier |= {"enable_kv_events": True} | options
        extra["secondary_tiers"] = [*extra.get("secondary_tiers", []), tier]
        defaults["spec_name"] = "TieringOffloadingSpec"
        if current_platform.is_cpu():
            defaults |= {"spec_name": "CpuTiering", "spec_module_path": f"{__package__}.cpu"}
    config = copy(vllm_config)
    config.kv_transfer_config = copy(config.kv_transfer_config)
    config.kv_transfer_config.kv_connector_extra_config = defaults | extra
    return config


def add_kv_cache_sizes_to_config(config: Any, kv_cache_config: Any, *, is_worker: bool) -> None:
    """Add the sizes that depend on the KV cache. Refuse layouts that the pool cannot serve."""
    extra = config.kv_transfer_config.kv_connector_extra_config
    offloading = build_offloading_config(config, kv_cache_config)
    groups = [kv_cache_config.kv_cache_groups[group.group_id] for group in offloading.groups]
    block_tokens = [group.tokens_per_block for group in offloading.groups]
    uses_pool = "pinfold" not in extra
    window = config.model_config.get_sliding_window()
    set_chunk_size(extra, groups, max(block_tokens), window, uses_pool=uses_pool)
    blocks = sum(-(-config.model_config.max_model_len // tokens) for tokens in block_tokens)
    worker_bytes = POOL_PROMPTS * blocks * offloading.worker_kv_bytes_per_block
    parallel = offloading.parallel
    if uses_pool:
        if is_worker:
            check_workers_share_staging_pool(
                all_gather_worker_properties(offloading.worker_kv_bytes_per_block)
            )
        pool_bytes = min(POOL_BYTES_MAX, max(POOL_BYTES_MIN, worker_bytes * parallel.world_size))
        extra.setdefault("cpu_bytes_to_use", pool_bytes)
    else:
        # Each pipeline stage has its own count, and the scheduler knows only the first.
        is_tensor_parallel = parallel.world_size == parallel.tp_size
        extra["pinfold_replicas"] = kv_cache_config.kv_tp_replicas if is_tensor_parallel else 1
        if extra["pinfold"][0].shards:  # vLLM does not count the ranks that repeat a KV head
            heads = config.model_config.get_total_num_kv_heads()
            extra["pinfold_replicas"] = max(extra["pinfold_replicas"], parallel.tp_size // heads)
        extra["pinfold_window_bytes"] = max(POOL_BYTES_MIN, worker_bytes)


def set_chunk_size(
    extra: dict[str, Any],
    groups: list[Any],
    block_tokens: int,
    sliding_window: int | None,
    *,
    uses_pool: bool,
) -> None:
    """Set `blocks_per_chunk`. The scheduler and every worker must compute the same value.

    A chunk has one block if vLLM could otherwise store it partly filled: of a recurrent state it
    stores only the last block, and the pool cannot tell which blocks a window has skipped. A chunk
    is never longer than the sliding window, or its first blocks could be freed before it is full.
    """
    blocks_max = None
    if any(map(can_kv_cache_group_omit_blocks, groups)):
        if uses_pool or any(map(_is_recurrent_kv_cache_group, groups)):
            blocks_max = 1
        elif sliding_window:
            blocks_max = max(1, sliding_window // block_tokens)
    blocks = int(extra.get("blocks_per_chunk") or int(extra.get("block_size") or 0) // block_tokens)
    if blocks_max and blocks > blocks_max:
        log.warning_once(
            "pinfold: setting blocks_per_chunk to %d, because this model's KV cache skips blocks; "
            "remove blocks_per_chunk and block_size from kv_connector_extra_config",
            blocks_max,
        )
        extra.pop("block_size", None)
        extra["blocks_per_chunk"] = blocks_max
    elif "block_size" not in extra:
        default_blocks = max(1, CHUNK_TOKENS // block_tokens)
        extra.setdefault("blocks_per_chunk", min(default_blocks, blocks_max or default_blocks))


def _is_recurrent_kv_cache_group(group: Any) -> bool:
    return any(issubclass(manager, MambaManager) for manager in list_layer_managers(group))
