"""Marks stop a node from registering another cluster's data, or treating a missing disk as new.

See "Node leases and rejoining" in protocol.md.
"""

from __future__ import annotations

import pytest
from attrs import evolve

from pinfold.core import orders
from pinfold.core.directory.state import SELF_KEY, Mark
from pinfold.core.effects import MARKS
from pinfold.core.ids import Peer, Tier
from pinfold.core.reports import Register, TierFill
from tests.support.directory_harness import N1, N2, STORE, DirectoryHarness

DISK = (TierFill(Tier.DRAM, 8), TierFill(Tier.SSD, 8))


@pytest.fixture(name="world")
def directory_harness_fixture() -> DirectoryHarness:
    """A directory restarted as cluster c1, whose node n1 and shared store have no marks yet."""
    world = DirectoryHarness(N1, stores=10)
    world.cluster = "c1"
    world.restart()
    return world


def expect_cluster_mismatch_refusal(
    world: DirectoryHarness, register: Register
) -> orders.OtherCluster:
    """Send a `Register` that must change nothing, and return the `OtherCluster` response."""
    (answer,) = [send.message for send in world.expect_no_change(register).send]
    assert isinstance(answer, orders.OtherCluster)
    return answer


def test_register_without_matching_cluster_id_is_refused(world: DirectoryHarness) -> None:
    register = Register(N2, "b1", Peer("node/n2"), 8, DISK, (STORE,))
    for cluster in ("", "c2"):
        assert expect_cluster_mismatch_refusal(
            world, evolve(register, cluster=cluster)
        ) == orders.OtherCluster(0, 2, N2, "b1", "c1", (), (STORE,))
    world.step(evolve(register, cluster="c1"))
    assert world.state.nodes[N2].alive


def test_directory_remembers_folders_with_ownership_markers(world: DirectoryHarness) -> None:
    register = Register(N1, "b1", Peer("node/n1"), 8, DISK, (STORE,))
    assert expect_cluster_mismatch_refusal(world, register) == orders.OtherCluster(
        0, 2, N1, "b1", "c1", (), (N1, STORE)
    ), "used before marks"
    world.step(evolve(register, cluster="c1"))
    world.restart()
    marks = {SELF_KEY: Mark("c1"), N1: Mark("c1"), STORE: Mark("c1", is_store=True)}
    assert world.state.marks == marks
    assert expect_cluster_mismatch_refusal(world, evolve(register, boot="b2")).marked == (N1, STORE)


def test_diskless_node_gets_no_folder_ownership_record(world: DirectoryHarness) -> None:
    register = Register(N2, "b1", Peer("node/n2"), 8, DISK[:1], cluster="c1")
    world.step(register)
    assert not world.state.marks[N2].cluster
    assert expect_cluster_mismatch_refusal(
        world, evolve(register, boot="b2", cluster="")
    ) == orders.OtherCluster(0, 2, N2, "b2", "c1", (), (N2,))


def test_cluster_id_never_changes(world: DirectoryHarness) -> None:
    world.cluster = "c2"
    world.restart()
    assert world.state.cluster == "c1"


def test_mark_of_an_earlier_release_is_recorded_as_a_stores_once(world: DirectoryHarness) -> None:
    world.state.marks[STORE] = Mark("c1")
    world.store.commit([(MARKS, STORE, Mark("c1"))])
    written = []
    for name in N1, N2:
        ready = world.step(
            Register(name, "b1", Peer(f"node/{name}"), 8, DISK, (STORE,), cluster="c1")
        )
        written.append(
            [mark for table, key, mark in ready.persist if (table, key) == (MARKS, STORE)]
        )
    assert written == [[Mark("c1", is_store=True)], []]
