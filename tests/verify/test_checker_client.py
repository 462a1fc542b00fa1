"""The worlds that run the real client detect client bugs that scripted clients cannot reach."""

import pytest

from pinfold.core.client import call_lifecycle, get, holds, put, sequencing, session
from pinfold.core.client.rpc import Completion
from pinfold.verify.checker.check import check_worlds, format_counterexample
from pinfold.verify.mutants.patching import Planting

WILL_HAPPEN = sequencing.may_take_effect
MUTANTS = {
    # Only the model checker is known to kill this one (specs/explorer.md).
    "a sealed put surely failed": (
        "client_put_cancelled",
        "failed definitely",
        WILL_HAPPEN,
        lambda ctx, record: record.step != "await" and WILL_HAPPEN(ctx, record),
    ),
    "a late response keeps its pin": (
        "client_put_cancelled",
        "leaked",
        holds.undo_answer,
        lambda ctx, response: None,
    ),
    "a cancelled put surely failed": (
        "client_put_cancelled",
        "failed definitely",
        sequencing.may_take_effect,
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
def test_a_client_mutant_is_detected(name):
    world, message, right, wrong = MUTANTS[name]
    planting = Planting()
    planting.function(right, wrong)
    try:
        [checked] = check_worlds([world])
    finally:
        planting.undo()
    assert message in "\n".join(format_counterexample(checked))
