"""Hooks in SGLang's scheduler process, through which the identity follows the weights.

SGLang tells a storage backend about no weight update and no flush. The hooks are on classes,
because a backend can be attached before or after the scheduler has bound its request handlers.
Every rank has its own scheduler, and receives the same requests.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, wraps
from typing import Any, Final
from weakref import WeakKeyDictionary

from sglang.srt import constants, runtime_context
from sglang.srt.managers import io_struct, mm_schedule, scheduler
from sglang.srt.mem_cache.hybrid_cache.hybrid_cache_controller import HybridCacheController

from pinfold.engines.sglang.identity import ServerIdentity
from pinfold.engines.versions import require_attributes

REQUIRED_REQUESTS: Final = (
    "BeginWeightUpdateReqInput",
    "EndWeightUpdateReqInput",
    "UpdateWeightFromDiskReqInput",
    "UpdateWeightsFromDistributedReqInput",
    "UpdateWeightsFromIPCReqInput",
    "UpdateWeightsFromTensorReqInput",
    "UpdateWeightVersionReqInput",
    "CheckWeightsReqInput.action",
    "ReleaseMemoryOccupationReqInput.tags",
    "ResumeMemoryOccupationReqInput.tags",
    "RpcReqInput.method",
)
"""Requests and fields that `may_change_weights` could miss under another name."""
READ_ONLY_REQUESTS: Final = (
    "GetWeightsByNameReqInput",
    "InitWeightsUpdateGroupReqInput",
    "DestroyWeightsUpdateGroupReqInput",
    "InitWeightsSendGroupForRemoteInstanceReqInput",
    "SendWeightsToRemoteInstanceReqInput",
)
READ_ONLY_CHECKS: Final = ("snapshot", "compare", "checksum", "raw_checksum")
READ_ONLY_RPCS: Final = ("save_remote_model", "save_sharded_model")


def may_change_weights(request: Any) -> bool:
    """Return whether a request to the scheduler may change the main or the draft model.

    A request about weights counts unless it is known to only read them. LoRA requests do not count:
    each load gives the adapter a random ID, which is part of the page hashes.
    """
    match name := type(request).__name__:
        case "ReleaseMemoryOccupationReqInput" | "ResumeMemoryOccupationReqInput":
            if runtime_context.get_exec().features.enable_weights_cpu_backup:
                return False
            return not request.tags or constants.GPU_MEMORY_TYPE_WEIGHTS in request.tags
        case "CheckWeightsReqInput":
            return request.action not in READ_ONLY_CHECKS
        case "RpcReqInput":
            return request.method not in READ_ONLY_RPCS
        case _:
            return "Weight" in name and name not in READ_ONLY_REQUESTS


@cache
def may_have_missed_updates() -> bool:
    """Return whether this process's first backend, which installs the hooks, came at run time.

    SGLang's argument names such a backend only after its attachment, on every rank.
    """
    backend: str | None = runtime_context.get_memory().hicache_storage_backend
    return backend != "dynamic"


def follow_weights(backend: object, identity: ServerIdentity) -> None:
    """Report this process's updates, computations and flushes to a backend's identity.

    Raises RuntimeError if SGLang lacks a name that the hooks need.
    """
    require_attributes(
        "SGLang",
        scheduler,
        "TypeBasedDispatcher",
        "Scheduler.init_request_dispatcher",
        "ScheduleBatch.prepare_for_extend",
        "ScheduleBatch.prepare_for_decode",
    )
    require_attributes("SGLang", HybridCacheController, "reset")
    require_attributes("SGLang", io_struct, *REQUIRED_REQUESTS)
    require_attributes("SGLang", constants, "GPU_MEMORY_TYPE_WEIGHTS")
    require_attributes("SGLang", mm_schedule, "embedding_cache", "MultiModalStaticCache.clear")
    require_attributes("SGLang", runtime_context.get_exec(), "features.enable_weights_cpu_backup")
    require_attributes("SGLang", runtime_context.get_serving(), "weight_version")
    hooks = _install_hooks()
    hooks.identities[backend] = identity
    reason = "the weights were updated before the storage backend was attached"
    if hooks.has_seen_update:
        identity.record_update(reason)
    elif _has_logged_update():
        identity.switch_to_unshared_identity(reason)


def _has_logged_update() -> bool:
    """Return whether SGLang's arguments show an update. Only some kinds leave this trace."""
    overrides = runtime_context.get_context().overrides_log()
    return any({"weight_version", "model_path"} & fields.keys() for _, fields in overrides)


class SchedulerHooks:
    """The hooks of one process. They outlive a backend, which can be detached during an update."""

    def __init__(self) -> None:
        self.identities: WeakKeyDictionary[object, ServerIdentity] = WeakKeyDictionary()
        """The identity of each backend. A decode server's offloading has a backend of its own."""
        self.has_seen_update = False

    def on_request(self, dispatch: Callable[..., Any], dispatcher: Any, request: Any) -> Any:
        if not may_change_weights(request):
            return dispatch(dispatcher, request)
        # Before the update, because one that fails may have written some of the weights.
        self.has_seen_update = True
        for identity in self.identities.values():
            identity.record_update(f"{type(request).__name__} may change the weights")
        response = dispatch(dispatcher, request)
        if not getattr(response, "success", True):
            for identity in self.identities.values():
                identity.record_failed_update()
        return response

    def on_batch(self, prepare: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        for identity in self.identities.values():
            identity.record_new_kv()
        return prepare(*args, **kwargs)

    def on_flush(self, reset: Callable[..., None], controller: Any) -> None:
        reset(controller)  # waits for the transfers in flight, and drops the queued ones
        if controller.storage_backend in self.identities:
            # SGLang 0.5.23 would compute new KV from the old weights' image embeddings.
            if mm_schedule.embedding_cache is not None:
                mm_schedule.embedding_cache.clear()
            self.identities[controller.storage_backend].record_flush()


@cache
def _install_hooks() -> SchedulerHooks:
    hooks = SchedulerHooks()
    _wrap_method(scheduler.TypeBasedDispatcher, "__call__", hooks.on_request)
    _wrap_method(scheduler.ScheduleBatch, "prepare_for_extend", hooks.on_batch)
    _wrap_method(scheduler.ScheduleBatch, "prepare_for_decode", hooks.on_batch)
    _wrap_method(HybridCacheController, "reset", hooks.on_flush)
    return hooks


def _wrap_method(owner: type, name: str, hook: Callable[..., Any]) -> None:
    """Make a method of all instances call `hook(original, instance, ...)`."""
    original = getattr(owner, name)

    @wraps(original)
    def call_hook(*args: Any, **kwargs: Any) -> Any:
        return hook(original, *args, **kwargs)

    setattr(owner, name, call_hook)
