"""Test that no message, however arbitrary, crashes a directory or node or breaks an invariant."""

from typing import Any, get_args

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pinfold.core import commands as commands
from pinfold.core import reports, requests
from pinfold.core.evolve import evolve
from pinfold.core.ids import CopyId, GroupId, HoldId, NodeName, Peer, SessionId, Tier
from tests.support import directory_harness, node_harness
from tests.support.strategies import make_strategy_for_type

STEPS = 10


def flatten_unions(*unions: Any) -> list[Any]:
    return [
        kind
        for union in unions
        for kind in (flatten_unions(*get_args(union)) if get_args(union) else [union])
    ]


TO_DIRECTORY = flatten_unions(
    commands.Command, commands.SessionCall, commands.Query, reports.NodeReport
)
TO_NODE = flatten_unions(
    requests.NodeRequest, requests.HaveRead, requests.Blocks, requests.NodeRefused
)


@pytest.mark.parametrize("kind", TO_DIRECTORY, ids=lambda kind: kind.__name__)
@settings(max_examples=6)
@given(data=st.data())
def test_directory_survives_arbitrary_messages(kind: Any, data: st.DataObject) -> None:
    harness = directory_harness.DirectoryHarness(stores=8)
    for name in "abc":
        harness.pin(name) if harness.put(name).revision % 2 else harness.ref(name)
    harness.start_move("a")

    def list_known_values_of_type(hint: Any) -> list[Any]:
        state = harness.state
        nodes = state.nodes.values()
        return {
            GroupId: list(state.groups),
            CopyId: list(state.group_of),
            SessionId: list(state.sessions),
            HoldId: list(state.holds),
            NodeName: list(state.nodes),
            Peer: [directory_harness.CLIENT, *[node.address for node in nodes]],
            commands.Spec: [group.spec for group in state.groups.values()],
            str: [node.boot for node in nodes],
            int: [state.meta.term, state.meta.revision, *[node.incarnation for node in nodes]],
        }.get(hint, [])

    for _ in range(STEPS):
        event = data.draw(make_strategy_for_type(kind, list_known_values_of_type))
        if isinstance(event, commands.Command) and event.session in harness.state.sessions:
            event = harness.next_command(event.body, event.session)
        harness.step(event)


@pytest.mark.parametrize("kind", TO_NODE, ids=lambda kind: kind.__name__)
@settings(max_examples=6)
@given(data=st.data())
def test_node_survives_arbitrary_messages(kind: Any, data: st.DataObject) -> None:
    harness = node_harness.NodeHarness()
    harness.register()
    for number, name in enumerate("abc", 1):
        harness.put(
            node_harness.make_copy_id(number), name, tier=Tier.SSD if number % 2 else Tier.DRAM
        )
    harness.reserve(node_harness.make_copy_id(4), "d")
    harness.send_order(node_harness.make_fetch("e", node_harness.make_copy_id(5)))

    def list_known_values_of_type(hint: Any) -> list[Any]:
        state = harness.node.state
        return {
            CopyId: list(state.copies),
            GroupId: [copy.spec.group for copy in state.copies.values()],
            int: [0, 1],
            Peer: [node_harness.WRITER, node_harness.READER],
            str: [job.token for job in state.jobs.values()],
        }.get(hint, [])

    for _ in range(STEPS):
        event = data.draw(make_strategy_for_type(kind, list_known_values_of_type))
        if isinstance(event, requests.Write | requests.Blocks):
            event = evolve(event, data=tuple(bytes(16) for _ in event.checksums))
        harness.step(event)
        harness.complete_all_io()
