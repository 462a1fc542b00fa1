"""Matches responses to commands, and tracks the holds that this client must release (HOLD-1)."""

from __future__ import annotations

from typing import Final

from pinfold.core import answers as a
from pinfold.core import commands as c
from pinfold.core.client import rpc
from pinfold.core.client.routes import learn
from pinfold.core.client.rpc import Turn
from pinfold.core.client.state import BACKGROUND, Held, Numbered
from pinfold.core.evolve import evolve
from pinfold.core.ids import CopyId, HoldId, HoldKind, Peer
from pinfold.core.requests import AbortWrite

_KINDS: Final[dict[type, tuple[type, ...]]] = {
    c.Create: (a.Created, a.Joined, a.Exists),
    c.Pin: (a.Pinned,),
    c.PinPrefix: (a.PrefixPinned,),
    c.Unpin: (a.Released,),
    c.Unref: (a.Released,),
    c.Ref: (a.Referred,),
    c.Move: (a.MoveAccepted,),
    c.CancelMove: (a.MoveCancelled,),
    c.Replicate: (a.ReplicaAccepted,),
    c.DropReplica: (a.ReplicaDropped,),
    c.Evict: (a.EvictAccepted,),
    c.ReleaseRequest: (a.RequestReleased,),
    c.Drain: (a.DrainAccepted,),
    c.Purge: (a.PurgeAccepted,),
    c.SetLimits: (a.LimitsSet,),
}


def fits(number: Numbered, answer: a.ItemAnswer | a.BatchAnswer) -> bool:
    """Whether `answer` is a possible response to the pending command.

    If not, the responding directory is not the one that opened this session.
    """
    if isinstance(answer, a.CommandCancelled):
        return number.cancelled
    if isinstance(number.body, c.Batch):
        if not isinstance(answer, a.BatchAnswer) or len(answer.items) != len(number.body.items):
            return False
        return all(map(_item_fits, number.body.items, answer.items))
    return not isinstance(answer, a.BatchAnswer) and _item_fits(number.body, answer)


def _item_fits(body: c.Body, answer: a.ItemAnswer) -> bool:
    if isinstance(answer, a.Refused):
        return True
    if not isinstance(answer, _KINDS.get(type(body), ())):
        return False
    if isinstance(answer, a.PrefixPinned):
        run = tuple(route.group for route in answer.routes)
        if not isinstance(body, c.PinPrefix):
            return False
        return body.groups[: len(run)] == run if body.prefix else set(run) <= set(body.groups)
    for name in ("group", "hold", "request", "node"):
        asked = (
            body.spec.group
            if name == "group" and isinstance(body, c.Create)
            else getattr(body, name, None)
        )
        got = getattr(answer, name, None)
        # In a `Create`, these fields are preferences, so the response may differ.
        wish = isinstance(body, c.Create) and name in ("node", "request")
        if not wish and asked is not None and got is not None and asked != got:
            return False
    return True


def items(
    body: c.Body | c.Batch, answer: a.ItemAnswer | a.BatchAnswer
) -> list[tuple[c.Body, a.ItemAnswer]]:
    """Pair each command with its response.

    If a batch was refused as a whole, each item is paired with that refusal.
    """
    if isinstance(body, c.Batch):
        if isinstance(answer, a.BatchAnswer):
            return list(zip(body.items, answer.items, strict=True))
        return [(item, answer) for item in body.items]
    return [] if isinstance(answer, a.BatchAnswer) else [(body, answer)]


def holds_in(answer: a.ItemAnswer | a.BatchAnswer) -> list[HoldId]:
    """Return the holds that a response grants."""
    if isinstance(answer, a.BatchAnswer):
        return [hold for item in answer.items for hold in holds_in(item)]
    if isinstance(answer, a.PrefixPinned):
        return list(answer.holds)
    if isinstance(answer, a.Created | a.Exists | a.Pinned | a.Referred):
        return [] if answer.hold is None else [answer.hold]
    return []


_ENDED: Final = frozenset({"AlreadyDone", "UnknownHold", "HoldLost"})


def note(turn: Turn, number: Numbered, event: a.Answered) -> None:
    """Update the client's holds and cached routes from a command's response."""
    holds = turn.state.holds
    for body, answer in items(number.body, event.answer):
        kind = HoldKind.REF if isinstance(body, c.Ref) else HoldKind.PIN
        request = getattr(body, "request", "")
        if request not in number.released:
            for hold in holds_in(answer):
                holds[hold] = Held(kind, request)
        if isinstance(body, c.Unpin | c.Unref):
            refused = answer.refusal.reason if isinstance(answer, a.Refused) else ""
            if isinstance(answer, a.Released) or refused in _ENDED:
                session, sequence, first = body.hold
                for part in range(getattr(body, "parts", 1)):
                    holds.pop(HoldId(session, sequence, first + part), None)
        elif isinstance(answer, a.RequestReleased) and answer.request:
            # Holds without a request ID are never released this way. Holds inherited when the
            # session opened have an older session ID, so they compare as earlier.
            now = (turn.state.session.id, number.sequence)
            over = [
                h for h, held in holds.items() if held.request == answer.request and h[:2] < now
            ]
            forget(turn, tuple(over))
            for earlier in [
                one for one in turn.state.numbers.values() if one.sequence < number.sequence
            ]:
                released = (*earlier.released, answer.request)
                turn.state.numbers[earlier.sequence] = evolve(earlier, released=released)
        learn(turn, body, answer, event.term)


def still_ours(turn: Turn, hold: HoldId | None) -> HoldId | None:
    """Return the hold of a response that has just arrived, or None if the hold has already
    ended.
    """
    return hold if hold in turn.state.holds else None


def forget(turn: Turn, over: tuple[HoldId, ...]) -> None:
    """Drop holds that have already ended at the directory, without releasing them.

    A call that was using one of them continues without it.
    """
    for hold in over:
        turn.state.holds.pop(hold, None)
    for record in [record for record in turn.state.calls.values() if record.hold in over]:
        turn.update(record, hold=None)


def release(turn: Turn, hold: HoldId) -> None:
    """Release a hold in the background, ahead of all queued commands."""
    held = turn.state.holds.get(hold)
    if held is not None:
        turn.state.releases.append(c.Unpin(hold) if held.kind is HoldKind.PIN else c.Unref(hold))


def give_back(turn: Turn, answer: a.ItemAnswer | a.BatchAnswer) -> None:
    """Release the holds and abort the writes granted by a response that no call is waiting for."""
    for hold in holds_in(answer):
        release(turn, hold)
    for item in answer.items if isinstance(answer, a.BatchAnswer) else (answer,):
        if isinstance(item, a.Created):
            abort_write(turn, item.address, item.copy)


def abort_write(turn: Turn, node: Peer, copy: CopyId) -> None:
    """Send `AbortWrite` to a node in the background.

    If the message is lost or not sent, the write still ends at its deadline.
    """
    aborts = sum(1 for exchange in turn.state.exchanges.values() if exchange.slot == "abort")
    if node and aborts < turn.config.aborts_max:
        message = AbortWrite(turn.config.client, turn.token(), copy)
        give_up = turn.now + turn.config.background_ms
        rpc.ask(turn, BACKGROUND, "abort", node, message, give_up=give_up)
