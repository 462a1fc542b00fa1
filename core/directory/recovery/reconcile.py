"""Node reports and inventories, and level-triggered repair of recorded against reported state.

See Fencing and Reconciliation in protocol.md.
"""

from __future__ import annotations

from itertools import chain, islice
from typing import Final

from pinfold.core import orders
from pinfold.core.directory.context import Turn
from pinfold.core.directory.handlers import membership
from pinfold.core.directory.records import migration
from pinfold.core.directory.records.indexes import ids_after, is_unchanged
from pinfold.core.directory.records.ledger import (
    authority_of,
    copy_in,
    happen,
    order_freeing,
    order_making,
    read_off,
)
from pinfold.core.directory.records.table import On
from pinfold.core.directory.records.transitions import Known
from pinfold.core.directory.recovery import adoption, rollback, scans
from pinfold.core.directory.state import Comparison, Copy, Group, Link, Node, Parts
from pinfold.core.errors import Refusal
from pinfold.core.evolve import evolve
from pinfold.core.ids import FREEING, INCOMING, NO_COPY, WRITING, CopyId, NodeName, Reason, Tier
from pinfold.core.reports import (
    Condition,
    CopyDone,
    CopyFailed,
    CopyLost,
    Fact,
    Freed,
    Heartbeat,
    Inventory,
    InventoryEntry,
    Report,
    Sealed,
    StoreScanned,
    TierChanged,
)

ON_SEALED = On.SEALED
_ALREADY_SEALED: Final = Refusal("StaleReport", check="legal")
LOOKS: Final = 8
"""Maximum batches of `housekeeping_items` copies that one step compares if nothing has changed."""


def report(turn: Turn, event: Report) -> None:
    """Apply the facts in a node's report, in order. Each fact is idempotent.

    A report from an older incarnation has no effect (FENCE-1).
    """
    node = membership.is_current(turn, event.node, event.incarnation)
    if node is None:
        membership.refuse_incarnation(turn, event.node, event.incarnation)
        return
    if turn.state.prefetches:
        turn.wake(turn.now)
    for fact in event.facts:
        refusal = _fact(turn, node, fact)
        if refusal is not None:
            turn.count("stale_facts")
        if turn.state.halted:
            return


def heartbeat(turn: Turn, event: Heartbeat) -> None:
    """Apply the facts that a heartbeat repeats, then renew the node's lease.

    The facts come first, because the response acknowledges them. Most are duplicates.
    """
    if rollback.halts_on(turn, event):
        return
    node = membership.is_current(turn, event.node, event.incarnation)
    if node is not None:
        for fact in event.facts:
            _fact(turn, node, fact)
            if turn.state.halted:
                return
    membership.heartbeat(turn, event)


def _fact(turn: Turn, node: Node, fact: Fact) -> Refusal | None:
    if isinstance(fact, StoreScanned):
        _scanned(turn, node, fact)
        return None
    state = turn.state
    group_id = state.group_of.get(fact.copy)
    if group_id is None:
        # On an awaited node, the inventory decides whether a complete copy is adopted. Sending an
        # order now would make that inventory stale.
        if isinstance(fact, Sealed | CopyDone) and not adoption.is_awaited(state, node.name):
            _unknown(turn, node, fact.copy, None)
        return Refusal("StaleReport", f"{fact.copy} is unknown", check="listed")
    # Fast path for a group that is already readable, because heartbeats repeat every `Sealed`.
    if type(fact) is Sealed and group_id in state.routes:
        return _ALREADY_SEALED
    group = state.groups[group_id]
    copy = copy_in(state.copies[group_id], fact.copy)
    if copy is None or not _speaks_for(turn, node, group, copy):
        return Refusal(
            "StaleReport", f"{node.name} is not responsible for {fact.copy}", check="speaks_for"
        )
    if isinstance(fact, Sealed):
        return _sealed(turn, group, copy, fact.manifest)
    if isinstance(fact, CopyDone | CopyFailed):
        return _has_ended(turn, group, copy, fact)
    if isinstance(fact, TierChanged):
        _tier(turn, copy, fact.tier)
        return None
    if isinstance(fact, CopyLost):
        return migration.gone(turn, group, copy, fact.reason)
    assert isinstance(fact, Freed)
    # This deletion may predate the object's adoption, so let a scan decide whether it is gone.
    if copy.store and copy.role not in (FREEING, INCOMING) and state.restored:
        return Refusal("StaleReport", f"{fact.copy} was adopted after that order", check="legal")
    return migration.gone(turn, group, copy, Reason.NONE if copy.role is FREEING else Reason.LOST)


def _has_ended(turn: Turn, group: Group, copy: Copy, fact: CopyDone | CopyFailed) -> Refusal | None:
    """Apply a `CopyDone` or `CopyFailed`, and track whether the shared store involved is readable.

    A completed spill also shows that the store is readable, because the object was read back.
    """
    state, source = turn.state, authority_of(turn.state.copies[group.id])
    store = source.node if source is not None and source.store and not copy.store else NodeName("")
    if isinstance(fact, CopyDone):
        state.unreadable.pop(copy.node if copy.store else store, None)
        return migration.done(turn, group, copy, fact.manifest)
    refusal = migration.end_incoming(turn, group, copy.id, fact.reason)
    if refusal is None and source is not None and store and fact.reason is Reason.FAILED:
        gives_nothing(
            turn, state.groups[group.id], source, state.unreadable.setdefault(store, turn.now)
        )
    return refusal


def gives_nothing(turn: Turn, group: Group, owner: Copy, since: int) -> None:
    """Declare a requested group's copy lost once its shared store has been unreadable for too long.

    While the copy is recorded, no client can put the group again. Held groups, and groups that are
    not requested, keep waiting for the store.
    """
    held = owner.id in turn.state.pinned or group.id in turn.state.referred
    if turn.now - since >= turn.config.unreadable_limit_ms and not held:
        migration.gone(turn, group, owner, Reason.LOST)


def _speaks_for(turn: Turn, node: Node, group: Group, copy: Copy) -> bool:
    """Return whether a node may report on a copy.

    A node reports on its own copies, and on those in any shared store that it can reach.
    """
    if not copy.store:
        return copy.node == node.name
    return copy.node in node.stores


def _sealed(turn: Turn, group: Group, copy: Copy, manifest: bytes) -> Refusal | None:
    if not manifest:
        return Refusal(
            "ManifestMismatch",
            f"{copy.id} was sealed without a manifest hash",
            check="manifest_given",
        )
    return happen(
        turn, group, ON_SEALED, copy, Known(turn.revision + 1, turn.now, manifest=manifest)
    )


def _tier(turn: Turn, copy: Copy, tier: Tier) -> None:
    """Record the tier that a node reports for a copy.

    The tier is only a hint: it is not persisted, and changes neither revision nor version.
    """
    hints = turn.state.hints
    before = hints.get(copy.id, copy.tier)
    if before is not tier:
        turn.count("demotions" if tier > before else "promotions")
    if copy.tier is tier:
        hints.pop(copy.id, None)
    else:
        hints[copy.id] = tier
    if before is not tier:
        turn.state.routes.pop(turn.state.group_of[copy.id], None)


def inventory(turn: Turn, event: Inventory) -> None:
    """Collect the parts of a node's inventory, then start comparing it with the records.

    A part from another snapshot, term or incarnation restarts the collection.
    """
    node = membership.is_current(turn, event.node, event.incarnation)
    if node is None:
        membership.refuse_incarnation(turn, event.node, event.incarnation)
        return
    state = turn.state
    if not 1 <= event.parts <= turn.config.inventory_parts_max or not 0 <= event.part < event.parts:
        turn.count("bad_inventories")
        return
    if event.page:
        _take_page(turn, node, event)
        return
    arriving = state.arriving.get(node.name)
    stamp = (event.incarnation, event.term, event.number, event.snapshot)
    if (
        arriving is None
        or (arriving.incarnation, arriving.term, arriving.number, arriving.snapshot) != stamp
    ):
        if (
            arriving is not None
            and arriving.snapshot > event.snapshot
            and arriving.incarnation == event.incarnation
        ):
            return
        arriving = Parts(*stamp, ())
    if any(
        _regressed(turn, node.name, entry.copy)
        for entry in event.entries
        if entry.copy not in state.group_of
    ):
        return
    parts = (
        *(part for part in arriving.parts if part[0] != event.part),
        (event.part, event.entries),
    )
    if len(parts) < event.parts:
        state.arriving[node.name] = Parts(*stamp, parts)
        if adoption.is_awaited(state, node.name) and _is_current(
            turn, node, event.term, event.number
        ):
            adoption.take_part(turn, node.name, event.entries)
        return
    state.arriving.pop(node.name, None)
    current = _is_current(turn, node, event.term, event.number)
    pieces = tuple([entries for _, entries in sorted(parts, key=lambda part: part[0])])
    state.comparing[node.name] = Comparison(event.term, event.number, current, pieces)
    state.links[node.name] = evolve(state.links.get(node.name) or Link(), strange=False)
    compare_some(turn, node.name)


def _take_page(turn: Turn, node: Node, event: Inventory) -> None:
    """Adopt or free the copies in the response to the latest `Identify` page.

    If a page is lost, the next inventory restarts the identification.
    """
    link = turn.state.links.get(node.name) or Link()
    if link.pages and (event.term, event.number) == (turn.state.meta.term, link.asked[1]):
        if adoption.is_awaited(turn.state, node.name) and _is_current(
            turn, node, event.term, event.number
        ):
            for entry in adoption.take_part(turn, node.name, event.entries):
                _unknown(turn, node, entry.copy, entry)
        adoption.ask_next(turn, node.name, link.pages)


def compare_some(turn: Turn, name: NodeName) -> None:
    """Compare one batch of a node's full inventory with the records. Later ticks do the rest.

    A batch ends after `housekeeping_items` writes, or once it has examined enough copies.
    """
    state, most = turn.state, turn.config.housekeeping_items
    # An awaited node is compared in one step, so that a copy that was adopted and then lost cannot
    # be adopted again.
    awaited = adoption.is_awaited(state, name)
    before, looks = len(turn.persist), LOOKS
    while name in state.comparing:
        if not awaited and (looks == 0 or len(turn.persist) - before >= most):
            turn.wake(turn.now)
            return
        looks -= 1
        _compare_next(turn, state.nodes[name], state.comparing[name], most)


def _compare_next(turn: Turn, node: Node, work: Comparison, most: int) -> None:
    """Compare the next `limit` recorded copies, in ID order, with one part of the inventory.

    At the end of the part, its unrecorded copies are handled. The last part also covers all higher
    IDs.
    """
    state = turn.state
    part, last = work.parts[0], len(work.parts) == 1
    listed = list(islice(ids_after(state.listed.get(node.name, []), work.after), most))
    if not last:
        upto = part[-1].copy if part else work.after
        listed = [copy_id for copy_id in listed if copy_id <= upto]
    entries = {entry.copy: entry for entry in part}
    for copy_id in listed:
        group_id = state.group_of.get(copy_id)
        copy = None if group_id is None else copy_in(state.copies[group_id], copy_id)
        if (
            group_id is None
            or copy is None
            or is_unchanged(state, group_id, copy, entries.get(copy_id))
        ):
            continue
        # Absence counts only if no order about the copy was sent after the inventory was taken
        # (INV-1).
        counts = work.term == state.meta.term and work.number >= state.ordered.get(copy_id, 0)
        _compare(turn, node, state.groups[group_id], copy, entries.get(copy_id), counts)
    if len(listed) == most:
        state.comparing[node.name] = evolve(work, after=listed[-1])
        return
    here = state.copies_at.get(node.name, {})
    unknown = [entry for entry in part if entry.copy not in here]
    if adoption.is_awaited(state, node.name):
        work = evolve(work, unknown=(*work.unknown, tuple(unknown)) if unknown else work.unknown)
    else:
        for entry in unknown:
            _unknown(turn, node, entry.copy, entry)
    if last:
        del state.comparing[node.name]
        _compared(turn, node, work)
    else:
        state.comparing[node.name] = evolve(
            work, parts=work.parts[1:], after=part[-1].copy if part else work.after
        )


def _compared(turn: Turn, node: Node, work: Comparison) -> None:
    """Adopt the copies that restored records lack, and mark the node ready for new copies."""
    state = turn.state
    ask: list[CopyId] = []
    if adoption.is_awaited(state, node.name):
        free, ask = adoption.take(turn, node.name, chain(*work.unknown), current=work.current)
        told = {entry.copy: entry for entry in chain(*work.unknown)}
        for copy_id in free:
            _unknown(turn, node, copy_id, told[copy_id])
    if work.term == state.meta.term:
        link = state.links.get(node.name) or Link()
        state.links[node.name] = evolve(
            link, seen=max(link.seen, work.number), seen_at=turn.now, ready=not ask
        )
        if not link.ready:
            state.in_vain.clear()  # the node may now be a target for a drain
    if ask:
        adoption.ask(turn, node.name, ask)


def _is_current(turn: Turn, node: Node, term: int, number: int) -> bool:
    """Return whether a node had received every mutating order when it took this inventory."""
    return term == turn.state.meta.term and number >= adoption.last_change(turn.state, node.name)


def _compare(
    turn: Turn, node: Node, group: Group, copy: Copy, entry: InventoryEntry | None, counts: bool
) -> None:
    """Reconcile one recorded copy with its inventory entry, which is None if the copy is missing.

    Presence always counts. A missing or FREEING copy counts only if `absence_counts` is set.
    """
    role = copy.role
    if entry is None:
        if counts:
            migration.gone(turn, group, copy, Reason.NONE if role is FREEING else Reason.LOST)
        else:
            _order_again(turn, group, copy)
        return
    if role is FREEING:
        if entry.condition is not Condition.FREEING and counts:
            order_freeing(turn, copy)
        elif entry.condition is not Condition.FREEING:
            _order_again(turn, group, copy)
        return
    if entry.condition is Condition.VERIFIED:
        _present(turn, node, group, copy, entry)
        return
    if role is INCOMING:
        if entry.condition is Condition.FREEING and counts:
            migration.end_incoming(turn, group, copy.id, Reason.FAILED)
        return
    # A RESERVED entry is outdated: the copy was verified after this inventory, and that report
    # arrived first. FREEING is final: the node released the copy without an order, so the copy is
    # lost.
    if entry.condition is Condition.FREEING and counts:
        migration.gone(turn, group, copy, Reason.LOST)


def _present(turn: Turn, node: Node, group: Group, copy: Copy, entry: InventoryEntry) -> None:
    """Apply a VERIFIED inventory entry: seal, commit or restore the copy, or drop it as corrupt."""
    if copy.role is INCOMING:
        if group.state is WRITING:
            _sealed(turn, group, copy, entry.manifest)
        else:
            migration.done(turn, group, copy, entry.manifest)
        return
    if entry.manifest != group.manifest and copy.id.revision >= group.created:
        migration.gone(turn, group, copy, Reason.CORRUPT)
        return
    if copy.absent:
        happen(
            turn, group, On.RETURN, copy, read_off(turn, group, copy, incarnation=node.incarnation)
        )
        turn.count("returns")
    _tier(turn, copy, entry.tier)


def _order_again(turn: Turn, group: Group, copy: Copy) -> None:
    """Resend a copy's last order under a new number, because the inventory predates that order."""
    if copy.role is FREEING:
        order_freeing(turn, copy)
    elif copy.role is INCOMING:
        order_making(turn, group, copy)


def _unknown(turn: Turn, node: Node, copy_id: CopyId, entry: InventoryEntry | None) -> None:
    """Order a node to free an unrecorded copy, unless the copy's ID proves a rollback."""
    if copy_id.shard != turn.state.meta.shard or _regressed(turn, node.name, copy_id):
        return
    state = turn.state
    state.links[node.name] = evolve(state.links.get(node.name) or Link(), strange=True)
    if entry is None or entry.condition is not Condition.FREEING:
        turn.order(node.name, orders.Free(copy_id), NO_COPY)


def _regressed(turn: Turn, place: NodeName, copy_id: CopyId) -> bool:
    """Halt the directory if it never issued this copy ID, and return whether it halted.

    Such an ID means that the metadata store is out of date, so unknown copies must not be freed.
    The ID is compared with the revision before this step, so that the step's own changes cannot
    make it look old.
    """
    meta = turn.state.meta
    if copy_id.shard != meta.shard or not rollback.was_never_issued(turn.state, copy_id.revision):
        return False
    rollback.halt(turn, f"{place} has {copy_id}")
    return True


def _scanned(turn: Turn, node: Node, fact: StoreScanned) -> None:
    """Collect a steward's listing of a shared store, and compare it with the records.

    Only the most recently ordered scan counts. A missing object is looked up by name before it is
    declared lost.
    """
    state = turn.state
    note = state.scans.get(fact.store)
    if (
        note is None
        or (state.meta.term, note.node, note.number) != (fact.term, node.name, fact.number)
        or fact.store not in node.stores
        or sum([len(one.objects) for one in (*note.told, fact)]) > turn.config.scan_objects_max
    ):
        turn.count("stale_scans")
        return
    if any(_regressed(turn, fact.store, copy_id) for copy_id in fact.objects):
        return
    told = (*[one for one in note.told if one.part != fact.part], fact)
    if len(told) < fact.parts:
        state.scans[fact.store] = evolve(note, told=told)
        return
    fact = evolve(
        fact,
        objects=tuple(chain(*[one.objects for one in told])),
        found=tuple(chain(*[one.found for one in told])),
    )
    scans.take_page(turn, note, fact)
