"""Leases across restarts: an unrenewed lease expires, however often the directory restarts.

Renewals are soft state, so that a heartbeat costs no commit. A restarted directory therefore does
not know the last renewal. It grants each lease its full length and persists that expiry. The
holder's first renewal deletes the record; until then, later restarts do not extend the lease.

A lease is never shortened. A dead holder's lease expires within one lease length, in directory
time, of the first start after its death. While a persisted lease is running, a `Tick` saves
directory time every `lease_save_ms`.
"""

from __future__ import annotations

from pinfold.core import effects
from pinfold.core.directory.context import StepContext
from pinfold.core.directory.state import DirectoryConfig, DirectoryState, Lease
from pinfold.core.effects import Write
from pinfold.core.ids import NodeName, SessionId


def persist_lease_expiries(state: DirectoryState, config: DirectoryConfig) -> list[Write]:
    """Set every lease's expiry at the start of a term, and return the writes that persist them.

    An expiry that an earlier start persisted is kept. Any other lease gets its full length from
    now.
    """
    now = state.meta.clock_ms
    writes: list[Write] = []
    for session_id, session in state.sessions.items():
        if session_id not in state.session_leases:
            lease = state.session_leases[session_id] = Lease(now + session.lease_ms)
            writes.append((effects.SESSION_LEASES, session_id, lease))
        state.leases.session_due[session_id] = state.session_leases[session_id].due
    for name, node in state.nodes.items():
        if not node.alive:
            continue
        if name not in state.node_leases:
            lease = state.node_leases[name] = Lease(now + config.node_lease_ms)
            writes.append((effects.NODE_LEASES, name, lease))
        state.leases.node_due[name] = state.node_leases[name].due
    state.saved_ms = now
    return writes


def renew_session_lease(ctx: StepContext, session_id: SessionId) -> None:
    """Extend a session's lease to its full length from now."""
    clear_session_expiry(ctx, session_id)
    ctx.state.leases.session_due[session_id] = ctx.now + ctx.state.sessions[session_id].lease_ms


def clear_session_expiry(ctx: StepContext, session_id: SessionId) -> None:
    """Delete a session's persisted lease expiry, after the session has renewed or ended."""
    if ctx.state.session_leases.pop(session_id, None) is not None:
        ctx.persist.append((effects.SESSION_LEASES, session_id, None))


def renew_node_lease(ctx: StepContext, name: NodeName) -> None:
    """Extend a node's lease to its full length from now."""
    clear_node_expiry(ctx, name)
    ctx.state.leases.node_due[name] = ctx.now + ctx.config.node_lease_ms


def clear_node_expiry(ctx: StepContext, name: NodeName) -> None:
    """Delete a node's persisted lease expiry, after the lease was renewed or has ended."""
    if ctx.state.node_leases.pop(name, None) is not None:
        ctx.persist.append((effects.NODE_LEASES, name, None))


def should_persist_lease_clock(ctx: StepContext) -> bool:
    """Return whether the directory should persist its clock now.

    This is the case if a lease from before a restart is still unrenewed, and the clock was last
    saved at least `lease_save_ms` ago.
    """
    state = ctx.state
    return ctx.now - state.saved_ms >= ctx.config.lease_save_ms and bool(
        state.session_leases or state.node_leases
    )
