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
from pinfold.verify.checker.participants import Outputs, Participants

OMITTED_FIELDS = {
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


def format_value(participants: Participants, value: Any) -> str:
    """Format one value: a group by its name, a copy or hold by its ID, other bytes by a prefix."""
    if isinstance(value, memoryview):  # whose text would be its address
        value = bytes(value)
    if isinstance(value, bytes):
        index = participants.group_index.get(value)  # type: ignore[call-overload]
        return participants.groups[index] if index is not None else value.hex()[:6]
    if isinstance(value, Spec):
        return format_value(participants, value.group)
    if isinstance(value, CopyId | HoldId):
        return str(value)
    if isinstance(value, IntEnum):
        return value.name
    if isinstance(value, tuple):
        return "[" + ", ".join(format_value(participants, each) for each in value) + "]"
    if attrs.has(type(value)):
        return format_message(participants, value)
    return str(value)


def format_message(participants: Participants, body: Any) -> str:
    """Format a message as its type name and the fields that differ from their defaults."""
    name = type(body).__name__
    if isinstance(body, Command):
        return f"{format_message(participants, body.body)} #{body.sequence}"
    if isinstance(body, Order):
        return (
            f"{format_message(participants, body.body)} (order "
            f"{body.term}.{body.incarnation}.{body.number})"
        )
    if isinstance(body, Inventory):
        entries = ", ".join(f"{entry.copy} {entry.condition.name}" for entry in body.entries)
        return (
            f"Inventory({body.node}/{body.incarnation} after order {body.term}.{body.number}: "
            f"{entries or 'nothing'})"
        )
    if isinstance(body, Report):
        return (
            f"Report({body.node}/{body.incarnation}: "
            f"{', '.join(format_message(participants, fact) for fact in body.facts)})"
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
            field.name in OMITTED_FIELDS
            or inner in ((), "", False, None)
            or (field.name == "token" and "/" not in str(inner))
        ):
            continue
        if field.default is not attrs.NOTHING and inner == field.default:
            continue
        parts.append(
            format_value(participants, inner)
            if isinstance(inner, CopyId | HoldId | bytes)
            else f"{field.name}={format_value(participants, inner)}"
        )
    return f"{name}({', '.join(parts)})" if parts else name


def format_step(participants: Participants, description: Sequence[Any]) -> str:
    messages = participants.messages.items
    verb = description[0] if description else "begin"
    texts = [
        f"{messages[part].target} receives {format_message(participants, messages[part].body)}"
        if is_message_id(description, index)
        else str(part)
        for index, part in enumerate(description)
        if part != ""
    ]
    if verb in ("deliver", "duplicate", "drop", "undeliverable") or str(verb).startswith(
        ("deliver to", "crash in")
    ):
        message_id = description[1]
        body = format_message(participants, messages[message_id].body)
        target = messages[message_id].target
        suffix = " ".join(texts[2:])
        text = {
            "deliver": f"{target} receives {body}",
            "duplicate": f"{target} receives {body} (a duplicate will follow)",
            "drop": f"lost on the way to {target}: {body}",
            "undeliverable": f"lost, {target} is down: {body}",
        }.get(verb, f"{verb}: {body}")
        return f"{text} {suffix}".rstrip()
    return " ".join(texts)


def is_message_id(description: Sequence[Any], index: int) -> bool:
    """Return whether the element at `index` of a step's description is a message ID."""
    if type(description[index]) is not int or index == 0:
        return False
    before = description[index - 1]
    return before in (
        "deliver",
        "duplicate",
        "drop",
        "undeliverable",
        "and the answer is lost:",
    ) or (type(before) is str and before.startswith(("deliver to", "crash in")))


def format_outputs(participants: Participants, label: tuple[Any, Outputs]) -> list[str]:
    """Format the messages and responses that a step sends, one per line."""
    sent, received = label[1]
    messages = participants.messages.items
    outputs = [("->", messages[each]) for each in sent] + [
        ("=>", messages[each]) for _, each in received
    ]
    return [
        f"{arrow} {each.target}  {format_message(participants, each.body)}"
        for arrow, each in outputs
    ]
