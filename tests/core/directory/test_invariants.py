"""Every directory invariant can fail: a corrupted state raises a violation with the expected ID."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from pinfold.core import commands as commands
from pinfold.core.answers import Refused
from pinfold.core.directory import invariants
from pinfold.core.directory.invariants import check_all, check_group, check_state_never_regresses
from pinfold.core.directory.state import Hold, Lease
from pinfold.core.errors import InvariantViolation, Refusal
from pinfold.core.evolve import evolve
from pinfold.core.ids import (
    NO_COPY,
    CopyId,
    GroupId,
    HoldId,
    HoldKind,
    NodeName,
    Reason,
    Role,
    SessionId,
    State,
    Tier,
)
from pinfold.core.invariants import INVARIANTS
from tests.support.directory_harness import N1, N2, N3, DirectoryHarness, group_id_of

A = group_id_of("A")
TESTS = Path(__file__).parents[2]


def make_migrating_world() -> DirectoryHarness:
    """Build a world where A moves from n1 to n2, with a replica at n3, a source pin and a ref."""
    world = DirectoryHarness(N1, N2, N3)
    world.put("A")
    world.add_replica("A", N3)
    world.pin("A")
    world.ref("A")
    world.start_move("A", N2, allow_pinned=True)
    world.open_session()
    return world


def overwrite_group_record_fields(world: DirectoryHarness, **fields: Any) -> None:
    world.state.groups[A] = evolve(world.state.groups[A], **fields)


def overwrite_copy_record_fields(world: DirectoryHarness, index: int, **fields: Any) -> None:
    copies = list(world.state.copies[A])
    copies[index] = evolve(copies[index], **fields)
    world.state.copies[A] = tuple(copies)


def add_hold_without_updating_counts(world: DirectoryHarness, **fields: Any) -> None:
    """Add a hold record without updating the hold counts."""
    values = {
        "id": HoldId(world.session, 99, 0),
        "kind": HoldKind.REF,
        "group": A,
        "copy": NO_COPY,
        "request": "",
        **fields,
    }
    record = Hold(**values)
    world.state.holds[record.id] = record


def clear_ref_counts(world: DirectoryHarness) -> None:
    world.state.referred.clear()


def duplicate_copy(world: DirectoryHarness) -> None:
    world.state.copies[A] = (*world.state.copies[A], world.state.copies[A][2])


def set_pinned_replica_role(world: DirectoryHarness, role: Role) -> None:
    pinned = world.execute(commands.Pin(A, world.state.copies[A][1].id))
    assert pinned.hold
    overwrite_copy_record_fields(world, 1, role=role)


def store_response_for_unsent_command(world: DirectoryHarness) -> None:
    session, sequence = next(iter(world.state.answers))
    world.state.answers[session, sequence + 50] = world.state.answers[session, sequence]


def store_retryable_refusal(world: DirectoryHarness) -> None:
    key = next(iter(world.state.answers))
    world.state.answers[key] = evolve(
        world.state.answers[key], answer=Refused(Refusal("Overloaded"), 1)
    )


def set_copy_id_with_future_revision(world: DirectoryHarness) -> None:
    overwrite_copy_record_fields(world, 2, id=CopyId(0, 10**6, 0))
    overwrite_group_record_fields(world, target=CopyId(0, 10**6, 0))


def set_zero_capacity(world: DirectoryHarness) -> None:
    world.state.nodes[N1] = evolve(world.state.nodes[N1], capacity=0)


CORRUPTIONS: dict[str, tuple[str, str, Callable[[DirectoryHarness], object]]] = {
    # Case name -> (invariant ID, message pattern, function that corrupts the state). Group A has
    # three copies: the move's source at index 0, a replica at 1 and the move's target at 2.
    "two authorities": (
        "COPY-2",
        "2 authoritative",
        lambda w: overwrite_copy_record_fields(w, 1, role=Role.AUTHORITATIVE),
    ),
    "no authority": (
        "COPY-2",
        "0 authoritative",
        lambda w: overwrite_copy_record_fields(w, 0, role=Role.RETIRING),
    ),
    "a store owns it": (
        "COPY-2",
        "authoritative copy is at",
        lambda w: overwrite_copy_record_fields(w, 0, store=True),
    ),
    "a move without a target": (
        "MOVE-1",
        "does not fit",
        lambda w: overwrite_copy_record_fields(w, 2, role=Role.REPLICA),
    ),
    "a target that is not listed": (
        "MOVE-1",
        "target",
        lambda w: overwrite_group_record_fields(w, target=CopyId(0, 1, 0)),
    ),
    "a source that is not the authority": (
        "MOVE-1",
        "source",
        lambda w: overwrite_group_record_fields(w, source=w.state.copies[A][1].id),
    ),
    "a target at rest": (
        "MOVE-1",
        "does not fit",
        lambda w: overwrite_group_record_fields(w, state=State.LOCAL, source=NO_COPY),
    ),
    "readable without a manifest": (
        "COPY-1",
        "not sealed",
        lambda w: overwrite_group_record_fields(w, manifest=b""),
    ),
    "a copy twice": ("COPY-3", "twice", duplicate_copy),
    "a copy of the future": ("COPY-3", "newer", set_copy_id_with_future_revision),
    "freeing under a pin": (
        "USE-1",
        "FREEING under a pin",
        lambda w: set_pinned_replica_role(w, role=Role.FREEING),
    ),
    "incoming and absent": (
        "MOVE-2",
        "absent",
        lambda w: overwrite_copy_record_fields(w, 2, absent=True),
    ),
    "an epoch of the future": (
        "EPOCH-1",
        "epoch",
        lambda w: overwrite_group_record_fields(w, epoch=10**6),
    ),
    "no version": ("EPOCH-1", "epoch", lambda w: overwrite_group_record_fields(w, version=0)),
    "space not counted": ("CAP-1", "recounted", lambda w: w.state.used.update({N1: 5})),
    "space above capacity": ("CAP-1", "slots used of", set_zero_capacity),
    "a hold without a session": (
        "HOLD-2",
        "no session",
        lambda w: add_hold_without_updating_counts(w, id=HoldId(777, 1, 0)),
    ),
    "a hold on no group": (
        "HOLD-1",
        "unknown group",
        lambda w: add_hold_without_updating_counts(w, group=GroupId(b"x" * 16)),
    ),
    "a hold on no copy": (
        "HOLD-1",
        "unknown copy",
        lambda w: add_hold_without_updating_counts(w, kind=HoldKind.PIN, copy=CopyId(0, 1, 0)),
    ),
    "a hold that is not counted": ("HOLD-1", "counts differ", add_hold_without_updating_counts),
    "a count without a hold": ("HOLD-1", "counts differ", clear_ref_counts),
    "progress without a session": (
        "ONCE-1",
        "has ended",
        lambda w: w.state.progress.update({SessionId(777): (0, 1)}),
    ),
    "an answer is missing": (
        "ONCE-1",
        "lacks a stored response",
        lambda w: w.state.answers.clear(),
    ),
    "an answer too many": ("ONCE-1", "outside", store_response_for_unsent_command),
    "an answer that asks for its number again": (
        "ONCE-1",
        "would retry forever",
        store_retryable_refusal,
    ),
    "an index that forgot": ("DUR-1", "unsettled", lambda w: w.state.unsettled.clear()),
    "a route to what is not at rest": (
        "DUR-1",
        "routes",
        lambda w: w.state.routes.update({A: None}),
    ),
    "an index that kept": (
        "DUR-1",
        "by_block",
        lambda w: w.state.by_block.setdefault("x", {}).update({A: None}),
    ),
    "an order about nothing": (
        "DUR-1",
        "ordered",
        lambda w: w.state.ordered.update({CopyId(0, 1, 9): 3}),
    ),
    "a needless repair": (
        "REPL-1",
        "under-replicated",
        lambda w: w.state.under_replicated.append([A]),
    ),
    "a tier of nothing": (
        "DUR-1",
        "hints",
        lambda w: w.state.hints.update({CopyId(0, 1, 9): Tier.SSD}),
    ),
    "a use of nothing": (
        "DUR-1",
        "access",
        lambda w: w.state.usage.access.update({GroupId(b"x" * 16): w.state.usage.access[A]}),
    ),
    "a lease of nobody": (
        "DUR-1",
        "unknown node",
        lambda w: w.state.node_leases.update({NodeName("n9"): Lease(9)}),
    ),
    "a lease that is not counted": (
        "DUR-1",
        "differ from the records",
        lambda w: w.state.leases.session_due.clear(),
    ),
    "a lease counted otherwise than fixed": (
        "DUR-1",
        "lease expiry 9",
        lambda w: w.state.node_leases.update({N1: Lease(9)}),
    ),
    "a window of a forgotten node": (
        "LEASE-3",
        "loader.transfer_windows",
        lambda w: w.state.loader.resize_window(NodeName("n9"), 2),
    ),
    "a deadline without a tick": ("DUR-1", "deadlines", lambda w: w.state.deadlines.clear()),
    "a stranded child on a working disk": (
        "CAP-1",
        "stranded children",
        lambda w: w.state.stuck_space.stranded_children.update({A: {A: None}}),
    ),
    "a due that nobody looks at": ("DUR-1", "timed", lambda w: w.state.timed.clear()),
    "a reachable group counted as unreachable": (
        "CHAIN-1",
        "miscounted",
        lambda w: w.state.chains.unreachable.update({A: None}),
    ),
}


@pytest.mark.parametrize("name", CORRUPTIONS)
def test_corrupted_state_raises_violation_with_expected_invariant_id(name: str) -> None:
    invariant, pattern, corrupt = CORRUPTIONS[name]
    world = make_migrating_world()
    check_all(world.state, world.config)
    corrupt(world)
    with pytest.raises(InvariantViolation, match=pattern) as caught:
        check_all(world.state, world.config)
    assert caught.value.invariant == invariant
    if invariant in ("COPY-2", "MOVE-1", "USE-1"):
        assert any("AUTHORITATIVE" in line or "copy" in line for line in caught.value.story)


def test_inconsistent_evicting_or_evicted_group_is_violation() -> None:
    world = DirectoryHarness()
    copy_id = world.put("A")
    world.execute(commands.Evict(A))
    overwrite_copy_record_fields(world, 0, role=Role.INCOMING)
    with pytest.raises(InvariantViolation, match="MOVE-1"):
        check_group(world.state, A)
    overwrite_copy_record_fields(world, 0, role=Role.FREEING)
    overwrite_group_record_fields(world, state=State.EVICTED)
    with pytest.raises(InvariantViolation, match="EVICTED with copies"):
        check_group(world.state, A)
    overwrite_group_record_fields(world, state=State.EVICTING, leaving=True)
    with pytest.raises(InvariantViolation, match="HOLD-1"):
        check_group(world.state, A)
    assert copy_id in world.state.group_of


REGRESSIONS: dict[str, tuple[str, Callable[[DirectoryHarness], object]]] = {
    "term": ("EPOCH-1", lambda w: setattr(w.state, "meta", evolve(w.state.meta, term=0))),
    "clock": ("EPOCH-1", lambda w: setattr(w.state, "meta", evolve(w.state.meta, clock_ms=0))),
    "incarnation": (
        "EPOCH-1",
        lambda w: w.state.nodes.update({N1: evolve(w.state.nodes[N1], incarnation=1)}),
    ),
    "a node is forgotten": ("EPOCH-1", lambda w: w.state.nodes.pop(N1)),
    "epoch": ("EPOCH-1", lambda w: overwrite_group_record_fields(w, epoch=1)),
    "version": ("EPOCH-1", lambda w: overwrite_group_record_fields(w, version=1)),
    "state within an epoch": (
        "OWN-1",
        lambda w: overwrite_group_record_fields(w, state=State.LOCAL),
    ),
    "owner within an epoch": (
        "OWN-1",
        lambda w: overwrite_copy_record_fields(w, 0, id=CopyId(0, 10**6, 0)),
    ),
    "a copy comes back": (
        "COPY-3",
        lambda w: w.state.group_of.update({CopyId(0, 1, 0): A}) or add_copy_with_old_id(w),
    ),
}


def add_copy_with_old_id(world: DirectoryHarness) -> None:
    old = evolve(world.state.copies[A][1], id=CopyId(0, 1, 0))
    world.state.copies[A] = (*world.state.copies[A], old)


@pytest.mark.parametrize("name", REGRESSIONS)
def test_state_that_goes_backward_between_steps_violates_invariant(name: str) -> None:
    invariant, corrupt = REGRESSIONS[name]
    world = make_migrating_world()
    before = world.state.copy()
    check_state_never_regresses(before, world.state)
    corrupt(world)
    with pytest.raises(InvariantViolation) as caught:
        check_state_never_regresses(before, world.state)
    assert caught.value.invariant == invariant


@pytest.mark.parametrize("invariant", ["REPL-1", "REPL-2"])
def test_broken_promise_violates_invariant(invariant: str) -> None:
    world = DirectoryHarness()
    world.put("A")
    world.add_replica("A", N2)
    world.execute(commands.Replicate(A, NodeName(""), copies=2))
    world.send_heartbeat(N2, last=True)
    before = world.state.copy()
    if invariant == "REPL-1":
        overwrite_group_record_fields(world, wanted_copies=1)
    else:
        world.state.meta = evolve(world.state.meta, revision=world.state.meta.revision + 1)
        overwrite_copy_record_fields(world, 0, role=Role.FREEING)
        overwrite_group_record_fields(
            world, state=State.EVICTING, reason=Reason.LOST, epoch=world.state.meta.revision
        )
    with pytest.raises(InvariantViolation, match=invariant):
        check_state_never_regresses(before, world.state)


def test_reviving_a_copy_being_freed_violates_invariant() -> None:
    world = DirectoryHarness()
    world.put("A")
    world.execute(commands.Evict(A))
    before = world.state.copy()
    overwrite_copy_record_fields(world, 0, role=Role.RETIRING)
    with pytest.raises(InvariantViolation, match="COPY-3"):
        check_state_never_regresses(before, world.state)


def test_every_directory_invariant_has_test_case_that_violates_it() -> None:
    """Coverage is counted by invariant ID, not by check function.

    `check_single_owner` (OWN-1) has no case here, because any state that fails it fails the earlier
    COPY-2 check first.
    """
    raised = {case[0] for case in (*CORRUPTIONS.values(), *REGRESSIONS.values())}
    raised.add("REPL-2")  # by test_broken_promise_violates_invariant
    raised.add("RUN-1")  # by test_two_contents_of_a_chunk_violate_an_invariant
    directory_checks = {
        name: [check for check in listed.checks if check.__module__ == invariants.__name__]
        for name, listed in INVARIANTS.items()
    }
    assert {name for name, checks in directory_checks.items() if checks} <= raised


def test_invariants_spec_lists_all_checks_and_existing_tests() -> None:
    text = (TESTS.parent / "specs" / "invariants.md").read_text(encoding="utf-8")
    checks = {check.__name__ for listed in INVARIANTS.values() for check in listed.checks}
    assert {name for name in checks if f"`{name}`" not in text} == set()
    named = {f"{name}.py" for name in re.findall(r"`(test_\w+)`", text)} | set(
        re.findall(r"`(scenarios/\w+\.txt)`", text)
    )
    assert {name for name in named if not any(TESTS.rglob(name))} == set()


def test_single_owner_check_detects_two_owners() -> None:
    world = make_migrating_world()
    overwrite_copy_record_fields(world, 1, role=Role.AUTHORITATIVE)
    with pytest.raises(InvariantViolation, match="OWN-1"):
        invariants.check_single_owner(world.state, world.state.groups[A], world.state.copies[A])
