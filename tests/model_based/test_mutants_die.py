"""Tests that the simulator detects each of these mutants within a few seeds.

Each mutant patches one function or transition. If no seed detects one, the simulator lacks a check
or an action.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from pinfold.core import driver
from pinfold.core.client import call_lifecycle as client_steps
from pinfold.core.directory import timers
from pinfold.core.directory.handlers import creation, membership, sessions
from pinfold.core.directory.records import ledger, migration, table, transitions
from pinfold.core.directory.records.table import On, Transition
from pinfold.core.errors import InvariantViolation
from pinfold.core.evolve import evolve
from pinfold.core.ids import CopyId, Role, State
from pinfold.transport.inproc import Faults
from pinfold.verify.mutants import MUTANTS as SHIPPED
from pinfold.verify.mutants.declaration import Mutant, declare_mutant, find_mutants
from pinfold.verify.mutants.patching import Planting
from pinfold.verify.simulator import actions as do
from pinfold.verify.simulator import fault_actions as go
from pinfold.verify.simulator.actions import Action
from pinfold.verify.simulator.config import NETWORK_FAULT_LEVELS
from pinfold.verify.simulator.run import (
    ActionTable,
    Failure,
    build_action_table,
    generate_steps,
    run_steps,
)
from tests.mutants.record import declare_test_mutant

SEEDS_MAX = 40
STEPS = 150


def around(patch: pytest.MonkeyPatch, module: Any, name: str, make: Callable[[Any], Any]) -> None:
    """Replace the function `name` of `module` with `make_replacement(original)`."""
    patch.setattr(module, name, make(getattr(module, name)))


@declare_test_mutant(
    "lease expiry",
    "Node leases and rejoining; Brief outage; COPY-2",
    "lease expiry removes readable copies from the record instead of marking them absent",
)
def what_is_away_is_forgotten(patch: pytest.MonkeyPatch) -> None:

    def lapse_copy(turn: Any, copy_id: CopyId, group_id: Any, limit_ms: int) -> None:
        group = turn.state.groups[group_id]
        copy = ledger.find_copy(turn.state.copies[group_id], copy_id)
        if copy is not None and copy.role is Role.AUTHORITATIVE:
            listed = tuple(one for one in turn.state.copies[group_id] if one.id != copy_id)
            turn.state.copies[group_id] = listed
        elif copy is not None:
            migration.on_copy_gone(turn, group, copy, transitions.Reason.NODE_LOST)

    patch.setattr(membership, "_mark_expired_copy", lapse_copy)


@declare_test_mutant(
    "lease expiry",
    "Node leases and rejoining; Brief outage; LIVE-1",
    "absent copies are never dropped",
)
def absence_has_no_end(patch: pytest.MonkeyPatch) -> None:

    def make(right: Any) -> Any:
        def later(turn: Any, copy: Any, group: Any) -> None:
            if not ledger.find_copy(turn.state.copies[group], copy).absent:
                right(turn, copy, group)

        return later

    around(patch, timers, "_expire_copy", make)


@declare_test_mutant(
    "move", "Reused copy ID; COPY-3", "copy IDs are drawn from a small set, and so are reused"
)
def copy_ids_come_back(patch: pytest.MonkeyPatch) -> None:
    for module in (creation, migration):
        patch.setattr(
            module,
            "CopyId",
            lambda shard, revision, ordinal: CopyId(shard, 1 + revision % 11, ordinal),
        )


@declare_test_mutant(
    "writing",
    "Writes; Crashed writer; COPY-1",
    "an aborted write becomes readable when a delayed Sealed report arrives",
)
def a_late_sealed_counts(patch: pytest.MonkeyPatch) -> None:
    row = Transition(
        State.EVICTING, On.SEALED, Role.FREEING, (State.LOCAL,), (), transitions.seal_write
    )
    patch.setitem(table.TABLE, (State.EVICTING, On.SEALED, Role.FREEING), row)


@declare_test_mutant(
    "writing", "Writes; Incomplete write; BYTES-1", "a rewritten group keeps its previous manifest"
)
def the_first_content_is_remembered(patch: pytest.MonkeyPatch) -> None:
    first: dict[Any, bytes] = {}
    row = next(row for row in table.TRANSITIONS if row.event is On.SEALED)
    right = row.body

    def sealed(g: Any, c: Any, k: Any) -> Any:
        after, copy = right(g, c, k)
        after.manifest = first.setdefault(g.id, k.manifest)
        return after, copy

    wrong = Transition(
        row.state, row.event, row.role, row.next_states, row.checks, sealed, row.others, row.effects
    )
    patch.setitem(table.TABLE, (State.WRITING, On.SEALED, Role.INCOMING), wrong)


@declare_test_mutant(
    "move", "Lost source; MOVE-1", "no replica is promoted when the authoritative copy is lost"
)
def nobody_is_promoted(patch: pytest.MonkeyPatch) -> None:

    def make(right: Any) -> Any:
        def read_off(*args: Any, **known: Any) -> Any:
            found = right(*args, **known)
            found.promote = transitions.NO_COPY
            return found

        return read_off

    around(patch, migration, "gather_facts", make)


@declare_test_mutant(
    "fencing",
    "Epoch race; EPOCH-1; OWN-1",
    "ownership and lifecycle decisions do not raise the epoch",
)
def an_epoch_lasts_for_ever(patch: pytest.MonkeyPatch) -> None:

    def make(right: Any) -> Any:
        def decided(g: Any, k: Any, *args: Any, **known: Any) -> Any:
            after = right(g, k, *args, **known)
            after.epoch = g.epoch
            return after

        return decided

    around(patch, transitions, "with_new_epoch", make)


@declare_test_mutant(
    "capacity",
    "Capacity; Aborted move; CAP-1",
    "capacity is released when a copy becomes FREEING, before it is freed",
)
def room_is_back_at_the_decision(patch: pytest.MonkeyPatch) -> None:

    def make(right: Any) -> Any:
        def changed(turn: Any, was: Any, copy: Any) -> None:
            right(turn, was, copy)
            if copy.role is Role.FREEING and was.role is not Role.FREEING:
                turn.state.used[copy.node] -= copy.slots

        return changed

    around(patch, ledger, "_on_copy_changed", make)


@declare_test_mutant(
    "exactly-once",
    "Exactly-once, ordered commands; Repeated command; ONCE-1",
    "a stored response is dropped at the next command, before the client acknowledges it",
)
def answers_are_dropped_early(patch: pytest.MonkeyPatch) -> None:

    def make(right: Any) -> Any:
        return lambda turn, command, answered: right(
            turn, evolve(command, low=command.sequence), answered
        )

    around(patch, sessions, "store_response", make)


@declare_mutant(
    "durability order",
    "Directory restart and restore; Lost acknowledgment; DUR-1",
    "the driver sends outputs before it commits their writes",
)
def words_leave_before_they_are_durable(patcher: Planting) -> None:

    def flush(self: Any) -> None:
        held, self._buffered = self._buffered, []
        for ready in held:
            self._emit_outputs(ready.send, ready.transfer, ready.reply)
        self._commit_writes([write for ready in held for write in ready.persist])

    patcher.method(driver.Driver, "flush", flush)


@declare_test_mutant(
    "client", "Holds; Overtaking release; HOLD-2", "a completed get does not release its pin"
)
def clients_keep_what_they_took(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(client_steps, "release_hold", lambda turn, hold: None)


STORM = Faults(loss=0.1, duplicate=0.3, reorder=0.5, reorder_ms=800, delay_ms=(0, 20))
LATE = Faults(duplicate=0.3, reorder=0.6, reorder_ms=3_000, delay_ms=(0, 20))
"""Network faults that delay a node's messages until well after the node has restarted."""
OFTEN: dict[str, Any] = {"wire": NETWORK_FAULT_LEVELS[2], "inventory_ms": 60}
_PUTS: dict[Action, int] = {do.put: 8, do.release_request: 3, do.advance: 12}

DIETS: dict[str, tuple[ActionTable, dict[str, Any]]] = {
    "orders_under_any_number": (
        build_action_table(_PUTS | {do.move: 6, do.evict: 2}),
        {"wire": STORM},
    ),
    "absence_always_counts": (
        build_action_table(_PUTS | {do.move: 6, do.replicate: 6, do.evict: 2}),
        OFTEN,
    ),
    "reports_of_any_incarnation": (
        build_action_table(_PUTS | {do.replicate: 4, go.crash_node: 4}, length=range(1, 3)),
        {"wire": LATE, "inventory_ms": 60},
    ),
    "cancelled_calls_are_over_at_once": (
        build_action_table(
            {do.put: 12, do.cancel_call: 12, do.advance: 4, do.release_request: 2}, length=range(2)
        ),
        {"wire": STORM},
    ),
    "freeing_comes_back": (
        build_action_table(
            {do.put: 8, do.release_request: 3, do.advance: 6, do.move: 14, do.cancel_move: 4}
        ),
        {},
    ),
    absence_has_no_end.name: (
        build_action_table(_PUTS | {do.wait: 3, go.crash_node: 2}, length=range(7, 8)),
        {},
    ),
    a_late_sealed_counts.name: (
        build_action_table(
            _PUTS | {do.evict: 1, do.close_session: 2}, timeout=range(1), which=range(1)
        ),
        {"wire": STORM},
    ),
    nobody_is_promoted.name: (
        build_action_table(_PUTS | {do.replicate: 16, go.crash_node: 2}, length=range(2, 5)),
        {},
    ),
    words_leave_before_they_are_durable.name: (
        build_action_table(_PUTS | {go.commit_fault: 3}, kind=range(3, 4)),
        {},
    ),
}
"""The action weights and cluster settings that reach a mutant quickly, by mutant name.

Only mutants for which the default actions would need many seeds have an entry.
"""

TEST_ONLY: list[Mutant] = find_mutants(globals())

MUTANTS: list[Mutant] = [
    SHIPPED["orders_under_any_number"],
    SHIPPED["absence_always_counts"],
    SHIPPED["unknown_copies_stay"],
    SHIPPED["reports_of_any_incarnation"],
    SHIPPED["free_ignores_guards"],
    SHIPPED["freeing_comes_back"],
    SHIPPED["cancelled_calls_are_over_at_once"],
    SHIPPED["evicts_ignore_pins"],
    SHIPPED["holds_outlive_sessions"],
    SHIPPED["commands_apply_twice"],
    *TEST_ONLY,
]


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_a_mutant_dies(mutant: Mutant) -> None:
    wheel, changes = DIETS.get(mutant.name, (None, {}))
    with mutant.inject():
        for seed in range(SEEDS_MAX):
            outcome = run_steps(seed, generate_steps(seed, STEPS, wheel), **changes)
            if isinstance(outcome, Failure):
                assert isinstance(outcome.error, InvariantViolation), (
                    f"seed {seed}: {outcome.error!r}"
                )
                return
    pytest.fail(f"the mutant survived {SEEDS_MAX} seeds", pytrace=False)


def test_there_are_mutants_of_many_kinds() -> None:
    assert len(MUTANTS) >= 12
