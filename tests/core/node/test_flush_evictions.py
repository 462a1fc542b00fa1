"""A stopping node counts the groups that the directory evicts for its flush."""

import pytest
from attrs import evolve

from pinfold.core import commands, events, orders
from pinfold.core.client import calls
from pinfold.core.client.state import ClientConfig
from pinfold.core.ids import Key, Layout, Peer, Tier, group_id
from pinfold.core.node.flushing import is_eviction_count_complete, is_flush_complete
from pinfold.core.node.state import TierRoom
from pinfold.embedded import DIRECTORY, EmbeddedCluster, EmbeddedConfig

CLIENT = Peer("client/a")


class FullNode(EmbeddedCluster):
    is_directory_old = False

    def __init__(self):
        super().__init__(EmbeddedConfig(tiers=((Tier.DRAM, 16), (Tier.SSD, 32)), group_slots=2))
        self.add_client(ClientConfig(CLIENT, (DIRECTORY,), "boot"))
        for number in range(30):
            key = Key("t", "m", "1", Layout(), str(number), 2)
            spec = commands.Spec(group_id(key), key, (4_096,) * 2)
            assert isinstance(self.call(CLIENT, calls.PutGroup(spec, (0, 0))), calls.Done)
        self.advance(2_000)

    def node_config(self, name):
        tiers = TierRoom(Tier.DRAM, 16), TierRoom(Tier.SSD, 32, slab=False)
        return evolve(super().node_config(name), tiers=tiers)

    def _step_state_machine(self, member, event):
        if self.is_directory_old and type(event) is orders.HeartbeatSeen:
            event = evolve(event, evicted_groups=-1)
        super()._step_state_machine(member, event)

    def flush(self):
        self.tell("node/n1", events.EndAsked())
        self.advance(10_000)
        assert is_flush_complete(self.node("n1").state)
        return self.node("n1").state


def test_node_counts_the_groups_that_its_flush_has_cost():
    cluster = FullNode()
    before = len(cluster.node("n1").state.copies)
    state = cluster.flush()
    assert state.flush_evictions == before - len(state.copies) > 0
    assert is_eviction_count_complete(state)


@pytest.mark.parametrize("fault", ["failover", "no directory", "old directory"])
def test_count_is_incomplete_without_each_response(fault):
    cluster = FullNode()
    cluster.is_directory_old = fault == "old directory"
    if fault != "old directory":
        cluster.crash_directory()
    if fault == "failover":
        cluster.start_directory()
    assert not is_eviction_count_complete(cluster.flush())
