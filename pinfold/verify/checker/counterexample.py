"""Counterexample formats: a text transcript, JSON lines, a Mermaid diagram and an ITF trace."""

from __future__ import annotations

import json
from typing import Any, Final

from pinfold.core.answers import Answered, Told
from pinfold.core.commands import Command
from pinfold.core.orders import Order
from pinfold.core.plain import pack
from pinfold.core.requests import Acquire, Blocks, EndWrite, Let, Read, Write
from pinfold.verify.checker.formatting import is_message, let_out, message, what_happened
from pinfold.verify.checker.participants import Cast
from pinfold.verify.checker.play import line_of
from pinfold.verify.checker.search import Found
from pinfold.verify.checker.state_view import seen
from pinfold.verify.checker.world import State, World

DIRECTORY = "directory/0"


def transcript(cast: Cast, found: Found) -> list[str]:
    """Format a counterexample as numbered steps, each followed by its outputs.

    `->` marks a message in flight, and `=>` a response that a client receives.
    """
    lines = [f"world {cast.file.name}: {cast.file.about}"]
    for number, (_, label) in enumerate(found.path, 1):
        lines.append(f"{number:3}  {what_happened(cast, label[0])}")
        lines += [f"       {line}" for line in let_out(cast, label)]
    if found.loop:
        lines.append("then this cycle repeats forever:")
        lines += [f"  ..   {what_happened(cast, label[0])}" for label in found.loop]
    lines.append(f"{found.outcome.name}: {found.what}")
    return lines


def json_lines(cast: Cast, found: Found) -> list[str]:
    """Format a counterexample as one JSON object per step, with bytes in hexadecimal."""
    lines = []
    for number, (_, label) in enumerate(found.path, 1):
        words, (sent, heard) = label
        step: dict[str, Any] = {"step": number, "text": what_happened(cast, words)}
        taken = [word for at, word in enumerate(words) if is_message(words, at)]
        if taken:
            step["message"] = _plain(cast, taken[0])
        step["sent"] = [_plain(cast, one) for one in sent]
        step["heard"] = [_plain(cast, one) for _, one in heard]
        lines.append(json.dumps(step, separators=(",", ":")))
    end = {"outcome": found.outcome.name, "invariant": found.invariant, "what": found.what}
    lines.append(json.dumps(end, separators=(",", ":")))
    return lines


def _plain(cast: Cast, number: int) -> dict[str, Any]:
    one = cast.messages.items[number]
    return {"to": one.target, "type": type(one.body).__name__, "fields": _jsonable(pack(one.body))}


def _jsonable(plain: Any) -> Any:
    if isinstance(plain, bytes):
        return plain.hex()
    if isinstance(plain, tuple):
        return [_jsonable(one) for one in plain]
    return plain


def mermaid(cast: Cast, found: Found) -> list[str]:
    """Format a counterexample as a Mermaid sequence diagram."""
    names = [
        DIRECTORY,
        *(f"node/{node}" for node in cast.nodes),
        *(f"client/{client}" for client in cast.clients),
    ]
    lines = ["sequenceDiagram", *(f"    participant {_id(name)} as {name}" for name in names)]
    for _, label in found.path:
        words, (_, heard) = label
        taken = [word for at, word in enumerate(words) if is_message(words, at)]
        if taken and words[0] in ("deliver", "duplicate"):
            one = cast.messages.items[taken[0]]
            lines.append(
                f"    {_id(source_of(one.body))}->>{_id(one.target)}: "
                f"{_safe(message(cast, one.body))}"
            )
        else:
            lines.append(f"    Note over {_id(DIRECTORY)}: {_safe(what_happened(cast, words))}")
        for _, number in heard:
            one = cast.messages.items[number]
            lines.append(
                f"    {_id(source_of(one.body))}-->>{_id(one.target)}: "
                f"{_safe(message(cast, one.body))}"
            )
    lines.append(
        f"    Note over {_id(DIRECTORY)}: {found.outcome.name} {_safe(found.what.splitlines()[0])}"
    )
    return lines


def _id(name: str) -> str:
    return name.replace("/", "_")


def _safe(text: str) -> str:
    return text.replace(";", ",").replace("#", "no. ")


def source_of(body: Any) -> str:
    """Return the name of the participant that sends this kind of message."""
    if isinstance(body, Command | Write | EndWrite | Read | Acquire | Let):
        return str(body.client)
    if isinstance(body, Answered | Told | Order):
        return DIRECTORY
    if isinstance(body, Blocks):
        return f"node/{body.node}"
    node = getattr(body, "node", "")
    if node and not hasattr(body, "term"):
        return f"node/{node}"
    return f"node/{node}" if type(body).__name__ in ("Inventory", "Heartbeat") else DIRECTORY


VARS: Final = ("action", "directory", "deposed", "nodes", "stores", "clients", "network", "budgets")
DESCRIPTION: Final = "https://apalache-mc.org/docs/adr/015adr-trace.html"


def trace(world: World, found: Found) -> dict[str, Any]:
    """Return a counterexample as a document in the Informal Trace Format (ITF).

    For a liveness violation, `loop` is the index of the state that follows the last one.
    """
    steps: list[tuple[str, State]] = []
    action = "begin"
    for state, label in found.path:
        if state:
            steps.append((action, state))
        action = line_of(world.cast, label[0], state[world.fixed :]) if label[0] else "begin"
    meta: dict[str, Any] = {
        "format": "ITF",
        "format-description": DESCRIPTION,
        "source": f"specs/worlds/{world.file.name}.toml",
        "description": f"{found.outcome.name}: {found.what.splitlines()[0]}",
        "status": "violation",
        "invariant": found.invariant,
    }
    document: dict[str, Any] = {"#meta": meta, "params": [], "vars": list(VARS)}
    if found.end:
        steps.append((action, found.end))
    else:
        meta["breaks"] = action  # the violating step, which follows the last state
    if found.loop:
        document["loop"] = _round(world, found.end, steps)
    document["states"] = [
        {"#meta": {"index": at}, "action": said, **_value(seen(world, state))}
        for at, (said, state) in enumerate(steps)
    ]
    return document


def _round(world: World, state: State, steps: list[tuple[str, State]]) -> int:
    """Extend `steps` without faults until a state repeats, and return that state's index.

    Quiescence must be unreachable from `state`.
    """
    begun = len(steps) - 1
    seen = {state: begun}
    while True:
        onward = [
            (after, label)
            for after, fault, label in world.successors(state)
            if not fault and after != state
        ]
        after, label = onward[0]
        if after in seen:
            return seen[after]
        seen[after] = len(steps)
        steps.append((line_of(world.cast, label[0], state[world.fixed :]), after))
        state = after


MAPS: Final = {"groups", "copies", "holds", "nodes", "guards", "clients", "budgets"}
"""Keys of `state_view.describe_state` that ITF encodes as maps. Other objects become records."""


def _value(plain: Any, name: str = "") -> Any:
    """Convert JSON to ITF, which wraps integers and distinguishes maps from records."""
    if type(plain) is int:
        return {"#bigint": str(plain)}
    if isinstance(plain, list):
        return [_value(one) for one in plain]
    if not isinstance(plain, dict):
        return plain
    inner = {key: _value(plain[key], key) for key in plain}
    return {"#map": [[key, inner[key]] for key in sorted(inner)]} if name in MAPS else inner
