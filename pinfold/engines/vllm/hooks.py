"""Hooks in vLLM's engine core, through which the identity follows the weights.

vLLM tells a connector about no weight update, sleep or resume, and about only some cache resets.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib import import_module
from inspect import ismethod, signature
from typing import Any, Final

from pinfold.engines.identity import hash_json_value
from pinfold.engines.versions import require_attributes
from pinfold.engines.vllm import fences
from pinfold.engines.vllm.catalog import Catalog
from pinfold.engines.vllm.guards import find_objects_under_construction
from pinfold.engines.vllm.model import ENGINE, log
from pinfold.engines.weight_checksum import compute_weight_checksum
from pinfold.engines.weight_tracker import WeightTracker

UPDATE_CALLS: Final = (
    "load_model",
    "reload_weights",
    "reset_weights",
    "start_weight_update",
    "start_draft_weight_update",
    "update_weights",
    "finish_weight_update",
)
"""The methods of a worker that write to its weights."""
RELEASE_CALLS: Final = ("sleep", "discard")
"""The methods of a worker that give up the memory of its KV cache."""


class EngineHooks:
    """Watches the engine that is constructing `connector`, and renames `catalog.identity`.

    The engine keeps this object alive, and not the reverse, so deleting it still frees its memory.
    """

    def __init__(self, connector: Any, catalog: Catalog) -> None:
        core = _find_starting("vllm.v1.engine.core", "EngineCore")
        scheduler = find_starting_scheduler()
        require_attributes(ENGINE, core, "model_executor.sleeping_tags", "reset_encoder_cache")
        self._core, self._connector, self._catalog = weakref.proxy(core), connector, catalog
        self._is_resetting = False
        self._call_workers(_prepare_worker)
        self._checksum = self._compute_checksum()
        self._tracker = WeightTracker(catalog.identity, self._checksum, log)
        wrap_method(core.model_executor, "collective_rpc", self._on_worker_call)
        wrap_method(core, "resume_scheduler", self._compare_weights_first)  # ends a wake-up too
        wrap_method(connector, "reset_cache", self._on_connector_reset)
        wrap_method(scheduler, "reset_prefix_cache", self._on_reset)
        wrap_method(scheduler, "schedule", self._on_schedule)

    def _call_workers(self, function: Callable[[Any], Any]) -> list[Any]:
        return list(self._core.model_executor.collective_rpc(function))

    def _compute_checksum(self) -> str | None:
        checksums = self._call_workers(_checksum_worker)
        return None if None in checksums else hash_json_value(checksums)

    def _refresh_checksum(self) -> str | None:
        """Weights that are asleep can be neither read nor written."""
        if "weights" not in self._core.model_executor.sleeping_tags:
            self._checksum = self._compute_checksum()
        return self._checksum

    @contextmanager
    def _handle_renaming(self) -> Iterator[None]:
        name = self._catalog.identity.name
        yield
        if name != self._catalog.identity.name:
            self._catalog.publish_removal_of_all_chunks()
            self._catalog.mark_requests_stale(not self._tracker.has_named_weights)

    def _on_worker_call(self, call: Any, method: Any, *args: Any, **kwargs: Any) -> Any:
        if method in UPDATE_CALLS:
            self._checksum = None
            with self._handle_renaming():
                self._tracker.record_update(method)
        # An update can borrow the memory of the KV cache.
        if method in UPDATE_CALLS or method in RELEASE_CALLS:
            call(fences.finish_pending_stores)
        return call(method, *args, **kwargs)

    def _on_schedule(self, schedule: Any, *args: Any, **kwargs: Any) -> Any:
        output = schedule(*args, **kwargs)
        if output.total_num_scheduled_tokens:
            self._tracker.record_computation()
        return output

    def _compare_weights_first(self, call: Any, *args: Any, **kwargs: Any) -> Any:
        with self._handle_renaming():
            self._tracker.compare_checksum(self._refresh_checksum())
        return call(*args, **kwargs)

    def _on_reset(self, reset: Any, *args: Any, **kwargs: Any) -> bool:
        resets_connector = signature(reset).bind(*args, **kwargs).arguments.get("reset_connector")
        name, is_empty, self._is_resetting = self._catalog.identity.name, False, True
        try:
            is_empty = bool(reset(*args, **kwargs))
        finally:
            with self._handle_renaming():
                checksum = self._refresh_checksum()
                if is_empty:
                    self._tracker.record_reset(checksum, read_revision=bool(resets_connector))
                else:  # running requests keep their KV, and vLLM will offer it for storing
                    self._tracker.compare_checksum(checksum)
            if is_empty and name != self._catalog.identity.name:
                # vLLM's pending stores, staging pool and encoder outputs are of other weights.
                if not resets_connector:
                    self._connector.reset_cache()
                self._core.reset_encoder_cache()
                self._catalog.mark_requests_stale(False)
            self._is_resetting = False
        return is_empty

    def _on_connector_reset(self, reset: Any) -> Any:
        return reset() if self._is_resetting else self._compare_weights_first(reset)


def find_starting_scheduler() -> Any:
    return _find_starting("vllm.v1.core.sched.interface", "SchedulerInterface")


def _find_starting(module: str, name: str) -> Any:
    source = import_module(module)
    require_attributes(ENGINE, source, name)
    for found in find_objects_under_construction(getattr(source, name)):
        return found
    raise RuntimeError(
        f"pinfold: {ENGINE} is not supported: no {name} creates the connector, so weight updates "
        "would go unnoticed"
    )


def wrap_method(owner: Any, name: str, hook: Callable[..., Any]) -> None:
    """Make `owner.name(...)` call `hook(original, ...)`, without a reference cycle."""
    require_attributes(ENGINE, owner, name)
    method = getattr(owner, name)
    get_method = weakref.WeakMethod(method) if ismethod(method) else lambda: method
    setattr(owner, name, lambda *args, **kwargs: hook(get_method(), *args, **kwargs))


def _prepare_worker(worker: Any) -> None:
    """Runs in each worker. A call that vLLM has renamed would pass the hooks unnoticed."""
    require_attributes(
        ENGINE, worker, *UPDATE_CALLS, *RELEASE_CALLS, "get_model", "get_draft_model"
    )
    fences.patch_runners_to_wait_for_stores()
    fences.check_runner_waits_for_stores(worker.model_runner)


def _checksum_worker(worker: Any) -> str | None:
    """Runs in each worker. An exception would leave the other workers' responses unread."""
    try:
        models = worker.get_model(), worker.get_draft_model()
        return compute_weight_checksum(model for model in models if model is not None)
    except Exception:  # noqa: BLE001  # an unknown checksum makes the identity private
        log.exception("pinfold: cannot compute a checksum of the weights")
        return None
