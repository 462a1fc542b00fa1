"""Additional mutants, for rules and invariants that would otherwise have none."""

from __future__ import annotations

from typing import Any

import pytest

from pinfold.core import client
from pinfold.core.directory import Directory
from pinfold.core.directory.handlers import pinning, sessions
from pinfold.core.directory.records import chains, ledger
from pinfold.core.evolve import evolve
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
