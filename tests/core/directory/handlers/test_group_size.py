"""Groups that are too large for some nodes, or for all."""

from pinfold.core import commands as commands
from tests.support.directory_harness import N1, N2, DirectoryHarness, make_spec


def test_group_too_large_for_all_nodes_is_refused_at_create() -> None:
    """Otherwise the node would refuse the `Reserve`, since a group must fit in one tier.

    The writer would then get a confusing refusal at its first write.
    """
    world = DirectoryHarness(N1, capacity=64)
    world.register(N1, "b2", capacity=64, group_slots=4)
    world.send_inventory(N1)
    refusal = world.expect_refusal(commands.Create(make_spec("A", 5), N1), "TooLarge")
    assert refusal.check == "group_slots"
    assert world.create("B", N1, 4).node == N1


def test_too_large_refusal_names_limit_and_setting() -> None:
    world = DirectoryHarness()
    for name in (N1, N2):
        world.register(name, "b2", group_slots=2)
    detail = world.expect_refusal(commands.Create(make_spec("A", 3)), "TooLarge").detail
    assert detail == (
        "all nodes accept groups of at most 8192 bytes, and this one has 12288: "
        "put smaller groups, or raise node.group and the node's capacity"
    )


def test_large_group_is_placed_on_node_that_accepts_it() -> None:
    world = DirectoryHarness(N1, N2, capacity=64)
    world.register(N1, "b2", capacity=64, group_slots=4)
    world.send_inventory(N1)
    created = world.create("A", N1, 5)
    assert created.node == N2
    world.report_write_verified(created.copy)
    world.execute(commands.Unpin(created.hold))
    assert (
        world.expect_refusal(commands.Move(make_spec("A", 5).group, N1), "TooLarge").check
        == "group_slots"
    )
