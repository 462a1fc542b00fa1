"""Takes the checksum of an SGLang server's weights, in each rank's scheduler."""

from __future__ import annotations

from typing import Any

from sglang.srt import constants, runtime_context
from sglang.srt.managers.scheduler_components import weight_updater

from pinfold.engines.identity import hash_json_value
from pinfold.engines.identity.weight_checksum import compute_weight_checksum, find_hidden_weight
from pinfold.engines.identity.weight_tracker import Checksum
from pinfold.engines.sglang.identity import NO_CHECKSUM, log
from pinfold.engines.versions import require_attributes


class ServerWeights:
    """The weights of one process. `scheduler` is None if SGLang is used as a library.

    The ranks of a tensor-parallel group exchange their checksums, because each one's KV depends on
    all their weights. They must therefore construct this and call `compute_checksum` together.
    """

    def __init__(self, scheduler: Any) -> None:
        self._scheduler = scheduler
        self.unknown_call = ""
        """A call that may have changed more than the weights."""
        self._reason_not_to_read = _find_reason_not_to_read(scheduler)
        self.first_checksum = self.compute_checksum()
        if self.first_checksum is None:
            self._reason_not_to_read = "they could not be read at the start"
            self.first_checksum = self.compute_checksum()

    @property
    def is_awake(self) -> bool:
        """Whether the weights have their memory."""
        updater = self._get_updater()
        return updater is None or constants.GPU_MEMORY_TYPE_WEIGHTS not in updater.offload_tags

    def _get_updater(self) -> Any:
        """Return None also while the scheduler starts."""
        return getattr(self._scheduler, "weight_updater", None)

    def compute_checksum(self) -> Checksum | None:
        """Return None if the weights cannot be read, or a trainer may be writing to them."""
        if self._reason_not_to_read:
            return NO_CHECKSUM._replace(gap=self._reason_not_to_read)
        updater = self._get_updater()
        if not self.is_awake or (updater is not None and updater._session is not None):
            return None
        checksums = [self._checksum_rank()]
        group = runtime_context.get_parallel().attn_tp_group
        if group.world_size > 1:
            checksums = group.all_gather_object(checksums[0])
        known = list(filter(None, checksums))
        if len(known) < len(checksums):
            return None
        gaps = [self._describe_gap(), *[each.gap for each in known]]
        value = hash_json_value([each.value for each in known])
        return Checksum(value, gap=next(filter(None, gaps), ""))

    def _checksum_rank(self) -> Checksum | None:
        draft_worker = getattr(self._scheduler, _find_draft_attribute(self._scheduler))
        workers = self._scheduler.tp_worker, draft_worker
        try:
            models = [
                runner.model
                for worker in workers
                if worker is not None
                for _, runner in worker.weight_update_runners()
            ]
            hidden = find_hidden_weight(models)
            gap = hidden and f"a kernel hides the weights of {hidden}"
            return Checksum(compute_weight_checksum(models), gap)
        except Exception:  # noqa: BLE001  # the other ranks wait for a result
            log.exception("pinfold: cannot compute a checksum of the weights")
            return None

    def _describe_gap(self) -> str:
        parallel = runtime_context.get_parallel()
        # The other groups handle a request at other times, so waiting for them could deadlock.
        if parallel.attn_tp_group.world_size < parallel.tp_size * parallel.pp_size:
            return "ranks of other pipeline stages or attention groups have some of the weights"
        if runtime_context.get_exec().moe.kt_weight_path:
            return "KTransformers has some of the experts"
        if _lacks_vision_encoder():
            return "only the prefill servers have the vision encoder"
        return self.unknown_call and f"the call {self.unknown_call} may change more than them"


def _lacks_vision_encoder() -> bool:
    """Since SGLang 1.0.2, a decode server does not load it, but can store KV that depends on it."""
    is_skipped = getattr(runtime_context, "should_skip_vision_tower", None)
    return bool(
        is_skipped and is_skipped() and runtime_context.process_model_config().is_multimodal
    )


def _find_draft_attribute(scheduler: Any) -> str:
    """Return the name of the draft model's worker, which SGLang 1.0.2 has changed."""
    return "draft_worker" if hasattr(scheduler, "draft_worker") else "spec_worker"


def _find_reason_not_to_read(scheduler: Any) -> str:
    if scheduler is None:
        return NO_CHECKSUM.gap
    require_attributes("SGLang", scheduler, "tp_worker", "init_weight_updater")
    require_attributes("SGLang", scheduler, _find_draft_attribute(scheduler))
    updater = weight_updater.SchedulerWeightUpdaterManager
    require_attributes("SGLang", updater, "offload_tags", "_session")
    moe = runtime_context.get_exec().moe
    require_attributes("SGLang", moe, "enable_eplb", "elastic_ep_backend")
    # Each move would look like an update.
    return "expert load balancing moves them" if moe.enable_eplb or moe.elastic_ep_backend else ""
