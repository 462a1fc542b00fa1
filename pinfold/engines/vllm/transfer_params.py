"""Keeps a request's `kv_transfer_params` from ending the engine.

Clients choose them, and an exception in vLLM's scheduler fails all requests.
"""

from __future__ import annotations

from copy import copy
from dataclasses import replace
from typing import Any

from pinfold.engines.vllm.hooks import find_starting_scheduler, wrap_method
from pinfold.engines.vllm.model import log


def guard_transfer_params() -> None:
    """Guard the scheduler that is constructing the connector."""
    wrap_method(find_starting_scheduler(), "add_request", _on_new_request)


def _on_new_request(add_request: Any, request: Any) -> Any:
    if not isinstance(request.kv_transfer_params, dict | None):
        log.warning_once("pinfold: ignoring kv_transfer_params that are not a JSON object")
        request.kv_transfer_params = None
    return add_request(request)


def hide_states_beyond_limits(scheduler: Any, scheduler_output: Any) -> Any:
    """Return the step without the recurrent states beyond a request's `max_offload_tokens`.

    With `--prefix-match-unit`, vLLM offers the state at the end of a prompt. It then asserts that
    this is within the limit, or ignores a limit of 0.
    """
    block_state = scheduler_output.kv_connector_block_state
    if block_state is None or not block_state.boundary_state_offloads:
        return scheduler_output
    statuses = scheduler._req_status
    allowed = {
        request: _select_states_within_limit(states, statuses[request].max_offload_tokens)
        for request, states in block_state.boundary_state_offloads.items()
        if request in statuses
    }
    output = copy(scheduler_output)  # the other children of a `MultiConnector` get the original
    output.kv_connector_block_state = replace(block_state, boundary_state_offloads=allowed)
    return output


def _select_states_within_limit(
    states: list[tuple[int, int, int]], tokens_max: int | None
) -> list[tuple[int, int, int]]:
    if tokens_max is None:
        return states
    return [(group, block, end) for group, block, end in states if end <= tokens_max]
