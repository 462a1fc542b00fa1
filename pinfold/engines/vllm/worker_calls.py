"""What each call from vLLM's executor to its workers does to the weights.

A call that is not listed may write to them, as a trainer's worker extension or `apply_model` does.
"""

from __future__ import annotations

from typing import Any, Final

STEP_CALLS: Final = ("execute_model", "sample_tokens", "take_draft_token_ids", "check_health")
"""The methods of a worker that change neither its weights nor its LoRA adapters.

A step would read an adapter that is missing, but `lora.py` has loaded it by then.
"""
UPDATE_CALLS: Final = (
    "load_model",
    "reload_weights",
    "reset_weights",
    "start_weight_update",
    "start_draft_weight_update",
    "update_weights",
    "finish_weight_update",
)
"""Those that write to its weights."""
RELEASE_CALLS: Final = ("sleep", "discard")
"""Those that give up the memory of its KV cache."""
READ_ONLY_CALLS: Final = (
    "add_lora",
    "adjust_rank",
    "checkpoint_prepare",
    "checkpoint_restore",
    "compile_or_warm_up_model",
    "compute_weight_checksums",
    "determine_available_memory",
    "disable_extensible_kv_cache",
    "elastic_ep_execute",
    "execute_dummy_batch",
    "extend_kv_cache",
    "extensible_kv_cache_unsupported_reason",
    "flush_aux_output",
    "get_encoder_timing_stats",
    "get_kv_cache_layer_configs",
    "get_kv_cache_spec",
    "get_kv_connector_handshake_metadata",
    "get_model_inspection",
    "get_supported_kv_cache_layouts",
    "get_supported_tasks",
    "handle_ft_command",
    "has_incomplete_weight_update",
    "init_device",
    "init_weight_transfer_engine",
    "init_worker",
    "initialize_from_config",
    "list_loras",
    "notify_kv_cache_ready",
    "pin_lora",
    "probe_forward",
    "profile",
    "reinitialize_distributed",
    "release_late_interaction_query_cache",
    "remove_lora",
    "reset_encoder_cache",
    "reset_mm_cache",
    "save_sharded_state",
    "save_tensorized_model",
    "set_kv_cache_layout",
    "set_kv_cache_reclaimable",
    "set_mamba_block_size",
    "shutdown",
    "shutdown_weight_transfer_engine",
    "supports_draft_weight_updates",
    "synchronize_device",
    "update_environment_variables",
    "update_max_model_len",
    "wake_up",
)
"""The others that vLLM itself calls, and that write nothing new to the base model.

Those for faults and elastic scaling only move experts between ranks.
"""


def is_own_call(method: Any) -> bool:
    """Return whether a method of `collective_rpc` is a function of this adapter."""
    return str(getattr(method, "__module__", "")).startswith(f"{__package__}.")


def name_call(method: Any) -> str:
    """Return a name for a method of `collective_rpc`: a string, a callable or a pickled one."""
    if isinstance(method, str):
        return method
    return str(getattr(method, "__name__", "collective_rpc"))
