"""Structured logging to stderr, with one event per line.

    log = make_log("directory", level="info", form="json", cell="a")
    log.info("node lease expired", node="n1", epoch=7)

    {"time": "2026-01-31T12:00:00.123Z", "level": "info", "process": "directory",
     "event": "node lease expired", "node": "n1", ...}

An event is a fixed phrase without values. Values go into fields, so that lines can be counted and
searched by them. `COMMON_FIELDS` lists the fields that mean the same everywhere, and
`extract_log_fields` finds them in any protocol message.
"""

from __future__ import annotations

import json
import re
import sys
import time
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Final, TextIO

from attrs import define, evolve, field

from pinfold.core.effects import Ready
from pinfold.core.ids import CopyId, HoldId, Tier
from pinfold.loops.traces import extract_trace
from pinfold.system.clock import monotonic, wall_time

LEVELS: Final = {"debug": 10, "info": 20, "warning": 30, "error": 40}

COMMON_FIELDS: Final = (
    "request",
    "session",
    "group",
    "copy",
    "block",
    "model",
    "model_revision",
    "tenant",
    "node",
    "device",
    "epoch",
    "revision",
    "term",
    "incarnation",
    "number",
    "sequence",
    "peer",
)
"""Log fields that mean the same everywhere, in the order in which a line shows them."""

RATE_LIMIT_COUNT: Final = 10
RATE_LIMIT_S: Final = 60.0
"""The rate limit for warnings that a peer can trigger at will.

Each is logged `RATE_LIMIT_COUNT` times per `RATE_LIMIT_S` seconds. Further ones are only counted.
"""

VALUE_CHARS_MAX: Final = 512
"""Maximum characters of one logged value, so that a peer's input cannot fill the disk."""

_UNSAFE_CHARS: Final = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")


def escape_unprintable(line: str) -> str:
    """Escape line breaks, terminal controls, bidirectional overrides and surrogates.

    The escapes are JSON's, so a JSON line keeps its value.
    """
    return _UNSAFE_CHARS.sub(lambda match: json.dumps(match[0])[1:-1], line)


def to_json_value(value: Any) -> Any:
    """Convert a value for JSON, with IDs in their readable form and long values truncated."""
    if isinstance(value, bool | int | float) or value is None:
        return value
    if isinstance(value, bytes | memoryview):
        text = bytes(value).hex()
    elif isinstance(value, str | CopyId | HoldId):
        text = str(value)
    elif isinstance(value, Iterable):
        return [to_json_value(item) for item in list(value)[:32]]
    else:
        text = str(value)
    return text if len(text) <= VALUE_CHARS_MAX else text[:VALUE_CHARS_MAX] + "..."


@define
class Log:
    """A structured logger. `threshold` is a value of `LEVELS`, and `form` is `human` or `json`.

    A line that cannot be written (a closed pipe, a full disk) is dropped, and later lines are still
    attempted.
    """

    process: str
    threshold: int = LEVELS["info"]
    form: str = "human"
    stream: TextIO = field(factory=lambda: sys.stderr)
    bound: dict[str, Any] = field(factory=dict)
    _warning_counts: dict[tuple[str, str], tuple[float, int]] = field(factory=dict)

    def bind(self, **fields: Any) -> Log:
        """Return a logger that adds these fields to every line."""
        return evolve(self, bound=self.bound | fields)

    def is_enabled(self, level: str) -> bool:
        """Return whether this level is logged, so that callers can skip computing costly fields."""
        return LEVELS[level] >= self.threshold

    def debug(self, event: str, **fields: Any) -> None:
        self.write_line("debug", event, fields)

    def info(self, event: str, **fields: Any) -> None:
        self.write_line("info", event, fields)

    def warning(self, event: str, **fields: Any) -> None:
        self.write_line("warning", event, fields)

    def error(self, event: str, **fields: Any) -> None:
        self.write_line("error", event, fields)

    def warn_rate_limited(self, kind: str, event: str, **fields: Any) -> None:
        """Log a warning that a peer can trigger at will, rate-limited per `event` and `kind`."""
        now = monotonic()
        window_start, count = self._warning_counts.get((event, kind), (now, 0))
        if now - window_start >= RATE_LIMIT_S:
            if count > RATE_LIMIT_COUNT:
                self.warning(
                    "similar messages suppressed",
                    said=event,
                    kind=kind,
                    count=count - RATE_LIMIT_COUNT,
                )
            window_start = now
            count = 0
        self._warning_counts[(event, kind)] = window_start, count + 1
        if count < RATE_LIMIT_COUNT:
            self.warning(event, kind=kind, **fields)

    def debug_step(self, event: Any, ready: Ready) -> None:
        self.debug("received", **extract_log_fields(event))
        for reply in ready.reply:
            self.debug("responded", **(extract_log_fields(reply.message) | {"peer": reply.target}))

    def write_line(self, level: str, event: str, fields: dict[str, Any]) -> None:
        if LEVELS[level] < self.threshold:
            return
        values = {
            name: to_json_value(value)
            for name, value in (self.bound | fields).items()
            if value not in (None, "", b"", ())
        }
        ordered = {name: values.pop(name) for name in COMMON_FIELDS if name in values} | values
        now = wall_time()
        timestamp = (
            time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(now)) + f".{int(now * 1000) % 1000:03d}Z"
        )
        if self.form == "json":
            header = {"time": timestamp, "level": level, "process": self.process, "event": event}
            line = json.dumps(header | ordered, ensure_ascii=False)
        else:
            pairs = " ".join(
                f"{name}={_format_human_value(value)}" for name, value in ordered.items()
            )
            line = f"{timestamp} {level:7} {self.process}: {event}" + (
                f"  {pairs}" if pairs else ""
            )
        with suppress(OSError, ValueError):
            self.stream.write(escape_unprintable(line) + "\n")
            self.stream.flush()


def _format_human_value(value: Any) -> str:
    text = json.dumps(value, ensure_ascii=False) if isinstance(value, list | dict) else str(value)
    return (
        json.dumps(text, ensure_ascii=False)
        if not text or any(char.isspace() or char == '"' for char in text)
        else text
    )


def make_log(process: str, *, level: str = "info", form: str = "human", **bound: Any) -> Log:
    return Log(process, LEVELS[level], form, bound=bound)


_NESTED_FIELDS: Final = ("body", "spec", "key", "answer", "refusal", "op")
"""Fields that hold a nested record, which may contain more log fields."""

_EXTRA_FIELD_NAMES: Final = {
    "blocks": "block",
    "client": "peer",
    "tier": "device",
    "hold": "hold",
    "target": "target",
    "reason": "reason",
}


def extract_log_fields(message: Any) -> dict[str, Any]:
    """Return the log fields of a protocol message and of the records nested in it.

    These include its `COMMON_FIELDS`. If a field occurs more than once, the outermost one wins.
    """
    fields: dict[str, Any] = {"kind": type(message).__name__}
    pending = [message]
    while pending:
        record = pending.pop(0)
        kind = type(record)
        names = getattr(kind, "__attrs_attrs__", ())
        if record is not message and names:
            fields.setdefault("body", kind.__name__)
        for attribute in names:
            name = attribute.name
            value = getattr(record, name)
            if name in _NESTED_FIELDS and not isinstance(value, str):
                pending.append(value)
            elif name in COMMON_FIELDS or name in _EXTRA_FIELD_NAMES:
                field_name = name if name in COMMON_FIELDS else _EXTRA_FIELD_NAMES[name]
                if isinstance(value, Tier):
                    value = value.name
                if value not in ("", b"", None):
                    fields.setdefault(field_name, value)
    if extract_trace(message):
        fields["trace"] = extract_trace(message)[3:35]  # the trace ID within a `traceparent`
    return fields
