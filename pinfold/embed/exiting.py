"""Flushes a `LocalCache` that is dropped, or still open when its process exits."""

from __future__ import annotations

import sys
import threading
import weakref
from collections.abc import Callable
from typing import Final, Protocol, cast

from pinfold.client.loop import Loop
from pinfold.loops.logs import Log

THREAD_NAME: Final = "pinfold-exit"


class _FlushingWire(Protocol):
    """The transport of a `LocalCache`, which is closed once its node has flushed."""

    is_closed: bool
    log: Log


def flush_at_exit(cache: object, loop: Loop, timeout_ms: int) -> None:
    """Register the flush. It stays registered after `close`, which may time out during a flush."""
    flush = weakref.finalize(cache, _close_or_warn, weakref.ref(loop), timeout_ms)
    if (module := sys.modules.get("multiprocessing")) and module.parent_process():
        from multiprocessing.util import Finalize

        # Such a process may skip `atexit`, but waits for its threads.
        thread = threading.Thread(None, _run_last, THREAD_NAME, (flush,), daemon=False)
        Finalize(None, thread.start, exitpriority=0)


def _run_last(flush: Callable[[], object]) -> None:
    for thread in threading.enumerate():
        if thread.is_alive() and not thread.daemon and thread.name != THREAD_NAME:
            thread.join()
    flush()


def _close_or_warn(get_loop: Callable[[], Loop | None], timeout_ms: int) -> None:
    if (loop := get_loop()) is None or loop.is_in_forked_child():
        return
    wire = cast(_FlushingWire, loop.transport)
    try:
        loop.close(end_session=False, timeout_ms=timeout_ms)
    finally:
        if not wire.is_closed and not loop.is_in_io_thread():
            wire.log.warning(
                "the flush is unfinished: an exit loses the groups that are not on SSD"
            )
