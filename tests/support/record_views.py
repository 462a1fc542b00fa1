"""Generate real directory records, and convert them to views.

A view is the simplified form of a record that the proofs reason about.
"""

from __future__ import annotations

from typing import Any

from attrs import define
from hypothesis import strategies as st

from pinfold.core import effects
from pinfold.core.directory import Directory
from pinfold.core.directory.context import StepContext
from pinfold.core.directory.records import ledger
from pinfold.core.directory.records.table import MOVING, READABLE, On, Transition
from pinfold.core.directory.records.transitions import NULL_COPY, Facts, is_readable
from pinfold.core.directory.state import (
    SELF_KEY,
    Copy,
    DirectoryConfig,
    DirectoryState,
    Group,
    GroupRecord,
    Hold,
    Meta,
    Node,
    Restored,
    Session,
)
from pinfold.core.evolve import evolve
from pinfold.core.ids import (
    NO_COPY,
    CopyId,
    GroupId,
    HoldId,
    HoldKind,
    NodeName,
    Peer,
    Role,
    SessionId,
    State,
    Tier,
)
from proofs import view as proof_view
from proofs.view import Any as AnyView
from proofs.view import CopyAfter, CopyBefore, Named
from tests.support.directory_harness import MANIFEST, OTHER_MANIFEST, make_spec

NOW = 1_000
REVISION = 50
"""The directory's revision before the step. The step's revision is one higher."""
SPEC = make_spec("view")


@define
class Record:
    """One group's record, with its copies and holds, inside a directory state."""

    state: DirectoryState
    name: GroupId = SPEC.group

    @property
    def group(self) -> Group:
        return self.state.groups[self.name]

    @property
    def copies(self) -> tuple[Copy, ...]:
        return self.state.copies[self.name]

    def make_directory_step_context(self) -> StepContext:
        return StepContext(self.state, DirectoryConfig(), NOW, revision=REVISION)


def manifest_to_int(manifest: bytes) -> int:
    """Return the integer that represents a manifest hash in a view, or 0 for no manifest."""
    return int.from_bytes(manifest, "big")


def build_record(
    group: Group, copies: tuple[Copy, ...], pins: dict[CopyId, int], refs: int
) -> Record:
    """Build a directory state that contains this group, its copies and its holds."""
    targets = [(HoldKind.PIN, copy) for copy, count in pins.items() for _ in range(count)] + [
        (HoldKind.REF, NO_COPY)
    ] * refs
    holds = [
        Hold(HoldId(1, index + 1, 0), kind, group.id, copy, "")
        for index, (kind, copy) in enumerate(targets)
    ]
    places = {NodeName("new"), *(copy.node for copy in copies if not copy.store)}
    tables: dict[str, dict[Any, Any]] = {
        effects.META: {effects.META: Meta("views", 0, 1, 1, REVISION, NOW)},
        effects.GROUPS: {group.id: GroupRecord(group, copies)},
        effects.SESSIONS: {SessionId(1): Session(SessionId(1), "", Peer("client/v"), "t", 1_000)},
        effects.HOLDS: {hold.id: hold for hold in holds},
        effects.RESTORED: {SELF_KEY: Restored(REVISION)},
        effects.NODES: {
            name: Node(name, Peer(f"node/{name}"), "b", 9, 100, (NodeName("s1"),))
            for name in places
        },
    }
    return Record(Directory.load(tables))


def _list_roles_allowed_for_secondary_copies(state: State) -> list[Role]:
    """Return the roles that a group in `state` allows for its additional copies.

    These are all copies except the authoritative one and the target of a write or move.
    """
    if state is State.EVICTED:
        return []
    return (
        [Role.REPLICA, Role.INCOMING, Role.RETIRING, Role.FREEING]
        if state in READABLE
        else [Role.RETIRING, Role.FREEING]
    )


@st.composite
def draw_valid_record(draw: st.DrawFn, state: State) -> Record:
    """Generate any record in `state` that satisfies the invariants, with up to five copies."""
    created = draw(st.integers(1, 20))
    roles = (
        draw(st.lists(st.sampled_from(_list_roles_allowed_for_secondary_copies(state)), max_size=3))
        if _list_roles_allowed_for_secondary_copies(state)
        else []
    )
    if state is State.EVICTING and not roles:
        roles = [Role.FREEING]
    source_lost = state in MOVING and draw(st.booleans())
    if state in READABLE and not source_lost:
        roles.append(Role.AUTHORITATIVE)
    if state is State.WRITING or state in MOVING:
        roles.append(Role.INCOMING)  # the last copy is the target
    new_revisions = draw(
        st.lists(
            st.integers(created, REVISION), min_size=len(roles), max_size=len(roles), unique=True
        )
    )
    old_revisions = (
        list(range(created - len(roles), created)) if created > len(roles) else new_revisions
    )
    copies: list[Copy] = []
    pins: dict[CopyId, int] = {}
    for index, role in enumerate(roles):
        number = (
            old_revisions[index]
            if role in (Role.RETIRING, Role.FREEING) and draw(st.booleans())
            else new_revisions[index]
        )
        copy = _draw_copy(draw, state, role, CopyId(0, number, 0), target=index == len(roles) - 1)
        copies.append(copy)
        if role in (Role.AUTHORITATIVE, Role.REPLICA, Role.RETIRING) or (
            role is Role.INCOMING and state is State.WRITING
        ):
            count = draw(st.sampled_from((0, 0, 1, 2)))
            if count:
                pins[copy.id] = count
    target = copies[-1].id if state is State.WRITING or state in MOVING else NO_COPY
    source = (
        next((copy.id for copy in copies if copy.role is Role.AUTHORITATIVE), NO_COPY)
        if state in MOVING
        else NO_COPY
    )
    group = Group(
        SPEC.group,
        SPEC,
        state,
        draw(st.integers(created, REVISION)),
        draw(st.integers(1, 9)),
        manifest=b""
        if state is State.WRITING
        else draw(st.sampled_from((MANIFEST, OTHER_MANIFEST))),
        target=target,
        source=source,
        leaving=state not in (State.EVICTING, State.EVICTED) and draw(st.booleans()),
        created=created,
        failures=draw(st.integers(0, 3)),
        move_after=draw(st.sampled_from((0, NOW, NOW + 5))),
    )
    shuffled = tuple(draw(st.permutations(copies)))
    refs = draw(st.integers(0, 1)) if state in READABLE else 0
    return build_record(group, shuffled, pins, refs)


def _draw_copy(draw: st.DrawFn, state: State, role: Role, name: CopyId, *, target: bool) -> Copy:
    in_store = state in (State.REMOTE, State.MIGRATING_IN)
    if role is Role.AUTHORITATIVE:
        store = in_store
    elif role is Role.INCOMING and state is State.WRITING:
        store = False
    else:
        store = draw(st.booleans())
    absent = (
        role in (Role.AUTHORITATIVE, Role.REPLICA, Role.RETIRING)
        and not store
        and draw(st.booleans())
    )
    return Copy(
        name,
        NodeName("s1" if store else f"n{name.revision}"),
        store,
        Tier.DRAM,
        role,
        draw(st.integers(1, 3)),
        draw(st.integers(1, 5)),
        draw(st.sampled_from((0, NOW, NOW + 1))),
        absent,
    )


def list_copies_eligible_for_transition(transition: Transition, record: Record) -> list[Copy]:
    """Return the copies to which the directory could apply `transition` in this record."""
    if transition.event in proof_view.NO_COPY_EVENTS:
        return [NULL_COPY]
    if transition.event is On.FOUND:
        listed = {candidate.id.revision for candidate in record.copies}
        names = [CopyId(0, number, 0) for number in (1, REVISION) if number not in listed]
        role = Role.REPLICA if transition.role is Role.REPLICA else Role.AUTHORITATIVE
        places = ((NodeName("s1"), True), (NodeName("new"), False))
        return [
            Copy(name, place, store, Tier.SSD, role, 2, 1)
            for name in names
            for place, store in places
        ]
    if transition.event in proof_view.CREATING_EVENTS:
        name = CopyId(0, REVISION + 1, 0)
        places = (False,) if transition.event is On.CREATE else (False, True)
        return [
            Copy(
                name,
                NodeName("s1" if store else "new"),
                store,
                Tier.DRAM,
                Role.INCOMING,
                2,
                1,
                NOW + 9,
            )
            for store in places
        ]
    group = record.group
    found = []
    for candidate in record.copies:
        if transition.event in (On.COPY_DONE, On.ENDED):
            fits = candidate.role is Role.INCOMING and (candidate.id == group.target) == (
                transition.role is Role.INCOMING
            )
        else:
            fits = transition.role is None or candidate.role is transition.role
        if fits and not (transition.event is On.LAPSE and (candidate.absent or candidate.store)):
            found.append(candidate)
    return found


def draw_handler_supplied_transition_inputs(
    draw: st.DrawFn, transition: Transition, record: Record
) -> dict[str, Any]:
    """Draw the `Facts` fields that the directory's handlers set explicitly for this event."""
    overrides: dict[str, Any] = {}
    if transition.event is On.EVICT:
        state = record.state
        # Count the remaining copies in the same way as `migration.try_evict_group`.
        overrides["others"] = sum(
            1 for copy in record.copies if not copy.absent or copy.id in state.pinned
        )
    if transition.event is On.GONE:
        overrides["gone"] = True
    if transition.event is On.ENDED:
        overrides["gone"] = draw(st.booleans())
    if transition.event is On.LAPSE:
        overrides["due"] = NOW + 60
    if transition.event is On.RETURN:
        overrides["incarnation"] = 9
    if transition.event is On.FOUND:
        overrides["newest"] = max(
            [copy.id.revision for copy in record.copies if copy.role is not Role.FREEING], default=0
        )
        overrides["at_target"] = draw(st.booleans())
    if transition.event in (On.COPY_DONE, On.SEALED, On.FOUND):
        overrides["manifest"] = draw(st.sampled_from((MANIFEST, OTHER_MANIFEST)))
    if transition.event in (On.MOVE, On.ADOPT, On.EVICT):
        overrides["wanted_epoch"] = draw(
            st.sampled_from((0, record.group.epoch, record.group.epoch + 1))
        )
    if transition.event in (On.MOVE, On.ADOPT):
        overrides["allow_pinned"] = draw(st.booleans())
    if transition.event in (On.MOVE, On.REPLICATE):
        overrides["room"] = draw(st.booleans())
        overrides["at_target"] = draw(st.booleans())
    return overrides


def gather_transition_inputs_for_record(
    transition: Transition, record: Record, copy: Copy, overrides: dict[str, Any]
) -> Facts:
    """Return the `Facts` that the directory would pass to this transition's preconditions.

    For events in `NO_SCAN_EVENTS`, the fields derived from the group's copies keep their defaults.
    """
    if transition.event in proof_view.NO_SCAN_EVENTS:
        return Facts(REVISION + 1, NOW, **overrides)
    return ledger.gather_transition_inputs(
        record.make_directory_step_context(), record.group, copy, **overrides
    )


MISSING_COPY = CopyBefore(0, proof_view.FREEING, 0, 0, 0, 0, False, False)


def abstract_copy_before_transition(record: Record, copy: Copy | None) -> CopyBefore:
    if copy is None:
        return MISSING_COPY
    pins = record.state.pinned.get(copy.id, 0)
    return CopyBefore(
        copy.id.revision,
        int(copy.role),
        copy.slots,
        copy.incarnation,
        copy.due,
        pins,
        copy.store,
        copy.absent,
    )


def abstract_record_as_proof_inputs(
    transition: Transition, record: Record, copy: Copy, facts: Facts
) -> list[tuple[proof_view.View, tuple[Copy | None, ...]]]:
    """Convert a record to every view that the proofs could use for this event.

    Each view is paired with the copies, other than the affected one, that it includes.
    """
    others = [other_copy for other_copy in record.copies if other_copy.id != copy.id]
    base = _build_fields_shared_by_proof_inputs(transition, record, copy, facts)
    arbitrary: list[Copy | None] = [*others] or [None]
    shown: list[tuple[proof_view.View, tuple[Copy | None, ...]]] = [
        (AnyView(**base, other=abstract_copy_before_transition(record, shown_copy)), (shown_copy,))
        for shown_copy in arbitrary
    ]
    group = record.group
    authority = next(
        (other_copy for other_copy in others if other_copy.role is Role.AUTHORITATIVE), None
    )
    promote = next(
        (other_copy for other_copy in others if other_copy.id.revision == base["promote"]), None
    )
    target = next((other_copy for other_copy in others if other_copy.id == group.target), None)
    named = Named(
        **base,
        authority_copy=abstract_copy_before_transition(record, authority),
        promote_copy=abstract_copy_before_transition(record, promote),
        target_copy=abstract_copy_before_transition(record, target),
    )
    shown.append((named, (authority, promote, target)))
    return shown


def _build_fields_shared_by_proof_inputs(
    transition: Transition, record: Record, copy: Copy, facts: Facts
) -> dict[str, Any]:
    group = record.group
    # A view always summarizes the group's copies, but `facts` lacks that summary for events in
    # `NO_SCAN_EVENTS`. So gather it here.
    read = ledger.gather_transition_inputs(record.make_directory_step_context(), group, copy)
    others = [other_copy for other_copy in record.copies if other_copy.id != copy.id]
    return {
        "epoch": group.epoch,
        "version": group.version,
        "manifest": manifest_to_int(group.manifest),
        "reported_manifest": manifest_to_int(facts.manifest),
        "target": group.target.revision,
        "source": group.source.revision,
        "created": group.created,
        "move_after": group.move_after,
        "failures": group.failures,
        "others": len(others),
        "stay": sum(
            1
            for other_copy in others
            if not other_copy.absent or other_copy.id in record.state.pinned
        ),
        "readable": read.readable,
        "readable_pins": read.readable_pins,
        "newest": facts.newest,
        "refs": read.refs,
        "promote": read.promote.revision,
        "authority": read.authority.revision,
        "revision": facts.revision,
        "now": facts.now,
        "due": facts.due,
        "grace_due": facts.grace_due,
        "backoff_ms": facts.backoff_ms,
        "wanted_epoch": facts.wanted_epoch,
        "incarnation": facts.incarnation,
        "promote_store": read.promote_store,
        "spare": any(copy.id == read.promote and not is_readable(copy) for copy in others),
        "promote_absent": any(copy.id == read.promote and copy.absent for copy in others),
        "authority_absent": read.authority_absent,
        "leaving": group.leaving,
        "allow_pinned": facts.allow_pinned,
        "has_capacity": facts.room,
        "at_target": facts.at_target,
        "gone": facts.gone,
        "copy": abstract_copy_before_transition(record, copy),
    }


def abstract_record_after_transition(
    transition: Transition,
    view: proof_view.View,
    copies_in_view: tuple[Copy | None, ...],
    copy: Copy,
    record_after: Record,
    takes_pin: bool,
) -> proof_view.RecordAfter:
    """Convert the real record after a transition to the proofs' `RecordAfter` form."""
    group = record_after.group
    pins = record_after.state.pinned
    copies_after = []
    for shown_copy in (copy, *copies_in_view):
        before = shown_copy if shown_copy is not None else NULL_COPY
        kept = next(
            (
                listed
                for listed in record_after.copies
                if shown_copy is not None and listed.id == shown_copy.id
            ),
            None,
        )
        current = before if kept is None else kept
        new_pins = 1 if takes_pin and shown_copy is copy else 0
        held = pins.get(current.id, 0) + new_pins if kept is not None else 0
        copies_after.append(
            CopyAfter(
                current.id.revision,
                int(current.role),
                current.slots,
                current.incarnation,
                held,
                current.store,
                current.absent,
                kept is not None,
            )
        )
    manifest: Any = manifest_to_int(group.manifest)
    return proof_view.RecordAfter(
        evolve(group, manifest=manifest), copies_after[0], tuple(copies_after[1:])
    )
