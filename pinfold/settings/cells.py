"""Parsing of a cell list: `NAME=ADDRESS` entries, or `@FILE` with such entries.

A cell's name is repeated for each of its standby directories.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from pinfold.settings.addresses import CELL_PREFIX, normalize_address
from pinfold.settings.files import read_text

Cells = dict[str, tuple[str, ...]]
"""Each cell's directory addresses, in the order listed."""
ADDRESSES_MAX: Final = 1_024
ROUTINGS: Final = ("consistent", "modulo", "range")
ROUTE_BY: Final = ("request", "model", "layer", "group")


def split_endpoints(endpoints: str | Iterable[str]) -> list[str]:
    return [
        part.strip()
        for text in ([endpoints] if isinstance(endpoints, str) else endpoints)
        for part in text.split(",")
    ]


def does_endpoint_list_name_cells(entries: Iterable[str]) -> bool:
    return any(entry.startswith("@") or CELL_PREFIX.match(entry) for entry in entries)


def parse_cell_endpoints(endpoints: str | Iterable[str]) -> Cells:
    """Parse a cell list, reading its file if it is given as `@FILE`. Raises ValueError."""
    entries = split_endpoints(endpoints)
    if len(entries) == 1 and entries[0].startswith("@"):
        try:
            text = read_text(Path(entries[0][1:]).expanduser())
        except OSError as error:
            raise ValueError(
                f"cannot read the cell list {entries[0][1:]}: {error.strerror}"
            ) from None
        entries = split_endpoints(re.sub(r"(^|\s)#.*", "", line) for line in text.splitlines())
    entries = list(filter(None, entries))
    if len(entries) > ADDRESSES_MAX:
        raise ValueError(f"the cell list has {len(entries)} entries; the limit is {ADDRESSES_MAX}")
    cells: Cells = {}
    for entry in entries:
        if not CELL_PREFIX.match(entry):
            raise ValueError(
                f"invalid cell {entry[:80]!r}: expected NAME=tcp://HOST:PORT, with letters, "
                "digits, '-' or '_'"
            )
        name, _, address = normalize_address(entry).partition("=")
        if any(address in addresses for addresses in cells.values()):
            raise ValueError(f"the cell list contains {address} twice")
        cells[name] = (*cells.get(name, ()), address)
    if not cells:
        raise ValueError("the cell list is empty")
    return cells


def format_cells(cells: Cells) -> str:
    return "".join(f"{name}={address}\n" for name in cells for address in cells[name])


def find_cell(cells: Iterable[str], name: str) -> str:
    """Return the listed cell that matches `name`, ignoring case. Raises ValueError."""
    if (normalized := str(name).strip().lower()) not in cells:
        raise ValueError(f"unknown cell {name!r}: the cell list has {', '.join(cells)}")
    return normalized
