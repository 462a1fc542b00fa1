"""The route cache, batched route lookups, and the degradation advice for failed calls.

A route is only a hint, stamped with `(term, revision)`. An older route never replaces a newer one
(monotonic reads). A stale route costs a bounded number of attempts (ROUTE-1) and never yields wrong
data, because a node refuses to read a copy that it does not have.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Any, Final

from pinfold.core import answers as a
from pinfold.core import commands as c
from pinfold.core.client import rpc
from pinfold.core.client.calls import Failed
from pinfold.core.client.rpc import DIRECTORY, News, Turn
from pinfold.core.client.state import (
    BACKGROUND,
    CachedRoute,
    CallRecord,
    ClientState,
    Degradation,
    Exchange,
)
from pinfold.core.errors import Refusal
from pinfold.core.ids import NO_COPY, CopyId, GroupId, NodeName


def remember(turn: Turn, route: a.Route, near: NodeName, term: int, revision: int) -> None:
    """Cache a route unless a newer one is cached. A full cache evicts the least recently used."""
    known = turn.state.routes.get(route.group)
    if known is not None and (known.term, known.revision) > (term, revision):
        return
    _keep(turn, turn.state.routes, route.group, CachedRoute(route, near, term, revision))
    turn.state.left.pop(route.group, None)


def _keep(turn: Turn, table: OrderedDict[GroupId, Any], group: GroupId, value: Any) -> None:
    """Store `value` as the most recently used entry, evicting the oldest if the table is full.

    The entry is replaced in place because other threads read the table (`is_copy_current`) and must
    never find it missing.
    """
    table[group] = value
    table.move_to_end(group)
    if len(table) > turn.config.routes_max:
        table.popitem(last=False)


def recall(turn: Turn, group: GroupId) -> CachedRoute | None:
    """Return a group's cached route and mark it as most recently used, or return None."""
    found = turn.state.routes.get(group)
    if found is not None:
        turn.state.routes.move_to_end(group)
    return found


def forget(turn: Turn, group: GroupId, copy: CopyId = NO_COPY) -> None:
    """Drop a group's cached route. If `copy` is given, drop it only if it lists that copy.

    The route's copy is remembered as the oldest one that may still be read.
    """
    known = turn.state.routes.get(group)
    if known is not None and (
        copy in (NO_COPY, known.route.copy) or _is_replica(known.route, copy)
    ):
        _keep(turn, turn.state.left, group, known.route.copy.revision)
        del turn.state.routes[group]


def is_news(state: ClientState, group: GroupId, copy: CopyId) -> bool:
    """Whether a copy found in local memory may be read without asking the directory.

    It may not if this client has seen a newer copy.

    Other threads call this in the middle of a step. That is safe because a group that moves between
    `state.routes` and `state.left` is added to one table before it is removed from the other.
    """
    before = state.left.get(group, 0)
    known = state.routes.get(group)
    left = max(before, state.left.get(group, 0))
    return copy.revision >= left and (
        known is None or copy >= known.route.copy or _is_replica(known.route, copy)
    )


def _is_replica(route: a.Route, copy: CopyId) -> bool:
    return any(one.copy == copy for one in route.replicas)


def learn(turn: Turn, body: c.Body, answer: a.ItemAnswer, term: int) -> None:
    """Update the route cache from a command's response."""
    near: NodeName = getattr(body, "near", NodeName(""))
    if isinstance(answer, a.Pinned | a.Exists):
        remember(turn, answer.route, near, term, answer.revision)
    elif isinstance(answer, a.PrefixPinned):
        for route in answer.routes:
            remember(turn, route, near, term, answer.revision)
    elif isinstance(answer, a.MoveAccepted | a.ReplicaAccepted | a.EvictAccepted | a.Created):
        forget(turn, answer.group)
        if isinstance(answer, a.MoveAccepted | a.EvictAccepted):
            _keep(turn, turn.state.left, answer.group, answer.revision)
    elif isinstance(answer, a.ReplicaDropped):
        forget(turn, answer.group, answer.copy)


def seek(turn: Turn, record: CallRecord, group: GroupId, near: NodeName) -> None:
    """Queue a route lookup, to be batched with the other lookups of this step."""
    turn.update(record, step="seek", sleep_until=0)
    turn.seeking.setdefault(near, []).append((record.call, group))


def ask_for_routes(turn: Turn) -> None:
    """Send this step's queued lookups as shared `Locate` queries.

    The queries do not count as accesses, because nodes report the reads.
    """
    size = turn.config.locate_max
    for near, seekers in turn.seeking.items():
        wanted = [
            (call, group)
            for call, group in seekers
            if call in turn.state.calls and turn.state.calls[call].step == "seek"
        ]
        for at in range(0, len(wanted), size):
            sharers = tuple(wanted[at : at + size])
            groups = tuple(dict.fromkeys([group for _, group in sharers]))
            message = c.Locate(
                turn.config.client, turn.token(), groups, prefix=False, touch=False, near=near
            )
            for call, _ in sharers:
                turn.update(turn.state.calls[call], sought=message.token)
            rpc.ask(turn, BACKGROUND, "seek", DIRECTORY, message, sharers=sharers)
    turn.seeking = {}


def is_wanted(turn: Turn, exchange: Exchange) -> bool:
    """Whether any call is still waiting for this `Locate`."""
    calls = turn.state.calls
    return any(
        call in calls and calls[call].sought == exchange.token for call, _ in exchange.sharers
    )


def found(turn: Turn, exchange: Exchange, answer: a.QueryAnswer, term: int, revision: int) -> None:
    """Deliver the response to a shared `Locate` to each call that is still waiting for it."""
    told: dict[GroupId, Any] = {}
    if isinstance(answer, a.Located):
        told = {route.group: route for route in answer.routes} | {
            missing.group: missing for missing in answer.missing
        }
    for call, group in exchange.sharers:
        record = turn.state.calls.get(call)
        if record is not None and record.sought == exchange.token:
            turn.update(record, sought="")
            turn.news.append(
                News(call, "seek", told.get(group, answer), term=term, revision=revision)
            )


UNREACHED: Final = frozenset({"Unreachable", "BreakerOpen", "DeadlineReached", "AttemptsUsed"})
"""Failures in which the directory or the node could not be reached in time."""

UNREADABLE: Final = frozenset(
    {
        "Unreadable",
        "UnknownGroup",
        "NotSealed",
        "Leaving",
        "NodeNotReady",
        "StaleCopy",
        "Freeing",
        "NotVerified",
        "TierFailed",
        "Corrupt",
        "ManifestMismatch",
        "MoveInProgress",
    }
)
"""Failures in which the peer responded, but the group is not readable now."""


def degrade(mode: Degradation, refusal: Refusal, definite: bool, reading: bool) -> Failed:
    """Build the failure that the caller receives, with the degradation mode's advice.

    `Degraded` implies that the call had no effect, so it never replaces a failure whose outcome is
    unknown.
    """
    if refusal.reason == "Recompute":
        return Failed(refusal, definite, "recompute")
    if refusal.reason not in UNREACHED and not (reading and refusal.reason in UNREADABLE):
        return Failed(refusal, definite)
    if mode is Degradation.RECOMPUTE:
        return Failed(refusal, definite, "recompute")
    if mode is Degradation.REFUSE:
        return Failed(_degraded("refuse", refusal) if definite else refusal, definite, "refuse")
    if mode is Degradation.LOCAL_ONLY:
        return Failed(_degraded("local only", refusal) if definite else refusal, definite)
    return Failed(refusal, definite)


def _degraded(mode: str, refusal: Refusal) -> Refusal:
    return Refusal(
        "Degraded",
        f"{mode}: {refusal}",
        refusal.row,
        refusal.check,
        refusal.holder,
        refusal.retry_after_ms,
    )
