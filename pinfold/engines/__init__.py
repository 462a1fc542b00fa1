"""Adapters that let serving engines keep their KV cache in pinfold.

Each engine imports its own adapter through its configuration. `chunks`, `identity` and `inventory`
depend on no engine.
"""

from pinfold.system.platforms import require_linux

require_linux(__name__)
