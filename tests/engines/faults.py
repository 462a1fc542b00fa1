"""Faults that tests inject into an engine's workers, as vLLM's `worker_extension_cls`."""

import gc
import os
import signal
from collections import Counter
from io import BytesIO

from pinfold.engines.transfer import loads
from pinfold.engines.transfer.batches import Batch
from pinfold.engines.transfer.framing import read_frame
from pinfold.engines.transfer.paged import CpuCopier
from pinfold.engines.transfer.transfers import WorkerTransfers

LOAD = WorkerTransfers.load
SKIPPED_S = []


class SignallingChannel:
    def __init__(self, channel, process, work, number):
        self._channel = channel
        self._process = process
        self._is_for_loads = work == "load"
        self._number = number

    def sendall(self, request):
        """The process is suspended meanwhile, so that it cannot have answered at the signal."""
        if read_frame(BytesIO(request), Batch).is_load != self._is_for_loads:
            self._channel.sendall(request)
            return
        self._process.send_signal(signal.SIGSTOP)
        self._channel.sendall(request)
        self._process.send_signal(self._number)


class WorkerFaults:
    """vLLM adds these methods to each worker."""

    def fail_loads(self, rank):
        if self.rank == rank:
            WorkerTransfers.load = lambda *_: False

    def set_fetch_time(self, seconds, rank):
        """Stop the loads' clock, except that each fetch of one rank advances it."""

        def load(*args):
            SKIPPED_S.append(seconds * (self.rank == rank))
            return LOAD(*args)

        WorkerTransfers.load = load
        loads.monotonic = lambda: sum(SKIPPED_S)

    def signal_transfer_process(self, work, number, rank):
        """Send it a signal once it has the next batch to "load" or "store". Return its ID."""
        from pinfold.engines.transfer.process import _Child

        [child] = [
            each
            for each in gc.get_objects()
            if isinstance(each, _Child) and not each.is_reaped.is_set()
        ]
        if self.rank != rank:
            return child.process.pid
        channels = [child._channels.get() for _ in child._sockets[1:]]
        for channel, reader in channels:
            child._channels.put((SignallingChannel(channel, child.process, work, number), reader))
        return child.process.pid

    def drop_stores_after(self, count):
        """Drop each store after `count` chunks, as a step that needs its blocks does."""
        from pinfold.engines.transfer.stores import StorePipeline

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
