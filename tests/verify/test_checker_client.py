"""The worlds that run the real client detect client bugs that scripted clients cannot reach."""

import pytest

from pinfold.core.client import call_lifecycle, get, holds, put, sequencing, session
from pinfold.core.client.rpc import Completion
from pinfold.verify.checker.check import check_worlds, format_counterexample
from pinfold.verify.mutants.patching import Patcher

ORIGINAL_MAY_TAKE_EFFECT = sequencing.may_call_take_effect
MUTANTS = {
    # Only the model checker is known to detect this mutant (see specs/explorer.md).
    "a sealed put surely failed": (
        "client_put_cancelled",
        "failed definitely",
        ORIGINAL_MAY_TAKE_EFFECT,
        lambda ctx, record: record.step != "await" and ORIGINAL_MAY_TAKE_EFFECT(ctx, record),
    ),
    "a late response keeps its pin": (
        "client_put_cancelled",
        "leaked",
        holds.release_holds_and_writes_of_ended_call,
        lambda ctx, response: None,
    ),
    "a cancelled put surely failed": (
        "client_put_cancelled",
        "failed definitely",
        sequencing.may_call_take_effect,
        lambda *_: False,
    ),
    "a put trusts the node": (
        "client_put",
        "succeeded before",
        put._on_write_ended,
        lambda ctx, record, _: put._complete_put(
            ctx, record, record.copy, True, Completion(record.call, "", None)
        ),
    ),
    "a stale route is final": (
        "client_read_during_move",
        "without a new lookup",
        get.on_stale_route,
        call_lifecycle.fail_call,
    ),
    "lost pins are not reported": (
        "client_session_loss",
        "not reported",
        session.mark_holds_lost,
        lambda ctx, _: ctx.state.holds.clear(),
    ),
}


@pytest.mark.parametrize("name", MUTANTS)
def test_checker_detects_client_mutant(name):
    world, message, original, mutated = MUTANTS[name]
    patcher = Patcher()
    patcher.replace_function(original, mutated)
    try:
        [result] = check_worlds([world])
    finally:
        patcher.undo()
    assert message in "\n".join(format_counterexample(result))
