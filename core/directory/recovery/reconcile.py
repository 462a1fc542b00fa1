"""What nodes report, and level-triggered repair: wanted versus reported state (rules 7 and 8)."""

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
"""So many times `housekeeping_items` copies are compared in one step, if nothing has changed."""


def report(turn: Turn, event: Report) -> None:
    """Facts of the current incarnation, in order; each is idempotent.

    Older incarnations have no say (FENCE-1).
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
    """Facts that it repeats come first: they are confirmed by its answer.

    Most of them were heard before.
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
        # A whole copy may stay at an awaited node: its inventory decides. An order now would make
        # that one an old one.
        if isinstance(fact, Sealed | CopyDone) and not adoption.is_awaited(state, node.name):
            _unknown(turn, node, fact.copy, None)
        return Refusal("StaleReport", f"{fact.copy} is unknown", check="listed")
    # Readable already: heartbeats repeat every seal.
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
    # A scan finds out whether the object is gone.
    if copy.store and copy.role not in (FREEING, INCOMING) and state.restored:
        return Refusal("StaleReport", f"{fact.copy} was adopted after that order", check="legal")
    return migration.gone(turn, group, copy, Reason.NONE if copy.role is FREEING else Reason.LOST)


def _has_ended(turn: Turn, group: Group, copy: Copy, fact: CopyDone | CopyFailed) -> Refusal | None:
    """A copy was made, or was not. What a store has taken was read there again."""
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
    """If a store gives nothing for long, what was wanted of it is lost: while it counted, nobody
    could put it again. What is held, and what nobody asks for, waits for the store.
    """
    held = owner.id in turn.state.pinned or group.id in turn.state.referred
    if turn.now - since >= turn.config.unreadable_limit_ms and not held:
        migration.gone(turn, group, owner, Reason.LOST)


def _speaks_for(turn: Turn, node: Node, group: Group, copy: Copy) -> bool:
    """A node answers for its own copies.

    For a store's copies, every node that can reach the store answers (rule 7).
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
    """A hint: no revision, no version, not persisted."""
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


# ---- inventories


def inventory(turn: Turn, event: Inventory) -> None:
    """Gather the parts of one snapshot, then compare it.

    Parts of another snapshot, term or incarnation start over.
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
    """Adopt or free the copies of the page that was asked for last.

    After a lost page, the next inventory starts again.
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
    """Compare a bite of a whole inventory with the record; the rest follows at the next Ticks.

    A bite ends with so many changes, or when it has looked at enough.
    """
    state, most = turn.state, turn.config.housekeeping_items
    # Then all at once: what was adopted and lost since must not come back.
    awaited = adoption.is_awaited(state, name)
    before, looks = len(turn.persist), LOOKS
    while name in state.comparing:
        if not awaited and (looks == 0 or len(turn.persist) - before >= most):
            turn.wake(turn.now)
            return
        looks -= 1
        _compare_next(turn, state.nodes[name], state.comparing[name], most)


def _compare_next(turn: Turn, node: Node, work: Comparison, most: int) -> None:
    """The next copies in the order of ids: those that are listed, up to the end of a part of the
    inventory; then what else the part has. The last part speaks for all ids above, too.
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
        # Absence counts only if nothing was ordered about the copy after the inventory was taken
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
    """The whole inventory is compared: adopt what a restored record lacks, and let the node take
    new copies.
    """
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
            state.in_vain.clear()  # from now on it takes copies
    if ask:
        adoption.ask(turn, node.name, ask)


def _is_current(turn: Turn, node: Node, term: int, number: int) -> bool:
    """Had the node taken every order that may change what it has when it made this inventory?"""
    return term == turn.state.meta.term and number >= adoption.last_change(turn.state, node.name)


def _compare(
    turn: Turn, node: Node, group: Group, copy: Copy, entry: InventoryEntry | None, counts: bool
) -> None:
    """Compare one listed copy with its node's entry.

    Presence always counts; absence and FREEING count only if `counts`.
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
    # RESERVED says nothing: the copy was verified after this inventory was taken, and that report
    # has arrived first. FREEING is final: the node has let the copy go without an order, so it is
    # lost.
    if entry.condition is Condition.FREEING and counts:
        migration.gone(turn, group, copy, Reason.LOST)


def _present(turn: Turn, node: Node, group: Group, copy: Copy, entry: InventoryEntry) -> None:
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
    """The last order about the copy was not taken when the inventory was made: send it again under
    a new number (rule 7).
    """
    if copy.role is FREEING:
        order_freeing(turn, copy)
    elif copy.role is INCOMING:
        order_making(turn, group, copy)


def _unknown(turn: Turn, node: Node, copy_id: CopyId, entry: InventoryEntry | None) -> None:
    """A copy in no record is freed, unless its id is newer than this directory."""
    if copy_id.shard != turn.state.meta.shard or _regressed(turn, node.name, copy_id):
        return
    state = turn.state
    state.links[node.name] = evolve(state.links.get(node.name) or Link(), strange=True)
    if entry is None or entry.condition is not Condition.FREEING:
        turn.order(node.name, orders.Free(copy_id), NO_COPY)


def _regressed(turn: Turn, place: NodeName, copy_id: CopyId) -> bool:
    """Is the copy newer than this directory? Then the directory's store is an old one: stop, before
    unknown copies are freed.

    It is compared with the revision before this step: what the step itself decides must not make an
    id look old.
    """
    meta = turn.state.meta
    if copy_id.shard != meta.shard or not rollback.was_never_issued(turn.state, copy_id.revision):
        return False
    rollback.halt(turn, f"{place} has {copy_id}")
    return True


# ---- stores


def _scanned(turn: Turn, node: Node, fact: StoreScanned) -> None:
    """A steward's list of a store's objects, against the record; counts only for the scan that was
    ordered last. What it lacks is looked for by name before it is lost.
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
