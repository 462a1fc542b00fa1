"""State that must survive a restart, and state that must not."""

from pinfold.core import commands as commands
from pinfold.core import orders, reports, requests
from pinfold.core.answers import Created, Referred
from pinfold.core.client.calls import GetGroup
from pinfold.core.ids import Peer, Role, State
from pinfold.core.reports import Register
from tests.cases.embedded_world import Cluster, make_put
from tests.cases.embedded_world import group_id_of as cluster_group_id
from tests.cases.helpers import advance_and_complete_frees, send_heartbeats, used_slots
from tests.support.directory_harness import (
    MANIFEST,
    N1,
    N2,
    DirectoryHarness,
    group_id_of,
    make_spec,
)
from tests.support.node_harness import NodeHarness, make_copy_id, make_read

GROUP_COUNT = 300


def test_c56_sealed_groups_survive_a_long_outage() -> None:
    """Mooncake #3761 (#3771).

    A snapshot was restored correctly, and then every object was erased because its stored read
    lease, a wall-clock time, had expired. The tests had a switch that skipped exactly this step.

    In pinfold, lease expiry ends holds but not groups. All 300 sealed groups survive a restart an
    hour later, through the only startup path. The unfinished write of a departed client is removed.

    Source: kvcache-ai/Mooncake issue #3761 (PR #3771). Checks: DUR-1; Directory restart and
    restore.
    """
    cluster = Cluster("n1", slots=1_024, cluster={"checks": False})
    for number in range(GROUP_COUNT):
        cluster.start_call("client/a", number, make_put(f"g{number}"))
    cluster.advance(2_000)
    assert all(cluster.reply_to("client/a", number) is not None for number in range(GROUP_COUNT))
    cluster.connect_client("b", lease_ms=1_000)
    cluster.run_command(commands.Create(make_put("begun").spec), "client/b")
    cluster.remove_client("client/b")
    cluster.run_command(commands.Ref(cluster_group_id("g7")))
    cluster.crash_directory()
    cluster.now += 3_600_000
    cluster.start_directory()
    cluster.advance(5_000)
    sealed = [group for group in cluster.state.groups.values() if group.state is State.LOCAL]
    assert len(sealed) == GROUP_COUNT
    assert len(cluster.state.groups) == GROUP_COUNT
    cluster.connect_client("c")
    for number in range(GROUP_COUNT):
        cluster.start_call("client/c", number, GetGroup(cluster_group_id(f"g{number}")))
    cluster.advance(2_000)
    for number in range(GROUP_COUNT):
        reply = cluster.reply_to("client/c", number)
        assert reply is not None
        assert cluster.verify_read(f"g{number}", reply) == ""
    assert isinstance(
        cluster.run_command(commands.Ref(cluster_group_id("g1")), "client/c"), Referred
    )
    cluster.check()


def test_c61_rejoining_node_gets_a_new_incarnation() -> None:
    """Mooncake #501.

    A node that was declared dead, or restarted under its old name, rejoined before its old entries
    were removed. Its memory was used for new data while old entries still pointed into it, which
    mixed old and new data.

    In pinfold, a rejoining node gets a new incarnation, and receives no placements before its first
    complete inventory. Messages from its previous incarnation have no effect, and copy IDs are
    never reused.

    Source: kvcache-ai/Mooncake PR #501. Checks: FENCE-1, COPY-3; Fencing; Node leases and
    rejoining.
    """
    world = DirectoryHarness(N1, N2)
    copy = world.put("G", N1)
    world.pin("G")  # an idle sole copy would return at once, with the process that has it
    old_incarnation = world.incarnation_of(N1)
    world.expire_node_lease(N1)
    # The same process rejoins with its memory intact.
    world.step(Register(N1, "b1", Peer("node/n1"), 100))
    assert world.incarnation_of(N1) > old_incarnation
    world.put("F", N2)
    world.expect_refusal(commands.Move(group_id_of("F"), N1), "NodeNotReady")
    created = world.execute(commands.Create(make_spec("H"), N1))
    assert isinstance(created, Created)
    assert created.node == N2
    world.expect_refusal(commands.Pin(group_id_of("G")), "Unreadable")
    world.send_node_report(N1, reports.Freed(copy), incarnation=old_incarnation)
    assert world.role_of(copy) is Role.AUTHORITATIVE
    world.send_inventory(N1)
    hold = world.pin("G")
    world.execute(commands.Unpin(hold))

    # A new process registers under the same node name. The directory ends the previous
    # registration, and marks that registration's copies as absent.
    second_incarnation = world.incarnation_of(N1)
    move = world.start_move("F", N1)
    world.register(N1, boot="b2", ready=False)
    assert world.role_of(move) is None
    world.send_node_report(N1, reports.CopyDone(move, MANIFEST), incarnation=second_incarnation)
    world.send_node_report(
        N1, reports.CopyLost(copy, reports.Reason.LOST), incarnation=second_incarnation
    )
    assert world.get_copy(copy).absent
    assert world.is_in_state("F", State.LOCAL)
    world.send_inventory(N1, ())
    advance_and_complete_frees(world)
    assert world.state.groups.get(group_id_of("G")) is None
    recreated = world.execute(commands.Create(make_spec("G"), N1))
    assert isinstance(recreated, Created)
    assert (recreated.node, recreated.copy > copy) == (N1, True)
    send_heartbeats(world)
    assert used_slots(world, N1) == 1

    # A delayed `Register` from the first process arrives. The directory ignores it, so the second
    # process stays registered.
    world.expect_no_change(Register(N1, "b1", Peer("node/n1"), 100))
    assert isinstance(world.send_heartbeat(N1), orders.HeartbeatSeen)

    node = NodeHarness(boot="b2")
    node.incarnation = 2
    node.register()
    # A read of a copy from before the restart.
    node.expect_refusal(make_read(make_copy_id(1)), "StaleCopy")
    assert isinstance(node.replies[-1][1], requests.NodeRefused)
