"""Adds the steps of `PinfoldConnector` that keep KV correct to vLLM's own `OffloadingConnector`.

A secondary tier needs that, because vLLM shows it neither requests nor steps.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from pinfold.engines.vllm.catalog import Catalog
from pinfold.engines.vllm.compat import (
    allow_repeated_reset,
    drop_replaced_block_tables,
    drop_stale_window_blocks,
    hide_preemptions_of_loading_requests,
)
from pinfold.engines.vllm.hooks import EngineHooks, wrap_method
from pinfold.engines.vllm.streaming import StreamingGuard
from pinfold.engines.vllm.transfer_params import guard_transfer_params, hide_states_beyond_limits

if TYPE_CHECKING:
    from vllm.v1.core.sched.output import SchedulerOutput
    from vllm.v1.request import Request


class ForeignConnector:
    """Wraps a connector under construction, which then keeps this object alive."""

    def __init__(self, connector: Any, catalog: Catalog) -> None:
        self._connector = connector
        self._catalog = catalog
        guard_transfer_params()
        forget_transfers = partial(self._forget_transfers, connector.reset_cache)
        self._hooks = EngineHooks(catalog, forget_transfers)
        self._hooks.fence_pending_stores()
        self._streaming = StreamingGuard(connector)
        wrap_method(connector, "on_new_request", self._on_new_request)
        wrap_method(connector, "build_connector_meta", self._on_step)
        wrap_method(connector, "reset_cache", self._on_reset)

    def _on_new_request(self, on_new_request: Any, request: Request) -> Any:
        prompt = self._catalog.get_request_lookup_record(request.request_id)
        prompt.fingerprint_adapter = self._hooks.bind_adapter(request)
        groups = self._connector.connector_scheduler.config.kv_group_configs
        self._catalog.bind_inputs(request, groups)
        return on_new_request(request)

    def _on_step(self, build_meta: Any, scheduler_output: SchedulerOutput) -> Any:
        scheduler = self._connector.connector_scheduler
        self._hooks.load_adapters(scheduler_output)
        self._streaming.stop_inexact_stores(scheduler_output)
        step = hide_states_beyond_limits(scheduler, scheduler_output)
        step = hide_preemptions_of_loading_requests(scheduler, step)
        drop_replaced_block_tables(scheduler, step)
        return build_meta(step)

    def _on_reset(self, reset: Any) -> Any:
        self._hooks.make_comparison_due()
        return self._forget_transfers(reset)

    def _forget_transfers(self, reset: Any) -> Any:
        scheduler = self._connector.connector_scheduler
        drop_stale_window_blocks(scheduler)
        with allow_repeated_reset(scheduler):
            return reset()
