"""Code shared by all commands: global options, settings, output and error reporting.

Global options may appear before or after the command. Results go to stdout (one JSON document with
`--json`), and everything else to stderr.
"""

from __future__ import annotations

import json
import os
import re
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from enum import Enum
from typing import TYPE_CHECKING, Any, Final, TypeVar

import attrs
import click
from attrs import define, field

from pinfold.core.errors import PinfoldError, Refusal
from pinfold.core.ids import CopyId, GroupId, HoldId, in_cell
from pinfold.core.plain import list_known_fields
from pinfold.loops.logs import Log, escape_unprintable, make_log
from pinfold.settings import SCHEMA, Settings
from pinfold.settings.cells import (
    Cells,
    does_endpoint_list_name_cells,
    find_cell,
    parse_cell_endpoints,
)
from pinfold.settings.schema import normalize_name
from pinfold.settings.site import SITE_ORIGIN, depends_on_cell
from pinfold.settings.sources import (
    NAME_PATTERN,
    Config,
    ConfigError,
    load,
    make_unknown_name_error,
)
from pinfold.settings.specs import SPECS_BY_PATH
from pinfold.settings.units import parse_duration_ms, parse_rate, parse_size_bytes

F = TypeVar("F", bound=Callable[..., Any])


@define
class CliContext:
    """The options parsed so far and the resulting configuration; click's context object."""

    flags: dict[str, str | None] = field(factory=dict)
    flag_names: dict[str, str] = field(factory=dict)
    """For each setting path, the flag that set it, as the user wrote it."""
    file: str = ""
    as_json: bool = False
    _config: Config | None = None
    cell: str = ""

    def set_flag(self, path: str, text: str | None, flag: str) -> None:
        """Record that `flag` sets the setting `path`. A later flag wins, and None is ignored."""
        if text is not None:
            self.flags[path] = text
            self.flag_names[path] = flag

    @property
    def config(self) -> Config:
        """The configuration from flags, environment and file. Raises ConfigError."""
        if self._config is None:
            self._config = config = self.load_config(self.cell)
            if config.settings.site.folder and not config.settings.site.cell:
                with suppress(ValueError):
                    (only_cell,) = parse_cell_endpoints(config.settings.client.endpoints)
                    self._config = self.load_config(defaults={"site.cell": only_cell})
            for name in ("endpoints", "timeout", "dram", "ssd"):
                if (variable := f"PINFOLD_{name.upper()}") in os.environ:
                    suggestion = (SCHEMA["client"].get(name) or SCHEMA["node"][name]).env_variable
                    self.print_progress(
                        f"pinfold: {variable} is not a setting; did you mean {suggestion}?"
                    )
        return self._config

    def load_config(self, cell: str = "", defaults: Mapping[str, str] | None = None) -> Config:
        """Load the configuration, with the cell list replaced by the addresses of `cell` if given.

        `defaults` apply to the settings that the user has not set.
        """
        config = load(self.flags, os.environ, self.file, flag_names=self.flag_names)
        flags = {
            path: text
            for path, text in (defaults or {}).items()
            if config.origins[path] in ("default", SITE_ORIGIN)
        }
        if cell:
            try:
                cells = parse_cell_endpoints(config.settings.client.endpoints)
                addresses = cells[cell := find_cell(cells, cell)]
            except ValueError as error:
                raise ConfigError(f"--cell: {error}") from None
            flags |= {"site.cell": cell, "client.endpoints": ",".join(addresses)}
            flags |= {"node.directories": addresses[0], "node.standbys": ",".join(addresses[1:])}
        flags = {path: text for path, text in flags.items() if text}
        names = self.flag_names | dict.fromkeys(flags, "--cell")
        return (
            load(self.flags | flags, os.environ, self.file, flag_names=names) if flags else config
        )

    def list_cells(self) -> Cells:
        """Return the whole cell list, even with --cell, or {} if there is none."""
        endpoints = self.load_config().settings.client.endpoints
        try:
            return (
                parse_cell_endpoints(endpoints) if does_endpoint_list_name_cells(endpoints) else {}
            )
        except ValueError as error:
            raise ConfigError(str(error)) from None

    @property
    def cell_settings(self) -> Settings:
        """The settings, for a command that uses one cell's stores. Raises ConfigError."""
        for path, value in self.config.values.items():
            if depends_on_cell(value):
                raise ConfigError(f"{path} differs between cells: pass --cell NAME")
        return self.config.settings

    def make_logger(self, process: str) -> Log:
        logging = self.config.settings.logging
        return make_log(process, level=logging.level, form=logging.form)

    def print_result(self, document: Any, lines: Callable[[], list[str]] | None = None) -> None:
        """Print one result on stdout: `document` as JSON with --json, otherwise `lines` if
        given.
        """
        if self.as_json or lines is None:
            click.echo(
                escape_unprintable(
                    json.dumps(to_json_value(document), sort_keys=False, ensure_ascii=False)
                )
            )
        else:
            for line in lines():
                click.echo(escape_unprintable(line))

    def print_progress(self, message: str) -> None:
        """Print a progress message on stderr, unless --json is set."""
        if not self.as_json:
            click.echo(escape_unprintable(message), err=True)


def split_lines(paragraphs: list[str]) -> list[str]:
    """Split multi-line text into single lines, because `print_result` escapes line breaks.

    Use this only for text that pinfold itself wrote.
    """
    return [line for paragraph in paragraphs for line in paragraph.split("\n")]


def to_json_value(value: Any) -> Any:
    """Convert a protocol value for JSON: IDs to text, enums to names, and records to objects."""
    if isinstance(value, Enum):
        return value.name
    if isinstance(value, CopyId | HoldId):
        return str(value)
    if isinstance(value, bytes):
        return value.hex()
    if attrs.has(type(value)):
        return {
            name: to_json_value(getattr(value, name)) for name in list_known_fields(type(value))
        }
    if isinstance(value, dict):
        return {str(to_json_value(key)): to_json_value(item) for key, item in value.items()}
    if isinstance(value, list | tuple | set | frozenset):
        return [to_json_value(item) for item in value]
    return value if isinstance(value, bool | int | float | str) or value is None else str(value)


def get_cli_context(context: click.Context) -> CliContext:
    cli = context.find_object(CliContext)
    if cli is None:
        cli = context.obj = CliContext()
    return cli


def pass_cli(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the global options to a command, and pass it the `CliContext`."""
    return add_global_options(click.make_pass_decorator(CliContext)(command))


def setting_option(path: str, flag: str, **options: Any) -> Callable[[F], F]:
    """Return a click option that sets the setting `path`."""
    spec = SPECS_BY_PATH.get(path)

    def on_option(context: click.Context, _parameter: click.Parameter, value: Any) -> None:
        if isinstance(value, tuple):
            value = ";".join(value) if value else None
        get_cli_context(context).set_flag(path, value, flag)

    options.setdefault(
        "help", spec.help[:1].upper() + spec.help[1:] + "." if spec is not None else None
    )
    return click.option(
        flag,
        expose_value=False,
        callback=on_option,
        metavar=options.pop("metavar", "VALUE"),
        **options,
    )


ETCD_OPTION = setting_option("etcd.endpoints", "--etcd", metavar="URL,...")


def _on_endpoints_option(
    context: click.Context, _parameter: click.Parameter, value: str | None
) -> None:
    for path in ("client.endpoints", "node.directories"):
        get_cli_context(context).set_flag(path, value, "--endpoints")


def _on_config_option(
    context: click.Context, _parameter: click.Parameter, value: str | None
) -> None:
    if value is not None:
        get_cli_context(context).file = value


def _on_cell_option(context: click.Context, _parameter: click.Parameter, value: str | None) -> None:
    # An empty value may come from an unset shell variable, and must not select every cell.
    if value == "":
        raise click.UsageError("--cell must not be empty", context)
    get_cli_context(context).cell = value or get_cli_context(context).cell


def _on_json_option(context: click.Context, _parameter: click.Parameter, value: bool) -> None:
    if value:
        get_cli_context(context).as_json = True


def _on_set_option(
    context: click.Context, _parameter: click.Parameter, values: tuple[str, ...]
) -> None:
    for text in values:
        written, equals, value = text.partition("=")
        path = normalize_name(written)
        section, _, name = path.partition(".")
        if not equals:
            raise click.UsageError(f"--set takes section.key=value, not {text!r}", context)
        if section == "stores":
            if "." not in name:
                raise click.UsageError(f"--set takes stores.NAME.key=value, not {text!r}", context)
            path = f"stores.{written.strip().partition('.')[2]}"  # a store's name keeps its case
        elif section not in SCHEMA:
            raise make_unknown_name_error("--set", "section", section, [*SCHEMA, "stores"])
        elif name not in SCHEMA[section]:
            raise make_unknown_name_error(f"--set {section}", "key", name, SCHEMA[section])
        get_cli_context(context).set_flag(path, value, f"--set {path}")


def add_global_options(command: F) -> F:
    """Add the global options to a command."""
    for option in (
        click.option(
            "--json",
            is_flag=True,
            callback=_on_json_option,
            expose_value=False,
            help="Print the result as JSON.",
        ),
        click.option(
            "--set",
            metavar="KEY=VALUE",
            multiple=True,
            callback=_on_set_option,
            expose_value=False,
            help="Override any setting.",
        ),
        setting_option(
            "logging.form", "--log-form", metavar="human|json", help="Log format on stderr."
        ),
        setting_option(
            "logging.level", "--log-level", metavar="LEVEL", help="debug, info, warning or error."
        ),
        setting_option("keys.file", "--key", metavar="FILE"),
        setting_option(
            "client.timeout",
            "--timeout",
            metavar="DURATION",
            help="Timeout per call, such as 1s or 200ms.",
        ),
        click.option(
            "--cell",
            metavar="NAME",
            callback=_on_cell_option,
            expose_value=False,
            help="Use only this cell of the list.",
        ),
        click.option(
            "--endpoints",
            metavar="ENDPOINT[,...]",
            callback=_on_endpoints_option,
            expose_value=False,
            help="Directory addresses, or a cell list.",
        ),
        click.option(
            "--config",
            metavar="FILE",
            callback=_on_config_option,
            expose_value=False,
            help="TOML file (or PINFOLD_CONFIG).",
        ),
    ):
        command = option(command)
    return command


if TYPE_CHECKING:
    _ParamType = click.ParamType[Any]
else:
    _ParamType = click.ParamType  # not generic in older versions of click


class _ParsedParamType(_ParamType):
    """A click parameter type that parses text with a function that raises ValueError."""

    def __init__(self, name: str, parse: Callable[[str], Any], example: str) -> None:
        self.name = name
        self._parse = parse
        self._example = example

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if not isinstance(value, str):
            return value
        try:
            return self._parse(value.strip())
        except ValueError as error:
            cause = getattr(error, "cause", "")
            self.fail(
                f"{value[:80]!r} is not a valid {self.name}{cause}; example: {self._example}",
                param,
                ctx,
            )


def _parse_group_id(text: str) -> GroupId:
    raw = bytes.fromhex(text)
    if len(raw) != 16:
        raise ValueError
    return GroupId(raw)


def _parse_copy_or_hold_id(letter: str, text: str) -> tuple[int, int, int]:
    cell, _, text = text.lower().rpartition("/")
    match = re.fullmatch(letter + r"(\d{1,18})\.(\d{1,18})\.(\d{1,18})", text)
    if match is None:
        raise ValueError
    return in_cell(HoldId(int(match[1]), int(match[2]), int(match[3])), cell)


GROUP = _ParsedParamType("group id", _parse_group_id, "5f2d0c9be2f34a6d8f1f0a4d2b7c9e11")
COPY = _ParsedParamType(
    "copy id", lambda text: CopyId(*_parse_copy_or_hold_id("c", text)), "c0.17.0"
)
HOLD = _ParsedParamType(
    "hold id", lambda text: HoldId(*_parse_copy_or_hold_id("h", text)), "h12.3.0"
)


def strip_byte_order_mark(text: str) -> str:
    """Clean a revision, which a shell may have read from a file."""
    return text.removeprefix("\ufeff")


DURATION = _ParsedParamType("duration", parse_duration_ms, "200ms, 1s or 5m")
SIZE = _ParsedParamType("size", parse_size_bytes, "4KiB or 64MiB")
RATE = _ParsedParamType("rate", parse_rate, "200MiB/s or 1GB/s (bytes, not bits)")


def _parse_node_names(
    _context: click.Context, parameter: click.Parameter, text: str
) -> tuple[str, ...]:
    if text.strip().isdecimal():
        count = int(text)
        if not 1 <= count <= 64:
            raise click.BadParameter(
                "the number of nodes must be between 1 and 64", param=parameter
            )
        return tuple(f"n{number}" for number in range(1, count + 1))
    names = tuple(name.strip() for name in text.split(","))
    if not all(NAME_PATTERN.fullmatch(name) for name in names) or len(set(names)) != len(names):
        raise click.BadParameter(
            "expected a number, or unique names separated by commas", param=parameter
        )
    return names


NODES_OPTION = click.option(
    "--nodes",
    default="3",
    callback=_parse_node_names,
    metavar="N|NAME,...",
    show_default=True,
    help="Number of nodes, or their names.",
)


def print_error(cli: CliContext | None, message: str, code: int, reason: str = "") -> int:
    """Print a one-line error on stderr, as a JSON object with `--json`, and return `code`."""
    if cli is not None and cli.as_json:
        line = json.dumps(
            {"error": message, "reason": reason, "exit_code": code}, ensure_ascii=False
        )
    else:
        line = f"pinfold: {message}"
    print(escape_unprintable(line), file=sys.stderr)
    return code


def error_reason_of(error: PinfoldError) -> str:
    """Return the machine-readable reason: a refusal's reason, or the error's class name."""
    refusal = getattr(error, "refusal", None)
    return refusal.reason if isinstance(refusal, Refusal) else type(error).__name__


DOCTOR_HINT: Final = "; run `pinfold doctor` to diagnose"


def format_error(cli: CliContext, error: PinfoldError) -> str:
    """Format an error for the user.

    For a timeout, the message names the endpoints and states whether the operation may have taken
    effect.
    """
    if causes := getattr(error, "__notes__", ()):
        return f"{error_reason_of(error)}; {'; '.join(causes)}{DOCTOR_HINT}"
    if error_reason_of(error) == "DeadlineReached":
        effect = (
            "the operation had no effect"
            if getattr(error, "definite", False)
            else "the outcome is unknown"
        )
        endpoints = ", ".join(cli.config.settings.client.endpoints)
        if cell := re.match(r"DeadlineReached; (cell [\w-]+):", str(error)):
            endpoints = cell[1]
        key_hint = "; check that #KEY is that directory's key" if "#" in endpoints else ""
        return (
            f"DeadlineReached; timed out waiting for {endpoints} (--endpoints), "
            f"{effect}{key_hint}{DOCTOR_HINT}"
        )
    return f"{error}{DOCTOR_HINT}" if error_reason_of(error) == "BreakerOpen" else str(error)
