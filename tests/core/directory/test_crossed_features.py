"""Documented promises where two features meet, such as a drain and a ref."""

import pytest

from pinfold.core import commands, reports
from pinfold.core.evolve import evolve
from pinfold.core.ids import NodeName, Role, State, Tier
from pinfold.core.limits import TenantLimits
from tests.support.directory_harness import (
    CLIENT,
    N1,
    N2,
    N3,
    DirectoryHarness,
    group_id_of,
    make_inventory_entry,
    make_spec,
)

A, B = group_id_of("A"), group_id_of("B")
ANY_NODE = NodeName("")


@pytest.fixture(name="world")
def world_fixture() -> DirectoryHarness:
    return DirectoryHarness(N1, N2, N3)


def locate(world, *groups):
    return world.run_query(commands.Locate(CLIENT, "q", groups)).routes


def poll(world, want, **subject):
    return world.send_request(commands.Await(CLIENT, "q", want, **subject)).outcome


def list_cached(world, names):
    return [name for name in names if world.is_in_state(name, State.LOCAL)]


def test_route_omits_replica_on_unreachable_node(world):
    world.put("A")
    world.add_replica("A", N2)
    world.add_replica("A", N3)
    world.expire_node_lease(N2)
    assert [replica.node for replica in locate(world, A)[0].replicas] == [N3]


def test_lookup_skips_cached_route_to_unreadable_disk(world):
    world.send_node_report(N1, reports.TierChanged(world.put("A"), Tier.SSD))
    assert locate(world, A)
    symptoms = (reports.Symptom(reports.Part.DISK, "", "hangs", unreadable=True),)
    world.step(reports.Heartbeat(N1, world.incarnation_of(N1), 1, 1, symptoms=symptoms))
    assert locate(world, A) == ()


def test_move_between_nodes_is_not_settled_until_it_commits(world):
    world.put("A")
    move = world.start_move("A")
    assert poll(world, "settled", group=A) == "timeout"
    world.report_copy_done(move)
    assert poll(world, "settled", group=A) == "settled"


def test_unfinished_replica_does_not_count_as_a_copy(world):
    world.put("A")
    for _ in range(2):
        assert not world.execute(commands.Replicate(A, ANY_NODE, copies=2)).enough


def test_release_of_a_request_ends_its_prefix_pins(world):
    world.put("A")
    world.put("B")
    world.execute(commands.PinPrefix((A, B), "r"))
    assert world.execute(commands.ReleaseRequest("r")).released == 2


def test_eviction_keeps_pin_on_unreachable_copy(world):
    copy = world.put("A")
    hold = world.pin("A")
    world.expire_node_lease(N1)
    assert not world.execute(commands.Evict(A)).waiting
    assert (world.role_of(copy), world.state.holds[hold].lost) == (Role.RETIRING, False)


def test_drain_outlasts_a_node_restart(world):
    world.execute(commands.Drain(N1))
    world.register(N1, "b2")
    assert world.create("A", N1).node != N1


def test_drain_moves_a_referenced_group(world):
    world.put("A")
    world.ref("A")
    world.execute(commands.Drain(N1))
    world.tick()
    assert (world.get_group("A").state, world.get_group("A").leaving) == (
        State.MIGRATING_OUT,
        False,
    )


def test_dead_node_with_copies_is_not_drained(world):
    world.put("A")
    world.expire_node_lease(N1)
    world.execute(commands.Drain(N1))
    assert poll(world, "drained", node=N1) == "timeout"


def test_promised_copy_that_returns_on_a_draining_node_is_kept(world):
    world.put("A")
    replica = world.add_replica("A", N2)
    assert world.execute(commands.Replicate(A, ANY_NODE, copies=2)).enough
    world.expire_node_lease(N2)
    world.execute(commands.Drain(N2))
    world.register(N2, "b2")
    assert (world.role_of(replica), world.get_copy(replica).absent) == (Role.REPLICA, False)


def test_dry_run_of_a_put_causes_no_eviction():
    world = DirectoryHarness(N1, capacity=3, high=1_000, low=1_000)
    world.put("A", blocks=2)
    put = commands.Create(make_spec("B", 2))
    explained = world.run_query(commands.Explain(CLIENT, "e", world.session, put))
    assert explained.refusal.reason == "NoSpace"
    world.tick()
    assert world.is_in_state("A", State.LOCAL, 2)


def test_lowered_quota_evicts_all_but_held_groups(world):
    for name in "ABC":
        world.put(name)
    world.pin("A")
    world.execute(commands.SetLimits("t", quota_bytes=4_096))
    world.advance(1_500)
    assert list_cached(world, "ABC") == ["A"]


def test_new_limit_keeps_the_others(world):
    world.execute(commands.SetLimits("t", priority="low"))
    answer = world.execute(commands.SetLimits("t", requests_per_s=5))
    assert answer.limits == TenantLimits("t", requests_per_s=5, priority="low")


def test_default_write_limit_applies_beside_a_tenants_other_limits(world):
    world.execute(commands.SetLimits("*", write_bytes_per_s=1))
    world.execute(commands.SetLimits("t", priority="low"))
    world.put("A")
    world.expect_refusal(commands.Create(make_spec("B"), wait=True), "RateLimited")


@pytest.mark.parametrize(
    ("older", "newer"), [({}, {"parent": A}), ({"priority": 1}, {})], ids=["tail", "priority"]
)
def test_newer_group_is_evicted_first_as_a_tail_or_for_its_priority(older, newer):
    world = DirectoryHarness(N1, capacity=2, high=600, low=500)
    world.put("A", **older)
    world.put("B", **newer)
    world.tick()
    assert list_cached(world, "AB") == ["A"]


def test_restart_resets_ttls(world):
    world.advance(5_000)
    world.put("A", ttl_ms=2_000)
    world.restart()
    world.advance(1_500)
    assert list_cached(world, "A") == ["A"]
    world.advance(1_000)
    assert list_cached(world, "A") == []


def test_ttl_of_an_adopted_group_starts_at_its_adoption(world):
    entry = evolve(make_inventory_entry(world.put("A")), spec=make_spec("A", ttl_ms=2_000))
    world.restore({})
    world.advance(3_000)
    world.register(N1, ready=False)
    world.send_inventory(N1, [entry])
    world.advance(1_500)
    assert list_cached(world, "A") == ["A"]
    world.advance(1_000)
    assert list_cached(world, "A") == []


def test_purge_of_a_held_group_continues_after_a_restart(world):
    world.put("A")
    world.pin("A")
    purge = world.execute(commands.Purge("t")).purge
    world.advance(1_500)
    assert world.state.purges[purge].last
    world.restart()
    assert poll(world, "purged", node=purge) == "timeout"
