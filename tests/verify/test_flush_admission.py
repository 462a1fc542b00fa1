"""A shutdown flush that competes with waiting orders for the disk."""

from pinfold.core import events, orders, requests
from pinfold.core.ids import CopyId, Tier, manifest_hash
from pinfold.core.node import Node
from pinfold.core.node.state import NodeConfig, TierRoom
from pinfold.verify.simulator.model import SPECS


def test_flush_uses_the_space_of_a_spare_that_an_order_displaces():
    tiers = TierRoom(Tier.DRAM, 4, high_percent=100), TierRoom(Tier.SSD, 3, slab=False)
    node = Node(NodeConfig("n1", "node/n1", ("directory/0",), tiers), "boot")
    node.step(orders.Registered(0, 1, "n1", "boot", 1, 1_000), 0)

    def reserve(number, spec):
        body = orders.Reserve(CopyId(0, number, 0), spec, Tier.DRAM, "writer")
        node.step(orders.Order(0, 1, 1, number, body), 0)
        return body.copy

    def put(number, spec):
        copy = reserve(number, spec)
        blocks = tuple(range(len(spec.sizes)))
        manifest = manifest_hash(spec.checksum, spec.sizes, blocks)
        write = requests.Write("writer", "w", copy, blocks, blocks, (), manifest)
        (store,) = node.step(write, 0).transfer
        (verify,) = node.step(events.BlocksStored(store.job, copy), 0).transfer
        node.step(events.InstanceVerified(verify.job, copy, manifest), 0)
        return copy

    small, large = put(1, SPECS[0]), put(2, SPECS[2])
    (clone,) = node.step(events.EndAsked(), 0).transfer
    reserve(3, SPECS[3])
    node.step(events.InstanceCloned(clone.job, large, clone.manifest), 0)
    assert list(node.state.moves) == [small]
