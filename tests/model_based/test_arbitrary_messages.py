"""Test that no message, however arbitrary, crashes a directory or node or breaks an invariant."""

from typing import Any, get_args

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pinfold.core import commands as c
from pinfold.core import reports, requests
from pinfold.core.evolve import evolve
from pinfold.core.ids import CopyId, GroupId, HoldId, NodeName, Peer, SessionId, Tier
from tests.support import directory_harness, node_harness
from tests.support.strategies import any_value

STEPS = 10


def kinds_of(*unions: Any) -> list[Any]:
    return [
        kind
        for union in unions
        for kind in (kinds_of(*get_args(union)) if get_args(union) else [union])
    ]


TO_DIRECTORY = kinds_of(c.Command, c.SessionCall, c.Query, reports.NodeReport)
TO_NODE = kinds_of(requests.NodeRequest, requests.HaveRead, requests.Blocks, requests.NodeRefused)


@pytest.mark.parametrize("kind", TO_DIRECTORY, ids=lambda kind: kind.__name__)
@settings(max_examples=6)
@given(data=st.data())
def test_a_directory_goes_on(kind: Any, data: st.DataObject) -> None:
    world = directory_harness.World(stores=8)
    for name in "abc":
        world.pin(name) if world.put(name).revision % 2 else world.ref(name)
    world.move("a")

    def known(hint: Any) -> list[Any]:
        state = world.state
        nodes = state.nodes.values()
        return {
            GroupId: list(state.groups),
            CopyId: list(state.group_of),
            SessionId: list(state.sessions),
            HoldId: list(state.holds),
            NodeName: list(state.nodes),
            Peer: [directory_harness.CLIENT, *[node.address for node in nodes]],
            c.Spec: [group.spec for group in state.groups.values()],
            str: [node.boot for node in nodes],
            int: [state.meta.term, state.meta.revision, *[node.incarnation for node in nodes]],
        }.get(hint, [])

    for _ in range(STEPS):
        event = data.draw(any_value(kind, known))
        if isinstance(event, c.Command) and event.session in world.state.sessions:
            event = world.command(event.body, event.session)
        world.step(event)


@pytest.mark.parametrize("kind", TO_NODE, ids=lambda kind: kind.__name__)
@settings(max_examples=6)
@given(data=st.data())
def test_a_node_goes_on(kind: Any, data: st.DataObject) -> None:
    world = node_harness.NodeWorld()
    world.register()
    for number, name in enumerate("abc", 1):
        world.put(node_harness.copy_id(number), name, tier=Tier.SSD if number % 2 else Tier.DRAM)
    world.reserve(node_harness.copy_id(4), "d")
    world.order(node_harness.fetch_of("e", node_harness.copy_id(5)))

    def known(hint: Any) -> list[Any]:
        state = world.node.state
        return {
            CopyId: list(state.copies),
            GroupId: [copy.spec.group for copy in state.copies.values()],
            int: [0, 1],
            Peer: [node_harness.WRITER, node_harness.READER],
            str: [job.token for job in state.jobs.values()],
        }.get(hint, [])

    for _ in range(STEPS):
        event = data.draw(any_value(kind, known))
        if isinstance(event, requests.Write | requests.Blocks):
            event = evolve(event, data=tuple(bytes(16) for _ in event.checksums))
        world.step(event)
        world.complete_all()
