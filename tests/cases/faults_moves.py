"""Mutants of the directory's moves, promotions and lookups."""

from __future__ import annotations

from typing import Any

import pytest

from pinfold.core import commands, effects
from pinfold.core.directory import machine as directory
from pinfold.core.directory.handlers import pinning
from pinfold.core.directory.records import ledger, migration
from pinfold.core.directory.records.ledger import NO_COPIES, find_copy
from pinfold.core.ids import NO_COPY, Role
from tests.cases.switches import declare_case_mutant, everywhere, wrapped


@declare_case_mutant(
    "C35",
    "writing",
    "Reads; COPY-1",
    "Locate returns any copy in the record, even an unreadable one",
)
def exists_by_the_record(patch: pytest.MonkeyPatch) -> None:

    def locate(turn: Any, event: Any) -> Any:
        def any_copy(turn: Any, group: Any, near: Any) -> Any:
            return next(iter(turn.state.copies.get(group, NO_COPIES)), None)

        with pytest.MonkeyPatch.context() as inner:
            inner.setattr(pinning, "choose_readable_copy", any_copy)
            return directory.queries.handle_locate(turn, event)

    patch.setitem(directory._EVENT_HANDLERS, commands.Locate, directory._make_query_handler(locate))


@declare_case_mutant(
    "C37",
    "move",
    "Migration; LIVE-1",
    "an earlier target that is still being freed blocks the next move",
)
def no_second_pull(patch: pytest.MonkeyPatch) -> None:

    def already_there(turn: Any, group: Any, target: Any) -> Any:
        return [copy for copy in turn.state.copies.get(group.id, NO_COPIES) if copy.node == target]

    everywhere(patch, migration.current_copies_at, already_there)


@declare_case_mutant(
    "C38",
    "lease expiry",
    "Node leases and rejoining; MOVE-1; COPY-2",
    "a move's retiring source is not promoted when the new owner is lost",
)
def retired_for_good(patch: pytest.MonkeyPatch) -> None:

    def read_off(whole: Any, turn: Any, group: Any, *rest: Any, **known: Any) -> Any:
        found = whole(turn, group, *rest, **known)
        named = find_copy(turn.state.copies.get(group.id, NO_COPIES), found.promote)
        if named is not None and named.role is Role.RETIRING:
            found.promote = NO_COPY
        return found

    wrapped(patch, ledger.gather_facts, read_off)


@declare_case_mutant(
    "C38",
    "durability order",
    "Directory restart and restore; DUR-1",
    "the directory commits a move in memory but does not persist it",
)
def commit_at_the_target_only(patch: pytest.MonkeyPatch) -> None:

    def done(whole: Any, turn: Any, *rest: Any) -> Any:
        answer = whole(turn, *rest)
        turn.persist[:] = [write for write in turn.persist if write[0] != effects.GROUPS]
        return answer

    wrapped(patch, migration.on_copy_done, done)
