"""The broken links that peers report to a directory, for `status`, `/readyz` and the metrics.

A link is a counter whose name describes it. No decision depends on a client's report.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final
from urllib.parse import quote, unquote

from attrs import frozen

from pinfold.core.commands import Locate
from pinfold.core.directory.records import health
from pinfold.core.directory.state import DirectoryState
from pinfold.core.ids import NO_COPY, NodeName, Peer
from pinfold.core.reports import Part
from pinfold.core.requests import Read
from pinfold.loops.logs import escape_unprintable
from pinfold.transport.keys import strip_public_key

LINK_PREFIX: Final = "link."
REPORT_TTL_MS: Final = 6_000
LINKS_PER_TENANT_MAX: Final = 64
_REPORT_TOKEN: Final = "links"


@frozen
class Ping:
    """Asks a node for any response."""

    client: Peer

    def encode(self) -> Read:
        """Return the message that is sent: a read of no copy."""
        return Read(self.client, "probe", NO_COPY, ())


@frozen
class CutOffReport:
    """Tells a directory the addresses of the nodes that a client cannot reach."""

    client: Peer
    nodes: tuple[Peer, ...]

    def encode(self) -> Locate:
        """Return the message that is sent: a lookup of no group."""
        return Locate(self.client, _REPORT_TOKEN, (), touch=False, cut_off=self.nodes)

    @staticmethod
    def decode(message: object) -> CutOffReport | None:
        if type(message) is Locate and message.token == _REPORT_TOKEN:
            return CutOffReport(message.client, message.cut_off)
        return None


def make_link_counters(links: Iterable[str]) -> dict[str, int]:
    return {LINK_PREFIX + quote(link, " :<>[]"): 1 for link in links}


def list_broken_links(counters: Iterable[str]) -> list[str]:
    names = [name.removeprefix(LINK_PREFIX) for name in counters if name.startswith(LINK_PREFIX)]
    return sorted(escape_unprintable(unquote(name)) for name in names)


def iter_node_links(state: DirectoryState) -> Iterator[str]:
    """Yield the links that live nodes report as broken."""
    for node in state.leases.node_due:
        for symptom in health.list_partial_failures(state, node):
            if symptom.part is Part.PEER:
                yield f"node {node} <-> node {symptom.subject}"
            elif symptom.part is Part.INBOUND:
                yield f"directory -> node {node}"


class ClientLinks:
    """The clients' recent reports, bounded by tenant so that none can displace another's."""

    def __init__(self) -> None:
        self._reported_ms: dict[str, dict[tuple[Peer, NodeName], int]] = {}

    def record(self, tenant: str, client: Peer, nodes: Iterable[NodeName], now: int) -> None:
        """Replace a client's report."""
        links = [
            (link, ms)
            for link, ms in self._reported_ms.get(tenant, {}).items()
            if link[0] != client and now - ms < REPORT_TTL_MS
        ]
        links += [((client, node), now) for node in nodes]
        self._reported_ms[tenant] = dict(links[:LINKS_PER_TENANT_MAX])

    def list_links(self, state: DirectoryState, now: int, tenant: str = "") -> list[str]:
        """Return the links to live nodes, of all clients or of those of `tenant`."""
        return [
            f"client {strip_public_key(client).removeprefix('client/')[:100]} <-> node {node}"
            for owner, links in self._reported_ms.items()
            if tenant in ("", owner)
            for (client, node), ms in links.items()
            if now - ms < REPORT_TTL_MS and node in state.leases.node_due
        ]
