"""`evolve` for records: a new record with some fields changed, at about a tenth of the cost of
`attrs.evolve`.

The type checkers see `attrs.evolve`, with its checks of names and types. At run time all fields are
read in one call and the changed ones replaced by place, since copying records is what machines
mostly do.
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
        """A copy of `record` with `changes`. Raises `TypeError` for a name that is no field."""
        kind = type(record)
        plan = _plans.get(kind)
        if plan is None:
            plan = _plans[kind] = _plan(kind)
        read, places = plan
        values = list(read(record))
        try:
            for name, value in changes.items():
                values[places[name]] = value
        except KeyError as unknown:
            raise TypeError(f"{kind.__name__} has no field {unknown}") from None
        return kind(*values)


def _plan(kind: type) -> tuple[Any, dict[str, int]]:
    """How to read all fields of a class at once, and where each stands in its constructor."""
    names = [field.name for field in attrs.fields(kind)]
    if len(names) < 2:
        return (lambda record: [getattr(record, name) for name in names]), {
            name: at for at, name in enumerate(names)
        }
    return attrgetter(*names), {name: at for at, name in enumerate(names)}
