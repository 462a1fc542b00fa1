"""Keeps `"spec_module_path": "cpu_tiering"` working in `secondary_tiers` configurations.

`PinfoldConnector` does not need it.
"""

from pinfold.engines.vllm.cpu import Copies, CpuTiering

__all__ = ["Copies", "CpuTiering"]
