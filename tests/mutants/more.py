"""Additional mutants, for rules and invariants that would otherwise have none."""

from __future__ import annotations

from typing import Any

import pytest

from pinfold.core import client
from pinfold.core.directory import Directory
from pinfold.core.directory.handlers import pinning, sessions
from pinfold.core.directory.records import ledger
from pinfold.core.evolve import evolve
from pinfold.loops.directory import DirectoryLoop
from tests.cases.switches import wrapped, wrapped_method
from tests.mutants.record import declare_test_mutant


@declare_test_mutant(
    "lease expiry",
    "Directory restart and restore; Paused directory; HOLD-2",
    "the whole length of a directory pause counts against leases",
    tests=(
        "test_a_pause_is_one_step_in_every_life_of_a_directory_and_what_is_between_them_is_none",
    ),
)
def pause_advances_lease_clock(patch: pytest.MonkeyPatch) -> None:

    def step(whole: Any, directory: Directory, event: Any, now: int) -> Any:
        directory.config = evolve(directory.config, max_step_ms=10**12)
        return whole(directory, event, now)

    wrapped_method(patch, Directory, "step", step)


@declare_test_mutant(
    "move",
    "Bounded work; Livelock; LIVE-1",
    "a group's next move can start immediately, however many have failed",
)
def moves_never_back_off(patch: pytest.MonkeyPatch) -> None:

    def read_off(whole: Any, *given: Any, **known: Any) -> Any:
        found = whole(*given, **known)
        found.backoff_ms = 0
        return found

    wrapped(patch, ledger.gather_facts, read_off)


@declare_test_mutant(
    "exactly-once",
    "Limits; Exactly-once, ordered commands; Repeated command",
    "the directory accepts sequence numbers beyond a session's window",
    tests=("[window_full]", "test_a_number_beyond_the_window_is_refused_and_stays_unused"),
)
def windows_have_no_end(patch: pytest.MonkeyPatch) -> None:

    def admit(whole: Any, turn: Any, command: Any) -> Any:
        turn.config, before = evolve(turn.config, window=10**9), turn.config
        try:
            return whole(turn, command)
        finally:
            turn.config = before

    wrapped(patch, sessions.check_sequence, admit)


@declare_test_mutant(
    "exactly-once",
    "Exactly-once, ordered commands; REFUSE-1",
    "a refused command counts as a use of its group",
)
def refusals_leave_a_trace(patch: pytest.MonkeyPatch) -> None:

    def refuse(whole: Any, turn: Any, g: Any, *given: Any) -> Any:
        pinning.record_use(turn, g.id)
        return whole(turn, g, *given)

    wrapped(patch, ledger._make_refusal, refuse)


@declare_test_mutant(
    "client",
    "Reads; Superseded directory; LIN-1; ROUTE-1",
    "a superseded directory keeps responding, and clients accept its stale responses",
    tests=("test_a_deposed_directory_cannot_resume_a_session_as_it_was_before_its_successor",),
)
def old_answers_are_used(patch: pytest.MonkeyPatch) -> None:

    def told(whole: Any, turn: Any, event: Any) -> Any:
        state = turn.state
        newest = state.term, state.revision
        state.term, state.revision = 0, 0
        whole(turn, event)
        state.term, state.revision = max(newest, (state.term, state.revision))

    wrapped(patch, client.on_query_answer, told)
    patch.setattr(DirectoryLoop, "_check_not_superseded", lambda _: None)
