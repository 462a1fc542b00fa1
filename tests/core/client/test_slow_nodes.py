"""Test that a client avoids nodes to which its writes are slow."""

import pytest

from pinfold.core.client import slow_nodes
from pinfold.core.client.rpc import StepContext
from pinfold.core.client.state import ClientConfig, make_initial_state


@pytest.fixture
def turn():
    config = ClientConfig("client", ("directory",), "boot")
    turn = StepContext(make_initial_state(config), config, 0)
    for node in ("n1", "n2", "n3"):
        write(turn, node, [1])
    return turn


def write(turn, node, durations, size=256 << 10):
    """Record one batch of writes that finish in sequence, and return the nodes to avoid."""
    began = turn.now
    for ms in durations:
        turn.now += ms
        slow_nodes.record_write(turn, node, size, began)
    return slow_nodes.nodes_to_avoid(turn)


def test_a_slow_node_is_avoided_and_tested_again_later(turn):
    assert write(turn, "n1", [200] * 3) == ("n1",)
    turn.now += slow_nodes.AVOID_MS
    assert slow_nodes.nodes_to_avoid(turn) == ()
    assert write(turn, "n1", [200]) == ("n1",)
    assert write(turn, "n1", [1]) == ()


def test_stalls_long_batches_and_large_chunks_are_not_slow(turn):
    assert write(turn, "n1", [900, 900, 1, 900]) == ()
    assert write(turn, "n1", [5] * 500) == ()
    assert write(turn, "n1", [400] * 5, size=32 << 20) == ()


def test_no_node_is_avoided_if_most_are_slow(turn):
    write(turn, "n1", [200] * 3)
    assert write(turn, "n2", [200] * 3) == ()
