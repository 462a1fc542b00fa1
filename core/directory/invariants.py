"""The directory's invariants as functions. `specs/invariants.md` lists where each is checked.

- `check_group` checks one record, after every step that changed it.
- `check_all` checks a whole directory, every N steps and at the end of a run.
- `check_progress` checks that nothing regressed between two states of one directory.

Each raises `InvariantViolation` with the invariant's ID. The exception is never caught.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from itertools import chain
from typing import Any, Final

from pinfold.core.answers import Refused
from pinfold.core.directory.policy.ranking import ranks_of
from pinfold.core.directory.records.holds import parts_of
from pinfold.core.directory.records.indexes import is_offloaded, left_to_do, route
from pinfold.core.directory.records.ledger import NO_COPIES, authority_of, copy_in
from pinfold.core.directory.records.quotas import copies_counted, counts, quota_of
from pinfold.core.directory.records.table import MOVING, READABLE, On, find
from pinfold.core.directory.records.transitions import Known, can_be_heir, is_readable
from pinfold.core.directory.state import OWN, Copy, DirectoryConfig, DirectoryState, Group, Lease
from pinfold.core.errors import DOOR, InvariantViolation
from pinfold.core.ids import FREEING, NO_COPY, CopyId, GroupId, Reason, Role, State


def _fail(
    invariant: str, what: str, state: DirectoryState, group_id: GroupId | None = None
) -> None:
    """Raise `InvariantViolation`, with a dump of the group's record if `group_id` is given."""
    story: list[str] = []
    if group_id is not None:
        group = state.groups.get(group_id)
        if group is not None:
            story.append(
                f"group {group_id.hex()[:8]} {group.state.name} epoch {group.epoch} version "
                f"{group.version} target {group.target} source {group.source} reason "
                f"{group.reason.name}"
            )
        story += [
            (
                f"copy {copy.id} {copy.role.name}{' absent' * copy.absent} at {copy.node}, pins "
                f"{state.pinned.get(copy.id, 0)}"
            )
            for copy in state.copies.get(group_id, NO_COPIES)
        ]
    raise InvariantViolation(invariant, what, tuple(story))


def one_authority(state: DirectoryState, g: Group, copies: tuple[Copy, ...]) -> None:
    """COPY-2: a readable group has exactly one authoritative copy, and other groups have none.

    That copy is on a node or in a store, as the state implies. A move that lost its source has
    none.
    """
    found = [copy for copy in copies if copy.role is Role.AUTHORITATIVE]
    carried = g.state in MOVING and g.source == NO_COPY
    wanted = 1 if g.state in READABLE and not carried else 0
    if len(found) != wanted:
        _fail("COPY-2", f"{g.state.name} with {len(found)} authoritative copies", state, g.id)
    if found and found[0].store is not (g.state in (State.REMOTE, State.MIGRATING_IN)):
        _fail(
            "COPY-2",
            f"{g.state.name}, but the authoritative copy is at {found[0].node}",
            state,
            g.id,
        )


def one_owner(state: DirectoryState, g: Group, copies: tuple[Copy, ...]) -> None:
    """OWN-1: a group has at most one owner per epoch, the node with its authoritative copy."""
    owners = {
        (copy.node, copy.incarnation)
        for copy in copies
        if copy.role is Role.AUTHORITATIVE and not copy.store
    }
    if len(owners) > 1:
        _fail("OWN-1", f"owners {sorted(owners)}", state, g.id)


def live_move(state: DirectoryState, g: Group, copies: tuple[Copy, ...]) -> None:
    """MOVE-1: a move's target is INCOMING and its source is AUTHORITATIVE.

    Only a moving group has a source, and only a moving or WRITING group has a target.
    """
    target = copy_in(copies, g.target)
    if (g.state is State.WRITING or g.state in MOVING) != (
        target is not None and target.role is Role.INCOMING
    ):
        _fail("MOVE-1", "the target does not fit the state", state, g.id)
    if g.target != NO_COPY and target is None:
        _fail("MOVE-1", "the target is not in the list", state, g.id)
    source = copy_in(copies, g.source)
    if g.source != NO_COPY and (
        g.state not in MOVING or source is None or source.role is not Role.AUTHORITATIVE
    ):
        _fail("MOVE-1", "the source is not the authoritative copy of a moving group", state, g.id)
    if g.state in (State.EVICTING, State.EVICTED) and any(
        copy.role is Role.INCOMING for copy in copies
    ):
        _fail("MOVE-1", "a group being evicted has an incoming copy", state, g.id)
    if g.state is State.EVICTED and copies:
        _fail("MOVE-1", "EVICTED with copies", state, g.id)


def readable_is_sealed(state: DirectoryState, g: Group, copies: tuple[Copy, ...]) -> None:
    """COPY-1: a readable copy's record has the manifest hash that the copy's node verified."""
    if any(is_readable(copy) for copy in copies) and (g.state not in READABLE or not g.manifest):
        _fail("COPY-1", "a readable copy of a group that is not sealed", state, g.id)


def ids_are_unique(state: DirectoryState, g: Group, copies: tuple[Copy, ...]) -> None:
    """COPY-3: each copy ID is unique, not newer than the revision, and indexed under its group."""
    for copy in copies:
        if copy.id.revision > state.meta.revision or state.group_of.get(copy.id) != g.id:
            _fail(
                "COPY-3", f"{copy.id} is newer than the directory or indexed elsewhere", state, g.id
            )
    if len({copy.id for copy in copies}) != len(copies):
        _fail("COPY-3", "a copy ID appears twice in one record", state, g.id)


def held_is_not_freed(state: DirectoryState, g: Group, copies: tuple[Copy, ...]) -> None:
    """USE-1, MOVE-2: a pinned copy is never FREEING. INCOMING and FREEING copies are never
    absent.
    """
    for copy in copies:
        if copy.role is Role.FREEING and copy.id in state.pinned:
            _fail("USE-1", f"{copy.id} is FREEING under a pin", state, g.id)
        if copy.absent and copy.role in (Role.INCOMING, Role.FREEING):
            _fail("MOVE-2", f"{copy.id} is {copy.role.name} and absent", state, g.id)


def numbers_rise(state: DirectoryState, g: Group, copies: tuple[Copy, ...]) -> None:
    """EPOCH-1: the epoch does not exceed the current revision, and the version is at least 1."""
    if not 0 <= g.epoch <= state.meta.revision or g.version < 1:
        _fail("EPOCH-1", f"epoch {g.epoch} at revision {state.meta.revision}", state, g.id)


def leaving_is_there(state: DirectoryState, g: Group, copies: tuple[Copy, ...]) -> None:
    """HOLD-1: only a readable or WRITING group can have a deferred eviction."""
    if g.leaving and g.state in (State.EVICTING, State.EVICTED):
        _fail("HOLD-1", f"leaving in {g.state.name}", state, g.id)


LOCAL: Final = (
    one_authority,
    one_owner,
    live_move,
    readable_is_sealed,
    ids_are_unique,
    held_is_not_freed,
    numbers_rise,
    leaving_is_there,
)


def check_group(state: DirectoryState, group_id: GroupId) -> None:
    """Check all per-record invariants of one group. A deleted record passes."""
    group = state.groups.get(group_id)
    if group is not None:
        copies = state.copies.get(group_id, NO_COPIES)
        for check in LOCAL:
            check(state, group, copies)


def space_adds_up(state: DirectoryState, config: DirectoryConfig) -> None:
    """CAP-1: the slots in use at each location equal the sum of its copies and fit its capacity."""
    used: dict[Any, int] = {}
    for copies in state.copies.values():
        for copy in copies:
            used[copy.node] = used.get(copy.node, 0) + copy.slots
    if used != state.used:
        _fail("CAP-1", f"used {state.used}, recounted {used}", state)
    capacity = {
        store.name: store.capacity for store in config.stores if store.name not in state.shrunk
    }
    capacity.update(
        {
            name: node.capacity
            for name, node in state.nodes.items()
            if node.alive and name not in state.shrunk
        }
    )
    for name, limit in capacity.items():
        if used.get(name, 0) > limit:
            _fail("CAP-1", f"{name}: {used[name]} slots used of {limit}", state)


def holds_add_up(state: DirectoryState, config: DirectoryConfig) -> None:
    """HOLD-1, HOLD-2: the hold counts match the live hold records.

    Each hold also names a recorded copy or group, and has a live session or is being released.
    """
    pins: dict[Any, int] = {}
    refs: dict[Any, int] = {}
    on: dict[Any, dict[Any, None]] = {}
    owners = {session.owner for session in state.sessions.values()}
    count: Counter[Any] = Counter()
    for record in state.holds.values():
        if record.owner not in owners and record.owner not in state.released:
            _fail("HOLD-2", f"{record.id} has no session", state)
        for copy in record.run:
            if copy != NO_COPY and copy not in state.group_of:
                _fail("HOLD-1", f"{record.id} names unknown copy {copy}", state)
        for hold in parts_of(state, record):
            count[hold.owner] += 1
            if hold.lost:
                continue
            if hold.group not in state.groups:
                _fail("HOLD-1", f"{hold.id} names an unknown group", state)
            on.setdefault(hold.group if hold.copy == NO_COPY else hold.copy, {})[record.id] = None
            if hold.copy == NO_COPY:
                refs[hold.group] = refs.get(hold.group, 0) + 1
            else:
                pins[hold.copy] = pins.get(hold.copy, 0) + 1
                if copy_in(state.copies[hold.group], hold.copy) is None:
                    _fail("HOLD-1", f"{hold.id} names unknown copy {hold.copy}", state, hold.group)
    if (
        pins != state.pinned
        or refs != state.referred
        or on != state.holders
        or count != state.holding
    ):
        _fail("HOLD-1", "counts differ from live hold records", state)


def answers_add_up(state: DirectoryState, config: DirectoryConfig) -> None:
    """ONCE-1: each session stores exactly the responses from `low` to its last applied command.

    No stored response is a refusal that tells the client to retry the same sequence number.
    """
    for session, (applied, low) in state.progress.items():
        if session not in state.sessions:
            _fail("ONCE-1", f"progress of a session {session} that has ended", state)
        if any((session, number) not in state.answers for number in range(low, applied + 1)):
            _fail(
                "ONCE-1",
                f"session {session} lacks a stored response between {low} and {applied}",
                state,
            )
    if len(state.answers) != sum(
        applied + 1 - low for applied, low in state.progress.values() if applied
    ):
        _fail("ONCE-1", "a stored response is outside its session's window", state)
    for (asker, number), answered in state.answers.items():
        if isinstance(answered.answer, Refused) and answered.answer.refusal.reason in DOOR:
            reason = answered.answer.refusal.reason
            _fail(
                "ONCE-1",
                f"number {number} of session {asker} was consumed by {reason}: its caller would "
                "retry forever",
                state,
            )


def indexes_agree(state: DirectoryState, config: DirectoryConfig) -> None:
    """DUR-1: the indexes equal those that a restart would rebuild from the metadata store.

    Soft state refers only to recorded copies, groups and nodes. Otherwise it would grow without
    bound.
    """
    at: dict[Any, dict[Any, Any]] = {}
    group_of = {}
    unsettled, routes = {}, {}
    for group_id, copies in state.copies.items():
        g = state.groups[group_id]
        for copy in copies:
            at.setdefault(copy.node, {})[copy.id] = group_id
            group_of[copy.id] = group_id
        left = left_to_do(state, g, copies)
        if left is not None:
            unsettled[group_id] = left
        elif len(copies) == 1 and _may_be_pinned(g, copies[0]):
            routes[group_id] = route(state, g, copies[0])
    linked = [g for g in state.groups.values() if g.spec.parent is not None and counts(g)]
    freeing = [
        (c.node, c.slots) for copies in state.copies.values() for c in copies if c.role is FREEING
    ]
    requests = {(g.spec.request, g.id) for g in state.groups.values() if g.spec.request}
    blocks = {(block, g.id) for g in state.groups.values() for block in g.spec.block_ids}
    charged = state.charged
    if state.last_now is not None and state.recounting is None:
        limited = [
            g for g in state.groups.values() if quota_of(config, g.spec.key.tenant, state.tenants)
        ]
        charged = {
            g.id: (count * g.spec.slots, count)
            for g in limited
            if (count := copies_counted(state, g))
        }
    pairs = {
        "group_of": (group_of, state.group_of),
        "copies_at": (at, state.copies_at),
        "children": (Counter([g.spec.parent for g in linked]), state.children),
        "offloaded": (
            Counter([g.spec.parent for g in linked if is_offloaded(g, state.copies[g.id])]),
            state.offloaded,
        ),
        "freeing": (_sums(freeing), state.freeing),
        "claimed": (
            _sums([claim for waiting in state.deferred.values() for claim in waiting.claims]),
            state.claimed,
        ),
        "sorted_groups": (
            sorted(state.groups),
            [group for part in state.in_order for group in part],
        ),
        "sorted_copies": (
            {place: sorted(there) for place, there in at.items()},
            {place: list(chain.from_iterable(parts)) for place, parts in state.listed.items()},
        ),
        "unsettled": (unsettled, state.unsettled),
        "routes": (routes, {**routes, **state.routes}),
        "timed": (
            {(due, copy) for left in unsettled.values() for due, copy in left.due},
            _pairs(state.timed),
        ),
        "writes": (
            {(left.writer, g) for g, left in unsettled.items() if left.writer},
            _pairs(state.writes),
        ),
        "moves": (
            {(left.source, g) for g, left in unsettled.items() if left.source},
            _pairs(state.moves),
        ),
        "unfreed": (
            {one for left in unsettled.values() for one in left.unfreed},
            _pairs(state.unfreed),
        ),
        "ending": ({g for g, left in unsettled.items() if left.ends}, set(state.ending)),
        "coming": (
            Counter([place for left in unsettled.values() for place in left.coming]),
            state.coming,
        ),
        "leaving": (
            _sums([one for left in unsettled.values() for one in left.leaving]),
            state.leaving,
        ),
        "tenant_slots": (
            _sums([(state.groups[g].spec.key.tenant, slots) for g, (slots, _) in charged.items()]),
            state.taken,
        ),
        "tenant_records": (
            _sums([(state.groups[g].spec.key.tenant, count) for g, (_, count) in charged.items()]),
            state.records,
        ),
        "by_request": (requests, _pairs(state.by_request)),
        "by_block": (blocks, _pairs(state.by_block)),
    }
    for name, (wanted, kept) in pairs.items():
        if wanted != kept:
            _fail("DUR-1", f"index {name} differs from the records", state)
    soft: tuple[tuple[str, Collection[Any], Collection[Any]], ...] = (
        ("ordered", state.ordered, group_of),
        ("hints", state.hints, group_of),
        ("access", state.access, state.groups),
        ("idle", state.idle, {**state.nodes, **state.marks}),
        ("links", state.links, state.nodes),
        ("numbers", state.numbers, state.nodes),
    )
    for name, remembered, known in soft:
        if any(key not in known for key in remembered):
            _fail("DUR-1", f"{name} has an entry without a record", state)
    if state.last_now is not None:
        _order_agrees(state, config)


def _order_agrees(state: DirectoryState, config: DirectoryConfig) -> None:
    """DUR-1: the eviction order matches the records, holds and access statistics.

    A tenant without a quota is exempt, because its own index starts only with its first group that
    has a priority.
    """
    entries: dict[Any, list[Any]] = {}
    for scope, rank in chain.from_iterable(state.ranks.values()):
        entries.setdefault(scope, []).append(rank)
    kept = {
        scope: (list(chain.from_iterable(parts)), state.evictable[scope])
        for scope, parts in state.order.items()
    }
    if kept != {
        scope: (sorted(ranks), sum([rank[-2] for rank in ranks]))
        for scope, ranks in entries.items()
    }:
        _fail("DUR-1", "index order differs from the ranks", state)
    for g in [g for g in state.groups.values() if g.id not in state.unranked]:
        for scope, _ in set(ranks_of(state, config, g)).symmetric_difference(
            state.ranks.get(g.id, ())
        ):
            if (
                isinstance(scope, str)
                or not scope
                or (state.recounting is None and quota_of(config, scope[1], state.tenants))
            ):
                _fail("DUR-1", "index ranks differs from the records", state, g.id)


def _may_be_pinned(g: Group, c: Copy) -> bool:
    """Return whether the transition table allows a pin on the only copy of a group."""
    row, known = find(g, On.PIN, c), Known(0, readable=int(is_readable(c)))
    return row is not None and all(check.says(g, c, known) for check in row.checks)


def _pairs(table: Mapping[Any, Collection[Any]]) -> set[tuple[Any, Any]]:
    return {(key, item) for key, items in table.items() for item in items}


def _sums(slots: Collection[tuple[str, int]]) -> Counter[str]:
    total: Counter[str] = Counter()
    for place, more in slots:
        total[place] += more
    return total


def leases_end_as_fixed(state: DirectoryState, config: DirectoryConfig) -> None:
    """DUR-1: each session and live node has a tracked lease, which matches any persisted expiry."""
    living = {name for name, node in state.nodes.items() if node.alive}
    _leases_of("session", set(state.sessions), state.session_due, state.session_leases, state)
    _leases_of("node", living, state.node_due, state.node_leases, state)


def _leases_of(
    kind: str,
    holders: set[Any],
    counted: dict[Any, int],
    fixed: dict[Any, Lease],
    state: DirectoryState,
) -> None:
    if not fixed.keys() <= holders:
        _fail("DUR-1", f"a lease is persisted for an unknown {kind}", state)
    if state.last_now is None:
        return  # leases are not tracked until the directory has started
    if holders != counted.keys():
        _fail("DUR-1", f"the tracked {kind} leases differ from the records", state)
    for key, lease in fixed.items():
        if counted[key] != lease.due:
            _fail(
                "DUR-1",
                f"{kind} {key}: persisted lease expiry {lease.due}, tracked expiry {counted[key]}",
                state,
            )


WHOLE: Final = (space_adds_up, holds_add_up, answers_add_up, indexes_agree, leases_end_as_fixed)


def check_all(state: DirectoryState, config: DirectoryConfig) -> None:
    """Check the invariants of every record, then those of the whole directory."""
    for group_id in state.groups:
        check_group(state, group_id)
    for check in WHOLE:
        check(state, config)


def check_progress(before: DirectoryState, after: DirectoryState) -> None:
    """Check that nothing regressed between two states of one metadata store, even across restarts.

    Covers EPOCH-1, OWN-1, HOLD-1, COPY-3, MOVE-1, MOVE-2 and DUR-1.
    """
    for name in ("term", "revision", "clock_ms"):
        if getattr(after.meta, name) < getattr(before.meta, name):
            _fail("EPOCH-1", f"{name} decreased", after)
    for name, registered in before.nodes.items():
        known = after.nodes.get(name)
        if known is None and (registered.alive or name in before.copies_at):
            _fail("EPOCH-1", f"{name} was forgotten while alive or holding copies", after)
        if known is not None and known.incarnation < registered.incarnation:
            _fail("EPOCH-1", f"incarnation of {name} decreased", after)
    _leases_stay_fixed(before.session_leases, after.session_leases, after)
    _leases_stay_fixed(before.node_leases, after.node_leases, after)
    for group_id, group in before.groups.items():
        later = after.groups.get(group_id)
        if later is None or later.created != group.created:
            continue
        if later.epoch < group.epoch or later.version < group.version:
            _fail("EPOCH-1", "epoch or version decreased", after, group_id)
        if (
            group.leaving
            and not later.leaving
            and later.state not in (State.EVICTING, State.EVICTED)
        ):
            _fail("HOLD-1", "a deferred eviction was dropped", after, group_id)
        if later.epoch == group.epoch and (
            later.state is not group.state or _owner(before, group_id) != _owner(after, group_id)
        ):
            _fail("OWN-1", f"owner or state changed within epoch {group.epoch}", after, group_id)
        if group.state in READABLE:
            _heirs_are_kept(before, after, group, later)
    for copy_id, group_id in after.group_of.items():
        was = copy_in(before.copies.get(group_id, NO_COPIES), copy_id)
        now = copy_in(after.copies[group_id], copy_id)
        if (
            was is None
            and copy_id.revision <= before.meta.revision
            and not _is_missed(before, copy_id, now)
        ):
            _fail("COPY-3", f"{copy_id} reappeared after its removal", after, group_id)
        if (
            was is not None
            and was.role is Role.FREEING
            and now is not None
            and now.role is not Role.FREEING
        ):
            _fail("COPY-3", f"{copy_id} is live again after FREEING", after, group_id)


def _is_missed(state: DirectoryState, copy_id: CopyId, copy: Copy | None) -> bool:
    """Return whether a copy from before a restore may reappear in the records.

    The copy may return once, until its node or store has reported all of its contents.
    """
    last = state.restored.get(OWN)
    return (
        copy is not None
        and last is not None
        and copy_id.revision <= last.revision
        and state.restored.get(copy.node) != last
    )


def _leases_stay_fixed(was: dict[Any, Lease], now: dict[Any, Lease], state: DirectoryState) -> None:
    """DUR-1: a restart never changes a lease expiry that an earlier start persisted."""
    for key, lease in was.items():
        if now.get(key, lease) != lease:
            _fail(
                "DUR-1",
                f"the persisted lease of {key} changed from {lease.due} to {now[key].due}",
                state,
            )


def _heirs_are_kept(
    before: DirectoryState, after: DirectoryState, group: Group, later: Group
) -> None:
    """MOVE-1, MOVE-2: a group is never reported LOST while it has an intact copy.

    No intact copy is freed while the group has no readable copy.
    """
    was = {copy.id: copy for copy in before.copies[group.id] if can_be_heir(group, copy)}
    copies = after.copies[group.id]
    if later.state in (State.EVICTING, State.EVICTED) and later.reason is Reason.LOST:
        if any(copy.id in was and can_be_heir(later, copy) for copy in copies):
            _fail("MOVE-1", "a loss is reported while an intact copy exists", after, group.id)
    elif later.state in READABLE and not any(map(is_readable, (*before.copies[group.id], *copies))):
        if any(copy.id in was and copy.role is Role.FREEING for copy in copies):
            _fail("MOVE-2", "the last intact copy is freed", after, group.id)


def _owner(state: DirectoryState, group_id: GroupId) -> Any:
    authority = authority_of(state.copies.get(group_id, NO_COPIES))
    return authority.id if authority is not None else None
