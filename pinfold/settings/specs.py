"""Each setting's definition, derived from the fields of `schema.py` and the state machines."""

from __future__ import annotations

from collections.abc import Collection
from enum import Enum, IntEnum
from pathlib import Path
from typing import Any, Final

import attrs
from attrs import define

from pinfold.core.client.state import ClientConfig, Degradation
from pinfold.core.directory.policy.policies import PLACEMENTS as PLACEMENT
from pinfold.core.directory.policy.policies import POLICIES as EVICTION
from pinfold.core.directory.state import DirectoryConfig
from pinfold.core.node.state import NodeConfig
from pinfold.settings.docstrings import read_field_docstrings
from pinfold.settings.policies import (
    FUNCTION_FORM,
    is_function_name,
)
from pinfold.settings.schema import (
    BYTES_MAX,
    COUNT_MAX,
    DAY_MS,
    BlockSettings,
    ClientSettings,
    DirectorySettings,
    EtcdSettings,
    KeySettings,
    LoggingSettings,
    NodeSettings,
    SiteSettings,
    StoreSettings,
)


class SettingKind(Enum):
    """The type of a setting, which determines how its value is parsed and formatted."""

    TEXT = "a string"
    PATH = "a path"
    COUNT = "a whole number"
    DURATION = "a duration"
    SIZE = "a size"
    FLAG = "true or false"
    CHOICE = "a choice"
    LIST = "a list of strings"


@define(frozen=True)
class SettingSpec:
    """The definition of one setting.

    `low` and `high` are inclusive bounds on a count, milliseconds or bytes. `field` is the
    setting's attribute name in code.
    """

    section: str
    name: str
    field: str
    kind: SettingKind
    default: Any
    low: int = 0
    high: int = COUNT_MAX
    choices: Collection[str] = ()
    _help: str = ""

    @property
    def help(self) -> str:
        """The setting's description.

        For a state machine's setting, this is the field's docstring, read from the source on first
        use.
        """
        return self._help or read_field_docstrings(CORE_CONFIGS[self.section]).get(
            self.field, ""
        ).removesuffix(".")

    @property
    def names_policy(self) -> bool:
        return self.choices is EVICTION or self.choices is PLACEMENT

    def is_choice(self, text: str) -> bool:
        return text in self.choices or (self.names_policy and is_function_name(text))

    def list_choices(self) -> list[str]:
        return [*self.choices, FUNCTION_FORM] if self.names_policy else list(self.choices)

    @property
    def path(self) -> str:
        return f"{self.section}.{self.name}"

    @property
    def env_variable(self) -> str:
        """The name of the setting's environment variable."""
        return f"PINFOLD_{self.section}_{self.name}".upper()


SECTIONS: Final[dict[str, type]] = {
    "blocks": BlockSettings,
    "directory": DirectorySettings,
    "node": NodeSettings,
    "client": ClientSettings,
    "logging": LoggingSettings,
    "keys": KeySettings,
    "etcd": EtcdSettings,
    "site": SiteSettings,
}

CORE_CONFIGS: Final[dict[str, type]] = {
    "directory": DirectoryConfig,
    "node": NodeConfig,
    "client": ClientConfig,
}
"""The state machines' configuration classes. Each field is a setting, except for `PROCESS_FIELDS`,
which the process fills in.
"""

PROCESS_FIELDS: Final = frozenset(
    {
        "stores",
        "quotas",
        "name",
        "address",
        "directories",
        "tiers",
        "group_slots",
        "runs_in_memory",
        "write_behind",
        "learns_reuse",
        "expects_late_nodes",
        "owners",
        "tenant",
        "client",
        "boot",
        "breaker",
        "session_name",
        "join_session",
        "keep_session",
    }
)

ZERO_ALLOWED: Final = frozenset(
    {
        "grace_ms",
        "retry_after_ms",
        "check_all_every",
        "seed",
        "calls_per_s",
        "failed_spills_max",
        "low",
        "local_moves_max",
        "scrub_ms",
        "balance_mib_per_s",
    }
)

CHOICES: Final[dict[str, Collection[str]]] = {
    # Refer to the registry of policies instead of copying it, because custom policies may be
    # registered later.
    "eviction": EVICTION,
    "placement": PLACEMENT,
    "degradation": tuple(each.name.lower() for each in Degradation),
}

UPPER_BOUNDS: Final = {"high": 1_000, "low": 1_000}
"""Upper bounds of specific settings. The watermarks `high` and `low` are in thousandths."""


def strip_unit_suffix(name: str) -> str:
    """Return a setting's name: its field name without the unit."""
    return name.replace("_ms", "").removesuffix("_bytes") if name != "bytes" else name


def _infer_kind(name: str, default: Any, choices: Collection[str]) -> SettingKind:
    if choices:
        return SettingKind.CHOICE
    if isinstance(default, Path):
        return SettingKind.PATH
    if "_ms" in name:
        return SettingKind.DURATION
    if name.endswith("bytes"):
        return SettingKind.SIZE
    by_type = {bool: SettingKind.FLAG, str: SettingKind.TEXT, tuple: SettingKind.LIST}
    return by_type.get(type(default), SettingKind.COUNT)


def _make_setting_spec_from_attribute(section: str, attribute: Any) -> SettingSpec:
    name = attribute.name
    default = attribute.default
    declared = attribute.metadata["pinfold"]
    kind = _infer_kind(name, default, declared["choices"])
    high = declared["high"] or (BYTES_MAX if kind is SettingKind.SIZE else COUNT_MAX)
    return SettingSpec(
        section, strip_unit_suffix(name), name, kind, default, **declared | {"high": high}
    )


def _make_state_machine_setting(section: str, attribute: Any) -> SettingSpec:
    name = attribute.name
    default = attribute.default
    choices = CHOICES.get(attribute.name, ())
    kind = _infer_kind(name, default, choices)
    low = 0 if name in ZERO_ALLOWED or name.startswith("weight_") else 1
    high = UPPER_BOUNDS.get(name, DAY_MS if kind is SettingKind.DURATION else COUNT_MAX)
    default = default.name.lower() if isinstance(default, IntEnum) else default
    return SettingSpec(section, strip_unit_suffix(name), name, kind, default, low, high, choices)


def build_section_schema(section: str) -> dict[str, SettingSpec]:
    """Return the definition of every setting in a section, by name."""
    specs = [
        _make_setting_spec_from_attribute(section, attribute)
        for attribute in attrs.fields(SECTIONS[section])
    ]
    core_config = CORE_CONFIGS.get(section)
    if core_config is not None:
        specs += [
            _make_state_machine_setting(section, attribute)
            for attribute in attrs.fields(core_config)
            if attribute.name not in PROCESS_FIELDS
        ]
    return {spec.name: spec for spec in specs}


SCHEMA: Final[dict[str, dict[str, SettingSpec]]] = {
    section: build_section_schema(section) for section in SECTIONS
}
SPECS_BY_PATH: Final = {spec.path: spec for specs in SCHEMA.values() for spec in specs.values()}
STORE_SCHEMA: Final[dict[str, SettingSpec]] = {
    strip_unit_suffix(attribute.name): _make_setting_spec_from_attribute("stores", attribute)
    for attribute in attrs.fields(StoreSettings)
}

WATERMARKS: Final = (("directory.low", "directory.high"), ("node.low_percent", "node.high_percent"))


def adjust_dependent_setting_defaults(values: dict[str, Any], explicit: Collection[str]) -> None:
    """Adjust the defaults that depend on other settings."""
    if "directory.spill" not in explicit:
        values["directory.spill"] = any(
            value for path, value in values.items() if path.endswith(".overflow")
        )
    for low, high in WATERMARKS:
        if low not in explicit and values[low] >= values[high]:
            gap = SPECS_BY_PATH[high].default - SPECS_BY_PATH[low].default
            values[low] = max(0, values[high] - gap)
