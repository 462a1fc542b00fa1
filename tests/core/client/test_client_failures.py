"""Test that no failure path of a put or get leaks a hold or an unfinished write."""

import pytest

from pinfold.core.client.calls import Done, GetGroup
from pinfold.core.ids import HoldId
from tests.support.client_harness import Script, put_of
from tests.support.fake_cluster import FakeCluster, run_to_quiet

G = put_of("p", blocks=3).spec.group


def story(event: str, at: int, keep_pin: bool) -> tuple[Script, FakeCluster, list[HoldId]]:
    """Put and then get a group, injecting the fault `event` at message number `at`.

    Then run without faults until the client is idle. Also return the holds that the calls returned.
    """
    s, cluster = Script(node_attempts=2), FakeCluster()
    s.call("put", put_of("p", blocks=3, keep_pin=keep_pin), timeout_ms=20_000)
    delivered, got = 0, False
    for _ in range(2_000):
        if not s.sent:
            if "put" in s.replies and not got:
                got = True
                s.call("get", GetGroup(G, keep_pin=keep_pin), timeout_ms=20_000)
                continue
            if "get" in s.replies or s.alarm is None:
                break
            s.pass_ms(max(1, s.alarm - s.now))
            continue
        target, message = s.sent.pop(0)
        delivered += 1
        hit = delivered == at
        if hit and event == "lose message":
            continue
        answers = cluster.receive(target, message)
        if hit and event == "lose answer":
            continue
        if hit and event == "end session":
            for session in list(cluster.sessions):
                cluster.end(session)
        if hit and event == "evict":
            cluster.evict(G)
        cluster.node_down = event == "node down" and at <= delivered < at + 4
        for answer in answers:
            s.step(answer)
            if hit and event == "twice":
                s.step(answer)
        if hit and event == "cancel":
            s.cancel("put")
            s.cancel("get")
    run_to_quiet(s, cluster)
    s.pass_ms(s.client.state.session.lease_ms // 3)  # the next renewal reports lost holds
    run_to_quiet(s, cluster)
    values = [reply.value for reply in s.replies.values() if isinstance(reply, Done)]
    return s, cluster, [value.hold for value in values if value.hold is not None]


EVENTS = ["lose message", "lose answer", "twice", "cancel", "end session", "evict", "node down"]


@pytest.mark.parametrize("keep_pin", [False, True])
@pytest.mark.parametrize("event", EVENTS)
def test_whatever_happens_at_whatever_moment_nothing_is_left_behind(
    event: str, keep_pin: bool
) -> None:
    for at in range(1, 16):
        s, cluster, kept = story(event, at, keep_pin)
        assert sorted(s.replies) == ["get", "put"], (event, at)
        live = [hold for hold in kept if hold not in s.client.state.lost_holds]
        assert sorted(cluster.holds) == sorted(live), (event, at)
        assert sorted(s.client.state.holds) == sorted(live), (event, at)
        writing = [
            copy
            for copy, record in cluster.copies.items()
            if record.sealed is None and not record.over
        ]
        assert writing == [], (event, at)
        if event in ("lose message", "lose answer", "twice", "node down"):
            assert all(isinstance(reply, Done) for reply in s.replies.values()), (event, at)
