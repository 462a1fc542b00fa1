"""Short, stable, human-readable text for a world's messages, step labels and outputs."""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum
from typing import Any

import attrs

from pinfold.core.commands import Command, Spec
from pinfold.core.ids import CopyId, HoldId
from pinfold.core.orders import Order
from pinfold.core.reports import Heartbeat, Inventory, Register, Report
from pinfold.verify.checker.participants import Cast, Out

BORING = {
    "client",
    "shard",
    "spec",
    "low",
    "snapshot",
    "part",
    "parts",
    "address",
    "tiers",
    "stuck",
    "data",
    "sizes",
    "checksum",
    "retry_after_ms",
}
"""Message fields that traces omit for brevity."""


def value(cast: Cast, thing: Any) -> str:
    """Format one value: a group by its name, a copy or hold by its ID, other bytes by a prefix."""
    if isinstance(thing, bytes):
        at = cast.group_at.get(thing)  # type: ignore[call-overload]
        return cast.groups[at] if at is not None else thing.hex()[:6]
    if isinstance(thing, Spec):
        return value(cast, thing.group)
    if isinstance(thing, CopyId | HoldId):
        return str(thing)
    if isinstance(thing, IntEnum):
        return thing.name
    if isinstance(thing, tuple):
        return "[" + ", ".join(value(cast, one) for one in thing) + "]"
    if attrs.has(type(thing)):
        return message(cast, thing)
    return str(thing)


def message(cast: Cast, body: Any) -> str:
    """Format a message as its type name and the fields that differ from their defaults."""
    name = type(body).__name__
    if isinstance(body, Command):
        return f"{message(cast, body.body)} #{body.sequence}"
    if isinstance(body, Order):
        return f"{message(cast, body.body)} (order {body.term}.{body.incarnation}.{body.number})"
    if isinstance(body, Inventory):
        entries = ", ".join(f"{entry.copy} {entry.condition.name}" for entry in body.entries)
        return (
            f"Inventory({body.node}/{body.incarnation} after order {body.term}.{body.number}: "
            f"{entries or 'nothing'})"
        )
    if isinstance(body, Report):
        return (
            f"Report({body.node}/{body.incarnation}: "
            f"{', '.join(message(cast, fact) for fact in body.facts)})"
        )
    if isinstance(body, Heartbeat):
        last = ", the last" if body.last else ""
        return (
            f"Heartbeat({body.node}/{body.incarnation} after order {body.term}.{body.number}{last})"
        )
    if isinstance(body, Register):
        return f"Register({body.node}, boot {body.boot}{f' over {body.over}' if body.over else ''})"
    parts = []
    for field in attrs.fields(type(body)):
        inner = getattr(body, field.name)
        if (
            field.name in BORING
            or inner in ((), "", False, None)
            or (field.name == "token" and "/" not in str(inner))
        ):
            continue
        if field.default is not attrs.NOTHING and inner == field.default:
            continue
        parts.append(
            value(cast, inner)
            if isinstance(inner, CopyId | HoldId | bytes)
            else f"{field.name}={value(cast, inner)}"
        )
    return f"{name}({', '.join(parts)})" if parts else name


def what_happened(cast: Cast, words: Sequence[Any]) -> str:
    """Format a step's description as a line of text."""
    messages = cast.messages.items
    head = words[0] if words else "begin"
    said = [
        f"{messages[word].target} receives {message(cast, messages[word].body)}"
        if is_message(words, at)
        else str(word)
        for at, word in enumerate(words)
        if word != ""
    ]
    if head in ("deliver", "duplicate", "drop", "nobody is there") or str(head).startswith(
        ("deliver to", "crash in")
    ):
        number = words[1]
        body = message(cast, messages[number].body)
        target = messages[number].target
        rest = " ".join(said[2:])
        text = {
            "deliver": f"{target} receives {body}",
            "duplicate": f"{target} receives {body} (a duplicate will follow)",
            "drop": f"lost on the way to {target}: {body}",
            "nobody is there": f"lost, {target} is down: {body}",
        }.get(head, f"{head}: {body}")
        return f"{text} {rest}".rstrip()
    return " ".join(said)


def is_message(words: Sequence[Any], at: int) -> bool:
    """Return whether the element at `index` of a step's description is a message ID."""
    if type(words[at]) is not int or at == 0:
        return False
    before = words[at - 1]
    return before in (
        "deliver",
        "duplicate",
        "drop",
        "nobody is there",
        "and the answer is lost:",
    ) or (type(before) is str and before.startswith(("deliver to", "crash in")))


def let_out(cast: Cast, label: tuple[Any, Out]) -> list[str]:
    """Format the messages and responses that a step sends, one per line."""
    sent, heard = label[1]
    ways = [("->", number) for number in sent] + [("=>", number) for _, number in heard]
    messages = cast.messages.items
    return [
        f"{way} {messages[number].target}  {message(cast, messages[number].body)}"
        for way, number in ways
    ]
