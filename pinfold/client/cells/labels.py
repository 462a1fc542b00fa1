"""Adds the cell's name (a label) to the IDs and node names in results, and strips it from
operations.

Labels are needed because different cells issue equal IDs and node names. The declared type of a
field decides whether it can contain one.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from functools import cache, lru_cache
from operator import attrgetter
from typing import Any, Final, get_args, get_type_hints

import attrs

from pinfold.core.answers import NodeLine, Route
from pinfold.core.client.calls import Failed
from pinfold.core.evolve import evolve
from pinfold.core.ids import NO_COPY, CopyId, HoldId, NodeName, in_cell

_set_cell: Final = lru_cache(maxsize=256, typed=True)(in_cell)
"""The chunks of a run all have one copy ID."""
_read_route_fields: Final = attrgetter(*attrs.fields_dict(Route))


def _can_have_label(hint: Any) -> bool:
    if hint in (CopyId, HoldId, NodeName):
        return True
    return bool(_list_labeled_fields(hint)) or any(map(_can_have_label, get_args(hint)))


@cache
def _list_labeled_fields(kind: Any) -> tuple[str, ...]:
    if not (isinstance(kind, type) and attrs.has(kind)):
        return ()
    hints = get_type_hints(kind)
    return tuple([name for name in attrs.fields_dict(kind) if _can_have_label(hints[name])])


class _Relabeling(ABC):
    """Copies a value with other IDs and node names. Unchanged records are shared."""

    @abstractmethod
    def change_id(self, value: Any) -> Any: ...

    @abstractmethod
    def change_node(self, node: str, field: str) -> NodeName: ...

    def apply(self, value: Any, field: str = "") -> Any:
        kind = type(value)
        if kind is Route:
            return self.change_route(value)
        if kind is CopyId or kind is HoldId:
            return value if value == NO_COPY else self.change_id(value)
        if kind is str:
            return self.change_node(value, field)
        if kind is tuple:
            return tuple([self.apply(item, field) for item in value])
        return self.change_record(value)

    def change_route(self, route: Route) -> Route:
        """Like `change_record`, but faster, because every chunk of a lookup or load has a route."""
        changed = Route(*_read_route_fields(route))
        changed.copy = self.change_id(route.copy)
        changed.node = self.change_node(route.node, "node")
        if route.replicas:
            changed.replicas = self.apply(route.replicas)
        return changed

    def change_record(self, record: Any) -> Any:
        changes = {}
        kind: Any = type(record)
        for name in _list_labeled_fields(kind):
            if part := getattr(record, name):
                changes[name] = self.apply(part, name)
        return evolve(record, **changes) if changes else record


class ResultLabels(_Relabeling):
    """Labels the results of one cell, and collects the node `addresses` in them."""

    def __init__(self, cell: str) -> None:
        self._cell = cell
        self.addresses = set[str]()

    def change_id(self, value: Any) -> Any:
        return _set_cell(value, self._cell)

    def change_node(self, node: str, field: str) -> NodeName:
        return NodeName(f"{self._cell}/{node}")

    def change_route(self, route: Route) -> Route:
        self.addresses.add(route.address)
        return super().change_route(route)

    def change_record(self, record: Any) -> Any:
        if type(record) is Failed:
            refusal = record.refusal
            detail = f"cell {self._cell}: {refusal.detail or refusal.info.meaning}"
            return evolve(record, refusal=evolve(refusal, detail=detail))
        if type(record) is NodeLine:
            self.addresses.add(record.address)
        return super().change_record(record)


class LabelStripper(_Relabeling):
    """Prepares operations for `cell`.

    `named_cells` collects the removed labels. It contains "" if some ID had none.
    """

    def __init__(self, cell: str = "", home: str = "") -> None:
        self._cell = cell
        self._home = home
        self.named_cells = set[str]()

    def change_id(self, value: Any) -> Any:
        self.named_cells.add(value.cell)
        return _set_cell(value, "")

    def change_node(self, node: str, field: str) -> NodeName:
        if field == "near":  # only a preference, which selects no cell
            return NodeName(resolve_preferred_node_in_cell(self._cell, node, self._home))
        cell, name = split_node_name(node)
        if not cell:
            return NodeName(node)
        self.named_cells.add(cell)
        return NodeName(name)


def list_named_cells(op: Any) -> set[str]:
    stripper = LabelStripper()
    stripper.apply(op)
    return stripper.named_cells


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
