"""Parsing of a cell list: `NAME=ADDRESS` entries, or `@FILE` with such entries.

A cell's name is repeated for each of its standby directories.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Final

from pinfold.settings.addresses import CELL_PREFIX, normalize_address
from pinfold.settings.files import check_last_line, describe_list_change
from pinfold.system.text_files import read_text
from pinfold.system.watching import ChangeLog, WatchedFile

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
    file = open_cell_file(entries)
    return _parse_entries(entries) if file is None else file.cells


def open_cell_file(entries: Sequence[str], log: ChangeLog | None = None) -> CellFile | None:
    """Read the file of a list that is given as `@FILE`, or return None. Raises ValueError."""
    if len(entries) == 1 and entries[0].startswith("@"):
        return CellFile(Path(entries[0][1:]).expanduser().absolute(), log)
    return None


class CellFile:
    """A cell list in a file. `cells` is its last usable version."""

    def __init__(self, path: Path, log: ChangeLog | None) -> None:
        self._watch = WatchedFile(path, "cell list", log)
        try:
            self._text = read_text(path)
            self.cells = _parse_text(self._text)
        except OSError as error:
            raise ValueError(f"cannot read the cell list {path}: {error.strerror}") from None
        except ValueError as error:
            raise ValueError(f"{path}: {error}") from None

    def poll(self, use: Callable[[Cells], None]) -> None:
        """Pass a new version to `use`, which may refuse it with ValueError or WorldError."""

        def apply(text: str) -> str:
            cells = _parse_text(text)
            check_last_line(text, self._text)
            use(cells)
            before = format_cells(self.cells).splitlines()
            self._text = text
            self.cells = cells
            return describe_list_change(before, format_cells(cells).splitlines())

        self._watch.poll(lambda: read_text(self._watch.path), apply)


def _parse_text(text: str) -> Cells:
    lines = [re.sub(r"(^|\s)#.*", "", line) for line in text.splitlines()]
    return _parse_entries(split_endpoints(lines))


def _parse_entries(entries: list[str]) -> Cells:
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
