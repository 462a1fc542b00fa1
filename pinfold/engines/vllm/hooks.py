"""Hooks in vLLM's engine core, through which cache keys follow the weights and LoRA adapters.

vLLM tells a connector about no weight update, sleep or resume, and about only some cache resets.

A checksum reads all weights, and a trainer sleeps, wakes, resets and resumes for one update. Those
calls therefore only make a comparison due. It runs before the engine next accepts or schedules a
request, so no KV is loaded or computed in between.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from enum import Enum, auto
from functools import partial
from importlib import import_module
from inspect import ismethod, signature
from typing import TYPE_CHECKING, Any, Protocol

from pinfold.engines.identity import Identity, hash_json_value
from pinfold.engines.identity.comparison_budget import ComparisonBudget
from pinfold.engines.identity.weight_checksum import compute_weight_checksum, find_hidden_weight
from pinfold.engines.identity.weight_tracker import Checksum, WeightTracker
from pinfold.engines.vllm import fences
from pinfold.engines.vllm.compat import miscomputes_mixed_lora_batches
from pinfold.engines.vllm.guards import find_objects_under_construction
from pinfold.engines.vllm.inspection import Inspector, list_models
from pinfold.engines.vllm.lora import LoraAdapters
from pinfold.engines.vllm.model import describe_unsupported_vllm, log, require_vllm_attributes
from pinfold.engines.vllm.worker_calls import (
    READ_ONLY_CALLS,
    RELEASE_CALLS,
    STEP_CALLS,
    UPDATE_CALLS,
    is_own_call,
    name_call,
)

if TYPE_CHECKING:
    from vllm.v1.core.sched.output import SchedulerOutput
    from vllm.v1.request import Request


class _Comparison(Enum):
    """When the weights' checksum is next compared."""

    NOT_DUE = auto()
    DUE = auto()
    """Before the next request, because of a reset or a resume."""
    AWAITS_RESET = auto()
    """Only after a reset or a resume. The identity is private until then."""


class _Postponed(Enum):
    """A comparison that waits for its budget. The identity is private until then."""

    NONE = auto()
    ONE_VERSION = auto()
    """The current weights have computed all KV since the last name applied."""
    SEVERAL_VERSIONS = auto()
    """A later call may have undone a change, whose KV vLLM's own cache would still hold."""


class NamedCache(Protocol):
    """What the hooks need of the owner of a connector's cache keys."""

    identity: Identity
    knows_model: bool
    is_bypassed: bool

    def publish_removal_of_all_chunks(self) -> None: ...

    def mark_requests_stale(self, is_stale: bool) -> None: ...


class EngineHooks:
    """Watches the engine that is constructing a connector, and renames `catalog.identity`.

    `forget_transfers` drops what the connector holds of the KV of earlier weights.

    The engine keeps this object alive, and not the reverse, so deleting it still frees its memory.
    """

    def __init__(self, catalog: NamedCache, forget_transfers: Callable[[], object]) -> None:
        core = _find_starting("vllm.v1.engine.core", "EngineCore")
        scheduler = find_starting_scheduler()
        require_vllm_attributes(
            core,
            "is_scheduler_paused",
            "model_executor.sleeping_tags",
            "model_executor.reset_encoder_cache",
            "vllm_config.model_config.is_moe",
            "vllm_config.offload_config.prefetch.offload_group_size",
            "vllm_config.parallel_config.enable_eplb",
        )
        require_vllm_attributes(scheduler, "get_num_unfinished_requests", "reset_encoder_cache")
        self._core = weakref.proxy(core)
        self._scheduler: Any = weakref.proxy(scheduler)
        self._forget_transfers = forget_transfers
        self._catalog = catalog
        self._comparison = _Comparison.NOT_DUE
        self._postponed = _Postponed.NONE
        self._unknown_call = ""
        """The last call since the previous request that may have written to the weights."""
        self._budget = ComparisonBudget()
        self._is_cache_empty = False
        """A reset has emptied vLLM's prefix cache, and no request has run since."""
        self._was_renamed = False
        """The identity has changed since `_drop_leftovers_of_other_weights`."""
        self._call_workers(_check_worker)
        self._inspector = Inspector(self._core, self._call_workers)
        self._fails_on_mixed_batches = miscomputes_mixed_lora_batches(core.vllm_config)
        self._adapters = LoraAdapters(core.vllm_config, self._call_workers, self._inspector)
        self._tracker = WeightTracker(
            catalog.identity, self._compute_checksum(), log, may_name=catalog.knows_model
        )
        wrap_method(core.model_executor, "collective_rpc", self._on_worker_call)
        wrap_method(core, "resume_scheduler", self._on_resume)  # ends a wake-up too
        wrap_method(scheduler, "reset_prefix_cache", self._on_reset)
        wrap_method(scheduler, "add_request", self._on_new_request)
        wrap_method(scheduler, "schedule", self._on_schedule)

    def fence_pending_stores(self) -> None:
        """Make the workers wait for an offloading connector's stores before they reuse blocks."""
        self._call_workers(_fence_worker)

    def make_comparison_due(self) -> None:
        """Compare the weights before the next request. Call it when the connector is reset."""
        self._comparison = _Comparison.DUE

    def bind_adapter(self, request: Request) -> Callable[[], str | None]:
        """Return what identifies a request's LoRA adapter, as `Prompt.fingerprint_adapter`."""
        if request.lora_request is None or not self._adapters.is_enabled:
            return lambda: ""
        self._adapters.check_if_due(request.lora_request)
        return partial(self._adapters.fingerprint, request.lora_request)

    def load_adapters(self, step: SchedulerOutput) -> None:
        """Make the workers read a step's adapters. Call it before the step's chunks are named."""
        if not self._adapters.is_enabled:
            return
        requests = self._scheduler.requests
        self._adapters.load_for_step(step, requests)
        if self._fails_on_mixed_batches:
            kinds = {requests[each].lora_request is None for each in step.num_scheduled_tokens}
            if len(kinds) > 1:
                self._distrust_kv()

    def _distrust_kv(self) -> None:
        """Leaving out this step's stores would not do, because vLLM offers its own hits later."""
        self._postponed = _Postponed.NONE
        if self._tracker.has_named_weights:
            self._await_reset(
                "on a CPU, vLLM 0.32 computes a batch wrongly in which only some requests have a "
                "LoRA adapter; serve them on separate engines, and reset the cache"
            )

    def _call_workers(self, function: Callable[..., Any], *args: Any) -> list[Any]:
        return list(self._core.model_executor.collective_rpc(function, args=args))

    def _compute_checksum(self) -> Checksum | None:
        checksum = self._inspector.add_edits(self._checksum_weights())
        self._bypass_if_hooked()
        return checksum

    def _checksum_weights(self) -> Checksum | None:
        """Return None if the weights cannot be read."""
        if not self._inspector.is_awake:
            return None
        checksums = self._call_workers(_checksum_worker)
        if None in checksums:
            return None
        gaps = [_describe_config_gap(self._core.vllm_config), *[each.gap for each in checksums]]
        value = hash_json_value([each.value for each in checksums])
        return Checksum(value, gap=next(filter(None, gaps), ""))

    def _bypass_if_hooked(self) -> None:
        """A private name would not do: a hook can read a variable that changes without a call."""
        layer = self._inspector.hooked_layer
        if layer and not self._catalog.is_bypassed:
            log.warning("pinfold: not caching while %s has a hook or a replaced forward", layer)
        self._catalog.is_bypassed = bool(layer)

    @contextmanager
    def _handle_renaming(self) -> Iterator[None]:
        name = self._catalog.identity.name
        yield
        if name != self._catalog.identity.name:
            self._was_renamed = True
            self._catalog.publish_removal_of_all_chunks()
            self._catalog.mark_requests_stale(not self._tracker.has_named_weights)

    def _on_worker_call(self, call: Any, method: Any, *args: Any, **kwargs: Any) -> Any:
        if method in STEP_CALLS or is_own_call(method):
            return call(method, *args, **kwargs)
        self._adapters.record_worker_call()
        if method in UPDATE_CALLS:
            # The update may have more steps, so only a later reset or resume may end it.
            self._await_reset(f"{method} changes the weights; reset the cache afterwards")
        elif method not in READ_ONLY_CALLS and method not in RELEASE_CALLS:
            self._unknown_call = name_call(method)
            self._tracker.record_call()
            with self._adapters.detect_writes():
                return call(method, *args, **kwargs)
        # An update can borrow the memory of the KV cache.
        if method in UPDATE_CALLS or method in RELEASE_CALLS:
            call(fences.finish_pending_stores)
        result = call(method, *args, **kwargs)
        if method == "add_lora":
            self._adapters.checksum_new_adapters()
        return result

    def _await_reset(self, reason: str) -> None:
        self._comparison = _Comparison.AWAITS_RESET
        self._postponed = _Postponed.NONE
        with self._handle_renaming():
            self._tracker.record_update(reason)

    def _on_resume(self, resume: Any, *args: Any, **kwargs: Any) -> Any:
        self.make_comparison_due()
        return resume(*args, **kwargs)

    def _on_reset(self, reset: Any, *args: Any, **kwargs: Any) -> bool:
        self._comparison = _Comparison.DUE
        if not reset(*args, **kwargs):
            return False  # running requests keep their KV, and vLLM will offer it for storing
        self._is_cache_empty = True
        # `reset` may be a wrapper, which does not name its arguments.
        own_reset = signature(self._scheduler.__class__.reset_prefix_cache)
        resets_connector = own_reset.bind(None, *args, **kwargs).arguments.get("reset_connector")
        # A new name is that of the weights of this moment, and they could change unseen afterwards.
        if resets_connector and self._catalog.identity.has_new_revision():
            self._settle_identity(read_revision=True)
        return True

    def _on_new_request(self, add_request: Any, *args: Any, **kwargs: Any) -> Any:
        self._adapters.refresh()
        # A request's hand-off and lookup start now. During a pause, the update may be yet to come.
        if not self._core.is_scheduler_paused():
            if not self._scheduler.get_num_unfinished_requests():
                self._leave_idleness()
            self._settle_identity()
        return add_request(*args, **kwargs)

    def _leave_idleness(self) -> None:
        """A program can have trained the model meanwhile, and a reset now disturbs no request."""
        self._adapters.record_idleness()
        if self._comparison is not _Comparison.DUE and self._inspector.has_program_made_changes():
            self._unknown_call = self._unknown_call or "of a trainer in this process"
            self._tracker.record_call()
        if self._postponed is _Postponed.SEVERAL_VERSIONS and self._budget.has_time_left():
            comparison = self._comparison
            if self._scheduler.reset_prefix_cache():
                with self._budget.measure():
                    self._settle_identity()
            else:
                self._comparison = comparison

    def _on_schedule(self, schedule: Any, *args: Any, **kwargs: Any) -> Any:
        # An idle or paused engine also steps, to finish its stores.
        if self._scheduler.get_num_unfinished_requests():
            self._adapters.refresh()
            self._settle_identity()
        output = schedule(*args, **kwargs)
        if output.total_num_scheduled_tokens:
            self._tracker.record_computation()
        return output

    def _settle_identity(self, *, read_revision: bool = False) -> None:
        """Draw the consequences of the calls, resets and resumes since the last request."""
        if self._comparison is _Comparison.DUE:
            self._adapters.check_all()
            self._compare_checksum(read_revision=read_revision)
        elif self._unknown_call:
            self._compare_after_unknown_call()
        elif self._postponed is _Postponed.ONE_VERSION and self._budget.has_time_left():
            self._compare_postponed()
        self._unknown_call = ""
        if self._is_cache_empty and (self._was_renamed or self._adapters.has_kv):
            self._drop_leftovers_of_other_weights()
        if self._comparison is _Comparison.DUE:
            self._comparison = _Comparison.NOT_DUE
        self._is_cache_empty = False

    def _compare_checksum(self, *, read_revision: bool = False) -> None:
        checksum = self._compute_checksum()
        with self._handle_renaming():
            if self._is_cache_empty:
                self._tracker.record_reset(checksum, read_revision=read_revision)
            else:
                self._tracker.compare_checksum(checksum)
        if self._is_cache_empty or self._tracker.has_named_weights:
            self._postponed = _Postponed.NONE
        elif self._postponed is _Postponed.ONE_VERSION:
            self._postponed = _Postponed.SEVERAL_VERSIONS

    def _compare_postponed(self) -> None:
        if self._core.is_scheduler_paused():
            return  # the weights may be asleep
        self._postponed = _Postponed.NONE
        with self._budget.measure(), self._handle_renaming():
            self._tracker.compare_postponed(self._compute_checksum())

    def _compare_after_unknown_call(self) -> None:
        may_compare = self._comparison is _Comparison.NOT_DUE
        if may_compare and self._budget.has_time_left():
            with self._budget.measure():
                self._compare_checksum()
            return
        self._inspector.look_for_hooks()
        self._bypass_if_hooked()
        if may_compare and self._tracker.has_named_weights:
            self._postponed = _Postponed.ONE_VERSION
        elif self._postponed is _Postponed.ONE_VERSION:
            self._postponed = _Postponed.SEVERAL_VERSIONS
        # Even a private name must change, because the engine loads its own chunks too.
        with self._handle_renaming():
            self._tracker.record_update(
                f"the call {self._unknown_call} may change the weights, and a checksum after each "
                "such call would take over a tenth of the time, so it is postponed; call it less "
                "often"
            )

    def _drop_leftovers_of_other_weights(self) -> None:
        """Drop what can outlive a reset: pending stores, the staging pool and encoder outputs."""
        self._forget_transfers()
        self._scheduler.reset_encoder_cache()
        self._core.model_executor.reset_encoder_cache()
        self._catalog.mark_requests_stale(False)
        self._adapters.record_reset()
        self._was_renamed = False


def _describe_config_gap(config: Any) -> str:
    """Return why the parameters of such an engine do not hold all of its weights, or ""."""
    parallel = config.parallel_config
    if config.offload_config.prefetch.offload_group_size:
        return "the prefetching offloader keeps some weights outside the model"
    if config.model_config.is_moe and parallel.data_parallel_size > 1:
        return "other data-parallel ranks have some of the experts"
    return "expert load balancing moves the weights" if parallel.enable_eplb else ""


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


def _check_worker(worker: Any) -> None:
    """Runs in each worker. A call that vLLM has renamed would pass the hooks unnoticed."""
    require_vllm_attributes(worker, *UPDATE_CALLS, *RELEASE_CALLS, "get_model", "get_draft_model")


def _fence_worker(worker: Any) -> None:
    fences.patch_runners_to_wait_for_stores()
    fences.check_runner_waits_for_stores(worker.model_runner)


def _checksum_worker(worker: Any) -> Checksum | None:
    """Runs in each worker. An exception would leave the other workers' responses unread."""
    try:
        models = list_models(worker)
        hidden = find_hidden_weight(models)
        gap = hidden and f"a kernel hides the weights of {hidden}"
        return Checksum(compute_weight_checksum(models), gap)
    except Exception:  # noqa: BLE001  # an unknown checksum makes the identity private
        log.exception("pinfold: cannot compute a checksum of the weights")
        return None
