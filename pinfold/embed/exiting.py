"""Flushes a `LocalCache` that is dropped, or still open when its process exits."""

from __future__ import annotations

import sys
import threading
import weakref
from collections.abc import Callable
from typing import Final

from pinfold.client.loop import Loop
from pinfold.embed.closing import UNFINISHED_PURGE, ClosingWire, close_cache, get_wire

THREAD_NAME: Final = "pinfold-exit"


def flush_at_exit(cache: object, loop: Loop) -> None:
    """Register the flush. It stays registered after `close`, which may time out during a flush."""
    flush = weakref.finalize(cache, _close_or_warn, weakref.ref(loop))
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


def _close_or_warn(get_loop: Callable[[], Loop | None]) -> None:
    if (loop := get_loop()) is None or loop.is_in_forked_child():
        return
    wire = get_wire(loop)
    try:
        close_cache(loop, end_session=False)
    except BaseException:
        wire.closing.interrupt()
        raise
    finally:
        if not loop.is_in_io_thread():
            _warn_of_unfinished_work(wire)


def _warn_of_unfinished_work(wire: ClosingWire) -> None:
    if not wire.is_closed:
        wire.log.warning("the flush is unfinished: an exit loses the groups that are not on SSD")
    if wire.list_running_purges():
        wire.log.warning(UNFINISHED_PURGE)
