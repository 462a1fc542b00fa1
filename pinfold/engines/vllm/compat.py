"""The differences between the supported vLLM versions. No other module of the adapter has any.

Each difference is detected by a name, not by a version number, so that builds between two releases
work too.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, Final

from vllm.v1.kv_offload import base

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

    def finish_scheduling(self) -> None:
        """Start the work that a step's lookups have queued."""

    def on_schedule_end(self, context: Any) -> bool:
        """Since 0.36, the result is whether an engine without requests must keep stepping."""
        self.finish_scheduling()
        return False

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


def list_layer_specs(group: Any) -> list[Any]:
    """Return the specs of a KV cache group's layers. Equal ones may appear once."""
    holder = getattr(group, "kv_cache_spec", group)  # since 0.35, the group itself has them
    return list(holder.kv_cache_specs.values()) if hasattr(holder, "kv_cache_specs") else [holder]


def list_layer_managers(group: Any) -> list[type]:
    """Return the classes with which vLLM manages the blocks of a KV cache group."""
    if hasattr(group, "manager_cls"):  # since 0.35
        return [group.manager_cls]
    from vllm.v1.kv_cache_spec_registry import KVCacheSpecRegistry

    return [KVCacheSpecRegistry.get_manager_class(spec) for spec in list_layer_specs(group)]


def _sees_all_allocated_blocks(scheduler: Any) -> bool:
    return hasattr(scheduler, "_groups_sharing_offload_pool")  # since 0.35


def list_scheduler_fields(scheduler: Any) -> list[str]:
    """Return the fields of `OffloadingConnectorScheduler` that only this version must have."""
    return [] if _sees_all_allocated_blocks(scheduler) else ["_current_batch_allocated_block_ids"]


def report_allocated_blocks(scheduler: Any, block_ids: Iterable[int]) -> None:
    """Make the step wait for the stores that still read these blocks."""
    if not _sees_all_allocated_blocks(scheduler):
        scheduler._current_batch_allocated_block_ids.update(filter(None, block_ids))


@contextmanager
def allow_repeated_reset(scheduler: Any) -> Iterator[None]:
    """Hide the jobs that the last reset left to flush: 0.32 asserts that a step has run since."""
    to_flush = scheduler._current_batch_jobs_to_flush
    scheduler._current_batch_jobs_to_flush = set()
    try:
        yield
    finally:
        scheduler._current_batch_jobs_to_flush |= to_flush
