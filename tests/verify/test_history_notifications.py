"""Recording of the notifications that a `Create` subscribes to, which the directory may send before
the client's `Await`.
"""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from pinfold.core import answers as answers
from pinfold.core import commands as commands
from pinfold.core.effects import Ready, Send
from pinfold.core.ids import Peer, Reason, SessionId
from pinfold.embedded import DIRECTORY
from pinfold.verify.history.record import Recorder, _RecordingClient
from tests.support.directory_harness import group_id_of, make_spec

GROUP = group_id_of("A")
SPEC = make_spec("A")


def test_notification_is_recorded_as_starting_with_the_write_it_reports() -> None:
    """The directory may send the notification before the client sends its `Await`.

    The notification may then be older than what other clients saw before the `Await`, so the
    recorded operation must start at the `Create`.
    """
    await_ = commands.Await(Peer("client/a"), "t1", "readable", GROUP)
    create = commands.Command(
        Peer("client/a"), SessionId(1), 1, 1, commands.Create(SPEC, promise="t1")
    )
    response = answers.Told(0, 1, 5, "t1", answers.Awaited(GROUP, "readable", 1, 0, Reason.NONE))
    state = SimpleNamespace(numbers={}, exchanges={}, session=SimpleNamespace(id=1))
    outputs = {
        "create": Ready(send=(Send(DIRECTORY, create),)),
        "ask": Ready(send=(Send(DIRECTORY, await_),)),
    }

    def step(event: Any, _now: int) -> Ready:
        state.exchanges = {"t1": None} if event == "ask" else {}
        return outputs.get(event, Ready()) if isinstance(event, str) else Ready()

    recorder = Recorder()
    machine: Any = SimpleNamespace(state=state, step=step)
    recording_client = _RecordingClient("client/a", machine, recorder)
    recording_client.step("create", 0)
    asked_at = recorder.now()
    recording_client.step("ask", 0)
    recording_client.step(response, 0)
    (answered,) = [op for op in recorder.take_completed_ops() if op.op == "await"]
    assert (answered.outcome, answered.revision) == ("ok", 5)
    assert answered.invoke < asked_at
