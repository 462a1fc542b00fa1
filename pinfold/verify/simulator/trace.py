"""The trace of a simulated run: one JSON object per line, byte-identical for the same seed.

    {"n": 17, "at": 203, "who": "node/n1", "event": "Fetch(c0.9.0) (order 1.1.2)",
     "out": ["work LoadBlocks"], "sum": "5ac0..."}

- `n`: the event's number.
- `at`: virtual time in ms.
- `who`: the process, or `*` for an action on the cluster.
- `out`: the outputs in order, including those that wait for the next commit.
- `sum`: a digest of all fields of the event and its outputs.

A run's digest is the digest of its trace, so equal digests mean equal events, times, outputs,
records and order (DET-1).
"""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Iterable, Mapping
from hashlib import blake2b
from typing import Any, Final

from attrs import define

from pinfold.core.effects import Ready
from pinfold.core.events import Tick
from pinfold.core.orders import HeartbeatSeen
from pinfold.core.reports import Heartbeat
from pinfold.verify.checker import formatting

NOISE: Final = (Tick, Heartbeat, HeartbeatSeen)
"""Periodic events, which a failure report omits unless they produced output."""


@define(frozen=True)
class Names:
    """Display names of groups, with the fields that the model checker's `formatting` reads."""

    groups: tuple[str, ...]
    group_at: Mapping[Any, int]


class Trace:
    """A recorder of one run's events.

    `tail` is the number of lines to keep in `lines`; None keeps all of them.
    """

    def __init__(self, groups: Iterable[Any], tail: int | None = 400) -> None:
        known = tuple(groups)
        self._names: Any = Names(
            tuple(f"g{at}" for at in range(len(known))),
            {group: at for at, group in enumerate(known)},
        )
        self._digest = blake2b(digest_size=16)
        self.count = 0
        self.lines: deque[str] = deque(maxlen=tail)
        self.story: deque[str] = deque(maxlen=400)
        """The latest lines, without periodic events that produced no output."""

    def event(self, now: int, who: str, event: Any, ready: Ready | None = None) -> None:
        """Record a process's event and outputs, or a cluster action if `ready` is None."""
        document: dict[str, Any] = {"n": self.count + 1, "at": now, "who": who}
        if ready is None:
            document["event"] = str(event)
        else:
            document["event"] = formatting.message(self._names, event)
            document["out"] = [*self._outputs(ready)]
            document["sum"] = blake2b(f"{event!r}{ready!r}".encode(), digest_size=8).hexdigest()
        line = json.dumps(document, separators=(",", ":"))
        self.count += 1
        self._digest.update(line.encode() + b"\n")
        self.lines.append(line)
        if type(event) not in NOISE or document["out"]:
            self.story.append(line)

    def digest(self) -> str:
        """Return the digest of all lines so far."""
        return self._digest.hexdigest()

    def _outputs(self, ready: Ready) -> Iterable[str]:
        if ready.persist:
            yield f"persist {len(ready.persist)}"
        for send in ready.send:
            yield f"{send.target} {formatting.message(self._names, send.message)}"
        for work in ready.transfer:
            yield f"work {type(work).__name__}"
        for reply in ready.reply:
            yield f"reply {reply.target} {formatting.message(self._names, reply.message)}"


def first_difference(one: Iterable[str], other: Iterable[str]) -> tuple[int, str, str] | None:
    """Return the first difference between two traces, or None if they are equal.

    The result is (line number from 1, first trace's line, second trace's line), with "" for a trace
    that has ended.
    """
    mine, theirs = list(one), list(other)
    for at in range(max(len(mine), len(theirs))):
        pair = [lines[at] if at < len(lines) else "" for lines in (mine, theirs)]
        if pair[0] != pair[1]:
            return at + 1, pair[0], pair[1]
    return None
