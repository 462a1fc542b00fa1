"""The node state machine, which manages the data in a node's tiers.

It is driven by `Node.step(event, now) -> Ready`.
"""

from pinfold.core.node.machine import DONE, HANDLERS, ORDERS, Node, order, tick

__all__ = ["DONE", "HANDLERS", "ORDERS", "Node", "order", "tick"]
