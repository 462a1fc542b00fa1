"""Seeded faults of the loops, which no machine can see; `pinfold/verify/mutants/registry.py` says
what each is about.
"""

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
from pinfold.verify.mutants.patching import Planting


def renewals_wait_their_turn(p: Planting) -> None:
    p.method(directory, "RENEWALS", ())


def late_answers_keep_their_holds(p: Planting) -> None:
    p.method(client.ClientLoop, "release_holds", lambda self, done: None)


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


def a_refused_commit_counts_as_done(p: Planting) -> None:
    right = Driver._commit_writes

    def commit(self: Driver, writes: Any) -> None:
        store = self._store
        if writes and store is not None and store.commit(writes) is Outcome.UNKNOWN:
            right(self, writes)

    p.method(Driver, "_commit_writes", commit)


def any_disk_will_do(p: Planting) -> None:
    right = node.NodeLoop._claim_folders

    def claim(self: node.NodeLoop, told: Any) -> None:
        with suppress(TierError):
            right(self, told)

    p.method(node.NodeLoop, "_claim_folders", claim)


def ceilings_count_before_they_are_there(p: Planting) -> None:
    def settle(self: CeilingStore, writing: Any) -> Outcome:
        self._ceiling, self._in_flight = writing.ceiling, None
        self._renew_at_revision = (self._meta.revision + writing.ceiling) // 2
        return Outcome.DONE

    p.method(CeilingStore, "_await_ceiling_write", settle)


def nothing_is_taken_in(p: Planting) -> None:
    right = CeilingStore.scan
    p.method(CeilingStore, "scan", lambda self: (row for row in right(self) if row[0] != RESTORED))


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
