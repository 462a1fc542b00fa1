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
from tests.cases.switches import declare_mutant_for_known_bug, replace_everywhere, wrap_function


@declare_mutant_for_known_bug(
    "C35",
    "writing",
    "Reads; COPY-1",
    "Locate returns any copy in the record, even an unreadable one",
)
def inject_bug_locate_returns_unreadable_copies(patch: pytest.MonkeyPatch) -> None:

    def locate_any_copy(ctx: Any, event: Any) -> Any:
        def choose_first_copy(ctx: Any, group: Any, near: Any) -> Any:
            return next(iter(ctx.state.copies.get(group, NO_COPIES)), None)

        with pytest.MonkeyPatch.context() as inner:
            inner.setattr(pinning, "choose_readable_copy", choose_first_copy)
            return directory.queries.handle_locate(ctx, event)

    patch.setitem(
        directory._EVENT_HANDLERS, commands.Locate, directory._make_query_handler(locate_any_copy)
    )


@declare_mutant_for_known_bug(
    "C37",
    "move",
    "Migration; LIVE-1",
    "an earlier target that is still being freed blocks the next move",
)
def inject_bug_copy_being_freed_at_target_blocks_move(patch: pytest.MonkeyPatch) -> None:

    def list_all_copies_at_target(ctx: Any, group: Any, target: Any) -> Any:
        return [copy for copy in ctx.state.copies.get(group.id, NO_COPIES) if copy.node == target]

    replace_everywhere(patch, migration.list_current_copies_at_target, list_all_copies_at_target)


@declare_mutant_for_known_bug(
    "C38",
    "lease expiry",
    "Node leases and rejoining; MOVE-1; COPY-2",
    "a move's retiring source is not promoted when the new owner is lost",
)
def inject_bug_old_source_is_never_promoted(patch: pytest.MonkeyPatch) -> None:

    def gather_inputs_without_promoting_old_source(
        original: Any, ctx: Any, group: Any, *args: Any, **overrides: Any
    ) -> Any:
        facts = original(ctx, group, *args, **overrides)
        candidate = find_copy(ctx.state.copies.get(group.id, NO_COPIES), facts.promote)
        if candidate is not None and candidate.role is Role.RETIRING:
            facts.promote = NO_COPY
        return facts

    wrap_function(
        patch, ledger.gather_transition_inputs, gather_inputs_without_promoting_old_source
    )


@declare_mutant_for_known_bug(
    "C38",
    "durability order",
    "Directory restart and restore; DUR-1",
    "the directory commits a move in memory but does not persist it",
)
def inject_bug_move_commit_is_not_persisted(patch: pytest.MonkeyPatch) -> None:

    def commit_without_persisting(original: Any, ctx: Any, *args: Any) -> Any:
        result = original(ctx, *args)
        ctx.persist[:] = [write for write in ctx.persist if write[0] != effects.GROUPS]
        return result

    wrap_function(patch, migration.on_copy_transfer_completed, commit_without_persisting)
