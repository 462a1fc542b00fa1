"""The vLLM adapter. Configure `PinfoldConnector`, as described in `docs/engines/vllm.md`.

--kv-transfer-config '{"kv_connector": "PinfoldConnector",
    "kv_connector_module_path": "pinfold.engines.vllm", "kv_role": "kv_both",
    "kv_connector_extra_config": {"endpoint": "tcp://HOST:7400"}}'
"""

from typing import NoReturn

from pinfold.engines.versions import explain_import_errors
from pinfold.engines.vllm.tested import TESTED

with explain_import_errors("vLLM", "vllm", TESTED):
    from pinfold.engines.vllm.catalog import METRIC, TIMES
    from pinfold.engines.vllm.connector import PinfoldConnector
    from pinfold.engines.vllm.tier import ANSWERS, Finder, Job, PinfoldTier, identity

__all__ = [
    "ANSWERS",
    "METRIC",
    "TIMES",
    "Finder",
    "Job",
    "PinfoldConnector",
    "PinfoldTier",
    "identity",
]


def __getattr__(name: str) -> NoReturn:
    """Explain why vLLM looks for one of its own connectors in this module."""
    if name in ("OffloadingConnector", "SimpleCPUOffloadConnector", "LMCacheMPConnector"):
        raise ValueError(
            f"pinfold: --kv-offloading-size replaces PinfoldConnector with {name}; remove the "
            "flag, and run a node on this host to cache KV in its memory"
        )
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
