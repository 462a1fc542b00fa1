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
from pinfold.core.node import registration as node_links
from pinfold.core.node.context import StepContext
from tests.cases.switches import declare_case_mutant, everywhere, wrapped, wrapped_method


@declare_case_mutant(
    "C40",
    "move",
    "Migration; Delayed failure",
    "a repeated order restarts its copy job and overwrites the data",
)
def overwrite_on_retry(patch: pytest.MonkeyPatch) -> None:
    everywhere(patch, copy_jobs.report_if_duplicate, lambda turn, copy_id: False)


@declare_case_mutant(
    "C77",
    "move",
    "Migration; Lost source",
    "a CopyDone for a group that is not moving fails an assertion",
)
def asserts_at_completion(patch: pytest.MonkeyPatch) -> None:
    def done(whole: Any, turn: Any, group: Any, copy: Any, manifest: bytes) -> Any:
        assert group.state in table.MOVING, f"completion of {copy.id} in {group.state.name}"
        return whole(turn, group, copy, manifest)

    wrapped(patch, migration.on_copy_done, done)


@declare_case_mutant(
    "C43", "inventory", "Reconciliation; COPY-2", "a node does not report a lost copy"
)
def loss_is_not_told(patch: pytest.MonkeyPatch) -> None:
    def tell(whole: Any, turn: Any, fact: Any, shard: int) -> None:
        if not isinstance(fact, reports.CopyLost):
            whole(turn, fact, shard)

    wrapped_method(patch, StepContext, "report_fact", tell)


@declare_case_mutant(
    "C44",
    "inventory",
    "Reconciliation; Delayed inventory; INV-1",
    "an inventory's order number is derived from its count of entries",
)
def place_from_the_dump(patch: pytest.MonkeyPatch) -> None:

    def compare_some(whole: Any, turn: Any, name: Any) -> None:
        work = turn.state.comparing[name]
        turn.state.comparing[name] = evolve(work, number=sum(map(len, work.parts)))
        whole(turn, name)

    wrapped(patch, reconcile.compare_inventory_batch, compare_some)


@declare_case_mutant(
    "C45",
    "exactly-once",
    "Exactly-once, ordered commands; ANSWER-1",
    "a batch stops at its first refused item",
)
def batch_stops_at_the_first_no(patch: pytest.MonkeyPatch) -> None:
    def apply_batch(turn: Any, session: Any, first: Any, batch: Any) -> Any:
        answers: list[Any] = []
        for ordinal, body in enumerate(batch.items):
            if answers and isinstance(answers[-1], Refused):
                answers.append(answers[-1])
            else:
                answers.append(
                    directory.apply_command(
                        turn, session, HoldId(first.session, first.sequence, ordinal), body
                    )
                )
        return BatchAnswer(tuple(answers), turn.revision)

    everywhere(patch, directory.apply_batch, apply_batch)


@declare_case_mutant(
    "C49",
    "lease expiry",
    "Directory restart and restore; Paused directory; HOLD-2",
    "a session whose lease expires while an Await is pending never ends",
)
def leases_of_waiters_are_not_checked(patch: pytest.MonkeyPatch) -> None:

    def end_session(whole: Any, turn: Any, number: Any) -> int:
        if turn.state.waiters:
            turn.state.session_due.pop(number, None)
            return 0
        ended: int = whole(turn, number)
        return ended

    wrapped(patch, sessions.end_session, end_session)


@declare_case_mutant(
    "C50",
    "fencing",
    "Fencing; Superseded directory; FENCE-1",
    "a node accepts orders only from the first term that it saw",
    tests=("test_a_new_term_restarts_the_numbers_and_is_told_everything",),
)
def the_first_owner_is_remembered(patch: pytest.MonkeyPatch) -> None:

    def passes(whole: Any, turn: Any, order: Any) -> bool:
        link = turn.state.links[order.shard]
        return (link.number == 0 or order.term == link.term) and whole(turn, order)

    wrapped(patch, node_links.try_accept_order, passes)


@declare_case_mutant(
    "C60",
    "guards",
    "Guards; Reused mapping; Freed source; USE-1",
    "a possibly live writer's slots are reused",
)
def takeover_frees_the_room(patch: pytest.MonkeyPatch) -> None:
    patch.setitem(node.HANDLERS, events.WriterUncertain, lambda turn, event: turn.ignore_event())


@declare_case_mutant(
    "C60", "writing", "Writes; Crashed writer", "any client can end another client's write"
)
def anybody_may_end(patch: pytest.MonkeyPatch) -> None:
    def why_unwritable(whole: Any, copy: Any, client: str) -> Any:
        return whole(copy, client if copy is None else copy.writer)

    wrapped(patch, guards.write_refusal, why_unwritable)
