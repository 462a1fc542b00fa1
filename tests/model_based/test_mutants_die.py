"""Tests that the simulator detects each of these mutants within a few seeds.

Each mutant patches one function or transition. If no seed detects one, the simulator lacks a check
or an action.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from pinfold.core import driver
from pinfold.core.client import call_lifecycle as call_lifecycle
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
from pinfold.verify.mutants.patching import Patcher
from pinfold.verify.simulator import actions as actions
from pinfold.verify.simulator import fault_actions as fault_actions
from pinfold.verify.simulator.actions import Action
from pinfold.verify.simulator.config import NETWORK_FAULT_LEVELS
from pinfold.verify.simulator.run import ActionTable, Failure, build_action_table
from tests.mutants.record import declare_test_mutant
from tests.support.simulated_runs import generate_steps, run_steps

SEEDS_MAX = 40
STEPS = 150


def patch_module_function(
    patch: pytest.MonkeyPatch, module: Any, name: str, make_replacement: Callable[[Any], Any]
) -> None:
    """Replace the function `name` of `module` with `make_replacement(original)`."""
    patch.setattr(module, name, make_replacement(getattr(module, name)))


@declare_test_mutant(
    "lease expiry",
    "Node leases and rejoining; Brief outage; COPY-2",
    "lease expiry removes readable copies from the record instead of marking them absent",
)
def inject_bug_lease_expiry_drops_copies(patch: pytest.MonkeyPatch) -> None:

    def drop_expired_copy(ctx: Any, copy_id: CopyId, group_id: Any, limit_ms: int) -> None:
        group = ctx.state.groups[group_id]
        copy = ledger.find_copy(ctx.state.copies[group_id], copy_id)
        if copy is not None and copy.role is Role.AUTHORITATIVE:
            listed = tuple(each for each in ctx.state.copies[group_id] if each.id != copy_id)
            ctx.state.copies[group_id] = listed
        elif copy is not None:
            migration.on_copy_gone(ctx, group, copy, transitions.Reason.NODE_LOST)

    patch.setattr(membership, "_mark_or_remove_copy_of_expired_node", drop_expired_copy)


@declare_test_mutant(
    "lease expiry",
    "Node leases and rejoining; Brief outage; LIVE-1",
    "absent copies are never dropped",
)
def inject_bug_absent_copies_never_expire(patch: pytest.MonkeyPatch) -> None:

    def make_replacement(original: Any) -> Any:
        def expire_unless_absent(ctx: Any, copy: Any, group: Any) -> None:
            if not ledger.find_copy(ctx.state.copies[group], copy).absent:
                original(ctx, copy, group)

        return expire_unless_absent

    patch_module_function(patch, timers, "_expire_copy", make_replacement)


@declare_test_mutant(
    "move", "Reused copy ID; COPY-3", "copy IDs are drawn from a small set, and so are reused"
)
def inject_bug_copy_ids_are_reused(patch: pytest.MonkeyPatch) -> None:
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
def inject_bug_late_seal_revives_write(patch: pytest.MonkeyPatch) -> None:
    transition = Transition(
        State.EVICTING,
        On.SEALED,
        Role.FREEING,
        (State.LOCAL,),
        (),
        transitions.commit_verified_write,
    )
    patch.setitem(table.TABLE, (State.EVICTING, On.SEALED, Role.FREEING), transition)


@declare_test_mutant(
    "writing", "Writes; Incomplete write; BYTES-1", "a rewritten group keeps its previous manifest"
)
def inject_bug_rewrite_keeps_old_manifest(patch: pytest.MonkeyPatch) -> None:
    first_manifests: dict[Any, bytes] = {}
    transition = next(
        transition for transition in table.TRANSITIONS if transition.event is On.SEALED
    )
    original = transition.body

    def seal_with_first_manifest(group: Any, copy: Any, facts: Any) -> Any:
        after, new_copy = original(group, copy, facts)
        after.manifest = first_manifests.setdefault(group.id, facts.manifest)
        return after, new_copy

    faulty = Transition(
        transition.state,
        transition.event,
        transition.role,
        transition.next_states,
        transition.checks,
        seal_with_first_manifest,
        transition.others,
        transition.effects,
    )
    patch.setitem(table.TABLE, (State.WRITING, On.SEALED, Role.INCOMING), faulty)


@declare_test_mutant(
    "move", "Lost source; MOVE-1", "no replica is promoted when the authoritative copy is lost"
)
def inject_bug_replica_is_not_promoted(patch: pytest.MonkeyPatch) -> None:

    def make_replacement(original: Any) -> Any:
        def gather_inputs_without_replica_to_promote(*args: Any, **overrides: Any) -> Any:
            facts = original(*args, **overrides)
            facts.promote = transitions.NO_COPY
            return facts

        return gather_inputs_without_replica_to_promote

    patch_module_function(patch, migration, "gather_transition_inputs", make_replacement)


@declare_test_mutant(
    "fencing",
    "Epoch race; EPOCH-1; OWN-1",
    "ownership and lifecycle decisions do not raise the epoch",
)
def inject_bug_epoch_never_rises(patch: pytest.MonkeyPatch) -> None:

    def make_replacement(original: Any) -> Any:
        def transition_without_raising_epoch(
            group: Any, facts: Any, *args: Any, **kwargs: Any
        ) -> Any:
            after = original(group, facts, *args, **kwargs)
            after.epoch = group.epoch
            return after

        return transition_without_raising_epoch

    patch_module_function(patch, transitions, "with_new_epoch", make_replacement)


@declare_test_mutant(
    "capacity",
    "Capacity; Aborted move; CAP-1",
    "capacity is released when a copy becomes FREEING, before it is freed",
)
def inject_bug_capacity_released_before_free(patch: pytest.MonkeyPatch) -> None:

    def make_replacement(original: Any) -> Any:
        def release_capacity_when_freeing(ctx: Any, previous: Any, copy: Any) -> None:
            original(ctx, previous, copy)
            if copy.role is Role.FREEING and previous.role is not Role.FREEING:
                ctx.state.used[copy.node] -= copy.slots

        return release_capacity_when_freeing

    patch_module_function(patch, ledger, "_on_copy_changed", make_replacement)


@declare_test_mutant(
    "exactly-once",
    "Exactly-once, ordered commands; Repeated command; ONCE-1",
    "a stored response is dropped at the next command, before the client acknowledges it",
)
def inject_bug_responses_dropped_before_ack(patch: pytest.MonkeyPatch) -> None:

    def make_replacement(original: Any) -> Any:
        return lambda ctx, command, answered: original(
            ctx, evolve(command, low=command.sequence), answered
        )

    patch_module_function(patch, sessions, "store_response", make_replacement)


@declare_mutant(
    "durability order",
    "Directory restart and restore; Lost acknowledgment; DUR-1",
    "the driver sends outputs before it commits their writes",
)
def inject_bug_driver_sends_before_commit(patcher: Patcher) -> None:

    def send_then_commit(self: Any) -> None:
        held, self._buffered = self._buffered, []
        for ready in held:
            self._emit_outputs(ready.send, ready.transfer, ready.reply)
        self._commit_writes([write for ready in held for write in ready.persist])

    patcher.replace_attribute(driver.Driver, "flush", send_then_commit)


@declare_test_mutant(
    "client", "Holds; Overtaking release; HOLD-2", "a completed get does not release its pin"
)
def inject_bug_client_never_releases_pins(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(call_lifecycle, "release_hold", lambda ctx, hold: None)


LOSSY_NETWORK = Faults(loss=0.1, duplicate=0.3, reorder=0.5, reorder_ms=800, delay_ms=(0, 20))
DELAYED_NETWORK = Faults(duplicate=0.3, reorder=0.6, reorder_ms=3_000, delay_ms=(0, 20))
"""Network faults that delay a node's messages until well after the node has restarted."""
FREQUENT_INVENTORIES: dict[str, Any] = {"wire": NETWORK_FAULT_LEVELS[2], "inventory_ms": 60}
_BASE_WEIGHTS: dict[Action, int] = {
    actions.put_group: 8,
    actions.release_request: 3,
    actions.advance_time_briefly: 12,
}

TARGETED_RUNS: dict[str, tuple[ActionTable, dict[str, Any]]] = {
    "orders_under_any_number": (
        build_action_table(_BASE_WEIGHTS | {actions.move_group: 6, actions.evict_group: 2}),
        {"wire": LOSSY_NETWORK},
    ),
    "absence_always_counts": (
        build_action_table(
            _BASE_WEIGHTS
            | {actions.move_group: 6, actions.replicate_group: 6, actions.evict_group: 2}
        ),
        FREQUENT_INVENTORIES,
    ),
    "reports_of_any_incarnation": (
        build_action_table(
            _BASE_WEIGHTS | {actions.replicate_group: 4, fault_actions.crash_node: 4},
            length=range(1, 3),
        ),
        {"wire": DELAYED_NETWORK, "inventory_ms": 60},
    ),
    "cancelled_calls_are_over_at_once": (
        build_action_table(
            {
                actions.put_group: 12,
                actions.cancel_call: 12,
                actions.advance_time_briefly: 4,
                actions.release_request: 2,
            },
            length=range(2),
        ),
        {"wire": LOSSY_NETWORK},
    ),
    "freeing_comes_back": (
        build_action_table(
            {
                actions.put_group: 8,
                actions.release_request: 3,
                actions.advance_time_briefly: 6,
                actions.move_group: 14,
                actions.cancel_move: 4,
            }
        ),
        {},
    ),
    inject_bug_absent_copies_never_expire.name: (
        build_action_table(
            _BASE_WEIGHTS | {actions.advance_time_by_long_pause: 3, fault_actions.crash_node: 2},
            length=range(7, 8),
        ),
        {},
    ),
    inject_bug_late_seal_revives_write.name: (
        build_action_table(
            _BASE_WEIGHTS | {actions.evict_group: 1, actions.close_session: 2},
            timeout=range(1),
            which=range(1),
        ),
        {"wire": LOSSY_NETWORK},
    ),
    inject_bug_replica_is_not_promoted.name: (
        build_action_table(
            _BASE_WEIGHTS | {actions.replicate_group: 16, fault_actions.crash_node: 2},
            length=range(2, 5),
        ),
        {},
    ),
    inject_bug_driver_sends_before_commit.name: (
        build_action_table(
            _BASE_WEIGHTS | {fault_actions.inject_commit_fault: 3}, kind=range(3, 4)
        ),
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
def test_simulator_detects_mutant(mutant: Mutant) -> None:
    action_table, changes = TARGETED_RUNS.get(mutant.name, (None, {}))
    with mutant.inject():
        for seed in range(SEEDS_MAX):
            outcome = run_steps(seed, generate_steps(seed, STEPS, action_table), **changes)
            if isinstance(outcome, Failure):
                assert isinstance(outcome.error, InvariantViolation), (
                    f"seed {seed}: {outcome.error!r}"
                )
                return
    pytest.fail(f"the mutant survived {SEEDS_MAX} seeds", pytrace=False)


def test_at_least_12_mutants_are_tested_in_the_simulator() -> None:
    assert len(MUTANTS) >= 12
