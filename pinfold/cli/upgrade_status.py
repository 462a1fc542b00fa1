"""What `pinfold status` shows of an upgrade: the releases of the servers, and refused clients."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from attrs import frozen

from pinfold.cli.common import CliContext
from pinfold.cli.problems import Samples, abbreviate_names, get_cell_reports
from pinfold.core.answers import StatusReport
from pinfold.loops.refused_clients import list_refused_clients
from pinfold.loops.roles import NODE
from pinfold.settings.cells import does_endpoint_list_name_cells, parse_cell_endpoints
from pinfold.settings.keys import load_client_key
from pinfold.transport.envelope import Welcome
from pinfold.transport.keys import DIRECTORY, strip_public_key

HANDSHAKE_TIMEOUT_MS = 2_000
UNKNOWN_RELEASE: Final = "unknown"
REFUSAL_LINES_MAX: Final = 5


@frozen
class ServerRelease:
    role: str
    name: str
    """A node's name, or a directory's address."""
    release: str


@frozen
class RecentRefusal:
    server: str
    age_s: int
    detail: str


def fetch_releases(cli: CliContext, report: StatusReport, samples: Samples) -> list[ServerRelease]:
    """Return the release of each running directory, standby and node of the cells that respond."""
    from pinfold.processes.handshakes import fetch_directory_welcomes, fetch_welcomes

    key = load_client_key(cli.config.settings.keys.file)
    endpoints = cli.config.settings.client.endpoints
    has_cells = does_endpoint_list_name_cells(endpoints)
    cells = parse_cell_endpoints(endpoints) if has_cells else {"": endpoints}
    responding = [name for name, cell in get_cell_reports(report).items() if cell]
    addresses = [address for name in responding for address in cells.get(name, ())]
    directories = fetch_directory_welcomes(addresses, HANDSHAKE_TIMEOUT_MS, key)
    releases = [
        ServerRelease(DIRECTORY, strip_public_key(name).removeprefix("tcp://"), _name(welcome))
        for name, welcome in sorted(directories.items())
    ]
    running = [line for line in report.nodes if line.alive and not line.store]
    # A silent node has used up its time already.
    addresses = [line.address for line in running if f"{NODE}/{line.node}" in samples]
    nodes = fetch_welcomes(addresses, HANDSHAKE_TIMEOUT_MS, key)
    return releases + [
        ServerRelease(NODE, line.node, _name(nodes.get(line.address))) for line in running
    ]


def _name(welcome: Welcome | None) -> str:
    return str(welcome.release) if welcome else UNKNOWN_RELEASE


def format_releases(releases: Sequence[ServerRelease]) -> list[str]:
    """Return one line for each release. It names the servers only if their releases differ."""
    names: dict[str, list[str]] = {}
    for server in releases:
        names.setdefault(server.release, []).append(f"{server.role} {server.name}")
    if len(names) == 1:
        servers = f"all {len(releases)} servers" if len(releases) > 1 else "the only server"
        return [f"{'release':12} {release} on {servers}" for release in names]
    return [
        f"{'release':12} {release} on {abbreviate_names(names[release])}"
        for release in sorted(names)
    ]


def list_recent_refusals(report: StatusReport, samples: Samples) -> list[RecentRefusal]:
    """Return the clients that the leaders and nodes have refused, the latest first."""
    servers: dict[str, Mapping[str, int]] = {
        f"{DIRECTORY}/{name}".rstrip("/"): dict(cell.counters)
        for name, cell in get_cell_reports(report).items()
        if cell
    }
    servers |= {name: counters for name, counters in samples.items() if name != DIRECTORY}
    refusals = [
        RecentRefusal(server, client.age_s, client.text)
        for server, counters in servers.items()
        for client in list_refused_clients(counters)
    ]
    return sorted(refusals, key=lambda refusal: refusal.age_s)


def format_recent_refusals(refusals: Sequence[RecentRefusal]) -> list[str]:
    lines = [
        f"{'refused':12} {each.age_s} s ago at {each.server}: {each.detail}"
        for each in refusals[:REFUSAL_LINES_MAX]
    ]
    if more := refusals[REFUSAL_LINES_MAX:]:
        lines.append(f"{'refused':12} {len(more)} more, which --json lists")
    return lines
