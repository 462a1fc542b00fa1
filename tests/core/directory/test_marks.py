"""Folder marks: a node cannot register another cluster's data, and a missing disk is not new.

See "Node leases and rejoining" in protocol.md.
"""

from __future__ import annotations

import pytest
from attrs import evolve

from pinfold.core import orders
from pinfold.core.directory.state import SELF_KEY, Mark
from pinfold.core.ids import Peer, Tier
from pinfold.core.reports import Register, TierFill
from tests.support.directory_harness import N1, N2, STORE, World

DISK = (TierFill(Tier.DRAM, 8), TierFill(Tier.SSD, 8))


@pytest.fixture
def world() -> World:
    """A world whose node n1 and shared store predate marks, restarted as cluster c1."""
    world = World(N1, stores=10)
    world.cluster = "c1"
    world.restart()
    return world


def told(world: World, register: Register) -> orders.OtherCluster:
    """Send a `Register` that must change nothing, and return the `OtherCluster` response."""
    (answer,) = [send.message for send in world.changes_nothing(register).send]
    assert isinstance(answer, orders.OtherCluster)
    return answer


def test_who_names_no_cluster_or_another_one_is_told_which_this_is_and_not_registered(
    world: World,
) -> None:
    register = Register(N2, "b1", Peer("node/n2"), 8, DISK, (STORE,))
    for cluster in ("", "c2"):
        assert told(world, evolve(register, cluster=cluster)) == orders.OtherCluster(
            0, 2, N2, "b1", "c1", (), (STORE,)
        )
    world.step(evolve(register, cluster="c1"))
    assert world.state.nodes[N2].alive


def test_the_directory_remembers_which_folders_bear_a_mark(world: World) -> None:
    register = Register(N1, "b1", Peer("node/n1"), 8, DISK, (STORE,))
    assert told(world, register) == orders.OtherCluster(0, 2, N1, "b1", "c1", (), (N1, STORE)), (
        "used before marks"
    )
    world.step(evolve(register, cluster="c1"))
    world.restart()
    assert world.state.marks == dict.fromkeys((SELF_KEY, N1, STORE), Mark("c1"))
    assert told(world, evolve(register, boot="b2")).marked == (N1, STORE)


def test_a_node_without_a_disk_has_no_folder_to_miss(world: World) -> None:
    register = Register(N2, "b1", Peer("node/n2"), 8, DISK[:1], cluster="c1")
    world.step(register)
    assert not world.state.marks[N2].cluster
    assert told(world, evolve(register, boot="b2", cluster="")) == orders.OtherCluster(
        0, 2, N2, "b2", "c1", (), (N2,)
    )


def test_the_name_of_a_cluster_is_given_once(world: World) -> None:
    world.cluster = "c2"
    world.restart()
    assert world.state.cluster == "c1"
