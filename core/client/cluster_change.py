"""Resets the client when a redeployed cluster answers at the directory's address.

All of the client's state refers to the old cluster, whose IDs the new one reuses.
"""

from __future__ import annotations

from typing import Final

from pinfold.core.client import call_lifecycle, rpc, session
from pinfold.core.client.rpc import Turn
from pinfold.core.errors import Refusal
from pinfold.core.ids import SessionId

REPLACED: Final = Refusal(
    "SessionEnded",
    "another cluster now runs at this address; all holds are lost",
    check="same_cluster",
)


def start_over(turn: Turn) -> None:
    """Fail the calls in flight and report all holds as lost.

    No message that contains an old ID may reach the new cluster.
    """
    state = turn.state
    for record in list(state.calls.values()):
        call_lifecycle.give_up(turn, record, REPLACED, definite=False)
    session.session_over(turn, REPLACED)
    for exchange in list(state.exchanges.values()):
        rpc.drop(turn, exchange)
    for table in (
        state.queue,
        state.routes,
        state.left,
        state.breakers,
        state.heard,
        state.node_names,
        turn.sends,
        turn.news,
    ):
        table.clear()
    state.term = state.revision = 0
    state.old_sessions = tuple(
        dict.fromkeys([SessionId(hold.session) for hold in state.lost_holds])
    )
    turn.count("clusters_replaced")
