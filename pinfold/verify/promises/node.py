"""The entry points for a node, which take a step to its rules."""

from __future__ import annotations

from typing import Any

from pinfold.core.effects import Ready
from pinfold.core.node import Node
from pinfold.core.node.state import NodeState
from pinfold.verify.promises.node_step import (
    NodeStep,
    on_active_node,
    on_node_protocol,
    on_node_step,
)
from pinfold.verify.promises.wire import check_message_types


def check_node_step(before: NodeState, node: Node, event: Any, ready: Ready) -> None:
    """Check the rules that no checker omits, on the step of `node` from the state `before`."""
    on_node_step.check(NodeStep(before, node, event, ready, now=0))


def check_node_protocol(before: NodeState, node: Node, event: Any, ready: Ready, now: int) -> None:
    """Check the other rules on that step, which happened at time `now`."""
    check_message_types(ready)
    step = NodeStep(before, node, event, ready, now)
    on_node_protocol.check(step)
    if not node.state.fenced:
        on_active_node.check(step)
