"""Mutants of retries, reports, inventories and fencing."""

from __future__ import annotations

from typing import Any

import pytest

from pinfold.core import directory, events, node, reports
from pinfold.core.answers import BatchAnswer, Refused
from pinfold.core.directory.handlers import sessions
from pinfold.core.directory.records import migration, table
from pinfold.core.directory.recovery import reconcile
from pinfold.core.evolve import evolve
from pinfold.core.ids import HoldId
from pinfold.core.node import copy_jobs, guards
from pinfold.core.node import registration as registration
from pinfold.core.node.context import StepContext
from tests.cases.switches import (
    declare_mutant_for_known_bug,
    replace_everywhere,
    wrap_function,
    wrap_method,
)


@declare_mutant_for_known_bug(
    "C40",
    "move",
    "Migration; Delayed failure",
    "a repeated order restarts its copy job and overwrites the data",
)
def inject_bug_repeated_order_restarts_job(patch: pytest.MonkeyPatch) -> None:
    replace_everywhere(
        patch, copy_jobs.resend_result_if_order_is_duplicate, lambda ctx, copy_id: False
    )


@declare_mutant_for_known_bug(
    "C77",
    "move",
    "Migration; Lost source",
    "a CopyDone for a group that is not moving fails an assertion",
)
def inject_bug_duplicate_completion_crashes(patch: pytest.MonkeyPatch) -> None:
    def assert_group_is_moving(
        original: Any, ctx: Any, group: Any, copy: Any, manifest: bytes
    ) -> Any:
        assert group.state in table.MOVING, f"completion of {copy.id} in {group.state.name}"
        return original(ctx, group, copy, manifest)

    wrap_function(patch, migration.on_copy_transfer_completed, assert_group_is_moving)


@declare_mutant_for_known_bug(
    "C43", "inventory", "Reconciliation; COPY-2", "a node does not report a lost copy"
)
def inject_bug_lost_copy_is_not_reported(patch: pytest.MonkeyPatch) -> None:
    def report_everything_except_lost_copies(
        original: Any, ctx: Any, fact: Any, shard: int
    ) -> None:
        if not isinstance(fact, reports.CopyLost):
            original(ctx, fact, shard)

    wrap_method(
        patch, StepContext, "queue_report_to_directory", report_everything_except_lost_copies
    )


@declare_mutant_for_known_bug(
    "C44",
    "inventory",
    "Reconciliation; Delayed inventory; INV-1",
    "an inventory's order number is derived from its count of entries",
)
def inject_bug_inventory_number_is_replaced_by_entry_count(patch: pytest.MonkeyPatch) -> None:

    def compare_inventory_using_entry_count(original: Any, ctx: Any, name: Any) -> None:
        comparison = ctx.state.comparing[name]
        ctx.state.comparing[name] = evolve(comparison, number=sum(map(len, comparison.parts)))
        original(ctx, name)

    wrap_function(patch, reconcile.compare_inventory_batch, compare_inventory_using_entry_count)


@declare_mutant_for_known_bug(
    "C45",
    "exactly-once",
    "Exactly-once, ordered commands; ANSWER-1",
    "a batch stops at its first refused item",
)
def inject_bug_batch_stops_at_first_refusal(patch: pytest.MonkeyPatch) -> None:
    def apply_batch_until_refusal(ctx: Any, session: Any, first: Any, batch: Any) -> Any:
        responses: list[Any] = []
        for ordinal, body in enumerate(batch.items):
            if responses and isinstance(responses[-1], Refused):
                responses.append(responses[-1])
            else:
                responses.append(
                    directory.apply_command(
                        ctx, session, HoldId(first.session, first.sequence, ordinal), body
                    )
                )
        return BatchAnswer(tuple(responses), ctx.revision)

    replace_everywhere(patch, directory.apply_batch, apply_batch_until_refusal)


@declare_mutant_for_known_bug(
    "C49",
    "lease expiry",
    "Directory restart and restore; Paused directory; HOLD-2",
    "a session whose lease expires while an Await is pending never ends",
)
def inject_bug_waiter_sessions_never_expire(patch: pytest.MonkeyPatch) -> None:

    def end_session_unless_waiters_exist(original: Any, ctx: Any, number: Any) -> int:
        if ctx.state.waiters:
            ctx.state.session_due.pop(number, None)
            return 0
        released: int = original(ctx, number)
        return released

    wrap_function(patch, sessions.end_session, end_session_unless_waiters_exist)


@declare_mutant_for_known_bug(
    "C50",
    "fencing",
    "Fencing; Superseded directory; FENCE-1",
    "a node accepts orders only from the first term that it saw",
    tests=("test_node_resets_order_numbers_and_sends_inventory_in_new_term",),
)
def inject_bug_node_rejects_newer_terms(patch: pytest.MonkeyPatch) -> None:

    def accept_first_term_only(original: Any, ctx: Any, order: Any) -> bool:
        link = ctx.state.links[order.shard]
        return (link.number == 0 or order.term == link.term) and original(ctx, order)

    wrap_function(patch, registration.try_accept_order, accept_first_term_only)


@declare_mutant_for_known_bug(
    "C60",
    "guards",
    "Guards; Reused mapping; Freed source; USE-1",
    "a possibly live writer's slots are reused",
)
def inject_bug_slots_are_reused_while_writer_may_still_write(patch: pytest.MonkeyPatch) -> None:
    patch.setitem(node.HANDLERS, events.WriterUncertain, lambda ctx, event: ctx.ignore_event())


@declare_mutant_for_known_bug(
    "C60", "writing", "Writes; Crashed writer", "any client can end another client's write"
)
def inject_bug_any_client_can_end_write(patch: pytest.MonkeyPatch) -> None:
    def treat_client_as_writer(original: Any, copy: Any, client: str) -> Any:
        return original(copy, client if copy is None else copy.writer)

    wrap_function(patch, guards.find_write_refusal, treat_client_as_writer)
