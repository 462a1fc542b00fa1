"""The worlds that run the real client detect bugs in it, which worlds of scripted clients cannot
reach.
"""

import pytest

from pinfold.core.client import call_lifecycle, get, holds, put, sequencing, session
from pinfold.core.client.rpc import News
from pinfold.verify.checker.check import check_all, story_of
from pinfold.verify.mutants.patching import Planting

WILL_HAPPEN = sequencing.will_happen
MUTANTS = {
    # Only the model checker is known to kill this one (specs/explorer.md).
    "a sealed put surely failed": (
        "client_put_cancelled",
        "failed definitely",
        WILL_HAPPEN,
        lambda turn, record: record.step != "await" and WILL_HAPPEN(turn, record),
    ),
    "a late response keeps its pin": (
        "client_put_cancelled",
        "leaked",
        holds.give_back,
        lambda turn, answer: None,
    ),
    "a cancelled put surely failed": (
        "client_put_cancelled",
        "failed definitely",
        sequencing.will_happen,
        lambda *_: False,
    ),
    "a put trusts the node": (
        "client_put",
        "succeeded before",
        put._ended,
        lambda turn, record, _: put._done(
            turn, record, record.copy, True, News(record.call, "", None)
        ),
    ),
    "a stale route is final": (
        "client_read_during_move",
        "without a new lookup",
        get.stale,
        call_lifecycle.give_up,
    ),
    "lost pins are not reported": (
        "client_session_loss",
        "not reported",
        session.lose,
        lambda turn, _: turn.state.holds.clear(),
    ),
}


@pytest.mark.parametrize("name", MUTANTS)
def test_a_client_mutant_is_detected(name):
    world, message, right, wrong = MUTANTS[name]
    planting = Planting()
    planting.function(right, wrong)
    try:
        [checked] = check_all([world])
    finally:
        planting.undo()
    assert message in "\n".join(story_of(checked))
