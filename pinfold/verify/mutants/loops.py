"""Mutants of the I/O layer. The model checker cannot detect them, so each names a unit test."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from pinfold.backends.metadata.ceiling import CeilingStore
from pinfold.backends.tier import TierError
from pinfold.core.answers import KeptAlive
from pinfold.core.directory.handlers import sessions
from pinfold.core.driver import Driver, Outcome
from pinfold.core.effects import RESTORED
from pinfold.loops import client, directory, node
from pinfold.verify.mutants.declaration import declare_mutant
from pinfold.verify.mutants.patching import Planting


@declare_mutant(
    "loop",
    "Fencing; LEASE-1",
    "heartbeats and lease renewals queue behind all other messages",
    tests=(
        "test_a_renewal_that_has_arrived_is_stepped_before_its_lease_ends_whatever_waits_before_it",
    ),
)
def renewals_wait_their_turn(p: Planting) -> None:
    p.method(directory, "RENEWALS", ())


@declare_mutant(
    "loop",
    "Holds; HOLD-1",
    "holds taken by a cancelled call are never released",
    tests=("test_an_answer_that_comes_just_as_its_caller_gives_up_is_given_back",),
)
def late_answers_keep_their_holds(p: Planting) -> None:
    p.method(client.ClientLoop, "release_holds", lambda self, done: None)


@declare_mutant(
    "loop",
    "Guards; LENT-1",
    "a cancelled call returns while still using its buffer",
    tests=("test_a_cancelled_call_is_over_when_the_loop_has_let_go",),
)
def cancelled_calls_are_over_at_once(p: Planting) -> None:
    cancel, unwanted = client.CallFuture.cancel, client.CallFuture.confirm_cancel

    def end(self: client.CallFuture) -> None:
        if not self.cancelled():
            unwanted(self)

    def over(self: client.CallFuture) -> bool:
        asked = cancel(self)
        if asked:
            end(self)
        return asked

    p.method(client.CallFuture, "confirm_cancel", end)
    p.method(client.CallFuture, "cancel", over)


@declare_mutant(
    "loop",
    "Directory restart and restore; DUR-1",
    "a failed commit is treated as successful",
    tests=("test_a_commit_that_surely_did_not_happen_is_tried_again_and_said_only_if_it_happens",),
)
def a_refused_commit_counts_as_done(p: Planting) -> None:
    right = Driver._commit_writes

    def commit(self: Driver, writes: Any) -> None:
        store = self._store
        if writes and store is not None and store.commit(writes) is Outcome.UNKNOWN:
            right(self, writes)

    p.method(Driver, "_commit_writes", commit)


@declare_mutant(
    "loop",
    "Node leases and rejoining; LIVE-1",
    "a node registers although its disk is missing or belongs to another owner",
    tests=("test_a_node_does_not_join_without_its_disk_or_with_anothers_folder",),
)
def any_disk_will_do(p: Planting) -> None:
    right = node.NodeLoop._claim_folders

    def claim(self: node.NodeLoop, told: Any) -> None:
        with suppress(TierError):
            right(self, told)

    p.method(node.NodeLoop, "_claim_folders", claim)


@declare_mutant(
    "loop",
    "Directory restart and restore; EPOCH-1",
    "revisions are issued before their range is durable",
    tests=("test_the_first_commit_of_a_term_waits_for_its_ceiling_and_the_next_ones_for_nothing",),
)
def ceilings_count_before_they_are_there(p: Planting) -> None:
    def settle(self: CeilingStore, writing: Any) -> Outcome:
        self._ceiling, self._in_flight = writing.ceiling, None
        self._renew_at_revision = (self._meta.revision + writing.ceiling) // 2
        return Outcome.DONE

    p.method(CeilingStore, "_await_ceiling_write", settle)


@declare_mutant(
    "loop",
    "Directory restart and restore; COPY-2",
    "an in-memory directory restarts without recovering its metadata",
    tests=("test_what_is_left_is_a_restore_from_nothing_for_either_kind_of_directory",),
)
def nothing_is_taken_in(p: Planting) -> None:
    right = CeilingStore.scan
    p.method(CeilingStore, "scan", lambda self: (row for row in right(self) if row[0] != RESTORED))


@declare_mutant(
    "loop",
    "Directory restart and restore; HOLD-1",
    "unknown sessions are renewed",
    tests=("test_a_holder_that_says_nothing_hears_with_its_next_renewal_that_it_holds_nothing",),
)
def sessions_outlive_their_records(p: Planting) -> None:
    right = sessions.on_keep_alive

    def keep_alive(turn: Any, event: Any) -> None:
        if event.session in turn.state.sessions:
            right(turn, event)
        else:
            sessions.send_response(
                turn,
                event.client,
                event.token,
                KeptAlive(event.session, turn.config.session_lease_ms_min, ()),
            )

    p.function(sessions.on_keep_alive, keep_alive)
