"""Ends the stores of a request with streaming input once its KV may not match its tokens.

Between two parts of the input, vLLM drops the last sampled token and any step that is in flight,
and keeps the request's blocks. That is exact only where each token has its own KV, which the next
part overwrites.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from pinfold.engines.vllm.hooks import find_starting_scheduler, wrap_method
from pinfold.engines.vllm.model import log


def watch_streaming_input(connector: Any) -> None:
    """Check each later part that the starting engine adds to a request."""
    hook = partial(_on_later_part, connector)
    wrap_method(find_starting_scheduler(), "_update_request_as_session", hook)


def _on_later_part(connector: Any, add_part: Any, request: Any, *args: Any, **kwargs: Any) -> Any:
    if reason := _find_reason_to_stop_storing(connector, request):
        log.warning_once("pinfold: not storing the later parts of streaming input %s", reason)
        # This also keeps them out of the staging pool, whose chunks other requests would store.
        connector.connector_scheduler._req_status[request.request_id].max_offload_tokens = 0
    return add_part(request, *args, **kwargs)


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
