"""Groups that are too large for some nodes, or for all."""

from pinfold.core import commands as c
from tests.support.directory_harness import N1, N2, World, spec_of


def test_a_group_that_no_node_takes_is_too_large_at_create_not_at_its_first_write() -> None:
    """Otherwise the node would refuse the `Reserve`, since a group must fit in one tier.

    The writer would then get a confusing refusal at its first write.
    """
    world = World(N1, capacity=64)
    world.register(N1, "b2", capacity=64, group_slots=4)
    world.inventory(N1)
    refusal = world.refused(c.Create(spec_of("A", 5), N1), "TooLarge")
    assert refusal.check == "group_slots"
    assert world.create("B", N1, 4).node == N1


def test_who_is_refused_for_size_is_told_the_limit_and_its_setting() -> None:
    world = World()
    for name in (N1, N2):
        world.register(name, "b2", group_slots=2)
    said = world.refused(c.Create(spec_of("A", 3)), "TooLarge").detail
    assert said == (
        "all nodes accept groups of at most 8192 bytes, and this one has 12288: "
        "put smaller groups, or raise node.group and the node's capacity"
    )


def test_a_group_goes_to_the_node_that_takes_it() -> None:
    world = World(N1, N2, capacity=64)
    world.register(N1, "b2", capacity=64, group_slots=4)
    world.inventory(N1)
    created = world.create("A", N1, 5)
    assert created.node == N2
    world.sealed(created.copy)
    world.do(c.Unpin(created.hold))
    assert world.refused(c.Move(spec_of("A", 5).group, N1), "TooLarge").check == "group_slots"
