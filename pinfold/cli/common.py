"""Code shared by all commands: global options, settings, output and error reporting.

Global options may appear before or after the command. Results go to stdout (one JSON document with
`--json`), and everything else to stderr.
"""

from __future__ import annotations

import json
import os
import re
import sys
from collections.abc import Callable
from enum import Enum
from typing import TYPE_CHECKING, Any, Final, TypeVar

import attrs
import click
from attrs import define, field

from pinfold.core.errors import PinfoldError, Refusal
from pinfold.core.ids import CopyId, GroupId, HoldId, in_cell
from pinfold.loops.logs import Log, make_log, printable
from pinfold.settings import KEYS
from pinfold.settings.cells import choose, read_cells
from pinfold.settings.sources import NAME, Config, ConfigError, load, name_of, unknown

F = TypeVar("F", bound=Callable[..., Any])


@define
class Given:
    """The options parsed so far and the resulting configuration; click's context object."""

    flags: dict[str, str | None] = field(factory=dict)
    names: dict[str, str] = field(factory=dict)
    """For each setting path, the flag that set it, as the user wrote it."""
    file: str = ""
    as_json: bool = False
    _config: Config | None = None
    cell: str = ""

    def say(self, path: str, text: str | None, flag: str) -> None:
        """Record that `flag` sets the setting `path`. A later flag wins, and None is ignored."""
        if text is not None:
            self.flags[path] = text
            self.names[path] = flag

    @property
    def config(self) -> Config:
        """The configuration from flags, environment and file. Raises ConfigError."""
        if self._config is None:
            self._config = self._in_cell(
                load(self.flags, os.environ, self.file, flag_names=self.names)
            )
            for name in ("endpoints", "timeout", "dram", "ssd"):
                if (variable := f"PINFOLD_{name.upper()}") in os.environ:
                    meant = (KEYS["client"].get(name) or KEYS["node"][name]).variable
                    self.say_aside(f"pinfold: {variable} is not a setting; did you mean {meant}?")
        return self._config

    def _in_cell(self, config: Config) -> Config:
        """With --cell, replace the cell list by that cell's addresses."""
        if not self.cell:
            return config
        try:
            cells = read_cells(config.settings.client.endpoints)
            all_ = cells[choose(cells, self.cell)]
        except ValueError as error:
            raise ConfigError(f"--cell: {error}") from None
        flags = {
            "client.endpoints": ",".join(all_),
            "node.directories": all_[0],
            "node.standbys": ",".join(all_[1:]),
        }
        flags = {path: text for path, text in flags.items() if text}
        return load(
            {**self.flags, **flags},
            os.environ,
            self.file,
            flag_names=self.names | dict.fromkeys(flags, "--cell"),
        )

    def log(self, process: str) -> Log:
        logging = self.config.settings.logging
        return make_log(process, level=logging.level, form=logging.form)

    def data(self, document: Any, lines: Callable[[], list[str]] | None = None) -> None:
        """Print one result on stdout: `document` as JSON with --json, otherwise `lines` if
        given.
        """
        if self.as_json or lines is None:
            click.echo(printable(json.dumps(plain(document), sort_keys=False, ensure_ascii=False)))
        else:
            for line in lines():
                click.echo(printable(line))

    def say_aside(self, sentence: str) -> None:
        """Print a progress message on stderr, unless --json is set."""
        if not self.as_json:
            click.echo(printable(sentence), err=True)


def split(paragraphs: list[str]) -> list[str]:
    """Split pinfold's own multi-line text into lines for `print_result`.

    Line breaks inside a line would be escaped.
    """
    return [line for paragraph in paragraphs for line in paragraph.split("\n")]


def plain(value: Any) -> Any:
    """Convert a protocol value for JSON: IDs to text, enums to names, and records to objects."""
    if isinstance(value, Enum):
        return value.name
    if isinstance(value, CopyId | HoldId):
        return str(value)
    if isinstance(value, bytes):
        return value.hex()
    if attrs.has(type(value)):
        return {
            attribute.name: plain(getattr(value, attribute.name))
            for attribute in attrs.fields(type(value))
        }
    if isinstance(value, dict):
        return {str(plain(key)): plain(item) for key, item in value.items()}
    if isinstance(value, list | tuple | set | frozenset):
        return [plain(item) for item in value]
    return value if isinstance(value, bool | int | float | str) or value is None else str(value)


def given_of(context: click.Context) -> Given:
    found = context.find_object(Given)
    if found is None:
        found = context.obj = Given()
    return found


pass_given = click.make_pass_decorator(Given)


def sets(path: str, flag: str, **more: Any) -> Callable[[F], F]:
    """Return a click option that sets the setting `path`."""
    key = KEYS[path.partition(".")[0]].get(path.partition(".")[2]) if path != "stores" else None

    def note(context: click.Context, _parameter: click.Parameter, value: Any) -> None:
        if isinstance(value, tuple):
            value = ";".join(value) if value else None
        given_of(context).say(path, value, flag)

    more.setdefault("help", key.help[:1].upper() + key.help[1:] + "." if key is not None else None)
    return click.option(
        flag, expose_value=False, callback=note, metavar=more.pop("metavar", "VALUE"), **more
    )


ETCD = sets("etcd.endpoints", "--etcd", metavar="URL,...")


def _note_endpoints(context: click.Context, _parameter: click.Parameter, value: str | None) -> None:
    for path in ("client.endpoints", "node.directories"):
        given_of(context).say(path, value, "--endpoints")


def _note_file(context: click.Context, _parameter: click.Parameter, value: str | None) -> None:
    if value is not None:
        given_of(context).file = value


def _note_cell(context: click.Context, _parameter: click.Parameter, value: str | None) -> None:
    if value == "":  # an unset shell variable must not select every cell
        raise click.UsageError("--cell must not be empty", context)
    given_of(context).cell = value or given_of(context).cell


def _note_json(context: click.Context, _parameter: click.Parameter, value: bool) -> None:
    if value:
        given_of(context).as_json = True


def _note_set(context: click.Context, _parameter: click.Parameter, values: tuple[str, ...]) -> None:
    for text in values:
        path, equals, value = text.partition("=")
        path = name_of(path)
        section, _, name = path.partition(".")
        if not equals:
            raise click.UsageError(f"--set takes section.key=value, not {text!r}", context)
        if section not in KEYS:
            raise unknown("--set", "section", section, KEYS)
        if name not in KEYS[section]:
            raise unknown(f"--set {section}", "key", name, KEYS[section])
        given_of(context).say(path, value, f"--set {path}")


def shared(command: F) -> F:
    """Add the global options to a command."""
    for option in (
        click.option(
            "--json",
            is_flag=True,
            callback=_note_json,
            expose_value=False,
            help="Print the result as JSON.",
        ),
        click.option(
            "--set",
            metavar="KEY=VALUE",
            multiple=True,
            callback=_note_set,
            expose_value=False,
            help="Override any setting.",
        ),
        sets("logging.form", "--log-form", metavar="human|json", help="Log format on stderr."),
        sets(
            "logging.level", "--log-level", metavar="LEVEL", help="debug, info, warning or error."
        ),
        sets("keys.file", "--key", metavar="FILE"),
        sets(
            "client.timeout",
            "--timeout",
            metavar="DURATION",
            help="Timeout per call, such as 1s or 200ms.",
        ),
        click.option(
            "--cell",
            metavar="NAME",
            callback=_note_cell,
            expose_value=False,
            help="Use only this cell of the list.",
        ),
        click.option(
            "--endpoints",
            metavar="ENDPOINT[,...]",
            callback=_note_endpoints,
            expose_value=False,
            help="Directory addresses, or a cell list.",
        ),
        click.option(
            "--config",
            metavar="FILE",
            callback=_note_file,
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


class _Parsed(_ParamType):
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


def _group(text: str) -> GroupId:
    raw = bytes.fromhex(text)
    if len(raw) != 16:
        raise ValueError
    return GroupId(raw)


def _triple(letter: str, text: str) -> tuple[int, int, int]:
    cell, _, text = text.lower().rpartition("/")
    match = re.fullmatch(letter + r"(\d{1,18})\.(\d{1,18})\.(\d{1,18})", text)
    if match is None:
        raise ValueError
    return in_cell(HoldId(int(match[1]), int(match[2]), int(match[3])), cell)


GROUP = _Parsed("group id", _group, "5f2d0c9be2f34a6d8f1f0a4d2b7c9e11")
COPY = _Parsed("copy id", lambda text: CopyId(*_triple("c", text)), "c0.17.0")
HOLD = _Parsed("hold id", lambda text: HoldId(*_triple("h", text)), "h12.3.0")


def duration(text: str) -> int:
    from pinfold.settings.units import parse_duration_ms

    return parse_duration_ms(text)


def size(text: str) -> int:
    from pinfold.settings.units import parse_size_bytes

    return parse_size_bytes(text)


def _rate(text: str) -> int:
    from pinfold.settings.units import parse_rate

    return parse_rate(text)


DURATION = _Parsed("duration", duration, "200ms, 1s or 5m")
SIZE = _Parsed("size", size, "4KiB or 64MiB")
RATE = _Parsed("rate", _rate, "200MiB/s or 1GB/s (bytes, not bits)")


def _names(_context: click.Context, parameter: click.Parameter, text: str) -> tuple[str, ...]:
    if text.strip().isdecimal():
        count = int(text)
        if not 1 <= count <= 64:
            raise click.BadParameter(
                "the number of nodes must be between 1 and 64", param=parameter
            )
        return tuple(f"n{number}" for number in range(1, count + 1))
    names = tuple(name.strip() for name in text.split(","))
    if not all(NAME.fullmatch(name) for name in names) or len(set(names)) != len(names):
        raise click.BadParameter(
            "expected a number, or unique names separated by commas", param=parameter
        )
    return names


NODES = click.option(
    "--nodes",
    default="3",
    callback=_names,
    metavar="N|NAME,...",
    show_default=True,
    help="Number of nodes, or their names.",
)


def tell_error(given: Given | None, sentence: str, code: int, reason: str = "") -> int:
    """Print a one-line error on stderr, as a JSON object with `--json`, and return `code`."""
    if given is not None and given.as_json:
        line = json.dumps(
            {"error": sentence, "reason": reason, "exit_code": code}, ensure_ascii=False
        )
    else:
        line = f"pinfold: {sentence}"
    print(printable(line), file=sys.stderr)
    return code


def reason_of(error: PinfoldError) -> str:
    """Return the machine-readable reason: a refusal's reason, or the error's class name."""
    refusal = getattr(error, "refusal", None)
    return refusal.reason if isinstance(refusal, Refusal) else type(error).__name__


DOCTOR: Final = "; run `pinfold doctor` to diagnose"


def sentence_of(given: Given, error: PinfoldError) -> str:
    """Format an error for the user.

    For a timeout, the message names the endpoints and states whether the operation may have taken
    effect.
    """
    if reason_of(error) == "DeadlineReached":
        happened = (
            "the operation had no effect"
            if getattr(error, "definite", False)
            else "the outcome is unknown"
        )
        asked = ", ".join(given.config.settings.client.endpoints)
        if cell := re.match(r"DeadlineReached; (cell [\w-]+):", str(error)):
            asked = cell[1]
        key = "; check that #KEY is that directory's key" if "#" in asked else ""
        return (
            f"DeadlineReached; timed out waiting for {asked} (--endpoints), {happened}{key}{DOCTOR}"
        )
    return f"{error}{DOCTOR}" if reason_of(error) == "BreakerOpen" else str(error)


def code_of(error: PinfoldError) -> int:
    return int(getattr(error, "exit_code", 2 if isinstance(error, ConfigError) else 1))
