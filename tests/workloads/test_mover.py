"""Which calls the mover of the demo and the soak test makes."""

from unittest.mock import Mock

import pytest

from pinfold.core.answers import MoveAccepted
from pinfold.core.commands import Move
from pinfold.core.errors import Refusal
from pinfold.core.ids import CopyId
from pinfold.workloads import mover
from pinfold.workloads.calls import CallResult
from pinfold.workloads.client import WorkerOptions
from pinfold.workloads.mover import Mover, MoverAction


@pytest.mark.parametrize(
    ("action", "is_done", "commands"),
    [
        (MoverAction.MOVE, False, ["Move"]),
        (MoverAction.REPLICATE, False, ["Replicate"]),
        (MoverAction.MOVE_AND_CANCEL, False, ["Move", "CancelMove"]),
        (MoverAction.MOVE_AND_CANCEL, True, ["Move"]),
    ],
)
def test_action_sends_its_commands(monkeypatch, action, is_done, commands):
    monkeypatch.setattr(mover, "_WEIGHTED_ACTIONS", [action])
    monkeypatch.setattr(Mover, "_find_movable_group", lambda _: Mock(node="n1"))
    accepted = MoveAccepted(b"group", CopyId(0, 1, 0), epoch=1, done=is_done, revision=1)
    caller = Mock()
    caller.call_concurrently.return_value = [CallResult(accepted, None, definite=True, ns=1)]
    options = WorkerOptions(
        "endpoint", "mover", near="", seed=1, trace="", requests=0, group_blocks=1, block_bytes=1
    )
    Mover(options, ["n1", "n2"], [], caller).move_random_group()
    ops = [op for call in caller.call_concurrently.call_args_list for op in call.args[0]]
    assert [type(op.body).__name__ for op in ops] == commands


@pytest.mark.parametrize(
    ("action", "has_deadline"),
    [
        (MoverAction.REPLICATE, False),
        (MoverAction.MOVE_AND_CANCEL, False),
        (MoverAction.MOVE_WITH_SHORT_DEADLINE, True),
    ],
)
def test_refused_move_to_a_store_is_the_only_command(monkeypatch, action, has_deadline):
    monkeypatch.setattr(mover, "_WEIGHTED_ACTIONS", [action])
    monkeypatch.setattr(Mover, "_find_movable_group", lambda _: Mock(node="n1"))
    caller = Mock()
    caller.call_concurrently.return_value = [
        CallResult(None, Refusal("Pinned"), definite=True, ns=1)
    ]
    options = WorkerOptions(
        "endpoint", "mover", near="", seed=1, trace="", requests=0, group_blocks=1, block_bytes=1
    )
    Mover(options, ["n1"], ["store"], caller).move_random_group()
    (op,) = [op for call in caller.call_concurrently.call_args_list for op in call.args[0]]
    assert (type(op.body), op.body.deadline_ms > 0) == (Move, has_deadline)
