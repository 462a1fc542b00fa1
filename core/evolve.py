"""Fast copies of records, at about a tenth of the cost of `attrs.evolve`.

Copying records dominates the work of the state machines. For `evolve`, type checkers see
`attrs.evolve`, and so check field names and types. At run time, all fields are read in one call and
the changed ones are replaced by position.
"""

from __future__ import annotations

from operator import attrgetter
from typing import TYPE_CHECKING, Any, TypeVar

from pinfold.core.plain import StoredRecord, list_known_fields

R = TypeVar("R", bound=StoredRecord)

_plans: dict[type, tuple[Any, dict[str, int]]] = {}


def _make_plan(kind: type) -> tuple[Any, dict[str, int]]:
    """Cache a getter for all fields of a class, and each field's position in its constructor."""
    names = list_known_fields(kind)
    _plans[kind] = (
        attrgetter(*names) if len(names) > 1 else lambda one: [getattr(one, n) for n in names],
        {name: position for position, name in enumerate(names)},
    )
    return _plans[kind]


def copy_record(record: R) -> R:
    """Return a copy of `record`, whose fields the caller may set until it shares the copy.

    This is for the most frequent changes, where it takes half the time of `evolve`.
    """
    kind = type(record)
    read_fields, _ = _plans.get(kind) or _make_plan(kind)
    copied = kind(*read_fields(record))
    copied.unknown_fields = record.unknown_fields
    return copied


if TYPE_CHECKING:
    from attrs import evolve as evolve
else:

    def evolve(record, /, **changes):
        """Return a copy of `record` with `changes`. Raises `TypeError` for an unknown field."""
        kind = type(record)
        read_fields, positions = _plans.get(kind) or _make_plan(kind)
        values = list(read_fields(record))
        kept = None
        if isinstance(record, StoredRecord):
            kept = changes.pop("unknown_fields", record.unknown_fields)
        try:
            for name, value in changes.items():
                values[positions[name]] = value
        except KeyError as unknown:
            raise TypeError(f"{kind.__name__} has no field {unknown}") from None
        return kind(*values, unknown_fields=kept) if kept else kind(*values)
