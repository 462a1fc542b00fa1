"""The postconditions: the record-level invariants of `specs/invariants.md`, one function each.

Each function takes `(transition, view, after)`. Those in `UNIVERSAL` hold for every copy,
represented by the affected copy and one arbitrary other. Those in `EXISTENTIAL` require a copy to
exist, among the affected copy and the copies that `Facts` names. For each invariant ID, they
together state what the directory's runtime checks assert of a whole record and of two successive
states, and what a single step may do.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, cast

from pinfold.core.directory.records.table import MOVING, READABLE, On, Row
from pinfold.core.ids import Role, State
from proofs.given import can_be_read, in_store, is_spare, stays
from proofs.logic import every, implies, no, one_of, some
from proofs.view import (
    AUTHORITATIVE,
    FREEING,
    INCOMING,
    NOBODY,
    NONE,
    REPLICA,
    RETIRING,
    After,
    Any,
    End,
    Named,
    Seen,
    View,
    is_listed,
    is_making,
    names,
    role_before,
)

Property = Callable[[Row, View, After], bool]

ORDER: Final = {
    (INCOMING, AUTHORITATIVE),
    (INCOMING, REPLICA),
    (INCOMING, FREEING),
    (AUTHORITATIVE, RETIRING),
    (AUTHORITATIVE, FREEING),
    (REPLICA, AUTHORITATIVE),
    (REPLICA, RETIRING),
    (REPLICA, FREEING),
    (RETIRING, AUTHORITATIVE),
    (RETIRING, FREEING),
}
"""The legal changes of a copy's role. RETIRING is reversible, and FREEING is final."""


def _is(end: End, role: int) -> bool:
    return every(end.listed, end.role == role)


def _read(end: End) -> bool:
    return every(end.listed, can_be_read(end.role, end.absent))


def _both(row: Row, v: View, after: After) -> tuple[tuple[Seen, int, bool, End], ...]:
    """Return `(before, role before, whether it was listed, after)` for each copy in the view.

    These are the affected copy, if the event has one, and the arbitrary other copy.
    """
    assert isinstance(v, Any)
    other = (v.o, v.o.role, v.others >= 1, after.others[0])
    if row.on in NOBODY:
        return (other,)
    return (v.c, role_before(row, v.c), is_listed(row), after.c), other


def ends_where_the_table_says(row: Row, v: View, after: After) -> bool:
    """TABLE: a transition ends in one of its declared target states."""
    return after.g.state in row.to


def founds(row: Row) -> bool:
    """Return whether the transition gives the group the content of a found, sealed copy."""
    return row.on is On.FOUND and row.role is Role.AUTHORITATIVE


def readable_is_sealed(row: Row, v: View, after: After) -> bool:
    """COPY-1: a readable group has its content's manifest hash, which only sealing sets.

    A readable copy belongs to a readable group.
    """
    g = after.g
    readable = g.state in READABLE
    copies = [implies(_read(end), readable) for _, _, _, end in _both(row, v, after)]
    if row.on is On.CREATE:
        return every(*copies, not readable)
    manifest = cast(int, g.manifest)
    wanted = v.told if row.on is On.SEALED or founds(row) else v.manifest
    return every(*copies, manifest == wanted, manifest != 0 if readable else True)


def authority_where_it_may_be(row: Row, v: View, after: After) -> bool:
    """COPY-2: only a readable group has an authoritative copy or replicas.

    The group's state tells whether the authoritative copy is on a node or in a shared store. Of the
    other copies, only those that `Facts` names can become authoritative.
    """
    assert isinstance(v, Any)
    state = after.g.state
    ends = [end for _, _, _, end in _both(row, v, after)]
    other = after.others[0]
    return every(
        *[
            implies(_is(end, AUTHORITATIVE), every(state in READABLE, end.store == in_store(state)))
            for end in ends
        ],
        *[implies(_is(end, REPLICA), state in READABLE) for end in ends],
        implies(_is(other, AUTHORITATIVE), some(other.n == v.authority, other.n == v.promote)),
    )


def ids_stay(row: Row, v: View, after: After) -> bool:
    """COPY-3: a copy keeps its ID, and its role follows `ROLE_CHANGES`. FREEING is final.

    A new copy starts as INCOMING.
    """
    parts = []
    for seen, role, _, end in _both(row, v, after):
        legal = [every(role == a, end.role == b) for a, b in ORDER]
        parts += [end.n == seen.n, implies(end.listed, some(role == end.role, *legal))]
    return every(
        *parts, after.c.role == INCOMING if row.on in (On.CREATE, On.MOVE, On.REPLICATE) else True
    )


def one_owner_per_epoch(row: Row, v: View, after: After) -> bool:
    """OWN-1: the state, the authoritative copy and its incarnation are fixed within an epoch."""
    parts = [after.g.state is row.state]
    for seen, role, listed, end in _both(row, v, after):
        was = every(listed, role == AUTHORITATIVE)
        parts += [was == _is(end, AUTHORITATIVE), implies(was, seen.incarnation == end.incarnation)]
    return implies(after.g.epoch == v.epoch, every(*parts))


def numbers_rise(row: Row, v: View, after: After) -> bool:
    """EPOCH-1: epoch and version never decrease, and every change increases the version.

    The epoch never exceeds the current revision.
    """
    same = row.on in (On.PIN, On.REF, On.DELETE)
    g = after.g
    return every(
        v.epoch <= g.epoch,
        g.epoch <= v.revision,
        g.version >= 1,
        g.version == v.version if same else g.version > v.version,
        g.epoch == v.epoch if same else True,
    )


def move_is_live(row: Row, v: View, after: After) -> bool:
    """MOVE-1: a record has a target or a source only during a write or a move.

    A group that is being evicted has no incoming copy, and an EVICTED group has no copies. During a
    write, the writer's copy is the only incoming one and is on a node. A group is not declared lost
    while an intact copy exists.
    """
    g = after.g
    state = g.state
    target, source = g.target.revision, g.source.revision
    parts = [
        target >= 0 if is_making(state) else target == NONE,
        True if state in MOVING else source == NONE,
    ]
    assert isinstance(v, Any)
    intact = some(every(v.o.role == REPLICA, no(v.o.absent)), is_spare(row.state, v, v.o, v.o.role))
    if row.state in READABLE and row.on is not On.EVICT:
        parts.append(
            implies(every(v.others >= 1, intact), state not in (State.EVICTING, State.EVICTED))
        )
    for _, _, _, end in _both(row, v, after):
        parts += [
            implies(
                every(end.listed, end.n == target), every(end.role == INCOMING, is_making(state))
            ),
            implies(every(end.listed, end.n == source), end.role == AUTHORITATIVE),
        ]
        if state in MOVING:
            parts.append(implies(_is(end, AUTHORITATIVE), end.n == source))
        if state is State.WRITING:
            parts.append(implies(_is(end, INCOMING), every(end.n == target, no(end.store))))
        elif state not in READABLE:
            parts.append(no(_is(end, INCOMING)))
        if state is State.EVICTED:
            parts.append(no(end.listed))
    return every(*parts)


def absent_keeps_bytes(row: Row, v: View, after: After) -> bool:
    """MOVE-2: only a copy that has complete data on a node can be absent.

    Only an eviction makes an authoritative copy FREEING. The source of a completed move retires
    first, and is kept while no other copy is readable.
    """
    parts = []
    for seen, role, listed, end in _both(row, v, after):
        parts.append(
            implies(
                every(end.listed, end.absent),
                every(end.role != INCOMING, end.role != FREEING, no(end.store)),
            )
        )
        parts.append(
            implies(every(listed, role == AUTHORITATIVE, _is(end, FREEING)), row.on is On.EVICT)
        )
        last = every(listed, v.readable == 0, is_spare(row.state, v, seen, role))
        parts.append(implies(every(last, _is(end, FREEING)), row.on is On.EVICT))
    return every(*parts)


def held_is_not_freed(row: Row, v: View, after: After) -> bool:
    """USE-1: a pinned copy with data is neither freed nor removed, unless it is lost.

    A FREEING copy has no pins.
    """
    parts = []
    for i, (seen, role, listed, end) in enumerate(_both(row, v, after)):
        held = every(listed, seen.pins > 0, role != INCOMING)
        lost = row.on is On.GONE and i == 0
        parts += [
            implies(held, no(_is(end, FREEING))),
            implies(held, True if lost else end.listed),
            implies(_is(end, FREEING), end.pins == 0),
            implies(end.listed, end.pins >= 0),
        ]
    return every(*parts)


def holds_are_kept(row: Row, v: View, after: After) -> bool:
    """HOLD-1: a new pin is counted, and only the writer can hold an incoming copy.

    An EVICTING or EVICTED group has no deferred eviction.
    """
    state = after.g.state
    parts = [implies(after.g.leaving, state not in (State.EVICTING, State.EVICTED))]
    for _, _, _, end in _both(row, v, after):
        parts.append(implies(every(_is(end, INCOMING), end.pins > 0), state is State.WRITING))
    if row.on in (On.PIN, On.CREATE):
        parts.append(every(after.c.listed, after.c.pins == v.c.pins + 1))
    return every(*parts)


def bytes_are_of_this_creation(row: Row, v: View, after: After) -> bool:
    """BYTES-1: a copy that is or can become readable was reserved by or after the last `Create`.

    Older copies hold different data. `created` changes only on `Create`, or when newer content is
    found.
    """
    g = after.g
    created = v.revision if row.on is On.CREATE else v.newest + 1 if founds(row) else v.created
    ends = [end for _, _, _, end in _both(row, v, after)]
    return every(
        *[implies(every(end.listed, end.role <= REPLICA), end.n >= g.created) for end in ends],
        g.created == created,
        g.created <= g.epoch,
    )


def space_is_kept(row: Row, v: View, after: After) -> bool:
    """CAP-1: a copy keeps its location and size, and leaves the record only when that is safe.

    The affected copy is removed only if it is gone, is aborted as gone, or times out while absent.
    Another copy is removed only by an eviction, and only if it is absent and unpinned.
    """
    assert isinstance(v, Any)
    parts = [
        every(end.slots == seen.slots, end.store == seen.store)
        for seen, _, _, end in _both(row, v, after)
    ]
    left = every(v.others >= 1, no(after.others[0].listed))
    parts.append(implies(left, every(row.on is On.EVICT, v.o.absent, v.o.pins == 0)))
    if is_listed(row):
        may_go = row.on is On.GONE or (
            v.gone if row.on is On.ENDED else every(row.on is On.DUE, v.c.absent)
        )
        parts.append(implies(no(after.c.listed), may_go))
    return every(*parts)


def evicting_has_something_to_wait_for(row: Row, v: View, after: After) -> bool:
    """LIVE-1: an EVICTING group has at least one copy, whose removal will end the eviction."""
    assert isinstance(v, Any)
    if after.g.state is not State.EVICTING:
        return True
    counted = v.stay if row.on is On.EVICT else v.others
    witness = every(counted >= 1, stays(v.o)) if row.on is On.EVICT else counted >= 1
    return every(
        implies(counted == 0, after.c.listed),
        implies(witness, some(after.c.listed, after.others[0].listed)),
    )


def exactly_one_authority(row: Row, v: View, after: After) -> bool:
    """COPY-2: a readable group has exactly one authoritative copy, and any other group has none.

    The exception is a move that continues after losing its source, which has none.
    """
    ends = [_is(end, AUTHORITATIVE) for end in (after.c, *after.others)]
    state = after.g.state
    wanted = after.g.source.revision >= 0 if state in MOVING else state in READABLE
    return every(one_of(*ends), some(*ends) == wanted)


def move_names_its_copies(row: Row, v: View, after: After) -> bool:
    """MOVE-1: a move's target and source are in the record, with their proper roles.

    An aborted move restores the previous state, promotes another copy, or declares the group lost.
    """
    assert isinstance(v, Named)
    g = after.g
    state = g.state
    ends = (after.c, *after.others)
    target = some(*[every(_is(end, INCOMING), end.n == g.target.revision) for end in ends])
    source = some(*[every(_is(end, AUTHORITATIVE), end.n == g.source.revision) for end in ends])
    parts = [target if is_making(state) else True, implies(g.source.revision >= 0, source)]
    if (
        row.on is On.ENDED
        and row.state in MOVING
        and row.role is not None
        and int(row.role) == INCOMING
    ):
        home = State.LOCAL if row.state is State.MIGRATING_OUT else State.REMOTE
        lost = v.authority < 0
        source_end, promoted = after.others[:2]
        parts += [
            implies(
                no(lost),
                every(
                    state is home, _is(source_end, AUTHORITATIVE), source_end.absent == v.a.absent
                ),
            ),
            implies(
                every(lost, v.promote >= 0),
                every(state in (State.LOCAL, State.REMOTE), _is(promoted, AUTHORITATIVE)),
            ),
            implies(every(lost, v.promote < 0), state in (State.EVICTING, State.EVICTED)),
            g.epoch > v.epoch,
        ]
    return every(*parts)


def last_readable_is_kept(row: Row, v: View, after: After) -> bool:
    """HOLD-1: while a group has a ref, only a loss can remove its last readable copy."""
    assert isinstance(v, Named)
    if row.on in (On.GONE, On.LAPSE):
        return True
    there = names(row, v)
    was = [every(there[0], no(v.a.absent)), every(there[1], no(v.spare))]
    if is_listed(row):
        was.append(can_be_read(role_before(row, v.c), v.c.absent))
    return implies(
        every(v.refs > 0, some(*was)), some(*[_read(end) for end in (after.c, *after.others)])
    )


ANY: Final[dict[str, Property]] = {
    "TABLE": ends_where_the_table_says,
    "OWN-1": one_owner_per_epoch,
    "EPOCH-1": numbers_rise,
    "COPY-1": readable_is_sealed,
    "COPY-2": authority_where_it_may_be,
    "COPY-3": ids_stay,
    "BYTES-1": bytes_are_of_this_creation,
    "USE-1": held_is_not_freed,
    "HOLD-1": holds_are_kept,
    "MOVE-1": move_is_live,
    "MOVE-2": absent_keeps_bytes,
    "CAP-1": space_is_kept,
    "LIVE-1": evicting_has_something_to_wait_for,
}
"""By invariant ID, the properties that must hold for every copy."""

NAMED: Final[dict[str, Property]] = {
    "COPY-2": exactly_one_authority,
    "MOVE-1": move_names_its_copies,
    "HOLD-1": last_readable_is_kept,
}
"""By invariant ID, the properties that require a certain copy to exist."""


IDS: Final = tuple(ANY)
"""All invariant IDs, in the order of `UNIVERSAL`. They include those of `EXISTENTIAL`."""

ONLY: list[str] = []
"""The invariant IDs to check, or empty for all.

An unconfirmed contract is rerun for one ID at a time, to identify the failing invariant.
"""


def check(invariant: str, row: Row, v: View, after: After) -> bool:
    """Return whether one invariant holds, as far as this view can express it."""
    found = (ANY if isinstance(v, Any) else NAMED).get(invariant)
    return True if found is None else found(row, v, after)


def holds(row: Row, v: View, after: After) -> bool:
    """Return whether all selected invariants hold. This is the postcondition of every proof."""
    return every(*[check(invariant, row, v, after) for invariant in ONLY or IDS])
