"""Rebuilding the metadata from a node takes linear work."""

from collections import deque

import pytest

from pinfold.core.commands import Spec
from pinfold.core.directory import Directory
from pinfold.core.directory.recovery import adoption, reconcile
from pinfold.core.directory.state import DirectoryConfig
from pinfold.core.events import InstanceFound, Tick
from pinfold.core.ids import CopyId, Key, Layout, Tier, group_id
from pinfold.core.node import Node, registration
from pinfold.core.node.state import NodeConfig, TierRoom
from pinfold.core.orders import HeartbeatSeen
from pinfold.verify.simulator import simulate

COPIES = 1_000


@pytest.mark.parametrize("groups", [COPIES, 10])
def test_metadata_rebuild_lists_each_copy_at_most_three_times(monkeypatch, groups):
    """Each copy is listed at most three times, and at most one inventory is in flight."""
    monkeypatch.setattr(adoption, "IDENTIFY_PAGE_MAX", 100)
    directory = Directory(DirectoryConfig(), Directory.blank("store"))
    directory.restore(0, 2**30)
    node = Node(
        NodeConfig("n1", "node", ("directory",), (TierRoom(Tier.SSD, 2 * COPIES, slab=False),)),
        "boot",
    )
    for number in range(1, COPIES + 1):
        key = Key("t", "m", "r", Layout(), str(number % groups), 1)
        node.step(
            InstanceFound(
                CopyId(0, number, 0), Spec(group_id(key), key, (4096,)), bytes(16), Tier.SSD
            ),
            0,
        )
    machines = {"node": node, "directory": directory}
    queue = deque([("node", Tick())])
    listed = 0
    while queue:
        name, message = queue.popleft()
        listed += len(getattr(message, "entries", ()))
        sent = machines[name].step(message, 0).send
        assert (
            sum(
                entry.spec is not None
                for send in sent
                for entry in getattr(send.message, "entries", ())
            )
            <= 100
        )
        queue.extend((send.target, send.message) for send in sent)
    assert (len(directory.state.groups), listed) == (groups, 3 * COPIES - 100)

    request = HeartbeatSeen(0, directory.state.meta.term, node.state.link.incarnation, True)
    assert not node.step(request, registration.INVENTORY_IN_FLIGHT_MS - 1).send
    assert node.step(request, registration.INVENTORY_IN_FLIGHT_MS).send


def test_metadata_rebuild_in_pages_survives_simulated_crashes(monkeypatch):
    pages = []
    real = reconcile._adopt_or_free_described_copies
    monkeypatch.setattr(adoption, "IDENTIFY_PAGE_MAX", 1)
    monkeypatch.setattr(
        reconcile,
        "_adopt_or_free_described_copies",
        lambda *arguments: pages.append(real(*arguments)),
    )
    assert [simulate(seed, steps=100, profile="memory").code for seed in (5, 6, 7)] == [0, 0, 0]
    assert pages
