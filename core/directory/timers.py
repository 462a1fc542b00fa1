"""The `Tick` handler: deadlines, lease expiry and periodic background work.

Each decision is committed like any other change. Each pass is bounded by `housekeeping_items`.
Remaining work sets the alarm for an immediate next `Tick` (see "Bounded work" in protocol.md).
"""

from __future__ import annotations

from itertools import chain, islice

from pinfold.core.directory.context import Turn
from pinfold.core.directory.handlers import membership, purging, queries, sessions
from pinfold.core.directory.policy import (
    balancing,
    draining,
    eviction,
    prefetch,
    ranking,
    shared_prefixes,
    tenants,
    usage,
)
from pinfold.core.directory.records import holds, ledger, migration, quotas
from pinfold.core.directory.records.indexes import stays
from pinfold.core.directory.records.ledger import copy_in, happen, read_off
from pinfold.core.directory.records.table import On
from pinfold.core.directory.recovery import reconcile
from pinfold.core.directory.state import OWN
from pinfold.core.ids import CopyId, GroupId, Reason, Role, State

RETIRING = Role.RETIRING


def tick(turn: Turn) -> None:
    """Run all work that is due, in a fixed order."""
    state, now = turn.state, turn.now
    repairs = now >= state.repair_at
    if repairs:
        state.repair_at = now + turn.config.repair_ms
        state.in_vain.clear()  # a move's backoff may have ended since the last visit
        state.slow_to_free.clear()
    for session in [number for number, due in state.session_due.items() if due <= now]:
        left = sessions.end_session(turn, session)
        if left:
            turn.count("holds_expired", left)
    for owner in tuple(state.released):
        holds.release_some(turn, owner, turn.config.housekeeping_items)
    for name in tuple(state.lapsing):
        membership.lapse_some(turn, name)
    for name in [name for name, due in state.node_due.items() if due <= now]:
        membership.lapse(turn, state.nodes[name])
    for name in tuple(state.comparing):
        reconcile.compare_some(turn, name)
    _timed_copies(turn)
    purging.go_on(turn, repairs)
    _ending(turn)
    if state.recounting is not None:
        quotas.recount(turn, state.recounting)
    eviction.make_room(turn)
    for node in [node for node in state.nodes.values() if node.draining]:
        draining.drain(turn, node)
    shared_prefixes.replicate(turn)
    balancing.advance(turn)
    prefetch.advance(turn)
    usage.save(turn)
    if repairs:
        _stores(turn)
        _cut_off(turn)
        _idle_nodes(turn)
        tenants.expire(turn)
    queries.expire(turn)


def _timed_copies(turn: Turn) -> None:
    """Act on a batch of copies whose deadline has passed.

    INCOMING and absent copies come first, because ending one can make a RETIRING copy necessary.
    """
    state, most = turn.state, turn.config.housekeeping_items
    due = chain.from_iterable(
        state.timed[due].items() for due in sorted([due for due in state.timed if due <= turn.now])
    )
    late = []
    for copy_id, group_id in sorted(islice(due, most)):
        copy = copy_in(state.copies[group_id], copy_id)
        if copy is not None and copy.role is RETIRING and not copy.absent:
            late.append((copy_id, group_id))
        else:
            _time_is_up(turn, copy_id, group_id)
    for copy_id, group_id in late:
        _time_is_up(turn, copy_id, group_id)


def _time_is_up(turn: Turn, copy_id: CopyId, group_id: GroupId) -> None:
    """Abort, drop or free one copy, if its deadline still applies.

    No RETIRING copy is freed while an expired node's copies are being marked absent. The
    authoritative copy may be among the unmarked ones, and the RETIRING copy would then be the last.
    """
    group = turn.state.groups[group_id]
    copy = copy_in(turn.state.copies[group_id], copy_id)
    if copy is None or not 0 < copy.due <= turn.now:
        return
    if copy.absent:
        migration.gone(turn, group, copy, Reason.LOST)
    elif copy.role is Role.INCOMING:
        migration.end_incoming(turn, group, copy.id, Reason.DEADLINE)
    elif copy.role is RETIRING and not turn.state.lapsing and not stays(turn.state, group, copy):
        happen(turn, group, On.DUE, copy, read_off(turn, group, copy))


def _ending(turn: Turn) -> None:
    """Run a batch of unblocked deferred evictions, and delete EVICTED records."""
    state = turn.state
    for group_id in list(islice(state.ending, turn.config.housekeeping_items)):
        group = state.groups[group_id]
        if group.state is State.EVICTED:
            ledger.forget(turn, group)
        elif migration.evict(turn, group, Reason.EVICTED) is None:
            turn.count("evictions_asked")


def _stores(turn: Turn) -> None:
    """Resend deletion orders to each shared store's steward, and order a scan when one is due."""
    state, now = turn.state, turn.now
    for store in turn.config.stores:
        steward = ledger.steward_of(state, store.name)
        if not steward:
            continue
        unfreed = state.unfreed.get(store.name, {})
        for copy_id in list(islice(unfreed, turn.config.housekeeping_items)):
            unfreed[copy_id] = unfreed.pop(copy_id)
            _repeat_free(turn, copy_id)
        note = state.scans.get(store.name)
        if note is None or note.due <= now:
            ledger.order_scan(turn, store.name, steward, now + turn.config.scan_ms)


def _repeat_free(turn: Turn, copy_id: CopyId) -> None:
    copy = copy_in(turn.state.copies[turn.state.group_of[copy_id]], copy_id)
    if copy is not None:
        ledger.order_freeing(turn, copy)


def _cut_off(turn: Turn) -> None:
    """Track the shared stores that no live node can reach, as after a change of node settings.

    Such a store counts as unreadable, so groups that are requested from it are eventually lost.
    """
    state, now = turn.state, turn.now
    stores = [place for place in state.copies_at if place not in state.nodes]
    some_node = any(node.alive for node in state.nodes.values())
    places = [store for store in stores if some_node and not ledger.steward_of(state, store)]
    state.cut_off = {place: state.cut_off.get(place, now) for place in places}
    for group_id in state.sought:
        owner = ledger.authority_of(state.copies.get(group_id, ledger.NO_COPIES))
        if owner is not None and owner.node in state.cut_off:
            reconcile.gives_nothing(turn, state.groups[group_id], owner, state.cut_off[owner.node])
    state.sought.clear()


def _idle_nodes(turn: Turn) -> None:
    """Remove the nodes that hold no copies and have been unreachable for `node_forget_ms`.

    In many clusters a node gets a new name at each start. A directory without persisted records may
    know such a node only by its mark.
    """
    state, now = turn.state, turn.now
    others = {OWN, *[store.name for store in turn.config.stores]}
    for name in [name for name in {**state.nodes, **state.marks} if name not in others]:
        node = state.nodes.get(name)
        if (node is not None and node.alive) or name in state.copies_at:
            state.idle.pop(name, None)
        elif now - state.idle.setdefault(name, now) >= turn.config.node_forget_ms:
            membership.forget(turn, name)


def next_due(turn: Turn) -> int:
    """Return the next directory time at which a `Tick` is needed.

    This is recomputed after each `Tick`. In between, `StepContext.request_tick` moves the alarm
    earlier. An early `Tick` is harmless.
    """
    state, now = turn.state, turn.now
    due = [*state.session_due.values(), *state.node_due.values(), *state.timed]
    due += [waiter.due for waiter in state.waiters.values()]
    due += [waiting.due for waiting in state.deferred.values()]
    if (expiring := ranking.lowest(turn, ranking.EXPIRY)) is not None:
        due.append(expiring[0])
    if state.common_heads or state.unsaved or state.balancing:
        due.append(now + turn.config.retry_after_ms)
    if state.hot and not state.balancing:
        due.append(state.balance_at)
    if state.passes:
        due.append(now if any(after for after, _ in state.passes.values()) else state.repair_at)
    if (
        state.ending
        or state.crowding
        or any(state.easing.values())
        or state.released
        or state.lapsing
        or state.comparing
    ):
        due.append(now)
    if state.recounting is not None:
        due.append(now)
    if state.short_of_room:
        # A fallback: a released hold or a freed copy usually triggers a `Tick` sooner.
        due.append(now + turn.config.repair_ms)
    drained = [node for node in state.nodes.values() if node.draining]
    if any(draining.has_work(state, turn.config, node) for node in drained):
        due.append(now)
    if turn.config.stores or any(state.copies_at.get(node.name) for node in drained):
        due.append(state.repair_at)
    return min(due, default=now + turn.config.repair_ms)
