"""Test that no failure path of a put or get leaks a hold or an unfinished write."""

import pytest

from pinfold.core.client.calls import Done, GetGroup
from pinfold.core.ids import HoldId
from tests.support.client_harness import ClientHarness, make_put_op
from tests.support.fake_cluster import FakeCluster, run_until_idle

GROUP = make_put_op("p", blocks=3).spec.group


def put_and_get_with_fault(
    event: str, message_number: int, keep_pin: bool
) -> tuple[ClientHarness, FakeCluster, list[HoldId]]:
    """Put and then get a group, injecting the fault `event` at message number `at`.

    Then run without faults until the client is idle. Also return the holds that the calls returned.
    """
    harness = ClientHarness(node_attempts=2)
    cluster = FakeCluster()
    harness.call("put", make_put_op("p", blocks=3, keep_pin=keep_pin), timeout_ms=20_000)
    delivered = 0
    get_started = False
    for _ in range(2_000):
        if not harness.sent:
            if "put" in harness.replies and not get_started:
                get_started = True
                harness.call("get", GetGroup(GROUP, keep_pin=keep_pin), timeout_ms=20_000)
                continue
            if "get" in harness.replies or harness.alarm is None:
                break
            harness.advance(max(1, harness.alarm - harness.now))
            continue
        target, message = harness.sent.pop(0)
        delivered += 1
        is_fault_point = delivered == message_number
        if is_fault_point and event == "lose message":
            continue
        answers = cluster.receive(target, message)
        if is_fault_point and event == "lose answer":
            continue
        if is_fault_point and event == "end session":
            for session in list(cluster.sessions):
                cluster.end_session(session)
        if is_fault_point and event == "evict":
            cluster.evict(GROUP)
        cluster.node_down = (
            event == "node down" and message_number <= delivered < message_number + 4
        )
        for answer in answers:
            harness.step(answer)
            if is_fault_point and event == "twice":
                harness.step(answer)
        if is_fault_point and event == "cancel":
            harness.cancel("put")
            harness.cancel("get")
    run_until_idle(harness, cluster)
    # Wait for the next lease renewal, whose response lists the lost holds.
    harness.advance(harness.client.state.session.lease_ms // 3)
    run_until_idle(harness, cluster)
    values = [reply.value for reply in harness.replies.values() if isinstance(reply, Done)]
    return harness, cluster, [value.hold for value in values if value.hold is not None]


FAULTS = ["lose message", "lose answer", "twice", "cancel", "end session", "evict", "node down"]


@pytest.mark.parametrize("keep_pin", [False, True])
@pytest.mark.parametrize("event", FAULTS)
def test_fault_at_any_message_leaks_no_hold_or_write(event: str, keep_pin: bool) -> None:
    for at in range(1, 16):
        harness, cluster, kept = put_and_get_with_fault(event, at, keep_pin)
        assert sorted(harness.replies) == ["get", "put"], (event, at)
        live = [hold for hold in kept if hold not in harness.client.state.lost_holds]
        assert sorted(cluster.holds) == sorted(live), (event, at)
        assert sorted(harness.client.state.holds) == sorted(live), (event, at)
        writing = [
            copy
            for copy, record in cluster.copies.items()
            if record.sealed is None and not record.discarded
        ]
        assert writing == [], (event, at)
        if event in ("lose message", "lose answer", "twice", "node down"):
            assert all(isinstance(reply, Done) for reply in harness.replies.values()), (event, at)
