"""Admission of puts, which may wait for space at the directory instead of being refused.

Before a command with waiting `Create`s is applied, its groups are placed and their space is freed
in one batch. If a node has yet to confirm the frees, the command is deferred, and the session's
later commands queue behind it. A deferred command is neither applied nor answered, so to the
protocol it is a delayed message: a restart drops it, and the client resends it.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from pinfold.core.commands import Batch, Cancel, Command, Create
from pinfold.core.directory.context import Turn
from pinfold.core.directory.handlers import creation
from pinfold.core.directory.policy import eviction, placement, tenants
from pinfold.core.directory.records import capacity, quotas
from pinfold.core.directory.records.indexes import add
from pinfold.core.directory.state import Deferred
from pinfold.core.evolve import evolve
from pinfold.core.ids import GroupId, NodeName, SessionId

WAIT_MS: Final = 200
"""The longest deferral, which is below the client's retry interval.

The command is then applied with the space that is available.
"""
Plan = dict[GroupId | None, NodeName]
Booked = dict[str, tuple[int, int]]
"""The slots and records that a command adds, per tenant."""


def admit(turn: Turn, command: Command) -> Command | None:
    """Return the command with a node chosen for each put, or None if the command is deferred."""
    state, body = turn.state, command.body
    items = list(body.items) if isinstance(body, Batch) else [body]
    puts = {at: item for at, item in enumerate(items) if type(item) is Create and item.wait}
    if not puts or len(items) > turn.config.batch_items:
        return command
    parents = tuple(
        [
            put.spec.parent
            for put in puts.values()
            if put.spec.parent and put.spec.parent in state.groups
        ]
    )
    _protect(turn, parents, 1)
    claims: dict[NodeName, int] = {}
    planned: Plan = {}
    booked: Booked = {}
    for at, item in puts.items():
        if node := _place(turn, command.session, item, planned, booked):
            items[at] = evolve(item, node=node)
            slots = item.spec.slots
            add(claims, node, slots)
            add(state.claimed, node, slots)
    command = evolve(command, body=Batch(tuple(items)) if isinstance(body, Batch) else items[0])
    state.deferred[command.session] = Deferred(
        (command,), tuple(claims.items()), turn.tenant, turn.now + WAIT_MS, parents
    )
    if all(_fits(turn, node, state.claimed[node]) for node in claims):
        return _release(turn, command.session).commands[0]
    turn.count("puts_deferred", len(planned))
    turn.wake(turn.now + WAIT_MS)
    return None


def _place(turn: Turn, session: SessionId, item: Create, planned: Plan, booked: Booked) -> NodeName:
    """Choose a node for a new group and evict for it.

    Return "" if the `Create` will not reserve space.
    """
    spec = item.spec
    known = turn.state.groups.get(spec.group)
    if known is not None and not creation.would_write(turn, session, known):
        return placement.NONE
    if spec.group in planned or creation.check(turn, session, item) is not None:
        return placement.NONE
    if turn.state.tenants and tenants.pace(turn, item):
        return placement.NONE
    slots, tenant, after = spec.slots, spec.key.tenant, spec.parent or item.beside
    home = planned.get(after) or placement.home_of(turn, after)
    avoid = (item.avoid, *item.unreachable)
    node = placement.choose(
        turn,
        slots,
        wish=item.node,
        home=home,
        host=item.host,
        avoid=avoid,
        evicting=True,
        planned=len(planned),
    )
    if node and (quota := quotas.quota_of(turn.config, tenant, turn.state.tenants)):
        before, records = booked.get(tenant, (0, 0))
        if slots * 1000 > quota * turn.config.high or not eviction.free_quota(
            turn, tenant, before + slots, records + 1
        ):
            return placement.NONE
        booked[tenant] = before + slots, records + 1
    if node:
        eviction.free_for(turn, node, slots)
        planned[spec.group] = node
    return node


def enqueue(turn: Turn, command: Command) -> None:
    """Queue a command behind its session's deferred one.

    A duplicate is dropped, and a `Cancel` replaces the command with its sequence number.
    """
    waiting = turn.state.deferred[command.session]
    queued = {one.sequence: one for one in waiting.commands}
    if command.sequence not in queued or type(command.body) is Cancel:
        queued[command.sequence] = command
    if type(command.body) is Cancel:
        turn.wake(turn.now)
    turn.state.deferred[command.session] = evolve(
        waiting, commands=tuple([queued[number] for number in sorted(queued)])
    )


def resumable(turn: Turn) -> Iterator[Deferred]:
    """Remove and yield the deferrals that have their space or must stop waiting, oldest first."""
    state = turn.state
    for session, waiting in tuple(state.deferred.items()):
        short = [node for node, slots in waiting.claims if not _fits(turn, node, slots)]
        if waiting.due <= turn.now:
            state.slow_to_free.update(dict.fromkeys(short))
        elif short and session in state.sessions and type(waiting.commands[0].body) is not Cancel:
            continue
        yield _release(turn, session)


def _fits(turn: Turn, node: NodeName, slots: int) -> bool:
    """Return whether `slots` fit on a node, or nothing is being freed there to wait for."""
    return node not in turn.state.freeing or turn.state.used[node] + slots <= capacity.limit_of(
        turn, node
    )


def _release(turn: Turn, session: SessionId) -> Deferred:
    waiting = turn.state.deferred.pop(session)
    for node, slots in waiting.claims:
        add(turn.state.claimed, node, -slots)
    _protect(turn, waiting.parents, -1)
    return waiting


def _protect(turn: Turn, parents: tuple[GroupId, ...], more: int) -> None:
    """Protect the parents of pending puts from eviction as chain tails (1), or stop (-1)."""
    for parent in parents:
        add(turn.state.extending, parent, more)
        turn.state.unranked[parent] = None
