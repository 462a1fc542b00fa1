"""The history format: one JSON object per client operation, with its timing and response.

    {"history": 1, "clock": "common", "complete": true}
    {"client": "client/a", "session": 3, "number": 1, "op": "pin", "group": "5f...", "invoke": 4,
     "return": 9, "outcome": "ok", "effect": true, "term": 1, "revision": 12, "epoch": 7,
     "copy": "c0.5.0", "hold": "h3.1.0", ...}

`specs/history.md` specifies the format. Responses carry their revision, and routes their group's
epoch, so `check.py` decides linearizability by sorting. `search.py` tries every ordering instead,
and serves as its test oracle.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final, TextIO, get_origin, get_type_hints

from attrs import asdict, define, field, fields

from pinfold.core.errors import PinfoldError
from pinfold.system.text_files import check_decoded, check_size, decode_stream, find_encoding
from pinfold.verify.input_files import INPUT_BYTES_MAX

HISTORY_BYTES_MAX: Final = 1 << 30
VERSION: Final = 1
CLOCKS: Final = ("common", "own")
OUTCOMES: Final = ("ok", "refused", "unknown", "cancelled")
ACQUIRES: Final = ("pin", "pin_prefix", "ref", "create")
RELEASES: Final = ("unpin", "unref")


class BadHistory(PinfoldError):
    """A history file is malformed and was not checked. The message names the file and line."""

    exit_code = 2


@define
class Op:
    """One operation of one client. Times are on the clock that the history's header names.

    - `returned`: None if there was no response.
    - `number`: the command's sequence number, or 0 for a query.
    - `effect`: the response reports a change, which has its own revision.
    - `epoch`, `revision`: 0 if the response carries none.
    - `content`: the checksum of each block that was read or written.
    - `owner`: the authoritative copy and its node, according to the directory.
    - `reason`: why the operation was refused.
    """

    client: str
    op: str
    invoke: int
    returned: int | None = None
    outcome: str = "unknown"
    session: int = 0
    number: int = 0
    item: int = 0
    group: str = ""
    effect: bool = False
    term: int = 0
    revision: int = 0
    epoch: int = 0
    copy: str = ""
    manifest: str = ""
    hold: str = ""
    owner: str = ""
    reason: str = ""
    request: str = ""
    waiting: bool = False
    pinned_too: bool = False
    """Whether the operation is a move, drain or purge that also affects pinned copies."""
    content: dict[str, int] = field(factory=dict)
    line: int = 0
    """The operation's line number in its history file, or 0 if it has none."""

    def __str__(self) -> str:
        details = [f"{name} {value}" for name, value in self._summary_fields() if value]
        ending = "never answered" if self.returned is None else f"{self.outcome} at {self.returned}"
        number = f" #{self.number}" if self.number else ""
        return (
            f"line {self.line}: {self.client} {self.op}{number} invoked at {self.invoke}, "
            f"{ending}: {', '.join(details)}"
        )

    def _summary_fields(self) -> Iterator[tuple[str, Any]]:
        for name in (
            "reason",
            "group",
            "term",
            "revision",
            "epoch",
            "copy",
            "hold",
            "manifest",
            "owner",
        ):
            value = getattr(self, name)
            yield name, value[:8] if name in ("group", "manifest") else value


DEFAULTS: Final[dict[str, Any]] = {
    each.name: None if each.name == "content" else each.default for each in fields(Op)
}
_REQUIRED: Final = ("client", "op", "invoke")
_TYPES: Final[dict[str, type]] = {
    name: get_origin(hint) or hint
    for name, hint in get_type_hints(Op).items()
    if name not in ("returned", "line")
}


@define
class History:
    """A list of client operations.

    `clock` is "common" if all times come from one clock or event counter, or "own" if each client
    has its own. `complete` means that every request was recorded, so an unrecorded one did not
    occur.
    """

    ops: list[Op] = field(factory=list)
    clock: str = "common"
    complete: bool = False

    def format_lines(self) -> Iterator[str]:
        """Yield the lines of the history file: the header, then one line per operation."""
        yield json.dumps({"history": VERSION, "clock": self.clock, "complete": self.complete})
        for op in self.ops:
            yield json.dumps(_op_to_json(op), separators=(",", ":"))

    def save(self, path: Path) -> None:
        path.write_text("".join(f"{line}\n" for line in self.format_lines()), encoding="utf-8")


def _op_to_json(op: Op) -> dict[str, Any]:
    document = asdict(op)
    del document["line"]
    returned = document.pop("returned")
    kept = {
        name: value
        for name, value in document.items()
        if name in _REQUIRED or value not in (DEFAULTS[name], {})
    }
    return {**kept, "return": returned, "outcome": op.outcome}


def load_history(path: Path) -> History:
    """Read a history from a file. Raises `BadHistory`."""
    try:
        check_size(path.stat().st_size, HISTORY_BYTES_MAX)
        with path.open("rb") as raw, decode_stream(raw, find_encoding(raw.peek())) as file:
            return parse_history(_read_lines(file, path), str(path))
    except (OSError, UnicodeError) as error:
        raise BadHistory(f"cannot read the history {path}: {error}") from None


def _read_lines(file: TextIO, path: Path) -> Iterator[str]:
    read = 0
    for number, line in enumerate(iter(lambda: file.readline(INPUT_BYTES_MAX + 1), ""), 1):
        if len(line) > INPUT_BYTES_MAX:
            raise BadHistory(f"{path}: a line exceeds the limit of {INPUT_BYTES_MAX >> 20} MiB")
        read += len(line)
        check_size(read, HISTORY_BYTES_MAX)  # a pipe has no size
        check_decoded(line, number)
        yield line


def parse_history(lines: Iterable[str], name: str = "history") -> History:
    """Parse a history from its lines.

    An operation without a recorded response is valid, and has a `return` of null.
    """
    history: History | None = None
    for line_number, line in enumerate(lines, 1):
        if not line.strip():
            continue
        try:
            document = json.loads(line)
        except (ValueError, RecursionError):
            raise BadHistory(f"{name}:{line_number}: invalid JSON") from None
        if not isinstance(document, dict):
            raise BadHistory(f"{name}:{line_number}: each line must be a JSON object")
        if history is None:
            history = _parse_header(document, f"{name}:{line_number}")
        else:
            history.ops.append(_parse_op(document, line_number, f"{name}:{line_number}"))
    if history is None:
        raise BadHistory(f"{name}: the version header is missing")
    return history


def _parse_header(document: Mapping[str, Any], location: str) -> History:
    if document.get("history") != VERSION:
        raise BadHistory(f'{location}: the first line must have "history": {VERSION}')
    if document.get("clock", "common") not in CLOCKS:
        raise BadHistory(f"{location}: clock must be one of {', '.join(CLOCKS)}")
    return History([], document.get("clock", "common"), bool(document.get("complete", False)))


def _parse_op(document: dict[str, Any], line: int, location: str) -> Op:
    missing = [name for name in _REQUIRED if name not in document]
    if missing:
        raise BadHistory(f"{location}: missing fields: {', '.join(missing)}")
    returned = document.pop("return", None)
    if returned is not None and type(returned) is not int:
        raise BadHistory(f"{location}: return must be an integer or null")
    for name, value in document.items():
        kind = _TYPES.get(name)
        if kind is None:
            raise BadHistory(f"{location}: unknown field {name!r}")
        if type(value) is not kind:
            raise BadHistory(f"{location}: {name} must be of type {kind.__name__}")
    op = Op(**document, returned=returned, line=line)
    if op.outcome not in OUTCOMES:
        raise BadHistory(f"{location}: outcome must be one of {', '.join(OUTCOMES)}")
    if (op.returned is None) != (op.outcome == "unknown"):
        raise BadHistory(f"{location}: outcome must be unknown if and only if return is null")
    if op.returned is not None and op.returned < op.invoke:
        raise BadHistory(f"{location}: return precedes invoke")
    return op


@define
class Violation:
    """An anomaly that no correct run can produce.

    `rule` is the violated invariant, and `ops` is the smallest part of the history that shows it.
    """

    rule: str
    sentence: str
    ops: tuple[Op, ...]


@define
class HistoryVerdict:
    """The result of checking a history.

    `status` is "ok", "violated" or "unknown" (a search reached its limit). `bounds` describes what
    was checked, and to what extent.
    """

    status: str
    ops: int
    groups: int
    sessions: int
    bounds: str
    violations: tuple[Violation, ...] = ()
    seconds: float = 0.0

    def format_lines(self) -> Iterator[str]:
        """Yield the verdict as human-readable lines."""
        for violation in self.violations:
            yield f"{violation.rule}: {violation.sentence}"
            yield from (f"    {op}" for op in violation.ops)
        yield (
            f"{self.status}: {self.ops} operations, {self.groups} groups, {self.sessions} "
            f"sessions; {self.bounds}"
        )

    def to_json(self) -> dict[str, Any]:
        violations = [
            {
                "rule": each.rule,
                "sentence": each.sentence,
                "ops": [{"line": op.line, **_op_to_json(op)} for op in each.ops],
            }
            for each in self.violations
        ]
        return {
            "verdict": self.status,
            "ops": self.ops,
            "groups": self.groups,
            "sessions": self.sessions,
            "bounds": self.bounds,
            "violations": violations,
            "seconds": round(self.seconds, 3),
        }
