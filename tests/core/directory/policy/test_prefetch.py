"""Which lookups prefetch, and how many loads from a shared store run at once."""

from benchmarks.engine_cluster import ENGINE, EngineCluster, make_cache_keys
from pinfold.core import commands as commands
from pinfold.core import orders, reports
from pinfold.core.client.calls import Ask, Do
from pinfold.core.directory.policy.prefetch import IN_FLIGHT_MAX
from pinfold.core.directory.state import StoreSpec
from pinfold.core.ids import Tier, group_id
from tests.support.directory_harness import CLIENT, N1, DirectoryHarness, group_id_of


def test_only_usable_prefix_of_chain_is_prefetched():
    world = DirectoryHarness(N1)
    head, tail = world.put("A"), world.put("C")
    world.step(
        reports.Report(
            N1,
            world.incarnation_of(N1),
            tuple(reports.TierChanged(copy, Tier.SSD) for copy in (head, tail)),
        )
    )
    for chain, sent in ((False, []), (True, [orders.Prefetch(0, (head,))])):
        world.run_query(
            commands.Locate(CLIENT, "", tuple(map(group_id_of, "ABC")), prefix=False, chain=chain)
        )
        assert [send.message for send in world.ready.send] == sent


def test_spilled_chain_is_prefetched_to_full_node():
    cluster = EngineCluster(
        {"n1": 200},
        stores=(StoreSpec("other", 999, overflow=False), StoreSpec("nfs", 999)),
        spill=True,
    )
    chain = range(3 * IN_FLIGHT_MAX)
    cluster.serve_request(chain, step=4)
    for number in range(70):
        cluster.serve_request([(number, at) for at in range(4)])
        cluster.advance(20)
    assert cluster.nodes_storing_chunks(chain) == [{"nfs"}] * len(chain)
    assert cluster.serve_request(chain) == len(chain)
    cluster.advance(20)
    assert cluster.nodes_storing_chunks(chain) == [{"nfs", "n1"}] * len(chain)
    assert not cluster.state.loader.prefetches


def test_finished_prefetch_starts_next_one():
    cluster = EngineCluster({"n1": 999}, stores=(StoreSpec("nfs", 999),))
    chain = range(4 * IN_FLIGHT_MAX)
    groups = tuple(map(group_id, make_cache_keys(chain)))
    cluster.serve_request(chain)
    for group in groups:
        cluster.call(ENGINE, Do(commands.Move(group, "nfs")))
    cluster.advance(10_100)
    cluster.call(ENGINE, Ask(commands.Locate("", "", groups, touch=False, prefetch=True)))
    cluster.advance(5)
    assert cluster.nodes_storing_chunks(chain) == [{"nfs", "n1"}] * len(chain)
