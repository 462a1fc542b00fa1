"""Adds the cell's name (a label) to the IDs and node names in results, and strips it from
operations.

Labels are needed because different cells issue equal IDs and node names.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any, Final

import attrs

from pinfold.core.evolve import evolve
from pinfold.core.ids import NO_COPY, CopyId, HoldId, in_cell

NODE_FIELDS: Final = frozenset({"node", "nodes", "target", "near"})
SKIPPED_FIELDS: Final = frozenset(
    {"data", "buffers", "spec", "checksums", "blocks", "counters", "missing"}
)
"""Fields that are skipped when adding or removing cell names, because they are large and contain no
ID or node name.
"""
_WITHOUT_IDS: Final = int, bytes, type(None)


@cache
def _list_fields_that_may_contain_ids(kind: Any) -> tuple[str, ...]:
    return (
        tuple(each.name for each in attrs.fields(kind) if each.name not in SKIPPED_FIELDS)
        if attrs.has(kind)
        else ()
    )


def _map_ids_and_strings(value: Any, change: Callable[[str, Any], Any], field: str = "") -> Any:
    """Copy `value`, with `change` applied to its IDs and nonempty strings."""
    kind: Any = type(value)
    if kind in (CopyId, HoldId, str):
        return change(field, value) if value and value != NO_COPY else value
    if kind is tuple:
        return tuple([_map_ids_and_strings(item, change, field) for item in value])
    changes = {}
    for name in _list_fields_that_may_contain_ids(kind):
        part = getattr(value, name)
        if not isinstance(part, _WITHOUT_IDS):
            if (changed := _map_ids_and_strings(part, change, name)) is not part:
                changes[name] = changed
    return evolve(value, **changes) if changes else value


def add_cell_name_to_ids(value: Any, cell: str, addresses: set[str]) -> Any:
    """Return the result `value` with the name of `cell` added to its IDs and node names.

    Node addresses found in `value` are added to `addresses`.
    """

    def add_cell_name(field: str, part: Any) -> Any:
        if not isinstance(part, str):
            return in_cell(part, cell)
        if field == "address":
            addresses.add(part)
        return f"{cell}/{part}" if field in NODE_FIELDS else part

    return _map_ids_and_strings(value, add_cell_name)


def split_node_name(node: str) -> tuple[str, str]:
    """Split `CELL/NODE` into the cell and the node. The cell is "" if there is none."""
    cell, slash, name = node.partition("/")
    return (cell.lower(), name) if slash and ":" not in cell else ("", node)


def resolve_preferred_node_in_cell(cell: str, near: str, home: str) -> str:
    """Return the preferred node to use in `cell`, or "" if `near` belongs to another cell.

    A node name without a cell belongs to the home cell.
    """
    near_cell, node = split_node_name(near)
    return node if (near_cell or home or cell) == cell else ""


def strip_cell_name_from_ids(op: Any, cell: str = "", home: str = "") -> tuple[Any, set[str]]:
    """Return `op` without cell names in its IDs and node names, and the set of the removed cell
    names.

    The set contains "" if some ID had no cell name.
    """
    named_cells = set[str]()

    def strip_cell_name(field: str, part: Any) -> Any:
        if not isinstance(part, str):
            named_cells.add(part.cell)
            return in_cell(part, "")
        if field == "near":
            return resolve_preferred_node_in_cell(cell, part, home)
        if field in NODE_FIELDS and split_node_name(part)[0]:
            named_cells.add(split_node_name(part)[0])
            return split_node_name(part)[1]
        return part

    return _map_ids_and_strings(op, strip_cell_name), named_cells
