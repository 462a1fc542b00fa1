"""A driver for testing placement policies on plain lists of nodes."""

from collections.abc import Iterable, Sequence

from pinfold.core.directory.policy.policies import CandidateNode, Placement
from pinfold.core.ids import NodeName


def place_copy(
    views: Iterable[CandidateNode],
    need_slots: int,
    policy: Placement,
    preferred: NodeName | None = None,
    number: int = 0,
    prefer: Sequence[NodeName] = (),
) -> NodeName | None:
    """Return the node for a copy of `need_slots`, or None if no node has space.

    The `preferred` node is chosen if it has space; "" or None means no preference. `number`, such
    as a counter or a revision, varies the policy's choice. `prefer` lists nodes to be close to,
    nearest first.
    """
    fitting = [view for view in views if view.can_accept_copy(need_slots)]
    if not fitting:
        return None
    if preferred:
        for view in fitting:
            if view.node == preferred:
                return preferred
    if len(fitting) > 1:
        fitting.sort(key=lambda view: view.node)
    return policy(fitting, number, prefer).node
