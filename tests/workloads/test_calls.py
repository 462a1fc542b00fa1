"""The latency that the workloads record for a call."""

import socket

from pinfold.core.client.calls import GetGroup
from pinfold.core.ids import GroupId
from pinfold.loops.client.future import CallFuture
from pinfold.workloads.calls import Caller
from tests.support.waiting import spend_time


def test_latency_is_recorded_although_the_waiter_wakes_before_the_callbacks(monkeypatch):
    add_callback = CallFuture.add_done_callback

    def add_late_callback(future, callback):
        add_callback(future, lambda done: (spend_time(0.05), callback(done)))

    monkeypatch.setattr(CallFuture, "add_done_callback", add_late_callback)
    with (
        socket.create_server(("127.0.0.1", 0)) as silent_server,
        Caller(f"tcp://127.0.0.1:{silent_server.getsockname()[1]}", "c") as caller,
    ):
        result = caller.call(GetGroup(GroupId(bytes(16))), 100)
    assert result.refusal
    assert result.ns > 50_000_000
