"""Leases over restarts (rule 10): a lease that nobody renews ends, however often the directory
starts.

A renewal is soft, so that a heartbeat costs no commit. After a start nobody knows when the last one
came. So the start gives each lease its full length and writes down when that ends. The holder's
first renewal deletes that record; until then no later start gives more. A lease is never cut short.
A dead holder's lease ends within one lease length, in directory time, of the first start after its
death. While such an end is waited for, a Tick saves directory time (`lease_save_ms`).
"""

from __future__ import annotations

from pinfold.core import effects
from pinfold.core.directory.context import Turn
from pinfold.core.directory.state import DirectoryConfig, DirectoryState, Lease
from pinfold.core.effects import Write
from pinfold.core.ids import NodeName, SessionId


def fix(state: DirectoryState, config: DirectoryConfig) -> list[Write]:
    """At a start: a lease that an earlier start has fixed ends as fixed; any other gets its full
    length from now.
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
    """Its holder was heard: its full length from now."""
    lift_session(turn, number)
    turn.state.session_due[number] = turn.now + turn.state.sessions[number].lease_ms


def lift_session(turn: Turn, number: SessionId) -> None:
    """What a start has fixed counts no more: the holder was heard, or is gone."""
    if turn.state.session_leases.pop(number, None) is not None:
        turn.persist.append((effects.SESSION_LEASES, number, None))


def renew_node(turn: Turn, name: NodeName) -> None:
    """The node was heard: its full length from now."""
    lift_node(turn, name)
    turn.state.node_due[name] = turn.now + turn.config.node_lease_ms


def lift_node(turn: Turn, name: NodeName) -> None:
    """As `lift_session`."""
    if turn.state.node_leases.pop(name, None) is not None:
        turn.persist.append((effects.NODE_LEASES, name, None))


def must_save(turn: Turn) -> bool:
    """Is a lease fixed, and is the last saved directory time `lease_save_ms` old?"""
    state = turn.state
    return turn.now - state.saved_ms >= turn.config.lease_save_ms and bool(
        state.session_leases or state.node_leases
    )
