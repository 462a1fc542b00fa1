"""Keeps the block tables of vLLM's offloading scheduler equal to the engine's.

The offloading scheduler stores from its own copy of a request's table. A stale entry there would
cache the KV of other positions, or of another request, under a valid key.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from pinfold.engines.vllm.compat import drop_replaced_block_tables, drop_stale_window_blocks
from pinfold.engines.vllm.hooks import wrap_method


def watch_block_tables(connector: Any) -> None:
    """Correct the tables of an `OffloadingConnector` before each step, and after each reset."""
    wrap_method(connector, "build_connector_meta", partial(_on_step, connector))
    wrap_method(connector, "reset_cache", partial(_on_reset, connector))


def _on_step(connector: Any, build: Any, scheduler_output: Any) -> Any:
    drop_replaced_block_tables(connector.connector_scheduler, scheduler_output)
    return build(scheduler_output)


def _on_reset(connector: Any, reset: Any) -> Any:
    drop_stale_window_blocks(connector.connector_scheduler)
    return reset()
