"""One directory step, and facts derived from its records without the directory's own code."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from attrs import define

from pinfold.core import commands, effects
from pinfold.core.directory.records.members import resolve_chunk
from pinfold.core.directory.state import Copy, DirectoryConfig, DirectoryState, GroupRecord
from pinfold.core.effects import Ready
from pinfold.core.errors import InvariantViolation
from pinfold.core.evolve import evolve
from pinfold.core.ids import AUTHORITATIVE, REPLICA, GroupId
from pinfold.core.plain import PlainError, pack, unpack
from pinfold.verify.reference.view import is_conflict


def require(condition: object, invariant: str, message: str, *values: object) -> None:
    """Raise unless `condition` holds. Only then do the `values` fill each `{}` of the message."""
    if not condition:
        raise InvariantViolation(invariant, message.format(*values) if values else message)


@define
class Step:
    """A step, or the part of one that applies a single command.

    `event` is a directory event, or the body of the command that `session` sent and that got
    `answer`. It is None for the work between two commands.
    """

    config: DirectoryConfig
    before: DirectoryState
    after: DirectoryState
    event: Any
    tenant: str
    ready: Ready
    session: Any = None
    answer: Any = None
    knows_runs: bool = True
    cut_off: tuple[str, ...] = ()
    """The nodes that the caller reports as unreachable."""
    host: str = ""

    @property
    def now(self) -> int:
        return self.after.meta.clock_ms

    def is_foreign(self, group: GroupId) -> bool:
        record = self.before.groups.get(resolve_chunk(self.before, group))
        return record is not None and self.tenant not in ("", record.spec.key.tenant)

    def is_contested(self, group: GroupId, manifest: bytes) -> bool:
        """Return whether another group has, or is getting, other bytes for one of its chunks."""
        own = evolve(self.before.groups[group], manifest=manifest)
        others = [*self.before.groups.values(), *self.after.groups.values()]
        return any(
            each.id != group and not each.reason and is_conflict(own, each) for each in others
        )

    def find_quota(self, tenant: str) -> int:
        """Return a tenant's quota in slots, or 0 for none."""
        quotas = dict(self.config.quotas)
        quotas |= {
            name: each.quota_bytes // 4096
            for name, each in self.before.tenants.items()
            if each.quota_bytes
        }
        return quotas.get(tenant, quotas.get("*", 0))

    def list_puts(self) -> list[commands.Spec]:
        """Return the specs of the puts that this step brings, and of those that wait for space."""
        waiting = [command for each in self.before.deferred.values() for command in each.commands]
        bodies = [getattr(each, "body", each) for each in (self.event, *waiting)]
        items = [item for body in bodies for item in getattr(body, "items", [body])]
        return [item.spec for item in items if type(item) is commands.Create]

    def list_sent(self, *kinds: type) -> list[Any]:
        return [send.message for send in self.ready.send if isinstance(send.message, kinds)]

    def iter_transitions(self) -> Iterator[tuple[GroupRecord | None, GroupRecord]]:
        """Yield a group's record before and after each single transition, in order."""
        latest: dict[GroupId, GroupRecord | None] = {}
        for table, key, new in self.ready.persist:
            if table == effects.GROUPS:
                group = self.before.groups.get(key)
                old = latest.get(
                    key, GroupRecord(group, self.before.copies[key]) if group else None
                )
                latest[key] = new
                if new and not (old and (old.group, old.copies) == (new.group, new.copies)):
                    yield old, new


def list_readable(state: DirectoryState, group: GroupId) -> list[Copy]:
    copies = state.copies.get(group, ())
    return [copy for copy in copies if copy.role in (AUTHORITATIVE, REPLICA) and not copy.absent]


def is_held(state: DirectoryState, group: GroupId) -> bool:
    return group in state.referred or any(copy.id in state.pinned for copy in state.copies[group])


def check_types(ready: Ready) -> None:
    """WIRE-1: every field of a message or storage operation has its declared type."""
    messages = [each.message for each in ready.send] + [each.message for each in ready.reply]
    _check_encodable([*messages, *ready.transfer])


def check_record_types(ready: Ready) -> None:
    """WIRE-1: the same holds for every stored record."""
    _check_encodable(
        [
            record
            for table, _, record in ready.persist
            if record and table not in (effects.META, effects.ANSWERS)
        ]
    )


def _check_encodable(values: list[Any]) -> None:
    for value in values:
        try:
            unpack(type(value), pack(value))
        except (PlainError, TypeError, AttributeError, ValueError, KeyError) as error:
            raise InvariantViolation("WIRE-1", f"{value} is malformed: {error}") from None
