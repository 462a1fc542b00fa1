"""Which lookups prefetch, and how many loads from a shared store run at once."""

from pinfold.core import commands as c
from pinfold.core import orders, reports
from pinfold.core.client.calls import Ask, Do
from pinfold.core.directory.policy.prefetch import IN_FLIGHT_MAX
from pinfold.core.directory.state import StoreSpec
from pinfold.core.ids import Tier, group_id
from pinfold.workloads.hit_rate import ENGINE, EngineCluster, make_keys
from tests.support.directory_harness import CLIENT, N1, World, id_of


def test_only_the_usable_prefix_of_a_chain_is_prefetched():
    world = World(N1)
    head, tail = world.put("A"), world.put("C")
    world.step(
        reports.Report(
            N1,
            world.incarnation(N1),
            tuple(reports.TierChanged(one, Tier.SSD) for one in (head, tail)),
        )
    )
    for chain, sent in ((False, []), (True, [orders.Prefetch(0, (head,))])):
        world.query(c.Locate(CLIENT, "", tuple(map(id_of, "ABC")), prefix=False, chain=chain))
        assert [send.message for send in world.ready.send] == sent


def test_a_chain_returns_from_the_overflow_store_to_a_full_node():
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
    assert cluster.nodes_of(chain) == [{"nfs"}] * len(chain)
    assert cluster.serve_request(chain) == len(chain)
    cluster.advance(20)
    assert cluster.nodes_of(chain) == [{"nfs", "n1"}] * len(chain)
    assert not cluster.state.prefetches


def test_a_finished_prefetch_starts_the_next():
    cluster = EngineCluster({"n1": 999}, stores=(StoreSpec("nfs", 999),))
    chain = range(4 * IN_FLIGHT_MAX)
    groups = tuple(map(group_id, make_keys(chain)))
    cluster.serve_request(chain)
    for group in groups:
        cluster.call(ENGINE, Do(c.Move(group, "nfs")))
    cluster.advance(10_100)
    cluster.call(ENGINE, Ask(c.Locate("", "", groups, touch=False, prefetch=True)))
    cluster.advance(5)
    assert cluster.nodes_of(chain) == [{"nfs", "n1"}] * len(chain)
