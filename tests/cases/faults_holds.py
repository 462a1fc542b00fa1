"""Mutants of holds, releases and evictions, in the directory and the client."""

from __future__ import annotations

from typing import Any

import pytest

from pinfold.core.answers import EvictAccepted, Released, RequestReleased
from pinfold.core.client import call_lifecycle as call_lifecycle
from pinfold.core.commands import Batch, Evict
from pinfold.core.directory import machine as directory
from pinfold.core.directory.handlers import creation
from pinfold.core.directory.records import holds, ledger, table
from pinfold.core.directory.records.ledger import apply_transition, gather_transition_inputs
from pinfold.core.directory.records.table import On
from pinfold.core.directory.records.transitions import NULL_COPY
from pinfold.core.directory.state import Copy
from pinfold.core.errors import Refusal
from pinfold.core.ids import GroupId
from tests.cases.switches import declare_mutant_for_known_bug, wrap_function

USES_AFTER_READ = 3
"""The directory's access count for a group that was put, pinned and then read once."""


@declare_mutant_for_known_bug(
    "C01",
    "holds",
    "Holds; Overtaking release; HOLD-1",
    "ReleaseRequest releases only the groups that were read",
)
def inject_bug_unread_groups_stay_pinned(patch: pytest.MonkeyPatch) -> None:
    def release_only_read_groups(ctx: Any, session: Any, request: str) -> RequestReleased:
        state, owner = ctx.state, holds.session_name_or_id(ctx.state, session)
        found = [
            hold
            for hold in holds.iter_holds(state)
            if (hold.owner, hold.request) == (owner, request)
        ]
        read = [hold for hold in found if state.access[hold.group][2] >= USES_AFTER_READ]
        for hold in read:
            holds.release_hold(ctx, session, hold.id, hold.kind)
        return RequestReleased(request, len(read), ctx.revision)

    patch.setattr(holds, "release_holds_of_request", release_only_read_groups)


@declare_mutant_for_known_bug(
    "C03", "holds", "Holds; Double release; HOLD-1", "releasing an unknown hold succeeds silently"
)
def inject_bug_unknown_hold_release_succeeds(patch: pytest.MonkeyPatch) -> None:
    def release_and_ignore_unknown_hold(
        release: Any, ctx: Any, session: Any, hold_id: Any, *args: Any
    ) -> Any:
        response = release(ctx, session, hold_id, *args)
        if isinstance(response, Refusal) and response.reason == "UnknownHold":
            return Released(GroupId(b""), hold_id, ctx.revision)
        return response

    wrap_function(patch, holds.release_hold, release_and_ignore_unknown_hold)


@declare_mutant_for_known_bug(
    "C05",
    "holds",
    "Holds; Double release; HOLD-1",
    "a second release decrements another pin count, clamped at zero",
)
def inject_bug_double_release_removes_another_pin(patch: pytest.MonkeyPatch) -> None:

    def release_any_pin(release: Any, ctx: Any, session: Any, hold_id: Any, *args: Any) -> Any:
        if hold_id not in ctx.state.holds and ctx.state.pinned:
            copy = next(iter(ctx.state.pinned))
            remaining = ctx.state.pinned.pop(copy) - 1
            if remaining > 0:
                ctx.state.pinned[copy] = remaining
            return Released(ctx.state.group_of[copy], hold_id, ctx.revision)
        return release(ctx, session, hold_id, *args)

    wrap_function(patch, holds.release_hold, release_any_pin)


@declare_mutant_for_known_bug(
    "C09", "move", "Migration; MOVE-1", "a move whose target is gone keeps its source and its state"
)
def inject_bug_move_never_ends_after_target_is_lost(patch: pytest.MonkeyPatch) -> None:
    for (state, event, role), transition in list(table.TABLE.items()):
        if event is On.ENDED and state in table.MOVING and role == 0:

            def drop_target_without_ending_move(
                group: Any, copy: Any, facts: Any, original: Any = transition.body
            ) -> Any:
                return (group, None) if facts.gone else original(group, copy, facts)

            patch.setitem(
                table.TABLE,
                (state, event, role),
                table.Transition(
                    transition.state,
                    event,
                    transition.role,
                    (*transition.next_states, state),
                    transition.checks,
                    drop_target_without_ending_move,
                    transition.others,
                    transition.effects,
                ),
            )


@declare_mutant_for_known_bug(
    "C13",
    "move",
    "Migration; Fencing",
    "Free is sent at every change to a FREEING copy, not only when it becomes FREEING",
)
def inject_bug_free_order_is_duplicated(patch: pytest.MonkeyPatch) -> None:

    def resend_free_order_on_copy_change(
        changed: Any, ctx: Any, previous: Copy, copy: Copy
    ) -> None:
        changed(ctx, previous, copy)
        if copy.role is previous.role is ledger.FREEING:
            ledger.order_copy_deletion(ctx, copy)

    wrap_function(patch, ledger._on_copy_changed, resend_free_order_on_copy_change)


@declare_mutant_for_known_bug(
    "C16",
    "holds",
    "Holds; Pinned drain; HOLD-1",
    "an eviction in a batch skips its preconditions",
    tests=("test_batched_eviction_cannot_bypass_holds",),
)
def inject_bug_batch_evict_skips_preconditions(patch: pytest.MonkeyPatch) -> None:
    def evict_unchecked(ctx: Any, session: Any, hold: Any, body: Any) -> Any:
        group = ctx.state.groups.get(body.group) if isinstance(body, Evict) else None
        transition = None if group is None else table.find_transition(group, On.EVICT, NULL_COPY)
        if group is None or transition is None:
            return original(ctx, session, hold, body)
        facts = gather_transition_inputs(ctx, group, NULL_COPY, others=1)
        ctx.next_revision()
        apply_transition(ctx, group, transition, NULL_COPY, facts)
        return EvictAccepted(group.id, False, ctx.revision, ctx.revision)

    def apply_batch_unchecked(batch: Any, ctx: Any, session: Any, first: Any, body: Batch) -> Any:
        with pytest.MonkeyPatch.context() as inner:
            inner.setattr(directory, "apply_command", evict_unchecked)
            return batch(ctx, session, first, body)

    original = directory.apply_command
    wrap_function(patch, directory.apply_batch, apply_batch_unchecked)


@declare_mutant_for_known_bug(
    "C19", "writing", "Holds; Crashed writer; HOLD-1", "a Create does not pin the new group"
)
def inject_bug_create_takes_no_pin(patch: pytest.MonkeyPatch) -> None:
    def reserve_and_drop_hold(original: Any, ctx: Any, session: Any, hold: Any, *args: Any) -> Any:
        response = original(ctx, session, hold, *args)
        if hold in ctx.state.holds:
            holds.delete_hold(ctx, ctx.state.holds[hold])
        return response

    wrap_function(patch, creation._reserve_copy, reserve_and_drop_hold)


@declare_mutant_for_known_bug(
    "C108",
    "client",
    "Holds; Overtaking release; HOLD-2",
    "a call releases its hold only if it ends while reading",
)
def inject_bug_holds_leak_unless_call_is_reading(patch: pytest.MonkeyPatch) -> None:

    def release_hold_only_if_reading(original: Any, ctx: Any, record: Any) -> Any:
        if record.hold is not None and record.step != "read":
            record = ctx.update_call(record, hold=None)
        return original(ctx, record)

    wrap_function(patch, call_lifecycle.release_call_resources, release_hold_only_if_reading)
