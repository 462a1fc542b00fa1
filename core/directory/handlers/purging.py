"""Purges, which delete all data of a tenant, a model or a model revision.

A purge has three phases:

1. A pass over all groups evicts the matching ones. Meanwhile, a matching `Create` is refused.
2. The current revision is recorded as `last`. A matching copy whose ID is not later is *purged*.
3. The purge is complete (`gone`) once no purged copy is recorded, every node is alive, and no node
   or shared store has unrecorded copies.

The record stays until another purge needs its place, so that a directory that later adopts the
nodes' data frees the purged copies.
"""

from __future__ import annotations

from hashlib import blake2b
from itertools import islice
from typing import Final

from pinfold.core import effects
from pinfold.core.answers import ItemAnswer, PurgeAccepted
from pinfold.core.commands import Purge, Spec
from pinfold.core.directory.context import Turn
from pinfold.core.directory.records import migration
from pinfold.core.directory.records.indexes import ids_after
from pinfold.core.directory.records.ledger import NO_COPIES, happen, read_off
from pinfold.core.directory.records.table import On
from pinfold.core.directory.records.transitions import NOWHERE
from pinfold.core.directory.state import OWN, DirectoryState, Group, Node, Purged, is_awaited
from pinfold.core.errors import Refusal
from pinfold.core.evolve import evolve
from pinfold.core.ids import GroupId, NodeName, Reason
from pinfold.core.selection import matches, models_of, revisions_of

START: Final = GroupId(b"")
LOOK: Final = 16
"""Groups that all purges together examine per `Tick`, in multiples of `housekeeping_items`.

The batch can be large, because nearly all groups do not match.
"""

OF_TENANT: Final = 16
"""Maximum concurrent model purges of one tenant, so that other tenants can still purge."""


def name_of(tenant: str, model: str, revision: str = "") -> str:
    """Return the ID of a purge: a hash, so that it is short enough for a metadata store key."""
    selection = (tenant, model, revision) if revision else (tenant, model)
    return blake2b(
        ascii(selection).encode("ascii"), digest_size=16, person=b"pinfold-purge-1"
    ).hexdigest()


def purge(turn: Turn, body: Purge) -> ItemAnswer | Refusal:
    state, config = turn.state, turn.config
    if turn.tenant not in ("", body.tenant):
        return Refusal(
            "Forbidden", f"the caller's key is for tenant {turn.tenant!r}", check="own_tenant"
        )
    if (
        not body.tenant
        or len(body.tenant) + len(body.model) + len(body.revision) > config.key_chars_max
    ):
        return Refusal(
            "BadRequest",
            f"a purge needs a tenant, of at most {config.key_chars_max} characters",
            check="tenant",
        )
    name = name_of(body.tenant, body.model, body.revision)
    going = [one for one in state.passes if turn.tenant and state.purges[one].tenant == turn.tenant]
    if (body.model or body.revision) and name not in going and len(going) >= OF_TENANT:
        return Refusal(
            "TooManyRecords",
            f"{OF_TENANT} purges of this tenant are in progress",
            check="of_tenant",
        )
    over = ""
    if name not in state.purges and len(state.purges) >= config.purges_max:
        over = next((known for known, purged in state.purges.items() if purged.gone), "")
        if not over:
            return Refusal(
                "TooManyRecords", f"{config.purges_max} purges are in progress", check="purges_max"
            )
    turn.next_revision()
    if over:
        del state.purges[over]
        turn.persist.append((effects.PURGES, over, None))
    _put(turn, name, Purged(body.tenant, body.model, revision=body.revision))
    state.passes[name] = START, False
    state.repair_at = turn.now  # the first pass begins at once
    turn.wake(turn.now)
    turn.count("purges")
    return PurgeAccepted(name, turn.revision)


def _put(turn: Turn, name: str, purged: Purged) -> None:
    turn.state.purges[name] = purged
    turn.persist.append((effects.PURGES, name, purged))


def _of(state: DirectoryState, spec: Spec) -> list[Purged]:
    """Return the purges that match a group."""
    if not state.purges:
        return []
    names = [
        name_of(spec.key.tenant, model, revision)
        for model in models_of(spec)
        for revision in revisions_of(spec)
    ]
    return [state.purges[name] for name in names if name in state.purges]


def is_closed(state: DirectoryState, spec: Spec) -> bool:
    """Return whether a purge in its first pass forbids creating this group."""
    return any(not purged.last for purged in _of(state, spec))


def is_old(state: DirectoryState, spec: Spec, revision: int) -> bool:
    """Return whether a purge covers the copy of this group whose ID has `revision`."""
    return any(not purged.last or revision <= purged.last for purged in _of(state, spec))


def go_on(turn: Turn, begins: bool) -> None:
    """Advance each purge's pass by one batch. A new pass starts only if `may_start` is set."""
    state = turn.state
    bite = max(1, LOOK * turn.config.housekeeping_items // max(1, len(state.passes)))
    for name, (after, before) in tuple(state.passes.items()):
        if after == START and not begins:
            continue
        some = list(islice(ids_after(state.in_order, after), bite))
        found = [
            group_id
            for group_id in some
            if _give_up(turn, state.groups[group_id], state.purges[name])
        ]
        state.passes[name] = (some[-1], before or bool(found)) if some else (START, False)
        if not some:
            _pass_ends(turn, name, before)


def _give_up(turn: Turn, group: Group, purged: Purged) -> bool:
    """Evict a group that matches a purge, or defer the eviction until its write and holds end.

    Return whether the group still has a purged copy.
    """
    if group.spec.key.tenant != purged.tenant or not matches(
        group.spec, purged.model, purged.revision
    ):
        return False
    if not purged.last and not group.leaving:
        if migration.evict(turn, group, Reason.EVICTED) is None:
            turn.count("evictions_asked")
        else:
            happen(turn, group, On.LEAVE, NOWHERE, read_off(turn, group, NOWHERE))
    copies = turn.state.copies.get(group.id, NO_COPIES)
    return any(not purged.last or copy.id.revision <= purged.last for copy in copies)


def _pass_ends(turn: Turn, name: str, found: bool) -> None:
    """End a purge's pass over all groups.

    The first pass records `last`. A later one completes the purge if no purged copy can remain.
    """
    state = turn.state
    purged = state.purges[name]
    if not purged.last:
        turn.next_revision()
        _put(turn, name, evolve(purged, last=turn.revision))
    elif (
        found
        or not all(node.retired or has_told(state, node) for node in state.nodes.values())
        or _awaits(state)
    ):
        return
    elif not [store for store in turn.config.stores if not _is_tidy(turn, store.name, purged.last)]:
        # The list above is built in full, so that all stores are scanned at the same time.
        del state.passes[name]
        _put(turn, name, evolve(purged, gone=True))
        turn.emptied.append(NodeName(name))


def obstacle(state: DirectoryState) -> str:
    """Describe what the running purges are waiting for."""
    places = [
        name for name, node in state.nodes.items() if not (node.retired or has_told(state, node))
    ]
    places += [
        place for place in state.marks if place not in (OWN, *places) and is_awaited(state, place)
    ]
    return (
        f"an inventory from {', '.join(places)}"
        if places
        else "holds and writes to end, and nodes and stores to delete"
    )


def has_told(state: DirectoryState, node: Node) -> bool:
    """Return whether a node is alive and has reported an inventory without unrecorded copies.

    A node that was unreachable may have purged copies that are no longer recorded.
    """
    link = state.links.get(node.name)
    return node.alive and link is not None and link.ready and not link.strange


def _is_tidy(turn: Turn, store: NodeName, since: int) -> bool:
    """Return whether a scan since revision `since` found no unrecorded objects in a store.

    If no scan has, make the next scan due immediately.
    """
    state = turn.state
    note = state.scans.get(store)
    if state.tidy.get(store, 0) >= since or (note is None and store not in state.marks):
        return True
    if note is not None and not note.node:
        state.scans[store] = evolve(note, due=turn.now)
    return False


def _awaits(state: DirectoryState) -> bool:
    """Return whether any node or store has yet to report its contents after a restore."""
    return any(is_awaited(state, place) for place in state.marks if place != OWN)


def still_going(state: DirectoryState) -> dict[str, tuple[GroupId, bool]]:
    """Return a new pass for each incomplete purge, at the start of a term."""
    return {name: (START, False) for name, purged in state.purges.items() if not purged.gone}
