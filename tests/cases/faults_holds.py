"""Mutants of holds, releases and evictions, in the directory and the client."""

from __future__ import annotations

from typing import Any

import pytest

from pinfold.core.answers import EvictAccepted, Released, RequestReleased
from pinfold.core.client import call_lifecycle as client_steps
from pinfold.core.commands import Batch, Evict
from pinfold.core.directory import machine as directory
from pinfold.core.directory.handlers import creation
from pinfold.core.directory.records import holds, ledger, table
from pinfold.core.directory.records.ledger import apply_transition, gather_facts
from pinfold.core.directory.records.table import On
from pinfold.core.directory.records.transitions import NULL_COPY
from pinfold.core.directory.state import Copy
from pinfold.core.errors import Refusal
from pinfold.core.ids import GroupId
from tests.cases.switches import declare_case_mutant, wrapped

READ_AFTER_THE_PIN = 3
"""The use count of a group that was put, pinned and then read."""


@declare_case_mutant(
    "C01",
    "holds",
    "Holds; Overtaking release; HOLD-1",
    "ReleaseRequest releases only the groups that were read",
)
def only_what_was_read(patch: pytest.MonkeyPatch) -> None:
    def release_request(turn: Any, session: Any, request: str) -> RequestReleased:
        state, owner = turn.state, holds.owner_of(turn.state, session)
        found = [
            hold
            for hold in holds.iter_holds(state)
            if (hold.owner, hold.request) == (owner, request)
        ]
        read = [hold for hold in found if state.access[hold.group][2] >= READ_AFTER_THE_PIN]
        for hold in read:
            holds.release_hold(turn, session, hold.id, hold.kind)
        return RequestReleased(request, len(read), turn.revision)

    patch.setattr(holds, "handle_release_request", release_request)


@declare_case_mutant(
    "C03", "holds", "Holds; Double release; HOLD-1", "releasing an unknown hold succeeds silently"
)
def unknown_release_is_silent(patch: pytest.MonkeyPatch) -> None:
    def quiet(release: Any, turn: Any, session: Any, hold_id: Any, *given: Any) -> Any:
        answer = release(turn, session, hold_id, *given)
        if isinstance(answer, Refusal) and answer.reason == "UnknownHold":
            return Released(GroupId(b""), hold_id, turn.revision)
        return answer

    wrapped(patch, holds.release_hold, quiet)


@declare_case_mutant(
    "C05",
    "holds",
    "Holds; Double release; HOLD-1",
    "a second release decrements another pin count, clamped at zero",
)
def double_release_steals_pin(patch: pytest.MonkeyPatch) -> None:

    def clamped(release: Any, turn: Any, session: Any, hold_id: Any, *given: Any) -> Any:
        if hold_id not in turn.state.holds and turn.state.pinned:
            copy = next(iter(turn.state.pinned))
            ended = turn.state.pinned.pop(copy) - 1
            if ended > 0:
                turn.state.pinned[copy] = ended
            return Released(turn.state.group_of[copy], hold_id, turn.revision)
        return release(turn, session, hold_id, *given)

    wrapped(patch, holds.release_hold, clamped)


@declare_case_mutant(
    "C09", "move", "Migration; MOVE-1", "a move whose target is gone keeps its source and its state"
)
def record_before_hold(patch: pytest.MonkeyPatch) -> None:
    for (state, on, role), row in list(table.TABLE.items()):
        if on is On.ENDED and state in table.MOVING and role == 0:

            def body(g: Any, c: Any, k: Any, whole: Any = row.body) -> Any:
                return (g, None) if k.gone else whole(g, c, k)

            patch.setitem(
                table.TABLE,
                (state, on, role),
                table.Transition(
                    row.state,
                    on,
                    row.role,
                    (*row.next_states, state),
                    row.checks,
                    body,
                    row.others,
                    row.effects,
                ),
            )


@declare_case_mutant(
    "C13",
    "move",
    "Migration; Fencing",
    "Free is sent at every change to a FREEING copy, not only when it becomes FREEING",
)
def free_whenever_freeing(patch: pytest.MonkeyPatch) -> None:

    def again(changed: Any, turn: Any, was: Copy, copy: Copy) -> None:
        changed(turn, was, copy)
        if copy.role is was.role is ledger.FREEING:
            ledger.order_copy_deletion(turn, copy)

    wrapped(patch, ledger._on_copy_changed, again)


@declare_case_mutant(
    "C16",
    "holds",
    "Holds; Pinned drain; HOLD-1",
    "an eviction in a batch skips its preconditions",
    tests=("test_an_eviction_in_a_batch_meets_the_checks_that_it_meets_alone",),
)
def batch_past_the_checks(patch: pytest.MonkeyPatch) -> None:
    def apply(turn: Any, session: Any, hold: Any, body: Any) -> Any:
        group = turn.state.groups.get(body.group) if isinstance(body, Evict) else None
        row = None if group is None else table.find_transition(group, On.EVICT, NULL_COPY)
        if group is None or row is None:
            return real(turn, session, hold, body)
        known = gather_facts(turn, group, NULL_COPY, others=1)
        turn.next_revision()
        apply_transition(turn, group, row, NULL_COPY, known)
        return EvictAccepted(group.id, False, turn.revision, turn.revision)

    def apply_batch(batch: Any, turn: Any, session: Any, first: Any, body: Batch) -> Any:
        with pytest.MonkeyPatch.context() as inner:
            inner.setattr(directory, "apply_command", apply)
            return batch(turn, session, first, body)

    real = directory.apply_command
    wrapped(patch, directory.apply_batch, apply_batch)


@declare_case_mutant(
    "C19", "writing", "Holds; Crashed writer; HOLD-1", "a Create does not pin the new group"
)
def put_without_a_hold(patch: pytest.MonkeyPatch) -> None:
    def reserve(whole: Any, turn: Any, session: Any, hold: Any, *given: Any) -> Any:
        answer = whole(turn, session, hold, *given)
        if hold in turn.state.holds:
            holds.delete_hold(turn, turn.state.holds[hold])
        return answer

    wrapped(patch, creation._reserve_copy, reserve)


@declare_case_mutant(
    "C108",
    "client",
    "Holds; Overtaking release; HOLD-2",
    "a call releases its hold only if it ends while reading",
)
def release_from_reading_only(patch: pytest.MonkeyPatch) -> None:

    def let_go(whole: Any, turn: Any, record: Any) -> Any:
        if record.hold is not None and record.step != "read":
            record = turn.update_call(record, hold=None)
        return whole(turn, record)

    wrapped(patch, client_steps.release_call_resources, let_go)
