"""Tests that released message and record types change only in compatible ways.

`released_schema.json` describes protocol 8 and record format 6.
"""

import json
from enum import Enum
from pathlib import Path
from typing import get_args, get_type_hints

import attrs
import pytest

from pinfold.core import plain
from pinfold.core.directory.state import RECORD_TYPES
from pinfold.core.events import ClientMessage
from pinfold.core.requests import HaveRead, NodeRequest
from pinfold.transport.envelope import CONTROL_TYPES, USER_INPUT_TYPES

RELEASED = json.loads(Path(__file__).with_name("released_schema.json").read_text())


def describe_type(hint, schema, path):
    """Return the name of a type, and add the classes, enums and unions that it uses to `schema`."""
    hint = plain.unwrap_newtype(hint)
    if (members := plain.union_members(hint)) is not None:
        names = sorted(describe_type(member, schema, path) for member in members)
        if len(set(names) - {"NoneType"}) == 1:
            return " | ".join(names)
        schema[f"union {path}"] = names
        return "union"
    if attrs.has(hint):
        fields = [
            field
            for field in plain.serialized_fields(hint)
            if field[0] not in plain.get_defaults_of_added_fields(hint)
        ]
        schema[f"class {hint.__name__}"] = [
            describe_type(kind, schema, f"{hint.__name__}.{name}") + f" {name}"
            for name, kind in fields
        ]
    elif isinstance(hint, type) and issubclass(hint, Enum):
        schema[f"enum {hint.__name__}"] = [f"{member.name}={member.value}" for member in hint]
    elif parts := get_type_hints(hint).values() if plain.is_named_tuple(hint) else get_args(hint):
        return f"({', '.join(describe_type(part, schema, path) for part in parts)})"
    return getattr(hint, "__name__", "...")


def build_current_schema():
    schema = {}
    for kind in (
        *RECORD_TYPES.values(),
        *CONTROL_TYPES,
        *USER_INPUT_TYPES,
        *get_args(NodeRequest | HaveRead | ClientMessage),
    ):
        describe_type(kind, schema, "")
    return schema


@pytest.mark.parametrize("category", ["class", "enum", "union"])
def test_released_schema_is_only_extended(category):
    current = build_current_schema()
    for name, released in RELEASED.items():
        if name.startswith(category):
            kept = (
                current[name]
                if category == "class"
                else [member for member in current[name] if member in released]
            )
            assert kept == released, (
                f"{name} changed incompatibly: append new fields with `plain.added_field(default)`"
            )
