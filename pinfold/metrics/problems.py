"""A cluster's problems, as `pinfold status` and `pinfold top` report them."""

from __future__ import annotations

from collections.abc import Mapping

from pinfold.core.answers import Awaited, PendingPurge, StatusReport
from pinfold.core.ids import NodeName
from pinfold.loops.node_problems import list_node_problems
from pinfold.metrics.definitions import DIRECTORY, NODE, ProcessCounters

Samples = Mapping[str, ProcessCounters]
"""The counters of each process that has responded, under `directory` or `node/NAME`."""


def get_cell_reports(report: StatusReport) -> Mapping[str, StatusReport | None]:
    """Return each cell's report, or None if it gave none. Without a cell list, the name is ""."""
    return getattr(report, "cells", {"": report})


def list_silent_nodes(report: StatusReport, samples: Samples) -> list[NodeName]:
    """Return the nodes that have a lease, but did not respond."""
    running = [line.node for line in report.nodes if line.alive and not line.store]
    return [node for node in running if f"{NODE}/{node}" not in samples]


def _list_cells_without_service(report: StatusReport) -> list[str]:
    return [
        f"cell {name}".strip()
        for name, cell in get_cell_reports(report).items()
        if cell and not any(line.is_in_service for line in cell.nodes)
    ]


def list_unhealthy(report: StatusReport, samples: Samples) -> list[str]:
    """Return the names of the cells, nodes, stores and directory that fail `status --check`."""
    names = {*_list_cells_without_service(report), *list_silent_nodes(report, samples)}
    if report.trouble:
        names.add(DIRECTORY)
    # After a restart with in-memory metadata, only a purge still knows of an absent node.
    names.update(node for purge in report.purges for node in purge.missing_nodes)
    for line in report.nodes:
        if line.is_retired:
            continue
        names.update(symptom.subject or line.node for symptom in line.symptoms)
        if not (line.alive and line.ready) or any(fill.short for fill in line.tiers):
            names.add(line.node)
        if list_node_problems(samples.get(f"{NODE}/{line.node}", {})):
            names.add(line.node)
    return sorted(names)


def describe_purge_wait(purge: PendingPurge | Awaited) -> str:
    """Return what a purge waits for, with the remedy if that is a node that is down."""
    if not purge.missing_nodes:
        return f"waits for {purge.waiting_for}"
    first, *others = purge.missing_nodes
    if not others:
        return f"waits for {first}: start it or, if it is gone, run `pinfold drain {first}`"
    names = ", ".join(purge.missing_nodes)
    return f"waits for {names}: start each or, if it is gone, run `pinfold drain NODE`"
