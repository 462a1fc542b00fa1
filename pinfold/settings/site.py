"""A site: cells that share one folder with the configuration, the cell list and the access keys."""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

CELL: Final = "{cell}"
"""A placeholder for `site.cell` in the etcd prefix and in data paths."""
CELL_PATTERN: Final = re.compile(r"[a-z0-9][a-z0-9_-]{0,62}")
CELLS_NAME: Final = "cells"
SOCKETS_NAME: Final = "sockets"
SITE_ORIGIN: Final = "site.folder"
"""The origin of the defaults that a site's folder supplies."""


def depends_on_cell(value: object) -> bool:
    return isinstance(value, str | Path) and CELL in str(value)


def apply_site(values: dict[str, Any], origins: dict[str, str], file: Path | None) -> None:
    """Add the defaults of `site.folder`, and replace `CELL` if the cell is known."""
    if values[SITE_ORIGIN]:
        base = file.parent if file and origins[SITE_ORIGIN] == str(file) else Path()
        folder = (base / Path(values[SITE_ORIGIN]).expanduser()).absolute()
        values[SITE_ORIGIN] = str(folder)
        for path, value in {
            "client.endpoints": (f"@{folder / CELLS_NAME}",),
            "keys.file": str(folder / "admin.key"),
            "keys.list": str(folder / "allowed"),
            "directory.data": Path("pinfold-data", CELL, "directory"),
        }.items():
            if origins[path] == "default":
                values[path] = value
                origins[path] = SITE_ORIGIN
    if cell := values["site.cell"].lower():
        values["site.cell"] = cell
        for path, value in values.items():
            if depends_on_cell(value):
                values[path] = type(value)(str(value).replace(CELL, cell))


def map_nodes_to_cells(entries: Iterable[str]) -> dict[str, str]:
    """Return each node's cell from `CELL/NAME` entries, or "" for a bare name."""
    return {name: cell.lower() for cell, _, name in (each.rpartition("/") for each in entries)}
