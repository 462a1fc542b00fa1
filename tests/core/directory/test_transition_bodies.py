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
from tests.support.directory_harness import spec_of

SPEC = spec_of("bodies")
IT, OTHER, SOURCE, TARGET = (CopyId(0, number, 1) for number in (11, 12, 13, 14))
REVISION, NOW = 50, 1_000


def group(state: State) -> Group:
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


def copy(role: Role, **changes: Any) -> Copy:
    return evolve(Copy(IT, NodeName("n1"), False, Tier.SSD, role, 4, 6, 700), **changes)


def facts(**changes: Any) -> Facts:
    known: dict[str, Any] = {
        "now": NOW,
        "grace_due": NOW + 30,
        "backoff_ms": 40,
        "due": NOW + 500,
        "cause": Cause.PRESSURE,
        "incarnation": 8,
    }
    return Facts(REVISION, **(known | changes))


def decided(before: Group, state: State, **changes: Any) -> Group:
    """Return `before` as a decision leaves it: a new epoch and cause, no reason and no move.

    `changes` overrides any of these fields.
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


def noted(before: Group, **changes: Any) -> Group:
    """Return `before` with a new version and the same epoch, unless `changes` overrides it."""
    return evolve(before, version=4, **changes)


def test_a_create_begins_anew() -> None:
    """No reason, move backoff or deferred eviction remains from the previous content."""
    new = copy(Role.INCOMING)
    after, kept = transitions.start_write(group(State.EVICTED), new, facts(writer=SessionId(9)))
    assert after == Group(
        SPEC.group,
        SPEC,
        State.WRITING,
        REVISION,
        4,
        target=IT,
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
def test_what_was_there_at_a_create_is_on_its_way_out(role: Role, becomes: Role, due: int) -> None:
    other = copy(role, id=OTHER)
    expected = evolve(other, role=becomes, due=due)
    assert (
        transitions.supersede_others(group(State.LOCAL), copy(Role.INCOMING), other, False, facts())
        == expected
    )
    lost = facts(promote=NO_COPY)
    done = evolve(group(State.LOCAL), target=NO_COPY)
    assert (
        transitions.promote_after_loss(done, copy(Role.AUTHORITATIVE), other, False, lost)
        == expected
    )
    assert (
        transitions.promote_after_abort(done, copy(Role.INCOMING), other, False, lost) == expected
    )


def test_a_seal_makes_the_writers_copy_the_authoritative_one() -> None:
    before = group(State.WRITING)
    after, kept = transitions.seal_write(before, copy(Role.INCOMING), facts(manifest=b"new"))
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
    assert kept == copy(Role.AUTHORITATIVE, due=0)


@pytest.mark.parametrize(
    ("gone", "others", "state"),
    [(False, 0, State.EVICTING), (True, 1, State.EVICTING), (True, 0, State.EVICTED)],
)
def test_a_write_that_ends_leaves_a_copy_to_free_or_none(
    gone: bool, others: int, state: State
) -> None:
    before = group(State.WRITING)
    after, kept = transitions.abort_write(
        before, copy(Role.INCOMING), facts(gone=gone, others=others)
    )
    assert after == decided(before, state, reason=Reason.WRITE_ENDED)
    assert kept == (None if gone else copy(Role.FREEING, due=0))


@pytest.mark.parametrize(
    ("home", "moving"), [(State.LOCAL, State.MIGRATING_OUT), (State.REMOTE, State.MIGRATING_IN)]
)
def test_a_move_keeps_the_count_of_failures_and_the_spacing(home: State, moving: State) -> None:
    before, new = group(home), copy(Role.INCOMING)
    after, kept = transitions.start_move(before, new, facts(authority=OTHER))
    assert after == decided(before, moving, target=IT, source=OTHER, failures=2)
    assert after.move_after == 900
    assert kept is new


@pytest.mark.parametrize(("store", "state"), [(False, State.LOCAL), (True, State.REMOTE)])
def test_a_move_that_is_done_spaces_the_next_and_forgets_the_failures(
    store: bool, state: State
) -> None:
    before = group(State.MIGRATING_OUT)
    after, kept = transitions.transfer_ownership(before, copy(Role.INCOMING, store=store), facts())
    assert after == decided(before, state, move_after=NOW + 40)
    assert kept == copy(Role.AUTHORITATIVE, store=store, due=0)


def test_the_source_of_a_move_that_is_done_retires_for_its_grace() -> None:
    source, replica = copy(Role.AUTHORITATIVE, id=SOURCE), copy(Role.REPLICA, id=OTHER)
    now = copy(Role.INCOMING)
    assert transitions.retire_authority(
        group(State.MIGRATING_OUT), now, source, True, facts()
    ) == evolve(source, role=Role.RETIRING, due=NOW + 30)
    assert (
        transitions.retire_authority(group(State.MIGRATING_OUT), now, replica, True, facts())
        is replica
    )


@pytest.mark.parametrize("gone", [False, True])
@pytest.mark.parametrize(
    ("moving", "home"), [(State.MIGRATING_OUT, State.LOCAL), (State.MIGRATING_IN, State.REMOTE)]
)
def test_a_move_that_fails_counts_and_spaces_the_next(
    moving: State, home: State, gone: bool
) -> None:
    before = group(moving)
    after, kept = transitions.abort_move(
        before, copy(Role.INCOMING), facts(authority=SOURCE, gone=gone)
    )
    assert after == decided(before, home, failures=3, move_after=NOW + 40)
    assert kept == (None if gone else copy(Role.FREEING, due=0))


@pytest.mark.parametrize(("store", "state"), [(False, State.LOCAL), (True, State.REMOTE)])
def test_a_replica_takes_over_where_the_source_is_lost(store: bool, state: State) -> None:
    """Promotion occurs at the loss, or when a move without a source aborts.

    The replica's location decides whether the group becomes LOCAL or REMOTE.
    """
    before, known = group(State.MIGRATING_OUT), facts(promote=OTHER, promote_store=store)
    after, _ = transitions.abort_move(before, copy(Role.INCOMING), known)
    assert after == decided(before, state, failures=3)
    after, kept = transitions.remove_authority(before, copy(Role.AUTHORITATIVE), known)
    assert after == decided(before, state, failures=2)
    assert kept is None
    heir, target, third = (
        copy(Role.REPLICA, id=OTHER),
        copy(Role.INCOMING, id=TARGET),
        copy(Role.REPLICA, id=SOURCE),
    )
    gone = copy(Role.AUTHORITATIVE)
    promoted = evolve(heir, role=Role.AUTHORITATIVE, due=0)
    assert transitions.promote_after_loss(before, gone, heir, False, known) == promoted
    assert transitions.promote_after_loss(before, gone, target, False, known) == evolve(
        target, role=Role.FREEING, due=0
    )
    assert transitions.promote_after_loss(before, gone, third, False, known) is third
    assert transitions.promote_after_abort(before, target, heir, False, known) == promoted
    assert transitions.promote_after_abort(before, target, third, False, known) is third


def test_a_move_goes_on_where_its_source_is_lost_and_nobody_can_take_over() -> None:
    before = group(State.MIGRATING_OUT)
    after, kept = transitions.remove_authority(before, copy(Role.AUTHORITATIVE), facts(others=1))
    assert after == decided(before, State.MIGRATING_OUT, target=TARGET, failures=2)
    assert kept is None
    target = copy(Role.INCOMING, id=TARGET)
    assert (
        transitions.promote_after_loss(before, copy(Role.AUTHORITATIVE), target, False, facts())
        is target
    )


@pytest.mark.parametrize(
    ("others", "state"), [(0, State.EVICTED), (1, State.EVICTING), (2, State.EVICTING)]
)
def test_the_last_copy_is_lost(others: int, state: State) -> None:
    before = evolve(group(State.LOCAL), target=NO_COPY)
    assert transitions.remove_authority(before, copy(Role.AUTHORITATIVE), facts(others=others)) == (
        decided(before, state, reason=Reason.LOST),
        None,
    )
    gone = facts(others=others, gone=True)
    assert transitions.abort_move(before, copy(Role.INCOMING), gone) == (
        decided(before, state, reason=Reason.LOST),
        None,
    )


@pytest.mark.parametrize(("others", "state"), [(0, State.EVICTED), (1, State.EVICTING)])
def test_an_evict_says_why(others: int, state: State) -> None:
    before, it = group(State.LOCAL), copy(Role.REPLICA)
    after, kept = transitions.start_eviction(
        before, it, facts(others=others, reason=Reason.NO_SPACE)
    )
    assert after == decided(before, state, reason=Reason.NO_SPACE)
    assert kept is it
    known = facts()
    assert transitions.evict_others(before, it, it, True, known) == evolve(
        it, role=Role.RETIRING, due=NOW
    )
    assert transitions.evict_others(before, it, it, False, known) == evolve(
        it, role=Role.FREEING, due=0
    )
    assert transitions.evict_others(before, it, evolve(it, absent=True), False, known) is None


@pytest.mark.parametrize("absent", [False, True])
@pytest.mark.parametrize("others", [0, 1])
@pytest.mark.parametrize("state", [State.EVICTING, State.LOCAL])
def test_the_last_copy_that_leaves_ends_an_eviction_with_its_reason(
    state: State, others: int, absent: bool
) -> None:
    before, known = group(state), facts(others=others)
    last = state is State.EVICTING and others == 0
    ended = decided(before, State.EVICTED, reason=Reason.DRAINED)
    after, kept = transitions.free_retiring_copy(before, copy(Role.RETIRING, absent=absent), known)
    assert after == (ended if last and absent else noted(before))
    assert kept == (None if absent else copy(Role.FREEING, due=0))
    assert transitions.remove_copy(before, copy(Role.FREEING), known) == (
        ended if last else noted(before),
        None,
    )


def test_notes_about_copies_leave_the_epoch() -> None:
    before = group(State.MIGRATING_OUT)
    replica, making = copy(Role.REPLICA), copy(Role.INCOMING)
    assert transitions.finish_replica(before, making, facts()) == (
        noted(before),
        copy(Role.REPLICA, due=0),
    )
    assert transitions.abort_replica(before, making, facts()) == (
        noted(before),
        copy(Role.FREEING, due=0),
    )
    assert transitions.abort_replica(before, making, facts(gone=True)) == (noted(before), None)
    assert transitions.start_replica(before, making, facts()) == (noted(before), making)
    assert transitions.retire_replica(before, replica, facts()) == (
        noted(before),
        copy(Role.RETIRING, due=NOW + 30),
    )
    assert transitions.defer_eviction(evolve(before, leaving=False), replica, facts()) == (
        noted(before),
        replica,
    )
    assert transitions.keep_record_unchanged(before, replica, facts()) == (before, replica)
    assert transitions.mark_absent(before, replica, facts()) == (
        noted(before),
        copy(Role.REPLICA, due=NOW + 500, absent=True),
    )


@pytest.mark.parametrize(
    ("role", "due", "epoch"),
    [(Role.AUTHORITATIVE, 0, REVISION), (Role.REPLICA, 0, 20), (Role.RETIRING, NOW, 20)],
)
def test_what_comes_back_counts_in_the_new_incarnation(role: Role, due: int, epoch: int) -> None:
    before = group(State.LOCAL)
    after, back = transitions.mark_present(before, copy(role, absent=True), facts())
    assert after == noted(before, epoch=epoch)
    assert back == copy(role, incarnation=8, due=due)


@pytest.mark.parametrize("absent", [False, True])
def test_an_absent_copy_keeps_the_instant_at_which_it_is_dropped(absent: bool) -> None:
    it = copy(Role.REPLICA, absent=absent)
    assert transitions.with_role(it, Role.RETIRING, 55) == evolve(
        it, role=Role.RETIRING, due=700 if absent else 55
    )


@pytest.mark.parametrize("role", Role)
@pytest.mark.parametrize("absent", [False, True])
@pytest.mark.parametrize("revision", [6, 7])
@pytest.mark.parametrize("readable", [0, 1])
def test_the_last_copy_of_the_present_content_stays(
    role: Role, absent: bool, revision: int, readable: int
) -> None:
    """A promotable copy is a REPLICA or RETIRING, present, and not older than the last `Create`.

    The last `Create` has revision 7 here.
    """
    it = copy(role, id=CopyId(0, revision, 1), absent=absent)
    heir = role in (Role.REPLICA, Role.RETIRING) and not absent and revision == 7
    before = group(State.LOCAL)
    assert transitions.can_be_promoted(before, it) is heir
    assert transitions.not_the_last(before, it, facts(readable=readable)) is (
        readable > 0 or not heir
    )
