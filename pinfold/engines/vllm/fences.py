"""Makes vLLM wait for pending stores before it overwrites their blocks.

vLLM does this itself, except in the cases here. A store that reads an overwritten block would cache
wrong KV under a valid checksum.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import wraps
from typing import Any, Final

from vllm.distributed import kv_transfer
from vllm.distributed.kv_transfer.kv_connector.utils import yield_req_data
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.common import (
    OffloadingConnectorMetadata,
)
from vllm.distributed.kv_transfer.kv_connector.v1.offloading_connector import OffloadingConnector

from pinfold.engines.vllm.compat import WRITTEN_BLOCKS, report_allocated_blocks
from pinfold.engines.vllm.model import describe_unsupported_vllm
from pinfold.engines.vllm.worker import TransferWorker

RUNNERS: Final = {
    "vllm.v1.worker.gpu.model_runner": "GPUModelRunner",
    "vllm.v1.worker.cpu.standalone_model_runner": "StandaloneCPUModelRunner",
}
"""The model runners that zero or copy into new blocks before they notify the connector."""
SAFE_RUNNER: Final = "vllm.v1.worker.gpu_model_runner.GPUModelRunner"
"""The model runner that notifies the connector first."""


def patch_runners_to_wait_for_stores() -> None:
    """Make the imported model runners wait for stores before they initialize new blocks."""
    for module, name in RUNNERS.items():
        runner: Any = getattr(sys.modules.get(module), name, None)
        update = getattr(runner, "update_requests", None)
        if update is not None and not hasattr(update, "waits_for_stores"):
            runner.update_requests = _wrap_to_wait_for_pending_stores(update)


def _wrap_to_wait_for_pending_stores(update_requests: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(update_requests)
    def wait_and_update(runner: Any, output: Any, *args: Any, **kwargs: Any) -> Any:
        writes_blocks = output.new_block_ids_to_zero or output.kv_cache_block_copies
        if writes_blocks and output.kv_connector_metadata is not None:
            _wait_for_stores(kv_transfer.get_kv_transfer_group(), output.kv_connector_metadata)
        return update_requests(runner, output, *args, **kwargs)

    vars(wait_and_update)["waits_for_stores"] = True
    return wait_and_update


def check_runner_waits_for_stores(runner: Any) -> None:
    """Raise RuntimeError unless a worker's model runner is patched, or needs no patch."""
    if not any(
        hasattr(vars(kind).get("update_requests"), "waits_for_stores")
        or (f"{kind.__module__}.{kind.__name__}" == SAFE_RUNNER and "_update_states" in vars(kind))
        for kind in type(runner).__mro__
    ):
        reason = (
            f"its model runner {type(runner).__name__} has no known update_requests, so it could "
            "overwrite blocks that are being stored"
        )
        raise RuntimeError(describe_unsupported_vllm(reason))
    if not _list_offloading_connectors(kv_transfer.get_kv_transfer_group()):
        reason = "the worker's connector is not among get_kv_transfer_group() and its _connectors"
        raise RuntimeError(describe_unsupported_vllm(reason))


def _list_offloading_connectors(connector: Any) -> list[Any]:
    if isinstance(connector, OffloadingConnector):
        return [connector]
    children = getattr(connector, "_connectors", ())  # a `MultiConnector`
    return [found for child in children for found in _list_offloading_connectors(child)]


def finish_pending_stores(_worker: Any) -> None:
    """Run in each worker before its KV cache loses its memory, as in a sleep.

    vLLM defers stores to the next step, which would read the cache after the wake-up.
    """
    for connector in _list_offloading_connectors(kv_transfer.get_kv_transfer_group()):
        if isinstance(worker := connector.connector_worker.worker, TransferWorker):
            connector.handle_preemptions(OffloadingConnectorMetadata({}, {}))  # submits them
            worker.wait_for_stores()


def _wait_for_stores(connector: Any, metadata: Any) -> None:
    if isinstance(connector, OffloadingConnector):
        connector.handle_preemptions(metadata)  # vLLM's own, later call finds nothing left to do
    elif children := getattr(connector, "_connectors", None):  # a `MultiConnector`
        for child, child_metadata in zip(children, metadata.metadata, strict=True):
            _wait_for_stores(child, child_metadata)


def report_blocks_awaiting_external_load(scheduler: Any, blocks: Any) -> None:
    """Report a request's new blocks, which another connector may be about to load into."""
    new = (block.block_id for group in blocks.blocks for block in group if block.block_hash is None)
    report_allocated_blocks(scheduler, new)


def report_blocks_of_non_offloaded_groups(scheduler: Any, scheduler_output: Any) -> None:
    """Report the new blocks of KV cache groups that are not offloaded, but share the memory."""
    offloaded = {group.group_idx for group in scheduler.config.kv_group_configs}
    for _, groups, _ in yield_req_data(scheduler_output):
        for index, block_ids in enumerate(groups or ()):
            if index not in offloaded:
                report_allocated_blocks(scheduler, block_ids)


def build_meta_with_reused_blocks(
    scheduler: Any, scheduler_output: Any, build: Callable[[Any], Any]
) -> Any:
    """Call `build`, and add `TransferWorker.reused_blocks` to the metadata that it returns.

    vLLM asks for whole jobs to be flushed. It keeps watching the other blocks of a store that it
    flushes because of a reused block, but not those of a preempted request or after a reset.
    """
    unwatched = set(scheduler._current_batch_jobs_to_flush)
    written = getattr(scheduler, WRITTEN_BLOCKS)  # `build` adds to this set, and then replaces it
    meta = build(scheduler_output)
    for request in scheduler_output.preempted_req_ids or ():
        if status := scheduler._req_status.get(request):
            unwatched |= status.transfer_jobs
    watched = scheduler._block_id_to_pending_jobs
    meta.reused_blocks = {}
    for block in written & watched.keys():
        for job in watched[block] - unwatched:
            meta.reused_blocks.setdefault(job, set()).add(block)
    return meta
