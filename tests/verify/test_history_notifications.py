"""Recording of notifications that the directory sends unasked, as promised by a `Create`."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from pinfold.core import answers as a
from pinfold.core import commands as c
from pinfold.core.effects import Ready, Send
from pinfold.core.ids import Peer, Reason, SessionId
from pinfold.embedded import DIRECTORY
from pinfold.verify.history.record import Recorder, _RecordingClient
from tests.support.directory_harness import id_of, spec_of

GROUP, SPEC = id_of("A"), spec_of("A")


def test_what_was_promised_with_a_create_may_be_told_before_it_is_asked_for() -> None:
    """The response may be sent before the `Await`, so it may be older than state that other clients
    saw before the `Await`.
    """
    await_ = c.Await(Peer("client/a"), "t1", "readable", GROUP)
    create = c.Command(Peer("client/a"), SessionId(1), 1, 1, c.Create(SPEC, promise="t1"))
    told = a.Told(0, 1, 5, "t1", a.Awaited(GROUP, "readable", 1, 0, Reason.NONE))
    state = SimpleNamespace(numbers={}, exchanges={}, session=SimpleNamespace(id=1))
    said = {
        "create": Ready(send=(Send(DIRECTORY, create),)),
        "ask": Ready(send=(Send(DIRECTORY, await_),)),
    }

    def step(event: Any, _now: int) -> Ready:
        state.exchanges = {"t1": None} if event == "ask" else {}
        return said.get(event, Ready()) if isinstance(event, str) else Ready()

    recorder = Recorder()
    machine: Any = SimpleNamespace(state=state, step=step)
    watched = _RecordingClient("client/a", machine, recorder)
    watched.step("create", 0)
    asked_at = recorder.now()
    watched.step("ask", 0)
    watched.step(told, 0)
    (answered,) = [op for op in recorder.take_completed() if op.op == "await"]
    assert (answered.outcome, answered.revision) == ("ok", 5)
    assert answered.invoke < asked_at
