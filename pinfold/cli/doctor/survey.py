"""The probes that this host's roles call for, and the order of their findings."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from attrs import evolve, frozen

from pinfold.cli.doctor.cluster import ProbedCluster, judge_cluster, probe_cluster
from pinfold.cli.doctor.data_path import ProbedPath, judge_data_path, probe_data_path
from pinfold.cli.doctor.findings import Finding, label_with_cell
from pinfold.cli.doctor.metadata import ProbedMetadata, judge_metadata, probe_metadata
from pinfold.cli.doctor.port import ProbedPort, judge_port, probe_port
from pinfold.cli.doctor.roles import HostRoles
from pinfold.cli.doctor.tiers import (
    ProbedSharedStore,
    ProbedTiers,
    judge_shared_store,
    judge_tiers,
    probe_shared_store,
    probe_tiers,
)
from pinfold.loops.roles import ADMIN, NODE
from pinfold.processes.site import is_on_this_host
from pinfold.settings import Settings
from pinfold.settings.cells import parse_cell_endpoints
from pinfold.settings.site import depends_on_cell
from pinfold.settings.sources import Config
from pinfold.transport.keys import DIRECTORY


@frozen
class ProbedStores:
    """The stores of one cell that this host uses."""

    cell: str | None
    """None if the settings are the same for every cell."""
    metadata: ProbedMetadata | None
    shared: tuple[tuple[str, ProbedSharedStore], ...]


@frozen
class Survey:
    """The results of all probes that need the settings. None means that one does not apply."""

    stores: tuple[ProbedStores, ...]
    tiers: ProbedTiers | None
    cluster: ProbedCluster
    data_path: ProbedPath | None
    port: ProbedPort | None


def take_survey(
    config: Config,
    roles: HostRoles,
    timeout_ms: int,
    backups: Path | None,
    load_cell: Callable[[str], Config] | None,
) -> Survey:
    settings = evolve(config.settings, keys=evolve(config.settings.keys, file=roles.key))
    cells: dict[str | None, Settings] = {None: settings}
    if load_cell and any(map(depends_on_cell, config.values.values())):
        with suppress(ValueError):  # `probe_cluster` reports an invalid cell list
            names = parse_cell_endpoints(settings.client.endpoints)
            cells = {name: load_cell(name).settings for name in names}
    # The cluster comes first, because it shows whether a node or a directory runs on this host.
    cluster = probe_cluster(settings, timeout_ms)
    nodes = [address for cell in cluster.cells for address in cell.node_addresses]
    has_node = _has_node(settings, roles, nodes)
    stores = tuple(
        _probe_stores(name, cell, roles, backups, has_node=has_node) for name, cell in cells.items()
    )
    directories = _list_running_directories(cluster, stores)
    return Survey(
        stores=stores,
        tiers=probe_tiers(config) if has_node else None,
        cluster=cluster,
        data_path=probe_data_path(settings, roles, timeout_ms) if nodes else None,
        port=probe_port(settings, directories) if _uses_directory_bind(config, roles) else None,
    )


def _is_site_operator(settings: Settings, roles: HostRoles) -> bool:
    return ADMIN in roles.kinds and bool(settings.site.folder)


def _has_node(settings: Settings, roles: HostRoles, node_addresses: Sequence[str]) -> bool:
    if NODE not in roles.kinds:
        return False
    # A site's operator has the key of every node, wherever it runs.
    if _is_site_operator(settings, roles) and node_addresses:
        return any(map(is_on_this_host, node_addresses))
    return True


def _uses_directory_bind(config: Config, roles: HostRoles) -> bool:
    if config.settings.site.folder and config.origins["directory.bind"] == "default":
        return False  # the cell list gives the ports
    return DIRECTORY in roles.kinds


def _probe_stores(
    cell: str | None, settings: Settings, roles: HostRoles, backups: Path | None, *, has_node: bool
) -> ProbedStores:
    uses_metadata = DIRECTORY in roles.kinds or ADMIN in roles.kinds
    metadata = probe_metadata(settings, backups) if uses_metadata else None
    is_own_cell = has_node and (not roles.node_cells or settings.site.cell in roles.node_cells)
    shared = tuple(
        (name, probe_shared_store(store, name))
        for name, store in settings.stores.items()
        # An operator can reach a bucket from any host.
        if is_own_cell or (_is_site_operator(settings, roles) and isinstance(store.path, str))
    )
    return ProbedStores(cell, metadata, shared)


def _list_running_directories(cluster: ProbedCluster, stores: Sequence[ProbedStores]) -> list[str]:
    addresses = [address for cell in cluster.cells for address in cell.running_directories]
    for each in stores:
        if each.metadata:
            addresses += each.metadata.running_directories
    return addresses


def judge_survey(survey: Survey, config: Config, roles: HostRoles) -> list[Finding]:
    findings = [finding for stores in survey.stores for finding in _judge_stores(stores)]
    if survey.tiers:
        findings += judge_tiers(survey.tiers)
    findings += judge_cluster(survey.cluster, config)
    if survey.data_path:
        findings.append(judge_data_path(survey.data_path, roles))
    if survey.port:
        findings.append(judge_port(survey.port))
    return findings


def _judge_stores(stores: ProbedStores) -> list[Finding]:
    findings = judge_metadata(stores.metadata) if stores.metadata else []
    findings += [judge_shared_store(name, store) for name, store in stores.shared]
    return label_with_cell(findings, stores.cell)
