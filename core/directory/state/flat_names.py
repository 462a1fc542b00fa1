"""Flat names for the fields of the parts: `state.purge_passes` for `state.purger.purge_passes`.

Users' world files and programs use these names, so they must keep working. pinfold's Python source
names the part instead, which shows the owner and saves a call. Type checkers see no flat name.
"""

from __future__ import annotations

from collections.abc import Mapping
from operator import attrgetter

from attrs import fields_dict


def add_flat_names(state_class: type, parts: Mapping[str, type]) -> None:
    """Give the class a property for each field of each part."""
    for part_name, kind in parts.items():
        for name in fields_dict(kind):
            if hasattr(state_class, name):
                raise TypeError(f"the state has two fields named {name!r}: rename the new one")
            setattr(state_class, name, _make_property(part_name, name))


def _make_property(part_name: str, name: str) -> property:
    def assign(state: object, value: object) -> None:
        setattr(getattr(state, part_name), name, value)

    return property(attrgetter(f"{part_name}.{name}"), assign)
