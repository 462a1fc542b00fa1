"""The LMCache adapter: an L2 backend that several LMCache servers share.

    --l2-adapter '{"type": "plugin", "module_path": "pinfold.engines.lmcache",
        "class_name": "PinfoldL2Adapter",
        "adapter_params": {"endpoint": "tcp://HOST:7400", "revision": "REVISION"}}'

See `docs/engines/others.md`.
"""

from pinfold.engines.lmcache.adapter import PinfoldL2Adapter
from pinfold.engines.lmcache.tested import TESTED

__all__ = ["TESTED", "PinfoldL2Adapter"]
