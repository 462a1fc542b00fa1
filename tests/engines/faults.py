"""Faults that tests inject into an engine's workers, as vLLM's `worker_extension_cls`."""

import os
from collections import Counter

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
        """Drop each store after `count` chunks, as a step that needs its blocks does."""
        from pinfold.engines.stores import StorePipeline

        copy_next = StorePipeline._copy_next
        copied = Counter()

        def copy_and_drop(pipeline, store, row):
            if copied[store] == count:
                pipeline.reclaim({store.job: None}, 0)
            copied[store] += 1
            return copy_next(pipeline, store, row)

        StorePipeline._copy_next = copy_and_drop


def call_workers(engine, method, *args):
    return engine.llm.collective_rpc(method, args=args)


if os.environ.get("PINFOLD_TEST_SKIP_LAST_TENSOR"):  # as if vLLM had misdescribed its KV cache
    split_chunk = CpuCopier._split_chunk_by_tensor
    CpuCopier._split_chunk_by_tensor = lambda *args: list(split_chunk(*args))[:-1]
