"""The `Explain` query: a dry run that reports whether a command would be refused, and why."""

from __future__ import annotations

from collections.abc import Callable

from pinfold.core import commands
from pinfold.core.answers import Explained, ItemAnswer, QueryAnswer, Refused
from pinfold.core.commands import Body, Explain
from pinfold.core.directory.context import Turn
from pinfold.core.directory.handlers import pinning
from pinfold.core.directory.handlers.sessions import speaks
from pinfold.core.directory.policy import placement
from pinfold.core.directory.records import capacity, migration, table
from pinfold.core.directory.records.ledger import NO_COPIES, copy_in, read_off
from pinfold.core.directory.records.table import On
from pinfold.core.directory.records.transitions import NOWHERE, Known
from pinfold.core.directory.state import Copy, Group
from pinfold.core.errors import Refusal
from pinfold.core.evolve import evolve
from pinfold.core.ids import NO_COPY, CopyId, GroupId, HoldId, NodeName, Role, SessionId, Tier

_EVENTS: dict[type, On] = {
    commands.Create: On.CREATE,
    commands.Pin: On.PIN,
    commands.Ref: On.REF,
    commands.Move: On.MOVE,
    commands.CancelMove: On.ENDED,
    commands.Replicate: On.REPLICATE,
    commands.DropReplica: On.DROP_REPLICA,
    commands.Evict: On.EVICT,
}


Apply = Callable[[Turn, SessionId, HoldId, Body], ItemAnswer]


class _WouldHappen(Exception):
    """Raised at a dry run's first change, which shows that the command would be accepted."""


class _Trial(Turn):
    """A step context that stops the step before its first change.

    Every check has run by then, because a refused event changes nothing (REFUSE-1).
    """

    def next_revision(self, changes: int = 1) -> int:
        raise _WouldHappen


def explain(turn: Turn, event: Explain, apply: Apply) -> QueryAnswer:
    """Return the refusal that a command would get, and the result of each of its preconditions."""
    if turn.tenant and event.session and speaks(turn, event.client, event.session) is None:
        return Refused(
            Refusal("Forbidden", "that session belongs to another client", check="own_session"),
            turn.revision,
        )
    # Use scratch copies of the soft state that even a refusal may change.
    state = evolve(turn.state, pressure={}, crowding={}, sought={}, counters={})
    state.paced, state.tickets, state.throttled = dict(state.paced), dict(state.tickets), {}
    trial = _Trial(state, turn.config, turn.now, revision=turn.revision, tenant=turn.tenant)
    applied, _ = state.progress.get(event.session, (0, 1))
    body = (
        evolve(event.body, chain=False)
        if isinstance(event.body, commands.PinPrefix)
        else event.body
    )
    refusal = None
    try:
        answer = apply(trial, event.session, HoldId(event.session, applied + 1, 0), body)
        refusal = answer.refusal if isinstance(answer, Refused) else None
    except _WouldHappen:
        pass
    return Explained(refusal, tuple(_steps(turn, event.body)))


def _steps(turn: Turn, body: Body) -> list[str]:
    """Describe the group's record and the result of each precondition, one per line."""
    on = _EVENTS.get(type(body))
    group_id = (
        body.spec.group if isinstance(body, commands.Create) else getattr(body, "group", None)
    )
    if on is None or group_id is None:
        return []
    group = turn.group(group_id)
    if group is None:
        return ["there is no record of this group"]
    if isinstance(body, commands.Replicate) and not body.target:
        body = evolve(body, target=migration.place_for_replica(turn, group))
    copy = _subject(turn, group, body)
    steps = [
        _standing(turn, group),
        *_asked(group, on, copy, read_off(turn, group, copy, **_known(turn, group, body))),
    ]
    # A `Create` of an existing group acts as a `Pin`.
    if isinstance(body, commands.Create) and any(step.endswith("Exists") for step in steps):
        copy = pinning.readable_copy(turn, group.id, body.node) or NOWHERE
        steps += _asked(group, On.PIN, copy, read_off(turn, group, copy))
    return steps


def _asked(group: Group, on: On, copy: Copy, known: Known) -> list[str]:
    """Describe the result of each precondition of an event's transition, one per line."""
    row = table.find(group, on, copy)
    if row is None:
        word = table.word_of(group.state, on)
        return [
            (
                f"no row for {on.name} in {group.state.name}: "
                f"{'answered' if word in table.ANSWERS else 'refused as'} {word}"
            )
        ]
    return [
        (
            f"row {row.name}, check {check.name}: "
            f"{'yes' if check.says(group, copy, known) else f'no -> {check.refusal}'}"
        )
        for check in row.checks
    ]


def _standing(turn: Turn, group: Group) -> str:
    lines = []
    for copy in turn.state.copies.get(group.id, NO_COPIES):
        pins = turn.state.pinned.get(copy.id, 0)
        lines.append(
            f"{copy.id} {copy.role.name}{' absent' if copy.absent else ''} at {copy.node} with "
            f"{pins} pins"
        )
    copies = ", ".join(lines)
    refs = turn.state.referred.get(group.id, 0)
    return f"{group.state.name} at epoch {group.epoch}, {refs} refs, copies: {copies or 'none'}"


def _subject(turn: Turn, group: Group, body: Body) -> Copy:
    """Return the copy that the command's transition would affect."""
    copies = turn.state.copies.get(group.id, NO_COPIES)
    if isinstance(body, commands.Pin | commands.DropReplica) and body.copy != NO_COPY:
        return copy_in(copies, body.copy) or NOWHERE
    if isinstance(body, commands.CancelMove):
        return copy_in(copies, body.move) or NOWHERE
    if isinstance(body, commands.Pin):
        return pinning.readable_copy(turn, group.id, body.near) or NOWHERE
    if isinstance(body, commands.Move | commands.Replicate):
        return _planned(turn, group.id, body.target)
    if isinstance(body, commands.Create):
        return _planned(turn, group.id, body.node)
    return NOWHERE


def _planned(turn: Turn, group: GroupId, target: NodeName) -> Copy:
    slots = turn.state.groups[group].spec.slots
    store = any(spec.name == target for spec in turn.config.stores)
    return Copy(
        CopyId(turn.state.meta.shard, turn.revision + 1, 0),
        target,
        store,
        Tier.DRAM,
        Role.INCOMING,
        slots,
    )


def _known(turn: Turn, group: Group, body: Body) -> dict[str, object]:
    """Return the fields of `Facts` that the command's handler would supply."""
    known: dict[str, object] = {}
    slots = group.spec.slots
    if isinstance(body, commands.Create):
        known["room"] = placement.choose(turn, slots, wish=body.node) != ""
    if isinstance(body, commands.Move | commands.Replicate):
        known["room"] = capacity.has_room(turn, body.target, slots)
        known["at_target"] = bool(migration.already_there(turn, group, body.target))
    if isinstance(body, commands.Pin):
        known["policy"] = body.policy
    if isinstance(body, commands.Move):
        known["allow_pinned"] = body.allow_pinned
    if isinstance(body, commands.Move | commands.Evict):
        known["wanted_epoch"] = body.expected_epoch
    return known
