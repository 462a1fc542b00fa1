"""A worker's windows and its connection, for tests of the pipelines. Needs torch."""

from threading import Event

from pinfold.engines.chunks import LOG
from pinfold.engines.health import Health
from pinfold.engines.lookups import KeyTemplate
from pinfold.engines.transfer.paged import TransferWindow
from pinfold.engines.transfer.transfers import WorkerTransfers

TEMPLATE = KeyTemplate("t", ("m", "r"), "", "", 1)


class StepEnd(Event):
    """A CUDA event that passes once it is set, at the latest at the end of its `with` block."""

    query = Event.is_set
    synchronize = Event.wait

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.set()


def make_transfers_in_threads(threads, rows, row_bytes):
    return WorkerTransfers(
        {"endpoint": "the-endpoint", "threads": threads},
        [TransferWindow(rows, row_bytes, pinned=False) for _ in range(2)],
        [row_bytes],
        timeout_ms=60_000,
        uses_process=False,
        health=Health("the-endpoint", LOG),
        log=LOG,
    )
