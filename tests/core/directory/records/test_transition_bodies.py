"""The effect of each transition body on every field of a record.

Whole records are compared, starting from one in which no field has its default. test_table.py
checks states, preconditions and roles against an oracle. This file checks the fields that only
later steps read: move backoff, deadlines, reasons and causes.
"""

from __future__ import annotations

from typing import Any

import pytest

from pinfold.core.directory.records import transitions
from pinfold.core.directory.records.transitions import Facts
from pinfold.core.directory.state import Copy, Group
from pinfold.core.evolve import evolve
from pinfold.core.ids import NO_COPY, Cause, CopyId, NodeName, Reason, Role, SessionId, State, Tier
from tests.support.directory_harness import make_spec

SPEC = make_spec("bodies")
SUBJECT, OTHER, SOURCE, TARGET = (CopyId(0, number, 1) for number in (11, 12, 13, 14))
REVISION = 50
NOW = 1_000


def make_group(state: State) -> Group:
    return Group(
        SPEC.group,
        SPEC,
        state,
        20,
        3,
        Reason.DRAINED,
        b"m",
        TARGET,
        SOURCE,
        Cause.DRAIN,
        True,
        SessionId(5),
        7,
        2,
        900,
    )


def make_copy(role: Role, **changes: Any) -> Copy:
    return evolve(Copy(SUBJECT, NodeName("n1"), False, Tier.SSD, role, 4, 6, 700), **changes)


def make_transition_inputs(**changes: Any) -> Facts:
    defaults: dict[str, Any] = {
        "now": NOW,
        "grace_due": NOW + 30,
        "backoff_ms": 40,
        "due": NOW + 500,
        "cause": Cause.PRESSURE,
        "incarnation": 8,
    }
    return Facts(REVISION, **(defaults | changes))


def make_expected_group_with_new_epoch(before: Group, state: State, **changes: Any) -> Group:
    """Return the group `before` as expected after a transition that raises its epoch.

    The result has a new cause, and no reason or move. `changes` overrides any field.
    """
    default: dict[str, Any] = {
        "reason": Reason.NONE,
        "target": NO_COPY,
        "source": NO_COPY,
        "cause": Cause.PRESSURE,
        "failures": 0,
        "leaving": state not in (State.EVICTING, State.EVICTED),
    }
    return evolve(before, **(default | {"state": state, "epoch": REVISION, "version": 4} | changes))


def make_expected_group_with_new_version(before: Group, **changes: Any) -> Group:
    """Return `before` with a new version and the same epoch, unless `changes` overrides it."""
    return evolve(before, version=4, **changes)


def test_new_write_clears_groups_backoff_and_deferred_eviction() -> None:
    """No reason, move backoff or deferred eviction remains from the previous content."""
    new = make_copy(Role.INCOMING)
    after, kept = transitions.start_write(
        make_group(State.EVICTED), new, make_transition_inputs(writer=SessionId(9))
    )
    assert after == Group(
        SPEC.group,
        SPEC,
        State.WRITING,
        REVISION,
        4,
        target=SUBJECT,
        writer=SessionId(9),
        created=REVISION,
        failures=0,
        move_after=0,
    )
    assert kept is new


@pytest.mark.parametrize(
    ("role", "becomes", "due"),
    [
        (Role.INCOMING, Role.FREEING, 0),
        (Role.AUTHORITATIVE, Role.RETIRING, NOW),
        (Role.REPLICA, Role.RETIRING, NOW),
        (Role.RETIRING, Role.RETIRING, 700),
        (Role.FREEING, Role.FREEING, 700),
    ],
)
def test_older_copies_are_retired_or_freed_when_content_is_replaced(
    role: Role, becomes: Role, due: int
) -> None:
    other = make_copy(role, id=OTHER)
    expected = evolve(other, role=becomes, due=due)
    assert (
        transitions.retire_or_free_outdated_copy(
            make_group(State.LOCAL),
            make_copy(Role.INCOMING),
            other,
            False,
            make_transition_inputs(),
        )
        == expected
    )
    lost = make_transition_inputs(promote=NO_COPY)
    done = evolve(make_group(State.LOCAL), target=NO_COPY)
    assert (
        transitions.promote_after_loss(done, make_copy(Role.AUTHORITATIVE), other, False, lost)
        == expected
    )
    assert (
        transitions.promote_after_abort(done, make_copy(Role.INCOMING), other, False, lost)
        == expected
    )


def test_seal_makes_writer_copy_authoritative() -> None:
    before = make_group(State.WRITING)
    after, kept = transitions.commit_verified_write(
        before, make_copy(Role.INCOMING), make_transition_inputs(manifest=b"new")
    )
    assert after == evolve(
        before,
        state=State.LOCAL,
        epoch=REVISION,
        version=4,
        reason=Reason.NONE,
        manifest=b"new",
        target=NO_COPY,
        source=NO_COPY,
        cause=Cause.CALLER,
        failures=0,
    )
    assert kept == make_copy(Role.AUTHORITATIVE, due=0)


@pytest.mark.parametrize(
    ("gone", "others", "state"),
    [(False, 0, State.EVICTING), (True, 1, State.EVICTING), (True, 0, State.EVICTED)],
)
def test_aborted_write_frees_or_removes_its_copy(gone: bool, others: int, state: State) -> None:
    before = make_group(State.WRITING)
    after, kept = transitions.abort_write(
        before, make_copy(Role.INCOMING), make_transition_inputs(gone=gone, others=others)
    )
    assert after == make_expected_group_with_new_epoch(before, state, reason=Reason.WRITE_ENDED)
    assert kept == (None if gone else make_copy(Role.FREEING, due=0))


@pytest.mark.parametrize(
    ("home", "moving"), [(State.LOCAL, State.MIGRATING_OUT), (State.REMOTE, State.MIGRATING_IN)]
)
def test_start_move_keeps_failure_count_and_backoff(home: State, moving: State) -> None:
    before = make_group(home)
    new = make_copy(Role.INCOMING)
    after, kept = transitions.start_move(before, new, make_transition_inputs(authority=OTHER))
    assert after == make_expected_group_with_new_epoch(
        before, moving, target=SUBJECT, source=OTHER, failures=2
    )
    assert after.move_after == 900
    assert kept is new


@pytest.mark.parametrize(("store", "state"), [(False, State.LOCAL), (True, State.REMOTE)])
def test_committed_move_starts_cooldown_and_resets_failure_count(store: bool, state: State) -> None:
    before = make_group(State.MIGRATING_OUT)
    after, kept = transitions.transfer_ownership(
        before, make_copy(Role.INCOMING, store=store), make_transition_inputs()
    )
    assert after == make_expected_group_with_new_epoch(before, state, move_after=NOW + 40)
    assert kept == make_copy(Role.AUTHORITATIVE, store=store, due=0)


def test_committed_move_retires_source_for_grace_period() -> None:
    source = make_copy(Role.AUTHORITATIVE, id=SOURCE)
    replica = make_copy(Role.REPLICA, id=OTHER)
    target = make_copy(Role.INCOMING)
    assert transitions.retire_authoritative_copy(
        make_group(State.MIGRATING_OUT), target, source, True, make_transition_inputs()
    ) == evolve(source, role=Role.RETIRING, due=NOW + 30)
    assert (
        transitions.retire_authoritative_copy(
            make_group(State.MIGRATING_OUT), target, replica, True, make_transition_inputs()
        )
        is replica
    )


@pytest.mark.parametrize("gone", [False, True])
@pytest.mark.parametrize(
    ("moving", "home"), [(State.MIGRATING_OUT, State.LOCAL), (State.MIGRATING_IN, State.REMOTE)]
)
def test_aborted_move_counts_failure_and_sets_backoff(
    moving: State, home: State, gone: bool
) -> None:
    before = make_group(moving)
    after, kept = transitions.abort_move(
        before, make_copy(Role.INCOMING), make_transition_inputs(authority=SOURCE, gone=gone)
    )
    assert after == make_expected_group_with_new_epoch(
        before, home, failures=3, move_after=NOW + 40
    )
    assert kept == (None if gone else make_copy(Role.FREEING, due=0))


@pytest.mark.parametrize(("store", "state"), [(False, State.LOCAL), (True, State.REMOTE)])
def test_replica_is_promoted_when_source_is_lost(store: bool, state: State) -> None:
    """A replica is promoted when the source is lost, or when the move later aborts.

    The replica's location decides whether the group becomes LOCAL or REMOTE.
    """
    before = make_group(State.MIGRATING_OUT)
    given_facts = make_transition_inputs(promote=OTHER, promote_store=store)
    after, _ = transitions.abort_move(before, make_copy(Role.INCOMING), given_facts)
    assert after == make_expected_group_with_new_epoch(before, state, failures=3)
    after, kept = transitions.remove_authoritative_copy(
        before, make_copy(Role.AUTHORITATIVE), given_facts
    )
    assert after == make_expected_group_with_new_epoch(before, state, failures=2)
    assert kept is None
    successor = make_copy(Role.REPLICA, id=OTHER)
    target = make_copy(Role.INCOMING, id=TARGET)
    third = make_copy(Role.REPLICA, id=SOURCE)
    gone = make_copy(Role.AUTHORITATIVE)
    promoted = evolve(successor, role=Role.AUTHORITATIVE, due=0)
    assert transitions.promote_after_loss(before, gone, successor, False, given_facts) == promoted
    assert transitions.promote_after_loss(before, gone, target, False, given_facts) == evolve(
        target, role=Role.FREEING, due=0
    )
    assert transitions.promote_after_loss(before, gone, third, False, given_facts) is third
    assert (
        transitions.promote_after_abort(before, target, successor, False, given_facts) == promoted
    )
    assert transitions.promote_after_abort(before, target, third, False, given_facts) is third


def test_move_continues_if_source_is_lost_and_no_replica_exists() -> None:
    before = make_group(State.MIGRATING_OUT)
    after, kept = transitions.remove_authoritative_copy(
        before, make_copy(Role.AUTHORITATIVE), make_transition_inputs(others=1)
    )
    assert after == make_expected_group_with_new_epoch(
        before, State.MIGRATING_OUT, target=TARGET, failures=2
    )
    assert kept is None
    target = make_copy(Role.INCOMING, id=TARGET)
    assert (
        transitions.promote_after_loss(
            before, make_copy(Role.AUTHORITATIVE), target, False, make_transition_inputs()
        )
        is target
    )


@pytest.mark.parametrize(
    ("others", "state"), [(0, State.EVICTED), (1, State.EVICTING), (2, State.EVICTING)]
)
def test_losing_last_copy_evicts_group_as_lost(others: int, state: State) -> None:
    before = evolve(make_group(State.LOCAL), target=NO_COPY)
    assert transitions.remove_authoritative_copy(
        before, make_copy(Role.AUTHORITATIVE), make_transition_inputs(others=others)
    ) == (make_expected_group_with_new_epoch(before, state, reason=Reason.LOST), None)
    gone = make_transition_inputs(others=others, gone=True)
    assert transitions.abort_move(before, make_copy(Role.INCOMING), gone) == (
        make_expected_group_with_new_epoch(before, state, reason=Reason.LOST),
        None,
    )


@pytest.mark.parametrize(("others", "state"), [(0, State.EVICTED), (1, State.EVICTING)])
def test_start_eviction_records_reason_and_releases_copies(others: int, state: State) -> None:
    before = make_group(State.LOCAL)
    subject = make_copy(Role.REPLICA)
    after, kept = transitions.start_eviction(
        before, subject, make_transition_inputs(others=others, reason=Reason.NO_SPACE)
    )
    assert after == make_expected_group_with_new_epoch(before, state, reason=Reason.NO_SPACE)
    assert kept is subject
    given_facts = make_transition_inputs()
    assert transitions.retire_or_free_copy_of_evicted_group(
        before, subject, subject, True, given_facts
    ) == evolve(subject, role=Role.RETIRING, due=NOW)
    assert transitions.retire_or_free_copy_of_evicted_group(
        before, subject, subject, False, given_facts
    ) == evolve(subject, role=Role.FREEING, due=0)
    assert (
        transitions.retire_or_free_copy_of_evicted_group(
            before, subject, evolve(subject, absent=True), False, given_facts
        )
        is None
    )


@pytest.mark.parametrize("absent", [False, True])
@pytest.mark.parametrize("others", [0, 1])
@pytest.mark.parametrize("state", [State.EVICTING, State.LOCAL])
def test_removing_last_copy_completes_eviction_with_its_reason(
    state: State, others: int, absent: bool
) -> None:
    before = make_group(state)
    given_facts = make_transition_inputs(others=others)
    last = state is State.EVICTING and others == 0
    ended = make_expected_group_with_new_epoch(before, State.EVICTED, reason=Reason.DRAINED)
    after, kept = transitions.free_retiring_copy(
        before, make_copy(Role.RETIRING, absent=absent), given_facts
    )
    assert after == (ended if last and absent else make_expected_group_with_new_version(before))
    assert kept == (None if absent else make_copy(Role.FREEING, due=0))
    assert transitions.remove_copy(before, make_copy(Role.FREEING), given_facts) == (
        ended if last else make_expected_group_with_new_version(before),
        None,
    )


def test_replica_changes_do_not_change_group_epoch() -> None:
    before = make_group(State.MIGRATING_OUT)
    replica = make_copy(Role.REPLICA)
    incoming = make_copy(Role.INCOMING)
    assert transitions.finish_replica(before, incoming, make_transition_inputs()) == (
        make_expected_group_with_new_version(before),
        make_copy(Role.REPLICA, due=0),
    )
    assert transitions.abort_replica(before, incoming, make_transition_inputs()) == (
        make_expected_group_with_new_version(before),
        make_copy(Role.FREEING, due=0),
    )
    assert transitions.abort_replica(before, incoming, make_transition_inputs(gone=True)) == (
        make_expected_group_with_new_version(before),
        None,
    )
    assert transitions.start_replica(before, incoming, make_transition_inputs()) == (
        make_expected_group_with_new_version(before),
        incoming,
    )
    assert transitions.retire_replica(before, replica, make_transition_inputs()) == (
        make_expected_group_with_new_version(before),
        make_copy(Role.RETIRING, due=NOW + 30),
    )
    assert transitions.defer_eviction(
        evolve(before, leaving=False), replica, make_transition_inputs()
    ) == (
        make_expected_group_with_new_version(before),
        replica,
    )
    assert transitions.keep_record_unchanged(before, replica, make_transition_inputs()) == (
        before,
        replica,
    )
    assert transitions.mark_absent(before, replica, make_transition_inputs()) == (
        make_expected_group_with_new_version(before),
        make_copy(Role.REPLICA, due=NOW + 500, absent=True),
    )


@pytest.mark.parametrize(
    ("role", "due", "epoch"),
    [(Role.AUTHORITATIVE, 0, REVISION), (Role.REPLICA, 0, 20), (Role.RETIRING, NOW, 20)],
)
def test_copy_on_rejoined_node_records_nodes_new_incarnation(
    role: Role, due: int, epoch: int
) -> None:
    before = make_group(State.LOCAL)
    after, present = transitions.mark_present(
        before, make_copy(role, absent=True), make_transition_inputs()
    )
    assert after == make_expected_group_with_new_version(before, epoch=epoch)
    assert present == make_copy(role, incarnation=8, due=due)


@pytest.mark.parametrize("absent", [False, True])
def test_unreachable_copy_keeps_its_expiry_when_its_role_changes(absent: bool) -> None:
    subject = make_copy(Role.REPLICA, absent=absent)
    assert transitions.with_role(subject, Role.RETIRING, 55) == evolve(
        subject, role=Role.RETIRING, due=700 if absent else 55
    )


@pytest.mark.parametrize("role", Role)
@pytest.mark.parametrize("absent", [False, True])
@pytest.mark.parametrize("revision", [6, 7])
@pytest.mark.parametrize("readable", [0, 1])
def test_last_copy_that_could_replace_the_owner_is_not_freed(
    role: Role, absent: bool, revision: int, readable: int
) -> None:
    """A copy can be promoted if it is a REPLICA or RETIRING, is not absent, and has current data.

    Its data is current if it is not older than the group's last `Create`, here revision 7.
    """
    subject = make_copy(role, id=CopyId(0, revision, 1), absent=absent)
    promotable = role in (Role.REPLICA, Role.RETIRING) and not absent and revision == 7
    before = make_group(State.LOCAL)
    assert transitions.can_be_promoted(before, subject) is promotable
    assert transitions.is_not_last_intact_copy(
        before, subject, make_transition_inputs(readable=readable)
    ) is (readable > 0 or not promotable)
