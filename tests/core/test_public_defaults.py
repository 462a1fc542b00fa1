"""Programs rely on the defaults and enum values of the core's public classes.

`--record` rewrites `public_defaults.txt`. A line there may be added, but not changed.
"""

from enum import Enum
from importlib import import_module
from pathlib import Path

import attrs

from pinfold.core.errors import REFUSALS

RECORDED = Path(__file__).with_name("public_defaults.txt")
MODULES = [
    "answers",
    "client.calls",
    "client.pacing",
    "client.state",
    "commands",
    "directory.policy.policies",
    "directory.state",
    "effects",
    "errors",
    "events",
    "ids",
    "limits",
    "node.state",
    "orders",
    "reports",
    "requests",
]
STATE_MODULES = {"client.state", "client.pacing", "directory.state", "node.state"}
"""Of these, only the configurations and stored records are public."""


def list_defaults():
    records = {
        kind.__name__
        for kind in import_module("pinfold.core.directory.state").RECORD_TYPES.values()
    }
    for name in MODULES:
        module = import_module(f"pinfold.core.{name}")
        for label, kind in vars(module).items():
            if not isinstance(kind, type) or not kind.__module__.startswith(module.__name__):
                continue
            is_public = (
                name not in STATE_MODULES
                or label in (*records, "Group", "Copy", "StoreSpec", "TierRoom", "Degradation")
                or label.endswith(("Config", "Limits", "Policy"))
            )
            if not is_public:
                continue
            if issubclass(kind, Enum):
                yield from (f"{name}.{label}.{each.name} = {each.value!r}" for each in kind)
            elif attrs.has(kind):
                for field in attrs.fields(kind):
                    if field.default is not attrs.NOTHING and field.name != "unknown_fields":
                        is_factory = isinstance(field.default, attrs.Factory)
                        value = field.default.factory() if is_factory else field.default
                        yield f"{name}.{label}.{field.name} = {value!r}"
    for reason, info in REFUSALS.items():
        yield f"{reason} = definite {info.definite}, retry {info.retry.name}, exit {info.exit_code}"


def test_public_defaults_are_unchanged(record):
    current = "".join(f"{line}\n" for line in sorted(list_defaults()))
    if record:
        RECORDED.write_text(current)
    assert current == RECORDED.read_text()
