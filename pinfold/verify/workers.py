"""A process pool whose workers exit when their parent does, even if the parent is killed."""

from __future__ import annotations

import os
import threading
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import parent_process
from typing import Any


def make_worker_pool(jobs: int, **options: Any) -> ProcessPoolExecutor:
    """Return a pool of `jobs` processes. `options` are passed to `ProcessPoolExecutor`."""
    return ProcessPoolExecutor(jobs, initializer=_start_parent_watchdog, **options)


def _start_parent_watchdog() -> None:
    threading.Thread(target=_exit_with_parent, name="ends with its parent", daemon=True).start()


def _exit_with_parent() -> None:
    parent = parent_process()
    assert parent is not None
    parent.join()
    os._exit(1)
