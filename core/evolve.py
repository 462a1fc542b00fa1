"""A fast replacement for `attrs.evolve`, at about a tenth of its cost.

Copying records dominates the work of the state machines. Type checkers see `attrs.evolve`, and so
check field names and types. At run time, all fields are read in one call and the changed ones are
replaced by position.
"""

from __future__ import annotations

from operator import attrgetter
from typing import TYPE_CHECKING, Any

import attrs

if TYPE_CHECKING:
    from attrs import evolve as evolve
else:
    _plans: dict[type, tuple[Any, dict[str, int]]] = {}

    def evolve(record, /, **changes):
        """Return a copy of `record` with `changes`. Raises `TypeError` for an unknown field."""
        kind = type(record)
        plan = _plans.get(kind)
        if plan is None:
            plan = _plans[kind] = _make_field_accessors(kind)
        read_fields, positions = plan
        values = list(read_fields(record))
        try:
            for name, value in changes.items():
                values[positions[name]] = value
        except KeyError as unknown:
            raise TypeError(f"{kind.__name__} has no field {unknown}") from None
        return kind(*values)


def _make_field_accessors(kind: type) -> tuple[Any, dict[str, int]]:
    """Return a getter for all fields of a class, and each field's position in its constructor."""
    names = [field.name for field in attrs.fields(kind)]
    if len(names) < 2:
        return (lambda record: [getattr(record, name) for name in names]), {
            name: position for position, name in enumerate(names)
        }
    return attrgetter(*names), {name: position for position, name in enumerate(names)}
