"""Additional mutants, for rules and invariants that would otherwise have none."""

from __future__ import annotations

from typing import Any

import pytest

from pinfold.core import client
from pinfold.core.directory import Directory
from pinfold.core.directory.handlers import pinning, purging, sessions
from pinfold.core.directory.policy import redundancy
from pinfold.core.directory.records import chains, ledger
from pinfold.core.evolve import evolve
from pinfold.core.ids import NO_COPY
from pinfold.loops.directory import DirectoryLoop
from tests.cases.switches import wrap_function, wrap_method
from tests.mutants.record import declare_test_mutant


@declare_test_mutant(
    "lease expiry",
    "Directory restart and restore; Paused directory; HOLD-2",
    "the whole length of a directory pause counts against leases",
    tests=("test_directory_stall_or_downtime_expires_no_lease",),
)
def inject_bug_pause_advances_lease_clock(patch: pytest.MonkeyPatch) -> None:

    def step_without_capping_elapsed_time(
        original: Any, directory: Directory, event: Any, now: int
    ) -> Any:
        directory.config = evolve(directory.config, max_step_ms=10**12)
        return original(directory, event, now)

    wrap_method(patch, Directory, "step", step_without_capping_elapsed_time)


@declare_test_mutant(
    "move",
    "Bounded work; Livelock; LIVE-1",
    "a group's next move can start immediately, however many have failed",
)
def inject_bug_moves_never_back_off(patch: pytest.MonkeyPatch) -> None:

    def gather_inputs_with_zero_move_backoff(original: Any, *args: Any, **overrides: Any) -> Any:
        facts = original(*args, **overrides)
        facts.backoff_ms = 0
        return facts

    wrap_function(patch, ledger.gather_transition_inputs, gather_inputs_with_zero_move_backoff)


@declare_test_mutant(
    "exactly-once",
    "Limits; Exactly-once, ordered commands; Repeated command",
    "the directory accepts sequence numbers beyond a session's window",
    tests=("[window_full]", "test_command_beyond_window_does_not_use_its_sequence_number"),
)
def inject_bug_sequence_window_is_unbounded(patch: pytest.MonkeyPatch) -> None:

    def check_command_without_window_limit(original: Any, ctx: Any, command: Any) -> Any:
        ctx.config, before = evolve(ctx.config, window=10**9), ctx.config
        try:
            return original(ctx, command)
        finally:
            ctx.config = before

    wrap_function(patch, sessions.check_sequence, check_command_without_window_limit)


@declare_test_mutant(
    "store",
    "Capacity; CHAIN-1",
    "a spilled tail stays in the shared store after its parent is evicted",
    tests=("[spilled_chain]", "test_evicted_parent_takes_its_spilled_descendants"),
)
def inject_bug_spilled_tails_outlive_their_parent(patch: pytest.MonkeyPatch) -> None:

    def queue_without_evicting(original: Any, state: Any, parent: Any, **_: Any) -> None:
        original(state, parent)

    wrap_function(patch, chains.queue_children, queue_without_evicting)


@declare_test_mutant(
    "exactly-once",
    "Exactly-once, ordered commands; REFUSE-1",
    "a refused command counts as a use of its group",
)
def inject_bug_refusal_counts_as_group_access(patch: pytest.MonkeyPatch) -> None:

    def record_group_access_then_refuse(original: Any, ctx: Any, group: Any, *args: Any) -> Any:
        pinning.record_group_use(ctx, group.id)
        return original(ctx, group, *args)

    wrap_function(patch, ledger._make_refusal, record_group_access_then_refuse)


@declare_test_mutant(
    "client",
    "Reads; Superseded directory; LIN-1; ROUTE-1",
    "a superseded directory keeps responding, and clients accept its stale responses",
    tests=("test_superseded_directory_cannot_resume_old_session",),
)
def inject_bug_stale_responses_are_accepted(patch: pytest.MonkeyPatch) -> None:

    def accept_stale_response(original: Any, ctx: Any, event: Any) -> Any:
        state = ctx.state
        newest = state.term, state.revision
        state.term, state.revision = 0, 0
        original(ctx, event)
        state.term, state.revision = max(newest, (state.term, state.revision))

    wrap_function(patch, client.on_query_answer, accept_stale_response)
    patch.setattr(DirectoryLoop, "_check_not_superseded", lambda _: None)


@declare_test_mutant(
    "move",
    "Promised copies; REPL-1",
    "a lost copy is never replaced",
    tests=("test_lost_copy_is_repaired",),
)
def inject_bug_lost_copies_are_not_repaired(patch: pytest.MonkeyPatch) -> None:
    wrap_function(patch, redundancy.advance_repairs, lambda original, ctx, is_repair_due: None)


@declare_test_mutant(
    "lease expiry",
    "Node leases and rejoining; REPL-2",
    "a group is declared lost although an absent copy can return",
    tests=("test_group_survives_while_an_absent_copy_can_return",),
)
def inject_bug_absent_copies_are_no_heirs(patch: pytest.MonkeyPatch) -> None:

    def gather_without_absent_heir(
        original: Any, ctx: Any, group: Any, *args: Any, **overrides: Any
    ) -> Any:
        facts = original(ctx, group, *args, **overrides)
        heir = ledger.find_copy(ctx.state.copies.get(group.id, ()), facts.promote)
        if heir is not None and heir.absent:
            facts.promote = NO_COPY
        return facts

    wrap_function(patch, ledger.gather_transition_inputs, gather_without_absent_heir)


@declare_test_mutant(
    "lease expiry",
    "Node leases and rejoining; PURGE-1",
    "a purge keeps waiting for a node that was drained",
    tests=("test_draining_dead_node_releases_purge",),
)
def inject_bug_purges_wait_for_drained_nodes(patch: pytest.MonkeyPatch) -> None:

    def list_drained_nodes_too(original: Any, state: Any) -> Any:
        return original(state) + [name for name, node in state.nodes.items() if node.draining]

    wrap_function(patch, purging._list_unreported_locations, list_drained_nodes_too)
