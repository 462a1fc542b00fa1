"""A process pool whose workers exit when their parent does, even if the parent is killed."""

from __future__ import annotations

import os
import threading
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import parent_process
from typing import Any


def workers(jobs: int, **more: Any) -> ProcessPoolExecutor:
    """Return a pool of `jobs` processes. `options` are passed to `ProcessPoolExecutor`."""
    return ProcessPoolExecutor(jobs, initializer=_end_with_parent, **more)


def _end_with_parent() -> None:
    threading.Thread(target=_watch, name="ends with its parent", daemon=True).start()


def _watch() -> None:
    parent = parent_process()
    assert parent is not None
    parent.join()
    os._exit(1)
