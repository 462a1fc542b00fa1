"""Resets the client when a redeployed cluster answers at the directory's address.

All of the client's state refers to the old cluster, whose IDs the new one reuses.
"""

from __future__ import annotations

from typing import Final

from pinfold.core.client import call_lifecycle, rpc, session
from pinfold.core.client.rpc import StepContext
from pinfold.core.errors import Refusal
from pinfold.core.ids import SessionId

CLUSTER_REPLACED: Final = Refusal(
    "SessionEnded",
    "another cluster now runs at this address; all holds are lost",
    check="same_cluster",
)


def on_cluster_replaced(ctx: StepContext) -> None:
    """Fail the calls in flight and report all holds as lost.

    No message that contains an old ID may reach the new cluster.
    """
    state = ctx.state
    # Riders are the calls that wait for an internal call (see `runs.py`).
    for record in [record for record in state.calls.values() if record.riders]:
        call_lifecycle.take_riders(ctx, record)
    # A load ends its own internal calls.
    for record in [record for record in state.calls.values() if not record.positions]:
        call_lifecycle.fail_call(ctx, record, CLUSTER_REPLACED, definite=False)
    session.end_session(ctx, CLUSTER_REPLACED)
    for exchange in list(state.exchanges.values()):
        rpc.drop_pending_request(ctx, exchange)
    for table in (
        state.queue,
        state.routes,
        state.left,
        state.breakers,
        state.heard,
        state.node_names,
        ctx.sends,
        ctx.completions,
    ):
        table.clear()
    state.aborted_writes = ()
    state.term = state.revision = 0
    state.old_sessions = tuple(
        dict.fromkeys([SessionId(hold.session) for hold in state.lost_holds])
    )
    ctx.count_event("clusters_replaced")
