"""Ends the stores of a request with streaming input once its KV may not match its tokens.

Between two parts of the input, vLLM drops the last sampled token and any step that is in flight,
and keeps the request's blocks. That is exact only where each token has its own KV, which the next
part overwrites.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from pinfold.engines.vllm.hooks import find_starting_scheduler, wrap_method
from pinfold.engines.vllm.model import log

if TYPE_CHECKING:
    from vllm.v1.core.sched.output import SchedulerOutput
    from vllm.v1.request import Request


class StreamingGuard:
    """Checks each later part that the starting engine adds to a request.

    vLLM's own cache keeps such a session's blocks, and gives them to other requests. Their hashes
    form a chain, so a prompt uses one of them only if it has the hash of the first.
    """

    def __init__(self, connector: Any) -> None:
        self._connector = connector
        self._sessions: dict[Request, int] = {}
        """The running sessions that may be inexact, each with the index of its first such block."""
        self._inexact_hashes: set[bytes] = set()
        scheduler = find_starting_scheduler()
        wrap_method(scheduler, "_update_request_as_session", self._on_later_part)
        wrap_method(scheduler, "reset_prefix_cache", self._on_reset)

    def stop_inexact_stores(self, step: SchedulerOutput) -> None:
        """End the stores of the requests that start in this step, if they may use such a block."""
        if not (self._sessions or self._inexact_hashes):
            return
        self._collect_hashes()
        statuses = self._connector.connector_scheduler._req_status
        for request_id in _list_starting_requests(step):
            status = statuses[request_id]
            if not self._inexact_hashes.isdisjoint(status.req.block_hashes):
                status.max_offload_tokens = 0

    def _collect_hashes(self) -> None:
        for session, first in list(self._sessions.items()):
            # A later part can drop the block's last token, and so change its hash.
            self._inexact_hashes.update(session.block_hashes[first : first + 1])
            if session.is_finished():
                del self._sessions[session]

    def _on_later_part(self, add_part: Any, request: Request, *args: Any, **kwargs: Any) -> Any:
        connector = self._connector
        if reason := _find_reason_to_stop_storing(connector, request):
            log.warning_once("pinfold: not storing the later parts of streaming input %s", reason)
            # This also keeps them out of the staging pool, whose chunks other requests would store.
            connector.connector_scheduler._req_status[request.request_id].max_offload_tokens = 0
            group = connector.connector_scheduler.config.kv_group_configs[0]
            block_tokens = group.tokens_per_chunk // group.hashes_per_chunk
            self._sessions.setdefault(request, request.num_computed_tokens // block_tokens)
        return add_part(request, *args, **kwargs)

    def _on_reset(self, reset: Any, *args: Any, **kwargs: Any) -> Any:
        is_empty = reset(*args, **kwargs)
        if is_empty:
            self._collect_hashes()
            self._inexact_hashes.clear()
        return is_empty


def _list_starting_requests(step: SchedulerOutput) -> Iterable[str]:
    yield from (each.req_id for each in step.scheduled_new_reqs)
    yield from step.scheduled_cached_reqs.resumed_req_ids


def _find_reason_to_stop_storing(connector: Any, request: Any) -> str:
    """Return "" if the request's KV is that of all its tokens but the last."""
    groups = connector.connector_scheduler.config.kv_group_configs
    if any(group.requires_cow_source for group in groups):
        return "with recurrent layers, whose state may include a dropped token"
    if connector._vllm_config.speculative_config is not None:
        return "with speculative decoding, which computes tokens beyond the end of a part"
    if request.num_computed_tokens != request.num_tokens - 1:
        return "that was preempted at the end of a part"
    return ""
