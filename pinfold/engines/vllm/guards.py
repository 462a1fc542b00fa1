"""Startup checks that each row of the staging pool is a complete chunk.

The scheduler stores and loads whole rows of a file in its own `/dev/shm`. A row that lacks a
worker's KV, or some of its blocks, would be stored with a valid checksum and produce wrong tokens
in every engine that loads it.
"""

from __future__ import annotations

import glob
import socket
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from torch.distributed import all_gather_object
from vllm.distributed.kv_transfer.kv_connector.v1 import KVConnectorBase_V1
from vllm.distributed.parallel_state import get_pcp_group, get_pp_group, get_tp_group
from vllm.v1.core.single_type_kv_cache_manager import FullAttentionManager

from pinfold.engines.callers import list_calling_frames
from pinfold.engines.vllm.compat import list_layer_managers


class Worker(NamedTuple):
    """The properties that determine where a worker writes in the staging pool."""

    host: str
    """Identifies the host and its `/dev/shm`, which can differ between containers."""
    stage: int
    bytes_per_block: int


def all_gather_worker_properties(bytes_per_block: int) -> list[Worker]:
    """Return all workers of this engine, excluding other data-parallel replicas.

    This is a collective operation: every worker must call it. vLLM's connector handshake cannot
    carry this information, because `MultiConnector` forwards the handshake of only one of its
    connectors.
    """
    workers = [Worker(_identify_host(), get_pp_group().rank_in_group, bytes_per_block)]
    for group in (get_tp_group(), get_pcp_group(), get_pp_group()):
        if group.world_size > 1:
            gathered: list[Any] = [None] * group.world_size
            all_gather_object(gathered, workers, group=group.cpu_group)
            workers = [worker for part in gathered for worker in part]
    return workers


def _identify_host() -> str:
    boot_id = Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
    shm = Path("/dev/shm").stat()
    return f"{socket.gethostname()} (boot ID {boot_id}, /dev/shm {shm.st_dev}:{shm.st_ino})"


def check_workers_share_staging_pool(workers: Sequence[Worker]) -> None:
    """Raise ValueError unless all workers map the same pool and divide it into the same rows."""
    hosts = sorted({worker.host for worker in workers})
    if len(hosts) > 1:
        raise ValueError(
            f"pinfold: this engine's workers run on {len(hosts)} hosts, but must share one "
            f"/dev/shm: {', '.join(hosts)}; remove the options that need vLLM's staging pool"
        )
    if len({worker.bytes_per_block for worker in workers}) > 1:
        sizes = ", ".join(
            dict.fromkeys(f"stage {worker.stage}: {worker.bytes_per_block}" for worker in workers)
        )
        raise ValueError(
            f"pinfold: the pipeline stages have unequal KV bytes per block ({sizes}); choose a "
            "--pipeline-parallel-size or VLLM_PP_LAYER_PARTITION that gives every stage the same "
            "KV layers, or use tensor parallelism instead"
        )


def check_staging_pool_exists_and_unlink(spec: Any) -> None:
    """Raise ValueError if the scheduler had to create the staging pool. Otherwise, unlink it.

    The workers start first, so a missing pool means that they run on another host.
    """
    pool = spec._scheduler_mmap
    if pool._creator:
        raise ValueError(
            f"pinfold: no worker has created the staging pool {pool.mmap_path} on the scheduler's "
            f"host {socket.gethostname()}; run the scheduler and its workers on one host, with "
            "one /dev/shm"
        )
    # Everyone has mapped the pool now. Without a name, it does not outlive a killed engine.
    unlink_staging_pool(pool.mmap_path)


def unlink_staging_pool(path: str) -> None:
    """Unlink a pool's file, and the numbered files in which a large pool may continue."""
    first = Path(path)
    for file in (first, *first.parent.glob(f"{glob.escape(first.name)}.[0-9]*")):
        file.unlink(missing_ok=True)


def check_tier_is_safe_without_connector(spec: Any) -> None:
    """Raise ValueError for configurations that a tier cannot verify without `PinfoldConnector`."""
    config = next(find_connector_args_on_call_stack("vllm_config"), None)
    parallel = config and config.parallel_config
    is_one_stage_on_one_host = parallel and (
        parallel.distributed_executor_backend,
        parallel.nnodes_within_dp,
        parallel.pipeline_parallel_size,
    ) == ("mp", 1, 1)
    if (workers := spec.config.parallel.world_size) > 1 and not is_one_stage_on_one_host:
        raise ValueError(
            f"pinfold: a secondary tier cannot verify that this engine's {workers} workers share "
            "one host and have equal pipeline stages; use PinfoldConnector"
        )
    caches = next(find_connector_args_on_call_stack("kv_cache_config"), None)
    if spec.blocks_per_chunk > 1 and (
        caches is None or any(map(can_kv_cache_group_omit_blocks, caches.kv_cache_groups))
    ):
        raise ValueError(
            f"pinfold: a secondary tier cannot verify that chunks of {spec.blocks_per_chunk} "
            "blocks are completely filled; remove blocks_per_chunk and block_size from "
            "kv_connector_extra_config, or use PinfoldConnector"
        )


def find_connector_args_on_call_stack(name: str) -> Iterator[Any]:
    """Yield the argument `name` of each vLLM connector that is being constructed, innermost first.

    vLLM gives a tier no configuration, and a child of `MultiConnector` only a copy of it.
    """
    return find_objects_under_construction(KVConnectorBase_V1, name)


def find_objects_under_construction(kind: type, variable: str = "self") -> Iterator[Any]:
    """Yield a variable of each running constructor of a `kind`, innermost first."""
    for frame in list_calling_frames(kind):
        if frame.f_code.co_name == "__init__" and variable in frame.f_locals:
            yield frame.f_locals[variable]


def can_kv_cache_group_omit_blocks(group: Any) -> bool:
    """Return whether a KV cache group can lack blocks within a sequence.

    Only plain full attention is known to keep all blocks.
    """
    return any(manager is not FullAttentionManager for manager in list_layer_managers(group))
