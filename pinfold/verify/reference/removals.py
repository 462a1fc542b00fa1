"""Rules for the groups and copies that disappear between two views.

`old` is a group's description before the change, and `view` is the view after it.
"""

from __future__ import annotations

from typing import Final

from pinfold.core import commands
from pinfold.core.answers import CopyLine, Described
from pinfold.core.ids import FREEING, REPLICA, RETIRING, GroupId, HoldKind, NodeName, Reason
from pinfold.core.reports import Part
from pinfold.verify.reference.capacity import find_spare_node, fits, has_space, is_under_pressure
from pinfold.verify.reference.state import ModelState
from pinfold.verify.reference.view import (
    READABLE_ROLES,
    View,
    is_automatic_replica,
    is_conflict,
    is_evicted,
    list_readable,
    require,
)

POLICIES_WITH_TTL: Final = ("adaptive", "ttl")


# Groups.


def check_removal(model: ModelState, old: Described, view: View) -> None:
    """Check that a group that is no longer live was lost, or evicted with a cause."""
    key = old.spec.group
    if not is_evicted(view.groups.get(key)):
        check_lost_group_has_no_copy(old, view)
        return
    check_evicted_group_has_no_ref(model, old)
    if model.entries[key].is_unwanted or _is_superseded(model, old, view):
        return
    if view.groups[key].reason is Reason.DRAINED:
        check_drain_evicts_as_last_resort(model, old, view)
    else:
        check_eviction_has_cause(model, old, view)


def check_lost_group_has_no_copy(old: Described, view: View) -> None:
    """REPL-2: a group is lost only with all of its readable copies."""
    for copy in list_readable(old):
        require(copy.copy not in view.copies, "REPL-2", "a group with a readable copy is lost")


def check_evicted_group_has_no_ref(model: ModelState, old: Described) -> None:
    """HOLD-1: no group is evicted while a caller has a ref on it."""
    for hold in model.holds.list_live(old.spec.group):
        require(not hold.is_ref, "HOLD-1", "evicted under a ref")
    # A ref that ended with this eviction is no longer live, but was never released.
    for line in old.holds:
        if line.kind == HoldKind.REF:
            require(line.hold not in model.holds.holds, "HOLD-1", "evicted under a ref")


def check_drain_evicts_as_last_resort(model: ModelState, old: Described, view: View) -> None:
    """DRAIN-1: a drain evicts only its node's groups, and none that another node has space for."""
    require(_may_drain_evict(model, old, view), "DRAIN-1", "a drain evicts a group that fits")
    check_drain_waits_for_missing_nodes(model, old, view)
    check_drain_waits_for_failing_stores(model, old, view)


def check_drain_waits_for_missing_nodes(model: ModelState, old: Described, view: View) -> None:
    """DRAIN-1: a drain gives up no group while a node that could take it may still return."""
    limit_ms = model.settings.absent_limit_ms
    sources = [model.hosts[copy.node] for copy in old.copies if model.is_draining(copy.node)]
    if any(view.now >= source.draining_since + limit_ms for source in sources):
        return
    for name, host in model.hosts.items():
        if name not in view.locations or view.is_alive(name) or host.is_draining:
            continue
        may_return = view.now < host.seen_at + limit_ms
        is_suitable = fits(model, view.locations[name], old.spec.slots)
        is_awaited = may_return and is_suitable and not host.has_refused_drain
        require(not is_awaited, "DRAIN-1", f"a drain does not wait for {name}")


def check_drain_waits_for_failing_stores(model: ModelState, old: Described, view: View) -> None:
    """DRAIN-1: a drain gives up no group while a shared store with space may still recover."""
    sources = [copy.node for copy in old.copies if model.is_draining(copy.node)]
    must_wait = all(_must_wait_for_store(model, source, view) for source in sources)
    require(not must_wait, "DRAIN-1", "a drain evicts beside a store that may recover")


def _must_wait_for_store(model: ModelState, source: NodeName, view: View) -> bool:
    host = model.hosts[source]
    if host.is_hurried or view.now >= host.draining_since + model.settings.absent_limit_ms:
        return False
    # A drain may evict one group so that a larger one fits elsewhere.
    slots = max(group.spec.slots for group in model.view.groups.values())
    return any(
        all(
            _is_failing_with_space(model, source, store, slots, each) for each in (model.view, view)
        )
        for store in host.stores
    )


def _is_failing_with_space(
    model: ModelState, source: NodeName, store: NodeName, slots: int, view: View
) -> bool:
    if source not in view.locations or store not in view.locations:
        return False
    symptoms = [(each.part, each.subject) for each in view.locations[source].symptoms]
    return (Part.STORE, store) in symptoms and has_space(model, view.locations[store], slots)


def check_unrequested_deferral(model: ModelState, key: GroupId, view: View) -> None:
    """EVICT-1: apart from a command or a purge, only a drain marks a held group for eviction."""
    old = model.view.groups.get(key)
    require(old and _may_drain_evict(model, old, view), "EVICT-1", "a group leaves unasked")
    check_drain_waits_for_missing_nodes(model, model.view.groups[key], view)


def check_eviction_has_cause(model: ModelState, old: Described, view: View) -> None:
    """EVICT-1: an eviction that no caller requested has a cause.

    The causes are the group's TTL, a put that replaces its unreadable data, a gap in its spilled
    chain, a drain, and a limit of its location or its tenant.
    """
    has_other_cause = (
        _is_expired(model, old, view.now)
        or _is_replaced_by_put(model, old)
        or _is_spilled_behind_gap(model, old)
        or any(is_under_pressure(model, old.spec, copy.node, view) for copy in old.copies)
    )
    if not has_other_cause:
        is_drained = any(model.is_draining(copy.node) for copy in old.copies)
        require(is_drained, "EVICT-1", f"{old.spec.key.prefix} is evicted without a cause")
        check_drain_waits_for_failing_stores(model, old, view)


def _is_superseded(model: ModelState, old: Described, view: View) -> bool:
    """Return whether a newer group has other bytes for one of this group's chunks."""
    write = model.entries[old.spec.group].write
    for other in view.list_overlapping(old.spec):
        is_newer = any(copy.copy.revision > write for copy in list_readable(other))
        if is_newer and other.manifest and is_conflict(old, other):
            return True
    return False


def _may_drain_evict(model: ModelState, old: Described, view: View) -> bool:
    is_drained = any(model.is_draining(copy.node) for copy in old.copies)
    full = tuple([name for name, host in model.hosts.items() if host.has_refused_drain])
    return is_drained and not find_spare_node(model, old, view, avoid=full)


def _is_expired(model: ModelState, old: Described, now: int) -> bool:
    has_ttl = old.spec.ttl_ms > 0 and model.settings.eviction in POLICIES_WITH_TTL
    return has_ttl and model.entries[old.spec.group].used_at + old.spec.ttl_ms <= now


def _is_replaced_by_put(model: ModelState, old: Described) -> bool:
    is_put_again = any(put.group == old.spec.group for put in model.list_waiting_puts())
    return is_put_again and not model.is_loadable(old)


def _is_spilled_behind_gap(model: ModelState, old: Described) -> bool:
    return model.entries[old.spec.group].is_cut_off and any(copy.store for copy in old.copies)


# Copies of a group that stays.


def check_dropped_copies(model: ModelState, old: Described, view: View, request: object) -> None:
    """Check each copy that the cluster has dropped without a request."""
    new = view.groups[old.spec.group]
    dropped = {copy.copy for copy in new.copies if copy.role in (RETIRING, FREEING)}
    # A copy that a fault took in the same change counts as kept: the cluster did not drop it.
    readable = list_readable(old) + list_readable(new)
    kept = {copy.copy: copy for copy in readable if copy.copy not in dropped}
    for copy in old.copies:
        is_newly_dropped = copy.copy in dropped and copy.role in READABLE_ROLES
        if is_newly_dropped and not _is_drop_requested(old, copy, request):
            check_owed_copies_stay(model, old, copy, list(kept.values()), view)
            check_replica_is_dropped_for_cause(model, old, copy, view)


def _is_drop_requested(old: Described, copy: CopyLine, request: object) -> bool:
    if copy.copy == old.move_source:
        return True
    match request:
        case commands.DropReplica():
            return copy.copy == request.copy
        case commands.Move():  # a copy at the target takes over from the owner at once
            return copy.role is not REPLICA
        case commands.Replicate():  # a requested replica replaces automatic ones
            return is_automatic_replica(copy)
    return False


def check_owed_copies_stay(
    model: ModelState, old: Described, dropped: CopyLine, kept: list[CopyLine], view: View
) -> None:
    """REPL-3: background work leaves a group its promised copies, or one in a shared store.

    While another copy stays, a drain may drop one that it cannot or need not replace, and a full
    shared store may drop its replica.
    """
    key = old.spec.group
    owed = model.entries[key].copies
    if len(kept) >= owed or any(copy.store for copy in kept):
        return
    if model.is_draining(dropped.node):
        is_excused = view.groups[key].leaving or not find_spare_node(model, old, view)
    elif dropped.store and dropped.role is REPLICA:
        is_excused = is_under_pressure(model, old.spec, dropped.node, view)
    else:
        is_excused = False
    require(kept and is_excused, "REPL-3", f"{dropped.copy} is dropped, but {owed} copies are owed")


def check_replica_is_dropped_for_cause(
    model: ModelState, old: Described, dropped: CopyLine, view: View
) -> None:
    """HOT-1: outside a drain, no pinned replica is dropped, and a requested one only for space."""
    has_promise = model.entries[old.spec.group].copies > 1  # REPL-3 applies instead
    if dropped.role is not REPLICA or has_promise or model.is_draining(dropped.node):
        return
    require(not view.copies[dropped.copy].pins, "HOT-1", "a pinned replica is dropped")
    if not is_automatic_replica(dropped):
        lacks_space = is_under_pressure(model, old.spec, dropped.node, view)
        require(lacks_space, "HOT-1", "a requested replica is dropped although there is space")
