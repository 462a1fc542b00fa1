"""The records of a real directory, for the metadata store conformance suite.

They are derived from the record classes, so they also cover a field that is added later.
"""

from __future__ import annotations

from enum import Enum
from types import UnionType
from typing import Any, Final, Union, get_args, get_origin, get_type_hints

from attrs import evolve, has

from pinfold.backends.checksums import CHECKSUM_NAMES
from pinfold.core import effects
from pinfold.core.directory.state import RECORD_TYPES, GroupRecord
from pinfold.core.ids import HoldId
from pinfold.core.plain import list_known_fields
from pinfold.testing.samples import make_run_sample

_ATOMS: Final[dict[type, tuple[Any, ...]]] = {
    int: (2**60 + 1,),
    float: (0.1,),
    bool: (True, False),
    str: ("n\u00e4me",),
    bytes: (b"\0\xff" * 8,),
    type(None): (None,),
}


def list_values(kind: Any) -> list[Any]:
    """Return values of a type, among which every field, alternative and enum member occurs."""
    arguments = get_args(kind)
    if supertype := getattr(kind, "__supertype__", None):
        return list_values(supertype)
    if get_origin(kind) in (Union, UnionType):
        return [value for alternative in arguments for value in list_values(alternative)]
    if get_origin(kind) is tuple and arguments[-1] is Ellipsis:
        return [tuple(list_values(arguments[0])), ()]
    if get_origin(kind) is tuple:
        return _combine(arguments)
    if issubclass(kind, Enum):
        return list(kind)
    if kind in _ATOMS:
        return list(_ATOMS[kind])
    names = list_known_fields(kind) if has(kind) else kind._fields
    hints = get_type_hints(kind)
    return [kind(*values) for values in _combine([hints[name] for name in names])]


def _combine(kinds: Any) -> list[tuple[Any, ...]]:
    """Return the fewest tuples in which each position takes all values of its type."""
    columns = list(map(list_values, kinds))
    count = max(map(len, columns), default=1)
    return [tuple([column[row % len(column)] for column in columns]) for row in range(count)]


def _make_key(table: str, number: int) -> Any:
    if table == effects.GROUPS:
        return number.to_bytes(16, "big")
    if table == effects.HOLDS:
        return tuple(HoldId(2**60, number, ~0))
    if table == effects.ANSWERS:
        return 2**60, number
    if table in (effects.SESSIONS, effects.SESSION_LEASES):
        return 2**60 + number
    return f"name-{number}" if number else ""


def _list_records_of_runs(template: GroupRecord) -> list[GroupRecord]:
    """Return a run of 32 chunks of an 80-layer model for each checksum algorithm."""
    spec = make_run_sample(1, (8,) * 80, chunks=32, checksum="crc32").spec
    groups = [evolve(template.group, spec=evolve(spec, checksum=name)) for name in CHECKSUM_NAMES]
    return [evolve(template, group=group) for group in groups]


def make_directory_tables() -> dict[str, dict[Any, Any]]:
    """Return records for every table of a directory, under keys of the types that it uses."""
    records = {table: list_values(kind) for table, kind in RECORD_TYPES.items()}
    records[effects.GROUPS] += _list_records_of_runs(records[effects.GROUPS][0])
    return {
        table: {_make_key(table, number): record for number, record in enumerate(rows)}
        for table, rows in records.items()
    }
