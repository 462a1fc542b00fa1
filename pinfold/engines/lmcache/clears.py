"""Extends LMCache's clears, which it applies only to its own memory (L1), to the adapters."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import cache, wraps
from inspect import unwrap
from threading import Lock
from typing import Any, Final, Protocol

from pinfold.engines.lmcache.tested import TESTED
from pinfold.engines.versions import describe_unsupported, explain_import_errors, require_attributes
from pinfold.system.clock import monotonic

with explain_import_errors("LMCache", "lmcache", TESTED):
    from lmcache.v1.distributed.l1_manager.base import BaseL1Manager
    from lmcache.v1.distributed.storage_controllers.store_controller import StoreController
    from lmcache.v1.distributed.storage_manager import StorageManager

UNLOCK_WAIT_S: Final = 1.0
"""How long a clear waits for LMCache to unlock the chunks of stores that have ended."""
UNLOCK_POLL_S: Final = 0.002


class Clearable(Protocol):
    """What a clear needs of an adapter."""

    def suspend_jobs(self) -> None: ...

    def resume_privately(self, stale_chunks: frozenset[Any]) -> None: ...


class ClearWatcher:
    """Makes this process's adapters follow LMCache's clears."""

    def __init__(self) -> None:
        self._adapters: set[Clearable] = set()
        self._lock = Lock()  # held throughout a clear

    def add(self, adapter: Clearable) -> None:
        with self._lock:
            self._adapters.add(adapter)

    def remove(self, adapter: Clearable) -> None:
        with self._lock:
            self._adapters.discard(adapter)

    def clear(self, manager: Any, clear_l1: Callable[..., None], *, force: bool) -> None:
        with self._lock:
            for adapter in self._adapters:
                adapter.suspend_jobs()
            stale_chunks = frozenset[Any]()
            try:
                _wait_until_stores_are_unlocked(manager)
                # This leaves the chunks that are being written or read. LMCache can still pass
                # them to a store, even after it has freed them by force.
                clear_l1(manager, force=False)
                stale_chunks = _list_l1_chunks(manager)
                if force:
                    clear_l1(manager, force=True)
            finally:
                for adapter in self._adapters:
                    adapter.resume_privately(stale_chunks)


@cache
def watch_clears() -> ClearWatcher:
    """Replace the method that all clears call: an engine's reset, HTTP and the command line."""
    watcher = ClearWatcher()
    clear_l1 = StorageManager.clear

    @wraps(clear_l1)
    def clear(manager: Any, force: bool = False) -> None:
        watcher.clear(manager, clear_l1, force=force)

    StorageManager.clear = clear
    return watcher


def _wait_until_stores_are_unlocked(manager: Any) -> None:
    """A clear skips locked chunks, so a store to pinfold would keep their KV in L1."""
    deadline = monotonic() + UNLOCK_WAIT_S
    for controller in manager._store_controllers.values():
        while controller._status_in_flight_count and monotonic() < deadline:
            time.sleep(UNLOCK_POLL_S)


def _list_l1_chunks(manager: Any) -> frozenset[Any]:
    """Return the chunks in LMCache's memory, including those that are being written."""
    chunks: list[Any] = []
    for l1 in manager.l1_managers():
        with l1._lock:
            chunks += [*l1._objects, *l1._staging]
    return frozenset(chunks)


def check_names_for_clears(engine: str) -> None:
    """Raise RuntimeError unless LMCache has the names that `ClearWatcher` uses."""
    require_attributes(engine, StorageManager, "clear", "l1_managers", tested=TESTED)
    attributes = {
        StorageManager: {"_store_controllers"},
        StoreController: {"_status_in_flight_count"},
        BaseL1Manager: {"_lock", "_objects", "_staging"},
    }
    for owner, names in attributes.items():
        # LMCache passes none of these objects to an adapter, so check what their constructors set.
        if missing := sorted(names - set(unwrap(owner.__init__).__code__.co_names)):
            reason = f"{owner.__name__} has no {', '.join(missing)}"
            raise RuntimeError(describe_unsupported(engine, reason, TESTED))
