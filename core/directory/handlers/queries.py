"""Read-only queries: `Locate`, `Describe`, `ListGroups`, `Status` and `Await`."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain, islice

from pinfold.core.answers import (
    Awaited,
    CopyLine,
    Described,
    GroupLine,
    Listed,
    Located,
    Missing,
    NodeLine,
    QueryAnswer,
    Refused,
    Route,
    StatusReport,
)
from pinfold.core.commands import Await, Describe, ListGroups, Locate, Status
from pinfold.core.directory.context import Turn
from pinfold.core.directory.handlers import pinning, purging, validation
from pinfold.core.directory.handlers.sessions import told
from pinfold.core.directory.policy import prefetch, read_rates
from pinfold.core.directory.records import capacity, health, table
from pinfold.core.directory.records.holds import find, line_of
from pinfold.core.directory.records.indexes import drop_from, ids_after
from pinfold.core.directory.records.ledger import NO_COPIES, authority_of, copy_in
from pinfold.core.directory.records.transitions import is_readable
from pinfold.core.directory.state import UNUSED, Copy, DirectoryState, Group, Waiter
from pinfold.core.errors import Refusal
from pinfold.core.ids import NO_COPY, CopyId, GroupId, NodeName, Peer, Reason, Role, State, Tier
from pinfold.core.reports import Part
from pinfold.core.selection import matches


def locate(turn: Turn, event: Locate) -> QueryAnswer:
    """Return routes for the longest readable prefix, or for every readable group in the query.

    The lookup counts as a use of those groups unless `touch` is off.
    """
    if len(event.groups) > turn.config.locate_groups_max:
        return Refused(
            Refusal(
                "TooLarge",
                f"at most {turn.config.locate_groups_max} groups",
                check="locate_groups_max",
            ),
            turn.revision,
        )
    routes: list[Route] = []
    missing: list[Missing] = []
    for group_id, found in zip(event.groups, turn.routes(event.groups), strict=True):
        group = turn.group(group_id) if found is None else None
        copy = pinning.readable_copy(turn, group_id, event.near) if group is not None else None
        if group is not None and copy is not None:
            found = pinning.route(turn, group, copy)  # noqa: PLW2901
        if found is not None:
            routes.append(found)
            continue
        missing.append(
            Missing(group_id, -1, Reason.NONE)
            if group is None
            else Missing(group_id, int(group.state), group.reason)
        )
        if event.prefix:
            break
    if event.touch:
        pinning.note_lookup(turn, event.groups, routes, event.near, chain=event.chain)
    if event.prefetch:
        prefetch.request(turn, routes, event.near)
    return Located(tuple(routes), tuple(missing))


def describe(turn: Turn, event: Describe) -> QueryAnswer:
    state = turn.state
    group = turn.group(event.group)
    if group is None:
        return Refused(Refusal("UnknownGroup", check="known"), turn.revision)
    copies = state.copies.get(group.id, NO_COPIES)
    places: list[CopyId | GroupId] = [*[copy.id for copy in copies], group.id]
    holds = chain.from_iterable(turn.holds_on(place) for place in places)
    _, last_ms, count, *_ = state.access.get(group.id, UNUSED)
    lines = [
        line_of(found)
        for hold in islice(holds, turn.config.holds_told_max)
        if (found := find(turn, hold)) is not None
    ]
    return Described(
        group.spec,
        group.state,
        group.epoch,
        group.version,
        group.reason,
        group.manifest,
        group.target,
        group.source,
        group.cause,
        group.leaving,
        tuple(_copy_line(turn, copy) for copy in copies),
        tuple(sorted(lines, key=lambda line: line.hold)),
        last_ms,
        count,
    )


def _copy_line(turn: Turn, copy: Copy) -> CopyLine:
    tier = turn.state.hints.get(copy.id, copy.tier)
    return CopyLine(
        copy.id,
        copy.node,
        tier,
        copy.role,
        copy.absent,
        turn.state.pinned.get(copy.id, 0),
        copy.store,
    )


def list_groups(turn: Turn, event: ListGroups) -> QueryAnswer:
    """Return one page of groups, in ID order.

    A page examines a bounded number of groups, so a filtered page may be short even though more
    groups match.
    """
    state, config = turn.state, turn.config
    if not 1 <= event.limit <= config.list_max:
        return Refused(
            Refusal(
                "BadRequest", f"the page limit must be 1 to {config.list_max}", check="list_max"
            ),
            turn.revision,
        )
    found: list[GroupLine] = []
    last, more = event.after, False
    for looked, group_id in enumerate(_candidates(turn, event)):
        if len(found) == event.limit or looked == config.list_look_max:
            more = True
            break
        last = group_id
        if _passes(turn, state.groups[group_id], event):
            found.append(_group_line(turn, state.groups[group_id]))
    return Listed(tuple(found), more, last)


def _candidates(turn: Turn, event: ListGroups) -> Iterator[GroupId]:
    """Return the group IDs after `event.after` that may match the filters, in order.

    Use the index for a filter if it lists few groups, and otherwise all group IDs.
    """
    state = turn.state
    for wanted, there in (
        (event.request, state.by_request.get(event.request, ())),
        (event.block, state.by_block.get(event.block, ())),
        (event.node, state.copies_at.get(event.node, {}).values()),
    ):
        if wanted and len(there) <= turn.config.list_look_max:
            return iter(sorted({group_id for group_id in there if group_id > event.after}))
    return ids_after(state.in_order, event.after)


def _passes(turn: Turn, group: Group, event: ListGroups) -> bool:
    key = group.spec.key
    if turn.tenant not in ("", key.tenant):
        return False
    if event.tenant not in ("", key.tenant) or not matches(group.spec, event.model, event.revision):
        return False
    if event.request not in ("", group.spec.request) or (
        event.block and event.block not in group.spec.block_ids
    ):
        return False
    return not event.node or any(
        copy.node == event.node for copy in turn.state.copies.get(group.id, NO_COPIES)
    )


def _group_line(turn: Turn, group: Group) -> GroupLine:
    state = turn.state
    copies = state.copies.get(group.id, NO_COPIES)
    authority = authority_of(copies)
    node, tier = NodeName(""), Tier.DRAM
    if authority is not None:
        node, tier = authority.node, state.hints.get(authority.id, authority.tier)
    key = group.spec.key
    return GroupLine(
        group.id,
        group.state,
        group.epoch,
        group.version,
        node,
        tier,
        len(copies),
        sum(state.pinned.get(copy.id, 0) for copy in copies),
        state.referred.get(group.id, 0),
        group.spec.size_bytes,
        len(group.spec.sizes),
        key.tenant,
        key.model,
        key.prefix,
        key.model_revision,
    )


def status(turn: Turn, event: Status) -> QueryAnswer:
    state = turn.state
    lines = [_node_line(turn, name) for name in sorted(state.nodes)]
    lines += [_store_line(turn, store.name) for store in turn.config.stores]
    counters = tuple(sorted(state.counters.items()))
    return StatusReport(
        tuple(lines),
        len(state.sessions),
        len(state.groups),
        sum(state.holding.values()) - sum(map(len, state.lost.values())),
        turn.now,
        state.meta.store_id,
        counters,
        hottest=read_rates.hottest(turn),
        limits=tuple(
            [
                state.tenants[name]
                for name in sorted(state.tenants)
                if turn.tenant in ("", name) or name == "*"
            ]
        ),
    )


def _node_line(turn: Turn, name: NodeName) -> NodeLine:
    state = turn.state
    node = state.nodes[name]
    link = state.links.get(name)
    ready = link is not None and link.ready and not health.has(state, name, Part.INBOUND)
    return NodeLine(
        name,
        node.address,
        node.incarnation,
        node.alive,
        ready,
        node.draining,
        False,
        node.capacity,
        state.used.get(name, 0),
        capacity.withheld(state, name),
        len(state.copies_at.get(name, ())),
        link.tiers if link is not None else (),
        link.stuck if link is not None and not turn.tenant else (),
        health.of_node(state, name),
    )


def _store_line(turn: Turn, name: NodeName) -> NodeLine:
    state = turn.state
    return NodeLine(
        name,
        Peer(""),
        0,
        True,
        True,
        False,
        True,
        capacity.capacity_of(turn, name),
        state.used.get(name, 0),
        0,
        len(state.copies_at.get(name, ())),
        (),
        (),
    )


WANTS = ("readable", "settled", "gone", "drained", "purged")
OF_PLACES = ("drained", "purged")  # conditions whose subject is in the `node` field


def await_(turn: Turn, event: Await) -> None:
    """Respond now if the condition holds, or else wait up to `timeout_ms` and `wait_ms_max`."""
    state, config = turn.state, turn.config
    refusal = validation.too_long(config, event)
    if event.want not in WANTS:
        refusal = Refusal(
            "BadRequest", f"{event.want[:80]!r} is not one of {', '.join(WANTS)}", check="want"
        )
    elif event.want == "drained" and event.node not in state.nodes:
        refusal = Refusal("UnknownNode", f"{event.node!r}", check="known_node")
    elif event.want == "purged" and event.node not in state.purges:
        refusal = Refusal(
            "BadRequest",
            "no such purge: if the directory was restored since, purge again",
            check="known_purge",
        )
    elif len(state.waiters) >= config.waiters_max:
        refusal = Refusal(
            "Overloaded",
            f"{config.waiters_max} waiters",
            check="waiters_max",
            retry_after_ms=config.retry_after_ms,
        )
    if refusal is not None:
        told(turn, event.client, event.token, Refused(refusal, turn.revision))
        return
    if event.want not in OF_PLACES and turn.group(event.group) is None:
        told(turn, event.client, event.token, Awaited(event.group, "gone", -1, 0, Reason.NONE))
        return
    due = turn.now + min(max(0, event.timeout_ms), config.wait_ms_max)
    waiter = Waiter(event.client, event.token, event.want, event.group, event.copy, event.node, due)
    outcome = _outcome(turn, waiter)
    if outcome or event.timeout_ms <= 0:
        _tell(turn, waiter, outcome or "timeout")
        return
    _wait(turn, waiter)


def promise(turn: Turn, client: Peer, token: str, group: GroupId, copy: CopyId, due: int) -> None:
    """Register a waiter that notifies the sender of a `Create` when the copy is readable.

    The notification is best effort. A client that receives none sends an `Await`.
    """
    if len(turn.state.waiters) < turn.config.waiters_max:
        _wait(turn, Waiter(client, token, "readable", group, copy, NodeName(""), due))


def _wait(turn: Turn, waiter: Waiter) -> None:
    state, key = turn.state, (waiter.client, waiter.token)
    _leave(state, key)
    state.waiters[key] = waiter
    state.awaited.setdefault(waiter.node if waiter.want in OF_PLACES else waiter.group, {})[key] = (
        None
    )
    turn.wake(waiter.due)


def _leave(state: DirectoryState, key: tuple[str, str]) -> None:
    """Remove the waiter with this client and token, if there is one."""
    waiter = state.waiters.pop(key, None)
    if waiter is not None:
        drop_from(state.awaited, waiter.node if waiter.want in OF_PLACES else waiter.group, key)


def _outcome(turn: Turn, waiter: Waiter) -> str:
    """Return the outcome of a wait, or "" while it must continue."""
    state = turn.state
    if waiter.want == "drained":
        return "" if waiter.node in state.nodes and state.copies_at.get(waiter.node) else "drained"
    if waiter.want == "purged":
        return "" if waiter.node in state.passes else "purged"
    group = state.groups.get(waiter.group)
    if group is None:
        return "gone"
    if waiter.want == "settled":
        live = group.state in table.MOVING and (
            waiter.copy == NO_COPY or group.target == waiter.copy
        )
        return "" if live else "settled"
    if group.state in (State.EVICTING, State.EVICTED) and waiter.want == "readable":
        return "gone"
    if waiter.want == "gone":
        return "gone" if group.state is State.EVICTED else ""
    if waiter.copy != NO_COPY:
        return _of_copy(copy_in(state.copies[group.id], waiter.copy))
    return "readable" if any(is_readable(copy) for copy in state.copies[group.id]) else ""


def _of_copy(copy: Copy | None) -> str:
    """Return the outcome of a wait for one specific copy, or "" while it must continue.

    The group's state is not enough, because the group may be readable through another client's
    write.
    """
    if copy is None or copy.role is Role.RETIRING or copy.role is Role.FREEING:
        return "gone"
    return "readable" if is_readable(copy) else ""


def _tell(turn: Turn, waiter: Waiter, outcome: str) -> None:
    group = turn.state.groups.get(waiter.group)
    if group is None:
        obstacle = (
            purging.obstacle(turn.state) if (waiter.want, outcome) == ("purged", "timeout") else ""
        )
        answer = Awaited(waiter.group, outcome, -1, 0, Reason.NONE, obstacle)
    else:
        answer = Awaited(group.id, outcome, int(group.state), group.epoch, group.reason)
    told(turn, waiter.client, waiter.token, answer)


def look(turn: Turn) -> None:
    """Respond to the waiters whose group, drain or purge reached its outcome in this step."""
    state = turn.state
    places: list[GroupId | NodeName] = [*turn.touched, *turn.emptied]
    for key in [key for place in places for key in state.awaited.get(place, ())]:
        waiter = state.waiters[key]
        outcome = _outcome(turn, waiter)
        if outcome:
            _leave(state, key)
            _tell(turn, waiter, outcome)


def expire(turn: Turn) -> None:
    state = turn.state
    for key, waiter in [
        (key, waiter) for key, waiter in state.waiters.items() if waiter.due <= turn.now
    ]:
        _leave(state, key)
        _tell(turn, waiter, _outcome(turn, waiter) or "timeout")
