"""Hooks in vLLM's engine core, through which the identity follows the weights.

vLLM tells a connector about no weight update, sleep or resume, and about only some cache resets.

A checksum reads all weights, and a trainer sleeps, wakes, resets and resumes for one update. Those
calls therefore only make a comparison due. It runs before the engine next accepts or schedules a
request, so no KV is loaded or computed in between.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib import import_module
from inspect import ismethod, signature
from typing import Any, Final

from pinfold.engines.identity import hash_json_value
from pinfold.engines.identity.weight_checksum import compute_weight_checksum
from pinfold.engines.identity.weight_tracker import WeightTracker
from pinfold.engines.vllm import fences
from pinfold.engines.vllm.catalog import Catalog
from pinfold.engines.vllm.compat import allow_repeated_reset
from pinfold.engines.vllm.guards import find_objects_under_construction
from pinfold.engines.vllm.model import describe_unsupported_vllm, log, require_vllm_attributes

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
        require_vllm_attributes(
            core,
            "is_scheduler_paused",
            "model_executor.sleeping_tags",
            "model_executor.reset_encoder_cache",
        )
        require_vllm_attributes(scheduler, "get_num_unfinished_requests", "reset_encoder_cache")
        self._core = weakref.proxy(core)
        self._scheduler = weakref.proxy(scheduler)
        self._connector = connector
        self._catalog = catalog
        self._is_comparison_due = False
        self._is_cache_empty = False
        """A reset has emptied vLLM's prefix cache, and no request has run since."""
        self._was_renamed = False
        """The identity has changed since `_drop_leftovers_of_other_weights`."""
        self._call_workers(_prepare_worker)
        self._tracker = WeightTracker(catalog.identity, self._compute_checksum(), log)
        wrap_method(core.model_executor, "collective_rpc", self._on_worker_call)
        wrap_method(core, "resume_scheduler", self._make_comparison_due)  # ends a wake-up too
        wrap_method(connector, "reset_cache", self._make_comparison_due)
        wrap_method(scheduler, "reset_prefix_cache", self._on_reset)
        wrap_method(scheduler, "add_request", self._on_new_request)
        wrap_method(scheduler, "schedule", self._on_schedule)

    def _call_workers(self, function: Callable[[Any], Any]) -> list[Any]:
        return list(self._core.model_executor.collective_rpc(function))

    def _compute_checksum(self) -> str | None:
        """Return None if the weights cannot be read."""
        if "weights" in self._core.model_executor.sleeping_tags:
            return None
        checksums = self._call_workers(_checksum_worker)
        return None if None in checksums else hash_json_value(checksums)

    @contextmanager
    def _handle_renaming(self) -> Iterator[None]:
        name = self._catalog.identity.name
        yield
        if name != self._catalog.identity.name:
            self._was_renamed = True
            self._catalog.publish_removal_of_all_chunks()
            self._catalog.mark_requests_stale(not self._tracker.has_named_weights)

    def _on_worker_call(self, call: Any, method: Any, *args: Any, **kwargs: Any) -> Any:
        if method in UPDATE_CALLS:
            # The update may have more steps, so only a later reset or resume may end it.
            self._is_comparison_due = False
            with self._handle_renaming():
                self._tracker.record_update(method)
        # An update can borrow the memory of the KV cache.
        if method in UPDATE_CALLS or method in RELEASE_CALLS:
            call(fences.finish_pending_stores)
        return call(method, *args, **kwargs)

    def _make_comparison_due(self, call: Any, *args: Any, **kwargs: Any) -> Any:
        self._is_comparison_due = True
        return call(*args, **kwargs)

    def _on_reset(self, reset: Any, *args: Any, **kwargs: Any) -> bool:
        self._is_comparison_due = True
        if not reset(*args, **kwargs):
            return False  # running requests keep their KV, and vLLM will offer it for storing
        self._is_cache_empty = True
        resets_connector = signature(reset).bind(*args, **kwargs).arguments.get("reset_connector")
        # A new name is that of the weights of this moment, and they could change unseen afterwards.
        if resets_connector and self._catalog.identity.has_new_revision():
            self._settle_identity(read_revision=True)
        return True

    def _on_new_request(self, add_request: Any, *args: Any, **kwargs: Any) -> Any:
        # A request's hand-off and lookup start now. During a pause, the update may be yet to come.
        if not self._core.is_scheduler_paused():
            self._settle_identity()
        return add_request(*args, **kwargs)

    def _on_schedule(self, schedule: Any, *args: Any, **kwargs: Any) -> Any:
        # An idle or paused engine also steps, to finish its stores.
        if self._scheduler.get_num_unfinished_requests():
            self._settle_identity()
        output = schedule(*args, **kwargs)
        if output.total_num_scheduled_tokens:
            self._tracker.record_computation()
        return output

    def _settle_identity(self, *, read_revision: bool = False) -> None:
        """Draw the consequences of the resets and resumes since the last request."""
        if self._is_comparison_due:
            checksum = self._compute_checksum()
            with self._handle_renaming():
                if self._is_cache_empty:
                    self._tracker.record_reset(checksum, read_revision=read_revision)
                else:
                    self._tracker.compare_checksum(checksum)
        if self._is_cache_empty and self._was_renamed:
            self._drop_leftovers_of_other_weights()
        self._is_comparison_due = False
        self._is_cache_empty = False

    def _drop_leftovers_of_other_weights(self) -> None:
        """Drop what can outlive a reset: pending stores, the staging pool and encoder outputs."""
        with allow_repeated_reset(self._connector.connector_scheduler):
            self._connector.reset_cache()
        self._scheduler.reset_encoder_cache()
        self._core.model_executor.reset_encoder_cache()
        self._catalog.mark_requests_stale(False)
        self._was_renamed = False


def find_starting_scheduler() -> Any:
    return _find_starting("vllm.v1.core.sched.interface", "SchedulerInterface")


def _find_starting(module: str, name: str) -> Any:
    source = import_module(module)
    require_vllm_attributes(source, name)
    for found in find_objects_under_construction(getattr(source, name)):
        return found
    reason = f"no {name} creates the connector, so weight updates would go unnoticed"
    raise RuntimeError(describe_unsupported_vllm(reason))


def wrap_method(owner: Any, name: str, hook: Callable[..., Any]) -> None:
    """Make `owner.name(...)` call `hook(original, ...)`, without a reference cycle."""
    require_vllm_attributes(owner, name)
    method = getattr(owner, name)
    get_method = weakref.WeakMethod(method) if ismethod(method) else lambda: method
    setattr(owner, name, lambda *args, **kwargs: hook(get_method(), *args, **kwargs))


def _prepare_worker(worker: Any) -> None:
    """Runs in each worker. A call that vLLM has renamed would pass the hooks unnoticed."""
    require_vllm_attributes(worker, *UPDATE_CALLS, *RELEASE_CALLS, "get_model", "get_draft_model")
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
