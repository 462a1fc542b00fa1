"""Test that a client avoids nodes to which its writes are slow."""

import pytest
from attrs import evolve

from pinfold.core.client import slow_nodes
from pinfold.core.client.rpc import StepContext
from pinfold.core.client.state import ClientConfig, make_initial_state


@pytest.fixture
def step_context():
    config = ClientConfig("client", ("directory",), "boot")
    context = StepContext(make_initial_state(config), config, 0)
    for node in ("n1", "n2", "n3"):
        feed_write_durations(context, node, [1])
    return context


def feed_write_durations(ctx, node, durations, size=256 << 10):
    """Record one batch of writes that finish in sequence, and return the nodes to avoid."""
    began = ctx.now
    for ms in durations:
        ctx.now += ms
        slow_nodes.record_node_write_latency(ctx, node, size, began)
    return slow_nodes.nodes_to_avoid(ctx)


def test_slow_node_is_avoided_and_retried_later(step_context):
    assert feed_write_durations(step_context, "n1", [200] * 3) == ("n1",)
    step_context.now += slow_nodes.AVOID_MS
    assert slow_nodes.nodes_to_avoid(step_context) == ()
    assert feed_write_durations(step_context, "n1", [200]) == ("n1",)
    assert feed_write_durations(step_context, "n1", [1]) == ()


def test_brief_stalls_and_large_writes_do_not_make_node_count_as_slow(step_context):
    assert feed_write_durations(step_context, "n1", [900, 900, 1, 900]) == ()
    assert feed_write_durations(step_context, "n1", [5] * 500) == ()
    assert feed_write_durations(step_context, "n1", [400] * 5, size=32 << 20) == ()


def test_no_node_is_avoided_if_most_are_slow(step_context):
    feed_write_durations(step_context, "n1", [200] * 3)
    assert feed_write_durations(step_context, "n2", [200] * 3) == ()


@pytest.mark.parametrize(
    ("size", "ms", "count"), [(9_999, 25, 0), (9_999, 26, 1), (10_000, 26, 0), (10_000, 27, 1)]
)
def test_write_is_slow_beyond_25_ms_and_10_mb_per_second(step_context, size, ms, count):
    step_context.now += 100
    for node in ("n1", "new"):
        feed_write_durations(step_context, node, [ms], size)
        assert step_context.state.slow_writes[node] == (count, step_context.now)


def test_half_of_the_nodes_are_avoided_for_10_seconds_after_3_slow_writes(step_context):
    assert feed_write_durations(step_context, "n1", [200] * 3) == ("n1",)
    assert feed_write_durations(step_context, "n4", [200] * 2) == ("n1",)
    assert feed_write_durations(step_context, "n4", [200]) == ("n1", "n4")
    step_context.now += 9_999
    assert slow_nodes.nodes_to_avoid(step_context) == ("n4",)
    step_context.now += 1
    assert slow_nodes.nodes_to_avoid(step_context) == ()


def test_least_recently_written_node_is_forgotten(step_context):
    step_context.config = evolve(step_context.config, peers_max=3)
    assert feed_write_durations(step_context, "n2", [200] * 3) == ("n2",)
    for node in ("n1", "n4"):
        assert feed_write_durations(step_context, node, [1]) == ("n2",)
    assert feed_write_durations(step_context, "n5", [1]) == ()
    assert list(step_context.state.slow_writes) == ["n1", "n4", "n5"]
