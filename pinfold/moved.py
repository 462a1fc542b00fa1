"""Import paths of earlier releases. Each resolves to the module that now has its contents."""

from __future__ import annotations

import sys
import warnings
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, Final, cast

DEPRECATED: Final = {
    "client_async": "client.aio", "client_loop": "client.loop", "cluster": "processes.cluster", "config": "settings.sources",
    "units": "settings.units", "exit_codes": "cli.exit_codes", "logs": "loops.logs", "trace": "job.trace",
    "directory_process": "processes.directory", "node_process": "processes.node", "core.state": "core.directory.state",
    "core.node_state": "core.node.state", "core.client_state": "core.client.state", "core.calls": "core.client.calls",
    "core.eviction": "core.directory.policies", "core.placement": "core.directory.policies",
}  # fmt: skip
"""Paths of the first release, below `pinfold`."""
BACKENDS: Final = {
    "metadata": "ceiling lmdb lmdb_database lmdb_journal lmdb_pages lmdb_place memory records shapes",
    "tiers": "blockfile bytework dram fence files filetier hbm memory_tier remote runfiles slab ssd tierset volatile",
}
"""Modules that can also be imported directly from `pinfold.backends`, by subpackage."""
MOVED: Final = {f"pinfold.{old}": f"pinfold.{new}" for old, new in DEPRECATED.items()} | {
    f"pinfold.backends.{name}": f"pinfold.backends.{part}.{name}" for part, names in BACKENDS.items() for name in names.split()
}


class Moved:
    """Makes an old path a second name of the same module object."""

    def find_spec(self, fullname: str, path: object, target: object = None) -> ModuleSpec | None:
        return ModuleSpec(fullname, cast(Any, self)) if fullname in MOVED else None

    def create_module(self, spec: ModuleSpec) -> None:
        """Use the default module object."""

    def exec_module(self, module: ModuleType) -> None:
        old = module.__name__
        if old.removeprefix("pinfold.") in DEPRECATED:
            warnings.warn(f"{old} is deprecated: import {MOVED[old]}", DeprecationWarning, stacklevel=2)
        sys.modules[old] = import_module(MOVED[old])


sys.meta_path.append(Moved())
