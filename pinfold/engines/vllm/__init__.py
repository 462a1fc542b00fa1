"""The vLLM adapter. Configure `PinfoldConnector`, as described in `docs/engines/vllm.md`.

--kv-transfer-config '{"kv_connector": "PinfoldConnector",
    "kv_connector_module_path": "pinfold.engines.vllm", "kv_role": "kv_both",
    "kv_connector_extra_config": {"endpoint": "tcp://HOST:7400"}}'
"""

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
