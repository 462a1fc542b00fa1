"""The soft tables that name nodes, as their types declare it. LEASE-3 checks each of them."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from operator import attrgetter
from typing import Any, Final, get_args, get_origin, get_type_hints

from pinfold.core.directory.state.tables import PARTS, DirectoryState
from pinfold.core.ids import NodeName
from pinfold.core.state_fields import Kind, list_fields

_EXEMPT: Final = (
    "store_watch.",  # these names are those of shared stores
    "waits.waiters_on",  # a client may wait for any name, until its deadline
)


@cache
def _mentions_node(hint: Any) -> bool:
    return hint is NodeName or any(map(_mentions_node, get_args(hint)))


def _find_node_tables() -> Iterator[tuple[str, Any]]:
    holders: dict[str, type] = {f"{name}.": kind for name, kind in PARTS.items()}
    holders[""] = DirectoryState
    for prefix, kind in holders.items():
        hints = get_type_hints(kind)
        for name in list_fields(kind, Kind.SOFT):
            path = prefix + name
            if any(map(_mentions_node, get_args(hints[name]))) and not path.startswith(_EXEMPT):
                yield path, hints[name]


NODE_TABLES: Final = dict(_find_node_tables())
"""The type of each such table, by its path in the state."""
_read_node_tables: Final = attrgetter(*NODE_TABLES)


def iter_named_nodes(state: DirectoryState) -> Iterator[tuple[str, NodeName]]:
    """Yield (table, name) for each node or store in the keys and values of these tables."""
    for (path, hint), table in zip(NODE_TABLES.items(), _read_node_tables(state), strict=True):
        if table:
            yield from ((path, name) for name in _iter_names(table, hint))


def _iter_names(value: Any, hint: Any) -> Iterator[NodeName]:
    """Yield the names in a container. Each argument of its type describes one column of it."""
    arguments = get_args(hint)
    columns: list[Any]
    if isinstance(value, dict):
        columns = [value.keys(), value.values()]
    elif get_origin(hint) is tuple and ... not in arguments:
        columns = [[item] for item in value]
    else:
        columns = [value]
    for column, item_hint in zip(columns, arguments, strict=False):
        if item_hint is NodeName:
            yield from column
        elif _mentions_node(item_hint):
            for item in column:
                yield from _iter_names(item, item_hint)
