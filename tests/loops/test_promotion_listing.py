"""Which promotions a node offers its host's readers to wait for."""

from types import SimpleNamespace

from pinfold.core.ids import Tier
from pinfold.core.node import Node
from pinfold.core.node.state import LocalMove
from pinfold.loops.node.promotions import iter_arriving_runs
from pinfold.settings.sources import load


def test_queued_runs_are_listed_unless_they_wait_for_space():
    state = Node(
        load({"node.name": "n1", "node.ssd": "1GiB"}).settings.node_config("n1"), "boot"
    ).state
    for name in ("moving", "queued", "for HBM", "demoted", "no run"):
        spec = SimpleNamespace(group=name, size_bytes=7, slots=1, members=name != "no run")
        state.copies[name] = SimpleNamespace(spec=spec)
    state.promotions = dict.fromkeys(["no run", "evicted", "queued", "moving"], (Tier.DRAM, 1))
    state.promotions["for HBM"] = Tier.HBM, 1
    state.moves["moving"] = LocalMove("moving", Tier.SSD, Tier.DRAM)
    assert list(iter_arriving_runs(state)) == [("moving", 7), ("queued", 7)]
    state.moves["demoted"] = LocalMove("demoted", Tier.DRAM, Tier.SSD)
    assert list(iter_arriving_runs(state)) == [("moving", 7)]
    state.slots[Tier.DRAM] = SimpleNamespace(free_slots=0)
    assert list(iter_arriving_runs(state)) == [("moving", 7)]
    state.slots[Tier.SSD] = SimpleNamespace(free_slots=0)
    assert list(iter_arriving_runs(state)) == []
