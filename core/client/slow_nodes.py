"""Steers puts away from a node behind a slow link.

Such a node's heartbeats are small and arrive in time, so only writers can detect the problem.
The specification has the rule in "Slow and unreachable peers".
"""

from __future__ import annotations

from typing import Final

from pinfold.core.client.rpc import StepContext
from pinfold.core.client.state import SlowWrites
from pinfold.core.ids import NodeName

SAMPLE_BYTES_MIN: Final = 32 * 1024
"""Minimum size of a timed write. Smaller writes do not measure bandwidth."""
BASE_MS, BYTES_PER_MS = 25, 10_000
"""The latency and bandwidth that define a slow write.

A write is slow if it takes longer than `BASE_MS + size // BYTES_PER_MS`.
"""
SLOW_WRITES, AVOID_MS = 3, 10_000
"""A node is avoided for `AVOID_MS` after `SLOW_WRITES` consecutive slow writes.

The first write after that period measures the node again.
"""


def record_node_write_latency(ctx: StepContext, node: NodeName, size: int, began: int) -> None:
    """Record a finished write. Time spent behind this client's earlier writes does not count."""
    writes = ctx.state.slow_writes
    count, previous = writes.pop(node, (0, began))
    is_slow = ctx.now - max(began, previous) > BASE_MS + size // BYTES_PER_MS
    writes[node] = SlowWrites(count + 1 if is_slow else 0, ctx.now)
    if len(writes) > ctx.config.peers_max:
        del writes[next(iter(writes))]
    if is_slow or node in ctx.state.slow_nodes:
        ctx.state.slow_nodes = tuple(
            [name for name, (count, _) in writes.items() if count >= SLOW_WRITES]
        )


def nodes_to_avoid(ctx: StepContext) -> tuple[NodeName, ...]:
    """Return the slow nodes that puts should avoid.

    If most nodes are slow, none is avoided: the cause is then this client or a general overload.
    """
    writes = ctx.state.slow_writes
    slow = ctx.state.slow_nodes
    if 2 * len(slow) > len(writes):
        return ()
    return tuple(
        [node for node in slow if node in writes and ctx.now - writes[node].ended_ms < AVOID_MS]
    )
