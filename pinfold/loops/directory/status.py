"""What a directory's process adds to its state machine's status and metrics."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from attrs import evolve

from pinfold.core import commands
from pinfold.core.answers import StatusReport
from pinfold.core.directory import Directory
from pinfold.core.directory.policy.usage import capacity_in_chunks
from pinfold.core.directory.records import omissions
from pinfold.core.directory.records.health import list_nodes_at
from pinfold.core.effects import Ready
from pinfold.core.ids import Peer
from pinfold.loops.broken_links import (
    ClientLinks,
    CutOffReport,
    iter_node_links,
    make_link_counters,
)
from pinfold.loops.directory.hit_curve import HitCurve
from pinfold.loops.refused_clients import RefusedClients
from pinfold.loops.roles import Roles
from pinfold.loops.stats import DirectoryStats, can_see_counter, merge_counters
from pinfold.transport.base import Counters, Problem


class StatusCounters:
    """Observations that outlast a term. `get_machine` returns the current term's state machine."""

    def __init__(
        self,
        get_machine: Callable[[], Directory],
        stats: DirectoryStats,
        roles: Roles | None,
        clock_us: Callable[[], int],
    ) -> None:
        self._get_machine = get_machine
        self._stats = stats
        self._roles = roles
        self._clock_us = clock_us
        self._hit_curve = HitCurve(
            lambda: capacity_in_chunks(get_machine().state, get_machine().config)
        )
        self._client_links = ClientLinks()
        self._refused_clients = RefusedClients()

    def record_problem(self, problem: Problem, now: int) -> None:
        self._refused_clients.record(problem, now)

    def record_link_report(self, source: Peer, message: Any, now: int) -> None:
        """Note the nodes that a client cannot reach, if its message reports any."""
        if report := CutOffReport.decode(message):
            nodes = list_nodes_at(self._get_machine().state, report.nodes)
            tenant = self._roles.tenant_of(source) if self._roles else ""
            self._client_links.record(tenant, source, nodes, now)

    def estimate_hits(self, lookup: commands.Locate | commands.PinPrefix, ready: Ready) -> None:
        """Show the hit curve a lookup's whole chain, and count a repeated one only once."""
        if not (isinstance(lookup, commands.Locate) and lookup.correction):
            self._hit_curve.observe(lookup.groups)
            return
        machine = self._get_machine()
        limit = machine.config.locate_groups_max
        routes = getattr(ready.reply[0].message.answer, "routes", ())
        omitted = omissions.find_omissions(machine.state, lookup, routes, limit)
        count = min(limit, max(0, len(lookup.groups) + lookup.correction[0]))
        self._hit_curve.observe(omissions.restore_chunks(lookup.groups, omitted or ()), count)

    def collect(
        self, gauges: dict[str, int], transport: Counters, extra: dict[str, int], tenant: str
    ) -> dict[str, int]:
        """Merge all counters with the loop's `gauges`, the transport's and the process's `extra`.

        With `tenant`, omit the broken links of other clients than its own.
        """
        machine = self._get_machine()
        state = machine.state
        now_us = self._clock_us()
        links = self._client_links.list_links(state, now_us // 1_000, tenant)
        counters = self._stats.collect_metrics(state, machine.config, now_us) | gauges
        return self._stats.correct_hit_counts(
            state.counters
            | merge_counters(counters | self._hit_curve.collect_counters(), transport)
            | extra
            | self._refused_clients.collect_counters(now_us // 1_000)
            | make_link_counters([*links, *iter_node_links(state)])
            | (self._roles.collect_counters() if self._roles else {})
        )

    def extend_report(
        self,
        report: StatusReport,
        client: Peer,
        key_or_role: str,
        collect_for_tenant: Callable[[str], dict[str, int]],
    ) -> StatusReport:
        """Return the report with the counters and the oldest holders that `client` may see."""
        roles = self._roles
        session_prefix = "" if roles is None else roles.get_visible_session_name_prefix(client)
        holders = self._stats.find_oldest_holders(
            self._get_machine().state, self._clock_us(), session_prefix
        )
        visible = {
            name: value
            for name, value in collect_for_tenant(session_prefix[:-1]).items()
            if can_see_counter(name, session_prefix)
        }
        if key_or_role and roles and roles.can_see_all(client):
            visible |= roles.describe_keys(key_or_role)
        return evolve(report, counters=tuple(sorted(visible.items())), holders=holders)
