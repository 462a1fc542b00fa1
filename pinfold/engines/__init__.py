"""Adapters that let serving engines keep their KV cache in pinfold.

Each engine imports its own adapter through its configuration: `vllm`, `sglang`, `transformers` or
`lmcache`. All other modules and packages depend on no engine.
"""

from pinfold.system.platforms import HAS_LOCAL_CACHE, require_linux

if not HAS_LOCAL_CACHE:
    require_linux(__name__)
