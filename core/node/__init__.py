"""The node state machine, which manages the data in a node's tiers.

It is driven by `Node.step(event, now) -> Ready`.
"""

from pinfold.core.node.machine import (
    COMPLETION_HANDLERS,
    HANDLERS,
    ORDER_HANDLERS,
    Node,
    on_order,
    on_tick,
)

__all__ = ["COMPLETION_HANDLERS", "HANDLERS", "ORDER_HANDLERS", "Node", "on_order", "on_tick"]
