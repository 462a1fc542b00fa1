"""Loading of settings, with the origin of each value.

Flags take precedence, then `PINFOLD_*` variables, then a TOML file, then the defaults.

    config = load(flags={"client.timeout": "1s"}, environment=os.environ, file="pinfold.toml")
    config.settings.directory.bind
    config.list_settings()  # values and origins, for `pinfold config show --origin`

The file has one table for each section in `schema.py`:

    [directory]
    bind = "tcp://127.0.0.1:7400"
    node_lease = "3s"
    [stores.shared]
    path = "/mnt/kv"
    capacity = "10GiB"

A setting's variable is `PINFOLD_<SECTION>_<NAME>`. `PINFOLD_STORES` and the `--store` flag take
`name=path,capacity` entries, separated by `;`. An unknown name is an error that suggests the
closest known one, so that a misspelled setting is never silently ignored.
"""

from __future__ import annotations

import difflib
import json
import os
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Final

from attrs import define

from pinfold.core.client.state import Degradation
from pinfold.core.errors import PinfoldError
from pinfold.core.ids import SLOT_BYTES
from pinfold.settings.addresses import PATHS, canonical, expected
from pinfold.settings.addresses import PORT_MAX as PORT_MAX
from pinfold.settings.files import read_toml
from pinfold.settings.schema import (
    KEYS,
    LIMITS,
    SECTIONS,
    STORE_KEYS,
    WATERMARKS,
    Key,
    Kind,
    Settings,
    StoreSettings,
    derive_defaults,
    quotas_of,
)
from pinfold.settings.stores import location
from pinfold.settings.units import (
    DURATION_HINT,
    SIZE_HINT,
    Unclear,
    parse_duration_ms,
    parse_size_bytes,
    show_duration,
    show_size,
)

CONFIG_NAME: Final = "pinfold.toml"
PREFIX: Final = "PINFOLD_"
FILE_VARIABLE: Final = "PINFOLD_CONFIG"
STORES_VARIABLE: Final = "PINFOLD_STORES"
OTHER_VARIABLES: Final = frozenset({FILE_VARIABLE, STORES_VARIABLE, "PINFOLD_TRACES"})

SERVICE_LINK: Final = re.compile(
    r".*_(SERVICE_HOST|SERVICE_PORT(_\w+)?|PORT(_\d+_(TCP|UDP|SCTP)(_\w+)?)?)"
)
"""Variables that Kubernetes injects into every container, which are not settings.

They start with `PINFOLD_` if a service's name begins with `pinfold`.
"""

NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,127}")
"""A valid node or store name. Names become parts of file names, flags and log lines."""
TEXT_MAX: Final = 4_096
FLAGS: Final = {
    "true": True,
    "1": True,
    "yes": True,
    "on": True,
    "false": False,
    "0": False,
    "no": False,
    "off": False,
}


class ConfigError(PinfoldError):
    """A setting is unknown, malformed or out of range.

    The message gives its source and the expected value.
    """

    exit_code = 2


@define(frozen=True)
class Row:
    """One setting's path, its effective value as text, and the origin of that value."""

    key: str
    value: str
    origin: str


@define(frozen=True)
class Config:
    settings: Settings
    values: dict[str, Any]
    """Each setting's value by path (`section.name`), in schema order."""
    origins: dict[str, str]
    """Each value's origin by path: `default`, a `PINFOLD_*` variable, a flag, or a file."""

    def rows(self) -> list[Row]:
        """Return every setting in schema order, with the shared stores last."""
        rows = []
        for path, value in self.values.items():
            rows.append(Row(path, show(key_at(path), value), self.origins[path]))
        return rows

    def toml(self, *, only_set: bool = True) -> str:
        """Return TOML from which `load` reads the same values.

        With `only_set`, omit the settings that were not set explicitly.
        """
        return dump(self.given if only_set else self.values)

    @property
    def given(self) -> dict[str, Any]:
        """The values that were set by a flag, a variable or the file."""
        return {
            path: value for path, value in self.values.items() if self.origins[path] != "default"
        }


def key_at(path: str) -> Key:
    """Return the definition of the setting at a path of `Config.values`."""
    section, _, name = path.rpartition(".")
    return STORE_KEYS[name] if section.startswith("stores.") else KEYS[section][name]


def show(key: Key, value: Any) -> str:
    """Format a setting's value as a user would write it."""
    if key.kind is Kind.DURATION:
        return show_duration(value)
    if key.kind is Kind.SIZE:
        return show_size(value)
    if key.kind is Kind.FLAG:
        return "true" if value else "false"
    if key.kind is Kind.LIST:
        return ",".join(value)
    return str(value)


def _expected(key: Key) -> str:
    if key.path in PATHS:
        return expected(key.path)
    if key.kind is Kind.CHOICE:
        return "one of " + ", ".join(key.choices)
    return (
        DURATION_HINT
        if key.kind is Kind.DURATION
        else SIZE_HINT
        if key.kind is Kind.SIZE
        else str(key.kind.value)
    )


def _text_to_plain(key: Key, text: str) -> Any:
    """Convert the text of a flag or variable to the equivalent TOML value. Raises ValueError."""
    text = text.removeprefix("\ufeff").strip()
    if key.kind is Kind.COUNT:
        return int(text.replace("_", ""))
    if key.kind is Kind.FLAG:
        return FLAGS[text.lower()]
    if key.kind is Kind.LIST:
        return [part.strip() for part in text.split(",") if part.strip()]
    return text if text in key.choices or not key.choices else text.lower()


def _plain_to_value(key: Key, plain: Any) -> Any:
    """Convert a TOML value to the setting's type. Raises ValueError, possibly without a message."""
    kind, plain = key.kind, _text_to_plain(key, plain) if isinstance(plain, str) else plain
    if kind in (Kind.DURATION, Kind.SIZE) and type(plain) in (str, int, float):
        return (parse_duration_ms if kind is Kind.DURATION else parse_size_bytes)(str(plain))
    fits = type(plain) is {Kind.COUNT: int, Kind.FLAG: bool, Kind.LIST: list}.get(kind, str)
    if not fits:
        raise ValueError
    if kind is Kind.LIST:
        if not all(isinstance(item, str) and item for item in plain) or (key.default and not plain):
            raise ValueError
        return tuple([_text(key, item) for item in plain])
    if (kind is Kind.CHOICE and plain not in key.choices) or (kind is Kind.PATH and not plain):
        raise ValueError
    plain = _text(key, plain) if isinstance(plain, str) else plain
    if key is STORE_KEYS["path"]:
        return location(plain)
    return Path(os.path.expanduser(plain)) if kind is Kind.PATH else plain


def _text(key: Key, text: str) -> str:
    limit = 255 if key.name == "host" else TEXT_MAX
    if len(text) > limit or re.search(r"[\x00-\x1f]", text):
        raise Unclear(text, "text", f"the limit is {limit} characters, without control characters")
    return canonical(text, key.path) if key.path in PATHS else text


def name_of(text: str) -> str:
    """Normalize a setting or section name: ignore case and outer spaces, and read `-` as `_`."""
    return text.strip().lower().replace("-", "_")


def read(key: Key, plain: Any, where: str, *, text: bool = True) -> Any:
    """Parse and validate a setting's value, given as text or as a TOML value.

    Raises ConfigError, whose message names `origin` as the source of the value.
    """
    try:
        value = _plain_to_value(key, str(plain) if text else plain)
    except (ValueError, KeyError) as error:
        nearest = difflib.get_close_matches(str(plain), key.choices, 1) if key.choices else []
        hint = f"; did you mean {nearest[0]!r}?" if nearest else getattr(error, "cause", "")
        raise ConfigError(
            f"{where}: {key.path} must be {_expected(key)}, not {_quote(plain)}{hint}"
        ) from None
    if key.kind in (Kind.COUNT, Kind.DURATION, Kind.SIZE) and not key.low <= value <= key.high:
        limits = (
            f"at least {show(key, key.low)}"
            if value < key.low
            else f"at most {show(key, key.high)}"
        )
        raise ConfigError(f"{where}: {key.path} must be {limits}, not {_quote(plain)}")
    return value


def _quote(plain: Any) -> str:
    if isinstance(plain, str | int | float | bool | list):
        return json.dumps(plain, ensure_ascii=False, default=str)[:80]
    return "a table" if isinstance(plain, dict) else str(plain)[:80]


def unknown(where: str, what: str, name: str, known: Iterable[str]) -> ConfigError:
    """Return the error for an unknown name, with the closest known name as a suggestion."""
    names = list(known)
    near = difflib.get_close_matches(name, names, 1, 0.5)
    hint = f"; did you mean {near[0]!r}?" if near else f"; choose one of {', '.join(names)}"
    return ConfigError(f"{where}: unknown {what} {name!r}{hint}")


class _Gathered:
    """The values and origins collected so far. The first source to set a value wins."""

    def __init__(self) -> None:
        self.values: dict[str, Any] = {}
        self.origins: dict[str, str] = {}
        self.stores: dict[str, None] = {}

    def say(self, path: str, value: Any, origin: str) -> None:
        if self.origins.get(path) == origin and self.values[path] != value:
            raise ConfigError(f"{origin}: {path} is set twice")
        if path not in self.values:
            self.values[path] = value
            self.origins[path] = origin

    def store(self, name: str, table: Mapping[str, Any], origin: str, *, text: bool) -> None:
        if not NAME.fullmatch(name):
            raise ConfigError(
                f"{origin}: invalid store name {name!r}: use letters, digits, '-', '_' and '.'"
            )
        self.stores[name] = None
        for key_name, plain in table.items():
            key = STORE_KEYS.get(name_of(key_name))
            if key is None:
                raise unknown(f"{origin} [stores.{name}]", "key", key_name, STORE_KEYS)
            self.say(
                f"stores.{name}.{key.name}",
                read(key, plain, f"{origin} [stores.{name}]", text=text),
                origin,
            )

    def store_texts(self, text: str, origin: str) -> None:
        for part in filter(None, (part.strip() for part in text.split(";"))):
            name, _, rest = part.partition("=")
            rest, compressed = re.subn(r"(?i),\s*zstd$", "", rest)
            path, _, capacity = rest.partition(",")
            if not name or not path or re.search(r"(?i)[a-z]\s*,", capacity):
                forms = "name=path or name=path,capacity or name=path,capacity,zstd"
                raise ConfigError(f"{origin}: a store is written as {forms}, not {part!r}")
            table = {
                "path": path,
                "capacity": capacity,
                "compression": "zstd" if compressed else "",
            }
            self.store(
                name.strip(),
                {key: value for key, value in table.items() if value},
                origin,
                text=True,
            )


def _take_flags(
    gathered: _Gathered, flags: Mapping[str, str | None], names: Mapping[str, str]
) -> None:
    for path, text in flags.items():
        if text is None:
            continue
        origin = names.get(path, "--" + path.rpartition(".")[2].replace("_", "-"))
        if path == "stores":
            gathered.store_texts(text, origin)
            continue
        section, _, name = name_of(path).partition(".")
        key = KEYS.get(section, {}).get(name)
        if key is None:
            raise unknown(
                origin,
                "key",
                path,
                [known.path for keys in KEYS.values() for known in keys.values()],
            )
        gathered.say(key.path, read(key, text, origin, text=True), origin)


def _take_environment(gathered: _Gathered, environment: Mapping[str, str]) -> None:
    known = {key.variable: key for keys in KEYS.values() for key in keys.values()}
    for variable, text in sorted(environment.items()):
        key = known.get(variable.upper())
        if key is not None:
            gathered.say(key.path, read(key, text, variable, text=True), variable)
        elif variable == STORES_VARIABLE:
            gathered.store_texts(text, variable)
        elif (
            variable.startswith(PREFIX)
            and variable not in OTHER_VARIABLES
            and not SERVICE_LINK.fullmatch(variable)
        ):
            section = variable.removeprefix(PREFIX).partition("_")[0].lower()
            if section in KEYS or difflib.get_close_matches(variable, known, 1, 0.8):
                raise unknown("the environment", "variable", variable, known)


def _take_file(gathered: _Gathered, file: Path) -> None:
    try:
        tables = read_toml(file)
    except OSError as error:
        raise ConfigError(f"cannot read the configuration {file}: {error.strerror}") from None
    except ValueError as error:
        raise ConfigError(f"{file} is not TOML: {error}") from None
    for section, table in [(name_of(name), table) for name, table in tables.items()]:
        if section != "stores" and section not in KEYS:
            raise unknown(str(file), "section", section, [*KEYS, "stores"])
        if not isinstance(table, dict):
            raise ConfigError(
                f"{file}: {section} must be a table, [{section}], not {_quote(table)}"
            )
        for name, plain in table.items():
            if section == "stores":
                if not isinstance(plain, dict):
                    raise ConfigError(
                        f"{file}: stores.{name} must be a table, [stores.{name}], not "
                        f"{_quote(plain)}"
                    )
                gathered.store(name, plain, str(file), text=False)
                continue
            key = KEYS[section].get(name_of(name))
            if key is None:
                raise unknown(f"{file} [{section}]", "key", name, KEYS[section])
            gathered.say(key.path, read(key, plain, f"{file} [{section}]", text=False), str(file))


def load(
    flags: Mapping[str, str | None] | None = None,
    environment: Mapping[str, str] | None = None,
    file: str | Path | None = None,
    *,
    flag_names: Mapping[str, str] | None = None,
) -> Config:
    """Load and validate the configuration from flags, the environment and a file.

    `flags` maps setting paths to text; None means that the flag was not given. If `file` is "" or
    None, use the file that PINFOLD_CONFIG names, if any.

    Raises ConfigError (exit code 2) with a one-line message.
    """
    gathered = _Gathered()
    environment = environment or {}
    _take_flags(gathered, flags or {}, flag_names or {})
    _take_environment(gathered, environment)
    file = file or environment.get(FILE_VARIABLE)
    if file:
        _take_file(gathered, Path(os.path.expanduser(file)))
    values, origins = {}, {}
    for key in (key for keys in KEYS.values() for key in keys.values()):
        values[key.path] = gathered.values.get(key.path, key.default)
        origins[key.path] = gathered.origins.get(key.path, "default")
    for name in gathered.stores:
        for key in STORE_KEYS.values():
            path = f"stores.{name}.{key.name}"
            if key.name == "path" and path not in gathered.values:
                raise ConfigError(f"store {name!r} needs a path: set stores.{name}.path")
            values[path] = gathered.values.get(path, key.default)
            origins[path] = gathered.origins.get(path, "default")
    derive_defaults(values, given=gathered.values)
    _check(values, origins)
    return Config(_build(values, list(gathered.stores)), values, origins)


_RISING: Final = (
    *WATERMARKS,
    ("directory.session_lease_min", "directory.session_lease_max"),
    ("directory.shard", "directory.shards"),
    ("node.heartbeat", "directory.node_lease"),
    ("client.backoff", "client.backoff_max"),
)
"""Pairs of settings in which the first must be less than the second."""


def _check(values: Mapping[str, Any], origins: Mapping[str, str]) -> None:
    for low, high in _RISING:
        if values[low] >= values[high]:
            where = origins[low] if origins[low] != "default" else origins[high]
            texts = [show(key_at(path), values[path]) for path in (low, high)]
            raise ConfigError(f"{where}: {low} ({texts[0]}) must be less than {high} ({texts[1]})")
    try:
        quotas_of(values["directory.quotas"])
    except ValueError as error:
        raise ConfigError(f"{origins['directory.quotas']}: directory.quotas: {error}") from None
    for path in ("node.name", "directory.cluster"):
        if values[path] and not NAME.fullmatch(values[path]):
            raise ConfigError(
                f"{origins[path]}: {path} must be letters, digits, '-', '_' and '.', not "
                f"{values[path]!r}"
            )
    if not values["node.dram"] and not values["node.ssd"]:
        raise ConfigError("a node needs a tier: set node.dram or node.ssd above 0")
    for path in ("node.hbm", "node.dram", "node.ssd"):
        if 0 < values[path] < SLOT_BYTES:
            text = show(key_at(path), values[path])
            raise ConfigError(
                f"{origins[path]}: {path} ({text}) is below the minimum of one slot ({SLOT_BYTES} "
                "bytes)"
            )


def _build(values: Mapping[str, Any], stores: list[str]) -> Settings:
    parts: dict[str, Any] = {}
    for section, kind in SECTIONS.items():
        own = {key.field for key in KEYS[section].values()} & {
            attribute.name for attribute in kind.__attrs_attrs__
        }  # type: ignore[attr-defined]
        given = {key.field: values[key.path] for key in KEYS[section].values()}
        parts[section] = kind(**{name: value for name, value in given.items() if name in own})
        if section in LIMITS:
            limits = {name: value for name, value in given.items() if name not in own}
            if "degradation" in limits:
                limits["degradation"] = Degradation[limits["degradation"].upper()]
            parts[f"{section}_limits"] = limits
    parts["stores"] = {
        name: StoreSettings(
            **{key.field: values[f"stores.{name}.{key.name}"] for key in STORE_KEYS.values()}
        )
        for name in stores
    }
    return Settings(**parts)


def dump(values: Mapping[str, Any]) -> str:
    """Format values, keyed by setting path, as TOML.

    Strings are quoted as JSON, which is valid TOML unless they contain surrogates.
    """
    lines: list[str] = []
    last = ""
    sections = list(dict.fromkeys(path.rpartition(".")[0] for path in values))
    for path, value in sorted(
        values.items(), key=lambda item: sections.index(item[0].rpartition(".")[0])
    ):
        section, _, name = path.rpartition(".")
        if section != last:
            lines += [""] if lines else []
            table = ".".join(
                part if "." not in part else json.dumps(part) for part in section.split(".", 1)
            )
            lines.append(f"[{table}]")
            last = section
        key = key_at(path)
        if key.kind in (Kind.COUNT, Kind.FLAG):
            text = show(key, value)
        elif key.kind is Kind.LIST:
            text = json.dumps(list(value), ensure_ascii=False)
        else:
            text = json.dumps(show(key, value), ensure_ascii=False)
        lines.append(f"{name} = {text}")
    return "\n".join(lines) + "\n"
