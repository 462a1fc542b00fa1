"""Failures of disks and shared stores."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from pinfold.backends.tier import TierIo
from pinfold.backends.tiers.filetier import published_file_name
from pinfold.backends.tiers.memory_tier import MemoryTier
from pinfold.backends.tiers.ssd import SsdTier
from pinfold.core import answers as answers
from pinfold.core import commands as commands
from pinfold.core import requests
from pinfold.core.client.calls import Failed, GetGroup, ReadRoute
from pinfold.core.client.pacing import BreakerLimits
from pinfold.core.ids import MovePolicy, Role, State, Tier
from tests.cases.embedded_world import Cluster, make_put
from tests.cases.embedded_world import group_id_of as cluster_group_id
from tests.cases.helpers import advance_and_complete_frees, confirm_all_pending_frees
from tests.support.client_harness import (
    ClientHarness,
    make_blocks,
    make_pinned_response,
    make_route,
)
from tests.support.client_harness import make_put_op as make_client_put
from tests.support.directory_harness import N1, STORE, DirectoryHarness, group_id_of

TWO_TIERS = ((Tier.DRAM, 32), (Tier.SSD, 32))


def test_c79_vanished_file_is_a_miss_not_a_crash(tmp_path: Path) -> None:
    """LMCache #1313 (#3622).

    A cache file vanished from the disk, and the read error propagated and stopped the engine.

    In pinfold, only that copy is lost: the loss is reported and counted, and the space is
    reclaimed. Other copies are still served, even while a whole tier fails, and a tier's outage
    loses no copy. A later scan of the disk finds only verified copies.

    Source: LMCache/LMCache issue #1313 (PR #3622). Checks: ROUTE-1, BYTES-1; Reconciliation;
    Bounded work.
    """
    folder = tmp_path / "ssd"
    tiers: dict[Tier, Any] = {}

    def make_tiers(_: str) -> Mapping[Tier, Any]:
        tiers.update({Tier.DRAM: MemoryTier(), Tier.SSD: SsdTier(folder)})
        return tiers

    cluster = Cluster("n1", tiers=TWO_TIERS, tiers_of=make_tiers)
    copies = {name: cluster.put(name, tier=Tier.SSD).copy for name in ("F", "G", "H")}
    cluster.put("M", tier=Tier.DRAM)
    (folder / published_file_name(copies["G"])).unlink()
    outcomes = {}
    for name in ("F", "G", "H", "M"):
        cluster.start_call("client/a", name, GetGroup(cluster_group_id(name)))
    cluster.advance(2_000)
    for name in ("F", "G", "H", "M"):
        reply = cluster.reply_to("client/a", name)
        assert reply is not None
        outcomes[name] = cluster.verify_read(name, reply)
    assert outcomes.pop("G") in ("Unreadable", "UnknownGroup")
    assert set(outcomes.values()) == {""}
    cluster.run_to_quiescence_and_check_consistency()
    assert cluster.used_slots() == 6
    assert cluster.get("G") == "UnknownGroup"
    tiers[Tier.SSD].close()

    cluster = Cluster("n1", tiers=TWO_TIERS)
    for name, tier in (("F", Tier.SSD), ("M", Tier.DRAM)):
        cluster.put(name, tier=tier)
    cluster.memory_tier("n1", Tier.SSD).fail(
        "load", TierIo("the disk does not answer"), times=1_000
    )
    assert cluster.get("F", timeout_ms=2_000) in ("AttemptsUsed", "DeadlineReached", "TierFailed")
    assert cluster.get("M") == ""
    cluster.memory_tier("n1", Tier.SSD)._faults.clear()
    assert cluster.get("F") == ""  # the outage did not drop the copy
    cluster.run_to_quiescence_and_check_consistency()

    found = SsdTier(folder).scan()
    assert {each.copy for each in found.found} <= {copies["F"], copies["H"]}
    assert found.damaged == found.foreign == ()


def test_c81_failing_peer_is_retried_with_backoff() -> None:
    """LMCache #764.

    With the remote store down, every request tried it and waited for all retries. The fix uses a
    probe to disable and enable the tier.

    In pinfold, a circuit breaker with a growing pause makes calls to a failing peer fail
    immediately. One probe decides whether the breaker closes, and the peer's later responses are
    trusted only by copy ID. A failing shared store is retried with exponential backoff.

    Source: LMCache/LMCache PR #764. Checks: ROUTE-1, ANSWER-1; Bounded work.
    """
    limits = BreakerLimits(failures=3, pause_ms=1_000, pause_max_ms=8_000)
    put = make_client_put("g")
    script = ClientHarness(breaker=limits, node_attempt_ms=200, node_attempts=2, route_attempts=2)
    opened = 0
    for number in range(200):
        script.call(number, ReadRoute(make_route(put)), 5_000)
        if number in script.replies:  # refused in the same step, without sending anything
            assert script.failure_reason(number) == "BreakerOpen"
            assert script.has_no_sent_message(requests.Read)
            opened += 1
        script.sent.clear()
        script.advance(300)
    assert opened > 100
    assert 1 <= script.client.state.counters["breakers_opened"] <= 20

    script.advance(10_000)
    script.call("probe", ReadRoute(make_route(put)))
    probe = script.take_message(requests.Read)
    script.call("behind", ReadRoute(make_route(put)))
    assert script.failure_reason("behind") == "BreakerOpen"
    script.refuse_node_request(probe, "StaleCopy")  # the node responds, but no longer has the copy
    assert isinstance(script.replies["probe"], Failed)
    assert script.failure_reason("probe") == "StaleCopy"
    script.call("after", GetGroup(put.spec.group, MovePolicy.WAIT))
    script.open_session()
    pin = script.take_command(commands.Pin)
    script.answer_command(pin, make_pinned_response(pin, put))
    script.step(make_blocks(script.take_message(requests.Read), put))
    assert not isinstance(script.replies["after"], Failed)
    unpin = script.take_command(commands.Unpin)
    script.answer_command(unpin, answers.Released(put.spec.group, unpin.body.hold, 9))
    assert script.client.state.holds == {}
    assert script.client.state.breakers == {}

    world = DirectoryHarness(N1, stores=10)
    world.put("G")
    world.move_and_commit("G", STORE)
    advance_and_complete_frees(world, 3_000)
    assert world.is_in_state("G", State.REMOTE)
    tries = refused = 0
    for _ in range(240):
        response = world.execute(commands.Move(group_id_of("G"), N1))
        if isinstance(response, answers.MoveAccepted):
            tries += 1
            world.report_copy_failed(response.move)
            confirm_all_pending_frees(world)
        else:
            refused += response.refusal.reason == "MoveTooSoon"
        world.advance(500)
    assert 4 <= tries <= 14
    assert refused > 200
    assert world.is_in_state("G", State.REMOTE)
    assert world.role_of(world.state.copies[group_id_of("G")][0].id) is Role.AUTHORITATIVE


def test_c82_device_full_below_configured_capacity_triggers_eviction() -> None:
    """DingoCache #83.

    Eviction was triggered by the logical budget. Other writers filled the disk before the budget
    was reached, so every write failed and eviction never began.

    In pinfold, a write to a full device fails with one typed refusal in bounded time, and leaves
    usage counts, holds and other groups unchanged. The node reports the shortfall, which lowers its
    capacity. Eviction begins as soon as a group is evictable, and the next write succeeds. Once the
    device has space again, the next inventory clears the shortfall.

    Source: dingodb/DingoCache PR #83. Checks: REFUSE-1, CAP-1; Capacity.
    """
    tier = MemoryTier(capacity_bytes=5 * 32)
    cluster = Cluster(
        "n1", slots=32, tiers_of=lambda _: {Tier.DRAM: tier}, cluster={"inventory_ms": 60_000}
    )
    held = [cluster.put(f"g{number}", keep_pin=True).hold for number in range(5)]
    before = cluster.used_slots()
    # The full device fails the first write, and the node reports its reduced capacity to the
    # directory. Later puts then wait for free space until their deadline.
    for limit_ms in (5_000, 10_000, 10_000):
        began = cluster.now
        reply = cluster.call("client/a", make_put("one more"))
        assert isinstance(reply, Failed)
        assert reply.refusal.reason == "NoSpace"
        assert cluster.now - began <= limit_ms
        cluster.advance(1_000)
        assert cluster.used_slots() == before
        assert len(cluster.state.holds) == 5
    for number in range(5):
        assert cluster.get(f"g{number}") == ""
    for hold in held:
        assert hold is not None
        cluster.run_command(commands.Unpin(hold))
    cluster.advance(1_000)
    assert cluster.used_slots() < before
    cluster.put("one more")
    assert cluster.get("one more") == ""
    assert wait_for_capacity_shortfall(cluster) > 0
    tier.capacity_bytes = 32 * 32
    cluster.advance(60_000)
    for number in range(5, 40):
        cluster.put(f"g{number}")
    assert wait_for_capacity_shortfall(cluster) == 0
    assert cluster.used_slots() > 20
    cluster.run_to_quiescence_and_check_consistency()


def wait_for_capacity_shortfall(cluster: Cluster) -> int:
    """Wait for a heartbeat, and return how much configured capacity the node reports as
    unusable.
    """
    cluster.advance(1_500)
    return sum(fill.short for fill in cluster.state.membership.links[N1].tiers)
