"""Loads chunks through pinned host memory, where the device cannot read them from their node.

Other threads fetch and verify the next batches, each into a window of its own. They never use the
device. The caller's thread uploads the batches in order, on its own stream.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager, suppress
from threading import Thread
from typing import Any, Final, NamedTuple

from pinfold.backends import tensors
from pinfold.core.errors import PinfoldError
from pinfold.engines.transformers.packing import Packer
from pinfold.system.gil import mark_thread_as_parallel

FETCHES_MAX: Final = 6
"""The most batches in flight. The process's other windows are left to its other calls."""


class Arrival(NamedTuple):
    chunks: int
    """The number of leading chunks that have arrived."""
    failure: PinfoldError | None
    """An error that further calls would meet too. A missing chunk is none."""


Fetch = Callable[[range, list[memoryview]], Arrival]
"""Loads each of these chunks into its buffer."""


class _Batch(NamedTuple):
    pack: range
    chunks: range
    chunk_bytes: int


@contextmanager
def open_uploader(packer: Packer, packs: list[range], fetch: Fetch) -> Iterator[Uploader | None]:
    """Yield None if no window is free, or a chunk fits none."""
    batches = [batch for pack in packs for batch in _split_pack(packer, pack)]
    size = max(len(batch.chunks) * batch.chunk_bytes for batch in batches)
    # With one more than there are cores, each core has a fetch while a window uploads.
    wanted = min(len(batches), FETCHES_MAX, (os.cpu_count() or 1) + 1)
    gpu = packer.device if packer.device.type == "cuda" else None
    with ExitStack() as loans:
        windows = [loans.enter_context(tensors.WINDOWS.borrow(size, gpu)) for _ in range(wanted)]
        windows = [window for window in windows if window is not None]
        yield Uploader(packer, batches, fetch, windows) if windows else None


def _split_pack(packer: Packer, pack: range) -> list[_Batch]:
    chunk_bytes = packer.count_chunk_bytes(pack.start)
    length = max(1, tensors.WINDOW_BYTES // chunk_bytes)
    firsts = range(0, len(pack), length)
    return [_Batch(pack, pack[first : first + length], chunk_bytes) for first in firsts]


class _Fetching:
    """A batch on its way into a window."""

    def __init__(self, batch: _Batch, window: Any, fetch: Fetch) -> None:
        self.batch = batch
        self.window = window
        self._fetch = fetch
        self._memory = memoryview(window.numpy())
        self._result = Future[Arrival]()
        self._has_thread = False

    def start_thread(self) -> None:
        with suppress(RuntimeError):  # the process may start no more threads
            Thread(target=self._run_in_thread, name="pinfold-fetch", daemon=True).start()
            self._has_thread = True

    def _run_in_thread(self) -> None:
        mark_thread_as_parallel()
        try:
            self._result.set_result(self._fetch_batch())
        except BaseException as error:  # noqa: BLE001  # `wait` raises it
            self._result.set_exception(error)

    def _fetch_batch(self) -> Arrival:
        size = self.batch.chunk_bytes
        starts = range(0, len(self.batch.chunks) * size, size)
        return self._fetch(self.batch.chunks, [self._memory[at : at + size] for at in starts])

    def wait(self) -> Arrival:
        """Return the result. Without a thread, the fetch happens only now."""
        return self._result.result() if self._has_thread else self._fetch_batch()

    def abandon(self) -> None:
        """Return once nothing writes to the window any more."""
        if self._has_thread:
            self._result.exception()


class Uploader:
    """One load of consecutive packs.

    After an exception, fetches may go on. The pool then lends their windows to no other call.
    """

    def __init__(
        self, packer: Packer, batches: list[_Batch], fetch: Fetch, windows: list[Any]
    ) -> None:
        self._packer = packer
        self._waiting = deque(batches)
        self._fetch = fetch
        self._windows = windows
        self._running = deque[_Fetching]()

    def run(self) -> tuple[int, PinfoldError | None]:
        """Fill the layers up to the first chunk that fails. Return that end, and the failure."""
        for window in self._windows:
            self._start_next_batch(window)
        while True:
            fetching = self._running.popleft()
            pack, chunks, _ = fetching.batch
            arrival = fetching.wait()
            end = chunks.start + arrival.chunks
            self._upload(fetching, arrival.chunks)
            is_whole = end == chunks.stop
            if is_whole:
                self._start_next_batch(fetching.window)
            if end == pack.stop or not is_whole:
                self._packer.unpack(range(pack.start, end))
            if not (is_whole and self._running):
                break
        for later in self._running:
            later.abandon()
        return end, arrival.failure

    def _start_next_batch(self, window: Any) -> None:
        if self._waiting:
            fetching = _Fetching(self._waiting.popleft(), window, self._fetch)
            if len(self._windows) > 1:  # with one window, a thread would overlap nothing
                fetching.start_thread()
            self._running.append(fetching)

    def _upload(self, fetching: _Fetching, chunks: int) -> None:
        """Copy a batch's leading chunks to their pack, and wait until the window is free again."""
        batch = fetching.batch
        first = batch.chunks.start - batch.pack.start
        target = self._packer.view_chunks(batch.pack)[first : first + chunks]
        with tensors.Streams([target]).make_current_and_sync_on_exit():
            tensors.unpack_tensor(fetching.window[: target.nbytes], target)
