"""The differences between the supported vLLM versions. No other module selects code by version.

Other modules use its results, as `model.CHUNK_FORMAT` does, or serve all versions in the way that
one of them needs, as `TransferWorker.get_finished` does.

Each difference is detected by a name, not by a version number, so that builds between two releases
work too. Only faulty kernels have no name to go by.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from copy import copy
from typing import Any, Final

from vllm import __version__
from vllm.distributed.kv_transfer.kv_connector.v1.offloading import scheduler as offloading
from vllm.platforms import current_platform
from vllm.v1.kv_offload import base
from vllm.v1.kv_offload.cpu import shared_offload_region
from vllm.v1.kv_offload.tiering import base as tiering

try:
    from vllm.v1.kv_offload import async_lookup
except ImportError:  # before 0.35
    from vllm.v1.kv_offload.tiering import async_lookup

AsyncLookupManager: Any = async_lookup.AsyncLookupManager
TierContext: Final = getattr(tiering, "SecondaryTierRequestContext", base.RequestOffloadingContext)
"""A secondary tier's answer to a new request, which has had its own class since 0.35."""

OPTIONAL_CACHE_FIELDS: Final = (
    "mamba_cache_mode",  # before 0.35
    "sliding_window_cache_dtype",  # since 0.36
)
"""The fields of `CacheConfig` that belong to the identity, and that only some versions have."""
OPTIONAL_ATTENTION_FIELDS: Final = ("flashinfer_paged_backend",)  # since 0.36
OPTIONAL_ENGINE_FIELDS: Final = ("use_v2_model_runner",)  # before 0.35

_HAS_STEP_END: Final = hasattr(base.OffloadingManager, "on_step_end")  # since 0.36
MANAGER_METHODS: Final = ("on_step_end", "commit_hits") if _HAS_STEP_END else ("complete_store",)
"""The methods of `OffloadingManager` that only this version must have."""


class ManagerBase(base.OffloadingManager):
    """An `OffloadingManager` with one interface in all versions.

    A subclass implements `take_events` and `get_stats` too. In 0.36, each call gets a new
    `req_context`, so a subclass keeps its state by request ID.
    """

    @abstractmethod
    def complete_load(self, keys: Collection[Any], req_context: Any) -> None:
        """Handle the end of a load in all workers."""

    @abstractmethod
    def complete_store(self, keys: Collection[Any], req_context: Any, **newer: Any) -> None:
        """Handle the end of a store in all workers."""

    def commit_hits(self, keys: Collection[Any], req_context: Any) -> Any:
        """Accept the chunks that 0.36 is about to load. Older versions have no such call."""
        return dict.fromkeys(keys, base.CacheHitSource.EXTERNAL_UNSPECIFIED) or None

    def on_step_end(self, context: Any) -> Any:
        """0.36 calls this instead of the four methods that it uses."""
        for transfer in context.transfers:
            if transfer.trigger is None:
                self.complete_load(transfer.keys, transfer.req_context)
            else:
                self.complete_store(transfer.keys, transfer.req_context)
        return base.StepResult(events=list(self.take_events()), stats=self.get_stats())


class WorkerBase(base.OffloadingWorker):
    """An `OffloadingWorker` with one interface in all versions."""

    def make_compute_wait(self, job_ids: set[int]) -> None:
        """0.36 calls this instead of `wait` before it reuses blocks.

        Waiting on the device would not do, because a job may not have queued its copies yet.
        """
        self.wait(job_ids)


class SpecBase(base.OffloadingSpec):
    """An `OffloadingSpec` with one interface in all versions."""

    @classmethod
    def get_extra_config_keys(cls, extra_config: Any) -> frozenset[str]:
        """Accept every option, as versions before 0.36 do. `config.py` refuses misspelled ones."""
        return frozenset(extra_config)


class TierBase(tiering.SecondaryTierManager):
    """A `SecondaryTierManager` with one interface in all versions."""

    def __init__(self, spec: Any, pool: memoryview | None, *args: Any, **newer: Any) -> None:
        """Since 0.36, the pool comes inside the argument `parent_ctx`."""
        super().__init__(spec, newer.pop("parent_ctx", pool), *args, **newer)


def claim_pool_rows(job: Any) -> dict[bytes, int]:
    """Return the row of the staging pool for each chunk that a tier's job must transfer.

    Since 0.36, a load gets its rows only now. If the pool is full, it gets none and must succeed.
    """
    if hasattr(job, "materialize") and not job.materialize():
        return {}
    return dict(zip(job.keys, map(int, job.chunk_ids), strict=True))


def start_loads_into_pool(manager: Any) -> None:
    """Give the loads that vLLM has just decided on their rows, as its lookup does before 0.36.

    0.36 would do that after the step's stores have taken theirs, and fail a load that finds none.
    """
    if hasattr(manager, "_promotion_allocation"):
        manager._flush_pending_promotions()


def map_staging_pool(**options: Any) -> Any:
    """Map the pool in a worker. Since 0.35, the scheduler expects a large one in several files."""
    if hasattr(shared_offload_region, "REGION_SEGMENTS"):
        options["num_segments"] = shared_offload_region.REGION_SEGMENTS
    return shared_offload_region.SharedOffloadRegion(**options)


def describe_as_blocks(device_side: Any, caches: Any) -> Any:
    """Return a job's blocks as a `GPULoadStoreSpec`. Since 0.35, a worker gets their addresses."""
    if isinstance(device_side, base.GPULoadStoreSpec):
        return device_side
    block_ids = []
    start = 0
    for refs, count in zip(caches.group_data_refs, device_side.group_block_counts, strict=True):
        if refs:
            # The addresses are ordered by layer, and all layers of a group have the same blocks.
            layer = caches.tensors[refs[0].tensor_idx].tensor
            addresses = device_side.ptrs[start : start + count].tolist()
            block_ids += [(address - layer.data_ptr()) // layer.stride(0) for address in addresses]
        else:  # this pipeline stage has no layer of the group, so it copies nothing
            block_ids += [0] * count
        start += count * len(refs)
    return base.GPULoadStoreSpec(
        block_ids, device_side.group_block_counts, device_side.block_indices
    )


def select_upload_function(page_sizes: Sequence[int], is_pinned: bool) -> Callable[..., None]:
    """Return the batched copy with which vLLM itself uploads pages of these sizes."""
    upload: Callable[..., None]
    try:
        from vllm.v1.kv_offload.cpu.platforms.factory import get_device_runtime
    except ImportError:  # before 0.36
        from vllm.v1.kv_offload.cpu.gpu_worker import _select_swap_blocks_fn

        refs = [base.CanonicalKVCacheRef(0, size) for size in page_sizes]
        upload = _select_swap_blocks_fn([refs], gpu_to_cpu=False, host_memory_is_pinned=is_pinned)
    else:
        upload = get_device_runtime()._select_copy_fn(
            device_to_cpu=False, host_memory_is_pinned=is_pinned, page_sizes=page_sizes
        )
    return upload


def map_layer_specs(group: Any) -> dict[str, Any]:
    """Return the spec of each layer of a KV cache group.

    In 0.32, only the workers know the specs. The scheduler has the first layer's for all.
    """
    holder = getattr(group, "kv_cache_spec", group)  # since 0.35, the group itself has them
    if hasattr(holder, "kv_cache_specs"):
        return dict(holder.kv_cache_specs)
    return dict.fromkeys(group.layer_names, holder)


def list_layer_specs(group: Any) -> list[Any]:
    """Return the specs of a KV cache group's layers. Equal ones may appear once."""
    holder = getattr(group, "kv_cache_spec", group)
    return list(holder.kv_cache_specs.values()) if hasattr(holder, "kv_cache_specs") else [holder]


def list_manager_params(group: Any) -> list[Any]:
    """Return what a group has besides its specs, such as its window. In 0.32, the specs have it."""
    return [group.manager_config.params] if hasattr(group, "manager_config") else []


def list_layer_managers(group: Any) -> list[type]:
    """Return the classes with which vLLM manages the blocks of a KV cache group."""
    if hasattr(group, "manager_cls"):  # since 0.35
        return [group.manager_cls]
    from vllm.v1.kv_cache_spec_registry import KVCacheSpecRegistry

    return [KVCacheSpecRegistry.get_manager_class(spec) for spec in list_layer_specs(group)]


def _sees_all_allocated_blocks(scheduler: Any) -> bool:
    return hasattr(scheduler, "_groups_sharing_offload_pool")  # since 0.35


WRITTEN_BLOCKS: Final = (
    "_current_batch_write_candidate_block_ids"
    if _HAS_STEP_END
    else "_current_batch_allocated_block_ids"
)
"""The field of `OffloadingConnectorScheduler` with the blocks that the next step may overwrite."""


def report_allocated_blocks(scheduler: Any, block_ids: Iterable[int]) -> None:
    """Make the step wait for the stores that still read these blocks."""
    if not _sees_all_allocated_blocks(scheduler):
        getattr(scheduler, WRITTEN_BLOCKS).update(filter(None, block_ids))


APPENDS_WHOLE_BLOCK_TABLES: Final = hasattr(offloading, "RequestGroupState") and hasattr(
    offloading.RequestGroupState, "next_stored_chunk_idx"
)
"""Whether a request that is scheduled as new again keeps its earlier table, as before 0.35."""


def drop_replaced_block_tables(scheduler: Any, scheduler_output: Any) -> None:
    """Empty the tables of the requests that the step lists with all their blocks.

    vLLM lists a request so for each part of its streaming input, and perhaps after a preemption.
    """
    if not APPENDS_WHOLE_BLOCK_TABLES:
        return
    for request in scheduler_output.scheduled_new_reqs:
        for state in scheduler._req_status[request.req_id].group_states:
            state.block_ids.clear()


def hide_preemptions_of_loading_requests(scheduler: Any, scheduler_output: Any) -> Any:
    """Return the step without the preemptions of the requests whose load it starts.

    A cache reset preempts between two steps, so one step can have both. Before 0.35, vLLM then
    takes the load for a store to flush, and fails an assertion.
    """
    preempted = scheduler_output.preempted_req_ids
    expects_loads = hasattr(scheduler, "_job_statuses")  # since 0.35
    if expects_loads or not preempted:
        return scheduler_output
    loading = {job.req_id for job in scheduler._current_batch_load_jobs.values()}
    output = copy(scheduler_output)  # the workers must still learn of each preemption
    output.preempted_req_ids = preempted - loading
    return output


def drop_stale_window_blocks(scheduler: Any) -> None:
    """Mark the blocks of all windows as skipped, because a reset offers all chunks again.

    Before 0.36, a table still has the blocks that a window has left and other requests have reused.
    """
    if hasattr(scheduler, "bind_core_block_ids"):
        return
    for status in scheduler._req_status.values():
        for group, state in zip(
            scheduler.config.kv_group_configs, status.group_states, strict=True
        ):
            if group.sliding_window_size_in_chunks is not None:
                state.block_ids[:] = [0] * len(state.block_ids)


def allow_deferral_after_failed_load(request: Any, *, is_deferred: bool) -> None:
    """Since 0.36, a failed load makes vLLM ignore the connectors' answers, and so a deferral."""
    if hasattr(request, "has_failed_kv_load"):
        request.has_failed_kv_load = not is_deferred


@contextmanager
def allow_repeated_reset(scheduler: Any) -> Iterator[None]:
    """Hide the jobs that the last reset left to flush: 0.32 asserts that a step has run since."""
    to_flush = scheduler._current_batch_jobs_to_flush
    scheduler._current_batch_jobs_to_flush = set()
    try:
        yield
    finally:
        scheduler._current_batch_jobs_to_flush |= to_flush


def _has_faulty_cpu_kernels() -> bool:
    return bool(current_platform.is_cpu()) and __version__.startswith("0.32.")


def miscomputes_mixed_lora_batches(config: Any) -> bool:
    """Return whether a request without an adapter gets wrong KV beside one with an adapter."""
    return config.lora_config is not None and _has_faulty_cpu_kernels()


def miscomputes_mla(config: Any) -> bool:
    """Return whether the model's KV depends on how its prefill is split."""
    if not (config.model_config.use_mla and _has_faulty_cpu_kernels()):
        return False
    # vLLM enables its operations for GELU and fp8 by itself.
    enabled = [each for each in config.compilation_config.custom_ops if each[0] == "+"]
    chosen = [each for each in enabled if not each.startswith(("+gelu", "+quant_fp8"))]
    return "all" in config.compilation_config.custom_ops or bool(chosen)
