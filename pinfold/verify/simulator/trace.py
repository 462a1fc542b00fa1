"""The trace of a simulated run: one JSON object per line, byte-identical for the same seed.

    {"n": 17, "at": 203, "who": "node/n1", "event": "Fetch(c0.9.0) (order 1.1.2)",
     "out": ["work LoadBlocks"], "sum": "5ac0..."}

- "n": the event's number.
- "at": virtual time in ms.
- "who": the process, or `*` for an action on the cluster.
- "out": the outputs in order, including those that wait for the next commit.
- "sum": a digest of the content of the event and its outputs.

A run's digest is the digest of its trace, so equal digests mean equal events, times, outputs,
records and order (DET-1).
"""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Iterable, Mapping
from enum import Enum
from functools import cache
from hashlib import blake2b
from itertools import zip_longest
from typing import Any, Final

from attrs import define, fields, has

from pinfold.core.effects import Ready
from pinfold.core.events import Tick
from pinfold.core.orders import HeartbeatSeen
from pinfold.core.reports import Heartbeat
from pinfold.verify.checker import formatting

PERIODIC_EVENTS: Final = (Tick, Heartbeat, HeartbeatSeen)
"""Periodic events, which a failure report omits unless they produced output."""
SCALAR_TYPES: Final = frozenset({bool, bytes, float, int, str, type(None)})


@cache
def _list_field_names(kind: Any) -> tuple[str, ...]:
    return tuple(field.name for field in fields(kind))


def _extract_content(value: Any) -> Any:
    """Return a value as lists of scalars, which are equal in every process.

    A `repr` is not: that of a memoryview has an address, and that of a set follows the hash seed.
    """
    kind = type(value)
    if kind in SCALAR_TYPES:
        return value
    if isinstance(value, (tuple, list)):
        return [_extract_content(item) for item in value]
    if isinstance(value, Enum):
        return value.name
    if isinstance(value, (bytes, bytearray, memoryview)):
        return bytes(value)
    if isinstance(value, (set, frozenset)):
        return sorted([repr(_extract_content(item)) for item in value])
    if isinstance(value, Mapping):
        return [_extract_content(item) for item in value.items()]
    if has(kind):
        names = _list_field_names(kind)
        return [kind.__name__, *[_extract_content(getattr(value, name)) for name in names]]
    text = repr(value)
    if " at 0x" in text:
        raise TypeError(f"cannot hash the content of {text}: add its type to {__name__}")
    return text


def hash_content(value: Any) -> str:
    return blake2b(repr(_extract_content(value)).encode(), digest_size=8).hexdigest()


@define(frozen=True)
class GroupNames:
    """Display names of groups, with the fields that the model checker's `formatting` reads."""

    groups: tuple[str, ...]
    group_index: Mapping[Any, int]


class Trace:
    """A recorder of one run's events.

    `tail` is the number of lines to keep in `lines`; None keeps all of them.
    """

    def __init__(self, groups: Iterable[Any], tail: int | None = 400) -> None:
        group_ids = tuple(groups)
        self._names: Any = GroupNames(
            tuple(f"g{index}" for index in range(len(group_ids))),
            {group: index for index, group in enumerate(group_ids)},
        )
        self._digest = blake2b(digest_size=16)
        self.count = 0
        self.lines: deque[str] = deque(maxlen=tail)
        self.notable_lines: deque[str] = deque(maxlen=400)
        """The latest lines, without periodic events that produced no output."""

    def describe(self, event: Any) -> str:
        return formatting.format_message(self._names, event)

    def record_event(self, now: int, process: str, event: Any, ready: Ready | None = None) -> None:
        """Record a process's event and outputs, or a cluster action if `ready` is None."""
        document: dict[str, Any] = {"n": self.count + 1, "at": now, "who": process}
        if ready is None:
            document["event"] = str(event)
        else:
            document["event"] = self.describe(event)
            document["out"] = [*self._format_outputs(ready)]
            document["sum"] = hash_content((event, ready))
        line = self._add_line(document)
        if type(event) not in PERIODIC_EVENTS or document["out"]:
            self.notable_lines.append(line)

    def record_message(self, now: int, target: str, message: Any) -> None:
        """Record a delivery in the call model, which does not observe the outputs of steps."""
        document: dict[str, Any] = {"n": self.count + 1, "at": now, "who": target}
        document["event"] = type(message).__name__
        document["sum"] = hash_content(message)
        self._add_line(document)

    def _add_line(self, document: dict[str, Any]) -> str:
        line = json.dumps(document, separators=(",", ":"))
        self.count += 1
        self._digest.update(line.encode() + b"\n")
        self.lines.append(line)
        return line

    def digest(self) -> str:
        return self._digest.hexdigest()

    def _format_outputs(self, ready: Ready) -> Iterable[str]:
        if ready.persist:
            yield f"persist {len(ready.persist)}"
        for send in ready.send:
            yield f"{send.target} {formatting.format_message(self._names, send.message)}"
        for operation in ready.transfer:
            yield f"work {type(operation).__name__}"
        for reply in ready.reply:
            yield f"reply {reply.target} {formatting.format_message(self._names, reply.message)}"


def find_first_difference(
    first: Iterable[str], second: Iterable[str]
) -> tuple[int, str, str] | None:
    """Return the first difference between two traces, or None if they are equal.

    The result is (line number from 1, first trace's line, second trace's line), with "" for a trace
    that has ended.
    """
    lines = enumerate(zip_longest(first, second, fillvalue=""), 1)
    return next(((number, one, other) for number, (one, other) in lines if one != other), None)
