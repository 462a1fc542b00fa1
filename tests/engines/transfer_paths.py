"""Starts an engine on each of the ways in which vLLM reaches pinfold."""

from tests.engines.forked import start_engine
from tests.engines.helpers import ALWAYS_LOAD, make_kv_transfer_config, make_tier_config
from tests.engines.patches import lengthen_lookup_timeouts

PATHS = ("workers", "staging pool", "secondary tier")


def start_engine_on_path(model, path, tenant_options, extra=None, patches=(), **options):
    """`extra` holds options of vLLM's offloading. Hits load even on a busy host."""
    if path == "secondary tier":
        tier = {"type": "PinfoldTier", "module_path": "pinfold.engines.vllm", "revision": "1"}
        config = make_tier_config(**tier, **tenant_options)
    else:
        pool = {"eviction_policy": "lru"} if path == "staging pool" else {}
        config = make_kv_transfer_config(**tenant_options, **ALWAYS_LOAD, **pool)
    config["kv_connector_extra_config"] |= extra or {}
    patches = [lengthen_lookup_timeouts, *patches]
    return start_engine(model, "", kv_transfer_config=config, patches=patches, **options)
