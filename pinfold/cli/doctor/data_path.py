"""The data path that an engine would get where `pinfold doctor` runs."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import suppress

from attrs import frozen

from pinfold.client.cells.loop import CellLoop
from pinfold.client.connection import Connection, connect
from pinfold.client.loop import LoopRunner
from pinfold.core.errors import WorldError
from pinfold.engines.data_path import describe_data_path
from pinfold.loops.client.future import CallFailed


@frozen
class ProbedPath:
    description: str
    is_shared: bool
    socket_error: str
    """Why the socket of a node on this host cannot be opened, or ""."""


def probe_data_path(endpoints: Sequence[str], key: str, timeout_ms: int) -> ProbedPath | None:
    """Connect like an engine. Return None if no node responds, which other checks explain."""
    with (
        suppress(WorldError, CallFailed),
        connect(list(endpoints), key=key, timeout_ms=timeout_ms) as cache,
    ):
        if line := describe_data_path(cache):
            level, description = line
            is_shared = level < logging.WARNING
            error = "" if is_shared else _find_socket_error(cache)
            if error:
                description = f"{error}. So {description}"
            return ProbedPath(description, is_shared, error)
    return None


def _find_socket_error(cache: Connection) -> str:
    runner = cache._loop
    loops: list[object] = [runner]
    if isinstance(runner, CellLoop):
        loops = [cell.loop for cell in runner.router.cells.values()]
    nodes = [line.address for line in cache.status().nodes]
    for loop in loops:
        assert isinstance(loop, LoopRunner)
        connections = loop.transport.connections
        if not connections:
            continue
        for link in map(connections.find_link, nodes):
            if link is not None and link.socket_error:
                return link.socket_error
    return ""
