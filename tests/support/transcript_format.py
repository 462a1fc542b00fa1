"""Format messages, records and effects as transcript lines (see transcript.py).

IDs are replaced by names. A copy is named after its group and its order of creation (`A.1`), and a
hold after its client and sequence number (`a.3`).
"""

from __future__ import annotations

import re
from enum import IntEnum
from typing import Any

import attrs

from pinfold.core import answers, commands, orders, reports, requests
from pinfold.core.commands import Command, Spec
from pinfold.core.directory.state import Copy, Group, GroupRecord, Hold, Node, Session
from pinfold.core.effects import Instance
from pinfold.core.errors import Refusal
from pinfold.core.ids import NO_COPY, CopyId, GroupId, HoldId
from tests.support.node_harness import make_spec, manifest_of

OMITTED_FIELDS = {
    "run_slots",
    "client",
    "token",
    "shard",
    "term",
    "revision",
    "snapshot",
    "part",
    "parts",
    "data",
    "checksums",
    "address",
    "patient",
    "source_address",
    "retry_after_ms",
    "detail",
    "deadline_ms",
    "tiers",
    "job",
    "slots",
    "boot",
    "key",
    "blocks",
    "size_bytes",
    "sizes",
    "checksum",
    "lease_ms",
    "writer",
    "group_slots",
}
"""Fields that transcripts omit, because they are redundant or carry no useful information."""


IMPLIED_FIELDS = ("spec", "manifest")
SHOWS_IMPLIED_FIELDS = (
    commands.Create,
    reports.Sealed,
    reports.CopyDone,
    reports.InventoryEntry,
    requests.EndWrite,
)
"""The message types for which transcripts print `IMPLIED_FIELDS`.

Orders and storage operations omit those fields, because their copy ID already determines them.
"""


class TranscriptFormatter:
    """A formatter that remembers the names given to groups, copies, sessions and manifests."""

    def __init__(self) -> None:
        self.copies: dict[CopyId, str] = {}
        self.groups: dict[GroupId, str] = {}
        self.blocks: dict[str, int] = {}
        self.sessions: dict[int, str] = {}
        self.manifests: dict[bytes, str] = {}

    def register_group(self, name: str, blocks: int) -> Spec:
        spec = make_spec(name, blocks)
        self.groups[spec.group] = name
        self.blocks[name] = blocks
        self.manifests[manifest_of(name, blocks)] = f"m({name})"
        return spec

    def register_copies(self, record: GroupRecord) -> None:
        name = self.groups[record.group.id]
        for copy in record.copies:
            if copy.id not in self.copies:
                number = 1 + sum(
                    1
                    for format_copy_id in self.copies.values()
                    if format_copy_id.rpartition(".")[0] == name
                )
                self.copies[copy.id] = f"{name}.{number}"

    def format_copy_id(self, copy: CopyId) -> str:
        return "none" if copy == NO_COPY else self.copies.get(copy, str(copy))

    def format_hold_id(self, hold: HoldId) -> str:
        tail = f".{hold.ordinal}" if hold.ordinal else ""
        return f"{self.sessions.get(hold.session, hold.session)}.{hold.sequence}{tail}"

    def replace_ids(self, text: str) -> str:
        """Replace the copy IDs and hold IDs in `text` with their names."""
        text = re.sub(
            r"c(\d+)\.(\d+)\.(\d+)",
            lambda match: self.format_copy_id(CopyId(*map(int, match.groups()))),
            text,
        )
        return re.sub(
            r"h(\d+)\.(\d+)\.(\d+)",
            lambda match: self.format_hold_id(HoldId(*map(int, match.groups()))),
            text,
        )

    def format_value(self, value: Any, field: str = "") -> str:
        if isinstance(value, CopyId):
            return self.format_copy_id(value)
        if isinstance(value, HoldId):
            return self.format_hold_id(value)
        if isinstance(value, IntEnum):
            return value.name
        if isinstance(value, bytes):
            return (
                self.groups.get(GroupId(value))
                or self.manifests.get(value)
                or (value.hex()[:8] or "none")
            )
        if isinstance(value, Spec):
            return self.groups.get(value.group, value.key.prefix)
        if isinstance(value, Instance):
            return f"{self.format_copy_id(value.copy)}@{value.place or value.tier.name}"
        if isinstance(value, answers.Route):
            return (
                f"{self.format_copy_id(value.copy)}@{value.node}{' moving' if value.moving else ''}"
            )
        if isinstance(value, tuple):
            return "[" + ", ".join(self.format_value(item) for item in value) + "]"
        if attrs.has(type(value)):
            return self.format_message(value)
        if field == "session" and isinstance(value, int):
            return self.sessions.get(value, str(value))
        text = str(value)
        return self.replace_ids(text.removeprefix("client/").removeprefix("node/"))

    def format_message(self, value: Any) -> str:
        """Format a message as `Kind field=value ...`, omitting fields that have their default."""
        if isinstance(value, Refusal):
            return self.format_refusal(value)
        if isinstance(value, answers.Refused):
            return self.format_refusal(value.refusal)
        if isinstance(value, orders.Order):
            return f"order {value.term}/{value.number} {self.format_message(value.body)}"
        if isinstance(value, Command):
            return (
                f"{self.sessions.get(value.session, value.session)}#{value.sequence} "
                f"{self.format_message(value.body)}"
            )
        if isinstance(value, answers.Answered):
            return (
                f"{self.sessions.get(value.session, value.session)}#{value.sequence} "
                f"{self.format_message(value.answer)}"
            )
        if isinstance(value, answers.Told):
            return self.format_message(value.answer)
        if isinstance(value, reports.Report):
            return f"i{value.incarnation} " + ", ".join(
                self.format_message(fact) for fact in value.facts
            )
        parts = [type(value).__name__]
        for field in attrs.fields(type(value)):
            item = getattr(value, field.name)
            if (
                field.name in OMITTED_FIELDS
                or item == field.default
                or (field.name in IMPLIED_FIELDS and not isinstance(value, SHOWS_IMPLIED_FIELDS))
            ):
                continue
            parts.append(f"{field.name}={self.format_value(item, field.name)}")
        return " ".join(parts)

    def format_refusal(self, refusal: Refusal) -> str:
        details = [
            f"{label} {value}"
            for label in ("row", "check", "holder")
            if (value := getattr(refusal, label))
        ]
        return self.replace_ids(
            f"refused {refusal.reason}" + (f" ({', '.join(details)})" if details else "")
        )

    def format_group(self, group: Group, copies: tuple[Copy, ...], pins: dict[CopyId, int]) -> str:
        parts = [self.groups[group.id], group.state.name, f"e{group.epoch}"]
        if group.reason:
            parts.append(f"reason={group.reason.name}")
        if group.leaving:
            parts.append("leaving")
        if group.source != NO_COPY or (
            group.target != NO_COPY and group.state.name.startswith("MIGRATING")
        ):
            parts.append(
                f"move {self.format_copy_id(group.source)} -> {self.format_copy_id(group.target)}"
            )
        listed = ", ".join(self._format_copy(copy, pins.get(copy.id, 0)) for copy in copies)
        return " ".join(parts) + f" [{listed}]"

    def _format_copy(self, copy: Copy, pins: int) -> str:
        absent = " absent" if copy.absent else ""
        held = f" pins={pins}" if pins else ""
        return f"{self.format_copy_id(copy.id)} {copy.role.name}{absent} at {copy.node}{held}"

    def format_write(self, table: str, key: Any, record: Any) -> str:
        """Format one record write of a commit. Return "" for stored responses and the meta
        record.
        """
        if isinstance(record, GroupRecord):
            return self.format_group(record.group, record.copies, {})
        if isinstance(record, Hold):
            held = (
                self.format_copy_id(record.copy)
                if record.copy != NO_COPY
                else self.groups.get(record.group, "?")
            )
            return (
                f"hold {self.format_hold_id(record.id)} {record.kind.name} "
                f"{held}{' lost' if record.lost else ''}"
            )
        if isinstance(record, Session):
            return f"session {self.sessions.get(record.id, record.id)}"
        if isinstance(record, Node):
            expired = "" if record.alive else " lapsed"
            expired += " unconfirmed" if record.unconfirmed else ""
            return (
                f"node {record.name} "
                f"i{record.incarnation}{expired}{' draining' if record.draining else ''}"
            )
        if table in ("session_leases", "node_leases"):
            holder = self.sessions.get(key, key) if table == "session_leases" else key
            return f"lease of {holder} " + (
                "cleared" if record is None else f"expiring at {record.due}"
            )
        kind = {"groups": "group", "holds": "hold", "sessions": "session"}.get(table)
        return f"{kind} {self.format_value(key, kind)} deleted" if record is None and kind else ""
