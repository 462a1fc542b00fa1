"""Hooks in SGLang's scheduler process, through which the identity follows the weights.

SGLang tells a storage backend about no weight update and no flush. The hooks are on classes,
because a backend can be attached before or after the scheduler has bound its request handlers.
Every rank has its own scheduler, and receives the same requests.

A checksum reads all weights, and a trainer makes several calls for one update. Those calls
therefore only make a checksum due. It runs before the server next looks up or computes KV.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, partial, wraps
from typing import Any, Final
from weakref import WeakKeyDictionary

from sglang.srt import constants, runtime_context
from sglang.srt.managers import io_struct, mm_schedule, scheduler
from sglang.srt.mem_cache.hybrid_cache.hybrid_cache_controller import HybridCacheController
from sglang.version import __version__

from pinfold.engines.identity.weight_tracker import Checksum
from pinfold.engines.sglang.identity import ServerIdentity
from pinfold.engines.sglang.media import add_content_to_media_hashes
from pinfold.engines.sglang.survey import find_scheduler
from pinfold.engines.sglang.weights import ServerWeights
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
PROMPT_REQUESTS: Final = (
    "TokenizedGenerateReqInput",
    "TokenizedEmbeddingReqInput",
    "BatchTokenizedGenerateReqInput",
    "BatchTokenizedEmbeddingReqInput",
)
CONTINUE_REQUEST: Final = "ContinueGenerationReqInput"
AFTER_WRITE_REQUESTS: Final = ("FlushCacheReqInput", "ResumeMemoryOccupationReqInput")
"""Like the end of a pause, these may follow a trainer's direct writes to the weights."""
TRUSTS_MEDIA_HASHES: Final = __version__.startswith("0.")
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


def follow_weights(backend: object, identity: ServerIdentity) -> Callable[[], None]:
    """Report this process's updates, computations and flushes to a backend's identity.

    Returns the function that reports a clear of the backend. All ranks must call it together.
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
    require_attributes("SGLang", io_struct, *REQUIRED_REQUESTS, *AFTER_WRITE_REQUESTS)
    require_attributes("SGLang", io_struct, *PROMPT_REQUESTS, CONTINUE_REQUEST)
    require_attributes("SGLang", constants, "GPU_MEMORY_TYPE_WEIGHTS")
    require_attributes("SGLang", mm_schedule, "embedding_cache", "MultiModalStaticCache.clear")
    require_attributes("SGLang", runtime_context.get_exec(), "features.enable_weights_cpu_backup")
    require_attributes("SGLang", runtime_context.get_serving(), "weight_version")
    is_first = not _install_hooks.cache_info().currsize
    hooks = _install_hooks()
    checksum = hooks.weights.first_checksum if is_first else hooks.compute_checksum()
    hooks.identities[backend] = identity
    reason = "the weights were updated before the storage backend was attached"
    if hooks.has_seen_update or _has_logged_update():
        identity.switch_to_unshared_identity(reason)
    if hooks.has_seen_update:
        identity.start_tracking(None)  # so that these weights can still get a name
        identity.record_update(reason)
    else:
        identity.start_tracking(checksum, is_late=may_have_missed_updates())
    return partial(hooks.record_checksum, cleared=identity)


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
        self.weights = ServerWeights(find_scheduler())
        self._is_checksum_due = False
        """Equal on all ranks that exchange checksums, because only SGLang's requests set it."""

    def compute_checksum(self) -> Checksum | None:
        checksum = self.weights.compute_checksum()
        self.has_seen_update |= checksum != self.weights.first_checksum
        return checksum

    def record_checksum(self, cleared: ServerIdentity | None = None) -> None:
        self._is_checksum_due = False
        # Also without a backend: the ranks may collect a detached one at different times.
        checksum = self.compute_checksum()
        for identity in self.identities.values():
            identity.record_checksum(checksum, is_clear=identity is cleared)

    def _settle_identities(self) -> None:
        if self._is_checksum_due and self.weights.is_awake:
            self.record_checksum()

    def on_request(self, dispatch: Callable[..., Any], dispatcher: Any, request: Any) -> Any:
        name = type(request).__name__
        if name in PROMPT_REQUESTS:
            self._settle_identities()
            if TRUSTS_MEDIA_HASHES:
                add_content_to_media_hashes(request)
        elif may_change_weights(request):
            return self._dispatch_update(dispatch, dispatcher, request)
        elif name in AFTER_WRITE_REQUESTS:
            self._is_checksum_due = True
        elif name == CONTINUE_REQUEST:
            self._is_checksum_due = True
            self._settle_identities()  # the requests that have waited look up their pages next
        return dispatch(dispatcher, request)

    def _dispatch_update(self, dispatch: Callable[..., Any], dispatcher: Any, request: Any) -> Any:
        # Before the update, because one that fails may have written some of the weights.
        self.has_seen_update = True
        self._is_checksum_due = True
        if type(request).__name__ == "RpcReqInput":
            self.weights.unknown_call = request.method
        for identity in self.identities.values():
            identity.record_update(f"{type(request).__name__} may change the weights")
        response = dispatch(dispatcher, request)
        if not getattr(response, "success", True):
            for identity in self.identities.values():
                identity.record_failed_update()
        return response

    def on_batch(self, prepare: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        self._settle_identities()
        for identity in self.identities.values():
            identity.record_new_kv()
        return prepare(*args, **kwargs)

    def on_flush(self, reset: Callable[..., None], controller: Any) -> None:
        reset(controller)  # waits for the transfers in flight, and drops the queued ones
        self._is_checksum_due = True  # a flush can wait for running requests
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
