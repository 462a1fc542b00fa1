"""Makes a test's vLLM engine run in the modes that the test asks for, and asserts that it does."""

SECTIONS = ("scheduler", "cache", "parallel", "model", "load", "attention")
RENAMED = {"kv_cache_dtype": "cache_dtype", "scheduling_policy": "policy"}


def _keep_mla_in_float32(config):
    """Avoid vLLM's default MLA backend on a CPU with AMX, which refuses float32."""
    import torch
    from vllm.v1.attention.backends.registry import AttentionBackendEnum

    model = config.model_config
    is_float32_mla = model and model.use_mla and model.dtype == torch.float32
    if is_float32_mla and torch.cpu._is_amx_tile_supported():
        config.attention_config.backend = AttentionBackendEnum.CPU_MLA


def keep_modes_on_cpu(*, is_async):
    """Undo what vLLM's CPU platform silently resets, although its kernels support it.

    It turns asynchronous scheduling off. For MLA without AMX, it also turns prefix caching and
    chunked prefill off, and raises the size of a step.
    """
    from vllm.platforms.cpu import CpuPlatform

    check_config = CpuPlatform.check_and_update_config.__func__

    def check_and_restore(platform, config):
        scheduler = config.scheduler_config
        is_caching = config.cache_config.enable_prefix_caching
        is_chunked = scheduler.enable_chunked_prefill
        step_tokens = scheduler.max_num_batched_tokens
        _keep_mla_in_float32(config)
        check_config(platform, config)
        config.cache_config.enable_prefix_caching = is_caching
        scheduler.enable_chunked_prefill = is_chunked
        scheduler.max_num_batched_tokens = step_tokens
        scheduler.async_scheduling = is_async

    CpuPlatform.check_and_update_config = classmethod(check_and_restore)


def _read_modes(core):
    """Return the engine's value of each option: from its running parts, or else its settings."""
    from vllm.v1.core.sched.async_scheduler import AsyncScheduler

    config = core.vllm_config
    modes = dict(vars(config.model_config.multimodal_config or config.model_config))
    for section in SECTIONS:
        modes |= vars(getattr(config, f"{section}_config"))
    modes |= {option: modes[name] for option, name in RENAMED.items()}
    overlaps_steps = core.batch_queue_size > config.parallel_config.pipeline_parallel_size
    return modes | {
        "async_scheduling": overlaps_steps and isinstance(core.scheduler, AsyncScheduler),
        "dtype": str(config.model_config.dtype).removeprefix("torch."),
        "cpu_offload_gb": config.offload_config.uva.cpu_offload_gb,
        "offload_group_size": config.offload_config.prefetch.offload_group_size,
        "enable_lora": config.lora_config is not None,
        "max_cpu_loras": config.lora_config and config.lora_config.max_cpu_loras,
        "enable_prefix_caching": core.scheduler.kv_cache_manager.enable_caching,
    }


def assert_modes(core, options):
    """Assert that a running engine has each option that is a flag, a number or a name."""
    config = core.vllm_config
    modes = _read_modes(core)
    asked = {name: value for name, value in options.items() if isinstance(value, int | float | str)}
    asked.pop("disable_log_stats", None)  # the frontend's: reading a metric fails if it is set
    if config.model_config.is_hybrid or config.model_config.use_mla:
        # The size of a recurrent state decides it, or the one size that the MLA kernel has.
        asked.pop("block_size", None)
    if draft := options.get("speculative_config"):
        asked["num_speculative_tokens"] = draft["num_speculative_tokens"]
        modes["num_speculative_tokens"] = core.scheduler.num_spec_tokens
    changes = [
        f"{name}={modes.get(name)!r} instead of {value!r}"
        for name, value in asked.items()
        if modes.get(name) != value
    ]
    assert not changes, f"the engine runs with {', '.join(changes)}"
