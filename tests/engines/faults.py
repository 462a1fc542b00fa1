"""Faults that tests inject into an engine's workers, as vLLM's `worker_extension_cls`."""

import os

from pinfold.engines.chunks import Chunks
from pinfold.engines.paged import BlockCopier


class WorkerFaults:
    """vLLM adds these methods to each worker."""

    def fail_loads(self, rank):
        if self.rank == rank:
            Chunks.load = lambda self, chunks, timeout_ms=0: [False for _ in chunks]


def call_workers(engine, method, *args):
    return engine.llm.collective_rpc(method, args=args)


if os.environ.get("PINFOLD_TEST_SKIP_LAST_TENSOR"):  # as if vLLM had misdescribed its KV cache
    split_chunk = BlockCopier._split_chunk_by_tensor
    BlockCopier._split_chunk_by_tensor = lambda *args: list(split_chunk(*args))[:-1]
