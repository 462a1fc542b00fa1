"""A client's failure detector, which finds the servers that this client cannot reach.

A node that leaves a request unanswered is probed, also after the request's call has ended. The
findings steer only this client's own requests (see "Broken links" in protocol.md).

The specification has each kind of broken link in "Slow and unreachable peers".

A client's report never changes the leader or another client's routes. The leader lists up to 64
links per tenant, and hides them from other tenants. Clients detect broken links only on the
built-in transport.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

from attrs import define

from pinfold.core.client import Client
from pinfold.core.client.calls import CallId, LinkReport
from pinfold.core.driver import Wire
from pinfold.core.ids import CopyId, Peer
from pinfold.loops.broken_links import CutOffReport, Ping
from pinfold.loops.leader import LeaderWire
from pinfold.transport.keys import public_key_of, strip_public_key

CHECK_MS: Final = 25
PROBES_PER_ATTEMPT, PROBES_MISSED = 4, 8
"""A silent node gets four probes per `node_attempt_ms`, and is unreachable at the eighth.

Counting probes instead of time keeps a stall of this process from looking like a broken link.
"""
FORGET_MS: Final = 600_000
"""How long a silent node is probed. Its address may be gone for good."""
DIRECTORY_FAILURES: Final = 5
KEY_REFUSAL_MS: Final = 1_000
"""How long the log of an outage waits for its cause. A directory closes the connection of a revoked
key, and gives the reason only to the next one.
"""
REPORT_MS: Final = 2_000
LOG: Final = logging.getLogger("pinfold.links")


@define
class _Silence:
    since_ms: int
    probed_ms: int
    probes: int = 0


@define
class _Outage:
    """A time in which no directory responds."""

    noticed_ms: int
    logged_refusal: str | None = None
    """The `key_refusal` at the time of the last warning, or None before the first."""


class LinkDetector:
    """Watches a client state machine's requests."""

    def __init__(self, machine: Client, warn: Callable[..., object] = LOG.warning) -> None:
        self._machine = machine
        self._warn = warn
        self._silent: dict[Peer, _Silence] = {}
        self._reads: dict[tuple[CallId, CopyId], int] = {}
        """Since when each read that has another copy has waited for its present one."""
        self._checked_ms = self._report_ms = 0
        self._outage: _Outage | None = None
        self.key_refusal = ""
        """Why every directory refuses this client's access key, or "" if they do not."""

    @property
    def next_wakeup_ms(self) -> int | None:
        state = self._machine.state
        if state.flights:
            return self._checked_ms + CHECK_MS
        return self._checked_ms + 5 * CHECK_MS if self._silent or state.unreachable else None

    def on_request(self, node: Peer, now: int) -> None:
        if node not in self._silent and len(self._silent) < self._machine.config.peers_max:
            self._silent[node] = _Silence(now, now)

    def on_message(self, source: Peer) -> None:
        self._silent.pop(source, None)

    def check(self, wire: Wire, leader: LeaderWire | None, now: int) -> LinkReport | None:
        """Send the probes that are due, and return an event if the state machine must act."""
        state = self._machine.state
        config = self._machine.config
        if now < self._checked_ms + CHECK_MS and all(map(self._silent.get, state.unreachable)):
            return None
        self._checked_ms = now
        self._probe_silent_nodes(wire, now)
        self._log_directory_link(leader, now)
        unreachable = tuple([n for n, each in self._silent.items() if each.probes >= PROBES_MISSED])
        is_changed = unreachable != state.unreachable
        for node in unreachable:
            if node not in state.unreachable:
                self._warn(
                    "pinfold: this client cannot reach the node at %s, and avoids it until it "
                    "responds: see `pinfold status`",
                    strip_public_key(node),
                )
        if is_changed or (unreachable and now >= self._report_ms):
            self._report_ms = now + REPORT_MS
            wire.send(config.directories[0], CutOffReport(config.client, unreachable).encode())
        overdue = self._find_overdue_reads(now)
        return LinkReport(unreachable, overdue) if is_changed or overdue else None

    def _probe_silent_nodes(self, wire: Wire, now: int) -> None:
        config = self._machine.config
        state = self._machine.state
        for node, silence in list(self._silent.items()):
            since_ms = silence.since_ms
            if state.heard.get(node, -1) >= since_ms or now - since_ms > FORGET_MS:
                del self._silent[node]
            elif now - silence.probed_ms >= config.node_attempt_ms // PROBES_PER_ATTEMPT:
                silence.probed_ms = now
                silence.probes += 1
                wire.send(node, Ping(config.client).encode())
        for node in state.flights:
            self.on_request(node, now)

    def _find_overdue_reads(self, now: int) -> tuple[CallId, ...]:
        """Return the reads whose node ignores probes, or has used up its share of their time."""
        before = self._reads
        self._reads = {}
        overdue = []
        for call, record in self._machine.state.calls.items():
            if record.step == "read" and (route := record.route) and route.replicas:
                began_ms = self._reads[call, route.copy] = before.get((call, route.copy), now)
                since_ms = max(began_ms, self._machine.state.heard.get(route.address, -1))
                share_ms = (record.deadline - began_ms) // (len(route.replicas) + 2)
                silence = self._silent.get(route.address)
                if now - since_ms >= share_ms or (silence and silence.probes >= PROBES_PER_ATTEMPT):
                    overdue.append(call)
        return tuple(overdue)

    def _log_directory_link(self, leader: LeaderWire | None, now: int) -> None:
        """Log an outage of the directory once, and again if it proves to be a refused key."""
        config = self._machine.config
        addresses = config.directories
        state = self._machine.state
        failures = [each.failures if each else 0 for each in map(state.breakers.get, addresses)]
        if not all(failures):
            self._outage = None
        if min(failures) < max(2, DIRECTORY_FAILURES // len(addresses)):
            return
        outage = self._outage = self._outage or _Outage(now)
        if self.key_refusal:
            is_due = not outage.logged_refusal
        else:
            wait_ms = KEY_REFUSAL_MS if public_key_of(config.client) else 0
            is_due = outage.logged_refusal is None and now >= outage.noticed_ms + wait_ms
        if not is_due:
            return
        outage.logged_refusal = self.key_refusal
        known = [leader.leader] if leader and state.term else addresses
        self._warn(
            "pinfold: this client gets no response from the directory at %s: %s",
            ", ".join(map(strip_public_key, known)),
            self.key_refusal
            or (leader and leader.standby)
            or "check that it runs, and the network",
        )
