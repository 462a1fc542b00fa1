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
from pinfold.core.directory.context import Turn
from pinfold.core.directory.state import DirectoryConfig, DirectoryState, Lease
from pinfold.core.effects import Write
from pinfold.core.ids import NodeName, SessionId


def fix(state: DirectoryState, config: DirectoryConfig) -> list[Write]:
    """Set every lease's expiry at the start of a term, and return the writes that persist them.

    An expiry that an earlier start persisted is kept. Any other lease gets its full length from
    now.
    """
    now = state.meta.clock_ms
    writes: list[Write] = []
    for number, session in state.sessions.items():
        if number not in state.session_leases:
            lease = state.session_leases[number] = Lease(now + session.lease_ms)
            writes.append((effects.SESSION_LEASES, number, lease))
        state.session_due[number] = state.session_leases[number].due
    for name, node in state.nodes.items():
        if not node.alive:
            continue
        if name not in state.node_leases:
            lease = state.node_leases[name] = Lease(now + config.node_lease_ms)
            writes.append((effects.NODE_LEASES, name, lease))
        state.node_due[name] = state.node_leases[name].due
    state.saved_ms = now
    return writes


def renew_session(turn: Turn, number: SessionId) -> None:
    """Extend a session's lease to its full length from now."""
    lift_session(turn, number)
    turn.state.session_due[number] = turn.now + turn.state.sessions[number].lease_ms


def lift_session(turn: Turn, number: SessionId) -> None:
    """Delete a session's persisted lease expiry, after the session has renewed or ended."""
    if turn.state.session_leases.pop(number, None) is not None:
        turn.persist.append((effects.SESSION_LEASES, number, None))


def renew_node(turn: Turn, name: NodeName) -> None:
    """Extend a node's lease to its full length from now."""
    lift_node(turn, name)
    turn.state.node_due[name] = turn.now + turn.config.node_lease_ms


def lift_node(turn: Turn, name: NodeName) -> None:
    """Delete a node's persisted lease expiry, after the lease was renewed or has ended."""
    if turn.state.node_leases.pop(name, None) is not None:
        turn.persist.append((effects.NODE_LEASES, name, None))


def must_save(turn: Turn) -> bool:
    """Return whether a persisted lease is running and the saved clock is `lease_save_ms` old."""
    state = turn.state
    return turn.now - state.saved_ms >= turn.config.lease_save_ms and bool(
        state.session_leases or state.node_leases
    )
