"""Faults that tests inject into an engine's workers, as vLLM's `worker_extension_cls`."""

import os

from pinfold.engines import loads
from pinfold.engines.chunks import Chunks
from pinfold.engines.paged import CpuCopier

LOAD = Chunks.load
SKIPPED_S = []


class WorkerFaults:
    """vLLM adds these methods to each worker."""

    def fail_loads(self, rank):
        if self.rank == rank:
            Chunks.load = lambda self, chunks, timeout_ms=0: [False for _ in chunks]

    def set_fetch_time(self, seconds, rank):
        """Stop the loads' clock, except that each fetch of one rank advances it."""

        def load(*args):
            SKIPPED_S.append(seconds * (self.rank == rank))
            return LOAD(*args)

        Chunks.load = load
        loads.monotonic = lambda: sum(SKIPPED_S)

    def drop_stores_after(self, count):
        """Take each store's blocks back after `count` chunks, as a step that needs them does."""
        from pinfold.engines.vllm.worker import TransferWorker

        download_batch = TransferWorker._download_batch

        def download_and_drop(worker, job, batch, rows):
            def copy_row(piece, row, after):
                CpuCopier.copy_blocks_to_host(worker._downloader, piece, row, after)
                job.is_dropped = row is rows[:count][-1]

            worker._downloader.copy_blocks_to_host = copy_row
            return download_batch(worker, job, batch, rows)

        TransferWorker._download_batch = download_and_drop


def call_workers(engine, method, *args):
    return engine.llm.collective_rpc(method, args=args)


if os.environ.get("PINFOLD_TEST_SKIP_LAST_TENSOR"):  # as if vLLM had misdescribed its KV cache
    split_chunk = CpuCopier._split_chunk_by_tensor
    CpuCopier._split_chunk_by_tensor = lambda *args: list(split_chunk(*args))[:-1]
