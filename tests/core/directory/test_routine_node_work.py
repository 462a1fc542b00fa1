"""The directory's side of erasure, long inventories, shrunk nodes and expired objects."""

from pinfold.core import commands, orders
from pinfold.core.directory.handlers import purging
from pinfold.core.ids import Peer, Reason, State
from pinfold.core.reports import Heartbeat, Inventory, Register
from tests.core.directory.handlers.test_purging import await_purge, query_purge_outcome, start_purge
from tests.support.directory_harness import N1, N2, STORE, DirectoryHarness, group_id_of


def report_erased(world, revision):
    """Let a second pass, in which N1 can erase and N2 is older. Return the request to N1."""
    world.tick(1_000)
    for _ in range(3):
        world.tick()
    world.renew_leases()
    heartbeat = Heartbeat(N1, world.incarnation_of(N1), world.state.meta.term, 99, erased=revision)
    return world.step(heartbeat).send[-1].message.erase


def test_purge_waits_for_an_erasure_after_its_last_deletion():
    world = DirectoryHarness()
    world.put("A")
    name = start_purge(world)
    assert [report_erased(world, 0) for _ in range(3)] == [0, 0, 0]
    world.report_freed(*world.state.group_of)
    request = [report_erased(world, 1) for _ in range(3)][-1]
    assert (request, query_purge_outcome(world, name)) == (world.state.meta.revision, "timeout")
    assert await_purge(world, name).waiting_for.startswith("n1 to erase")
    report_erased(world, request)
    assert (report_erased(world, request), query_purge_outcome(world, name)) == (0, "purged")


def test_copy_freed_during_an_inventory_is_not_unknown():
    """Or no purge could end while a large node evicts."""
    world = DirectoryHarness()
    world.put("A")
    (entry,) = world.expected_inventory(N1)
    stamp = (
        N1,
        world.incarnation_of(N1),
        world.state.meta.term,
        world.state.membership.numbers[N1],
        9,
    )
    world.step(Inventory(*stamp, 0, 2, (entry,)))
    world.execute(commands.Evict(group_id_of("A")))
    world.report_freed(entry.copy)
    world.step(Inventory(*stamp, 1, 2, ()))
    assert purging.has_reported_only_known_copies(world.state, world.state.nodes[N1])
    assert not world.state.inventories.freed_during_inventory


def test_shrunk_node_evicts_only_after_all_copies_have_returned():
    world = DirectoryHarness(housekeeping_items=2, eviction="lru")
    for name in "ABCDEFGH":
        world.put(name)
    for name in "ACD":
        world.execute(commands.Unpin(world.pin(name)))
    world.ref("B")
    world.send_heartbeat(N1, last=True)
    for _ in range(5):
        world.tick()
    world.step(Register(N1, "b2", Peer("node/n1"), 5, over=world.incarnation_of(N1)))
    world.send_inventory(N1)
    for _ in range(10):
        world.tick()
    kept = "".join(name for name in "ABCDEFGH" if world.is_in_state(name, State.LOCAL))
    assert kept in ("ABCD", "ABCDH")


def test_expired_object_can_be_stored_again_at_once():
    world = DirectoryHarness(stores=10)
    world.put("A")
    world.move_and_commit("A", STORE)
    world.advance(10_000)
    world.report_freed(world.sent_orders(orders.Free)[-1].copy)
    world.pin("A")
    world.execute(commands.Replicate(group_id_of("A"), N2))
    world.report_copy_failed(world.sent_orders(orders.Fetch)[-1].copy, Reason.LOST)
    world.report_freed(world.sent_orders(orders.Free)[-1].copy)
    world.put("A")
    assert world.is_in_state("A", State.LOCAL)
