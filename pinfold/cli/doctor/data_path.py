"""The data path that an engine would get where `pinfold doctor` runs."""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import TYPE_CHECKING

from attrs import frozen

from pinfold.cli.doctor.findings import FAIL, OK, WARN, Finding
from pinfold.cli.doctor.roles import HostRoles, read_role
from pinfold.core.errors import WorldError
from pinfold.loops.roles import ADMIN, CLIENT
from pinfold.settings import Settings

if TYPE_CHECKING:
    from pinfold.client.connection import Connection


@frozen
class ProbedPath:
    description: str
    is_shared: bool
    socket_error: str = ""
    """Why the socket of a node on this host cannot be opened, or ""."""
    is_for_admin: bool = False


def probe_data_path(settings: Settings, roles: HostRoles, timeout_ms: int) -> ProbedPath | None:
    """Connect like an engine. Return None if no node responds, which other checks explain."""
    from pinfold.client.connection import connect
    from pinfold.engines.data_path import describe_data_path
    from pinfold.loops.client.future import CallFailed

    any_key = next(iter(roles.client_keys.values()), roles.key)
    key = roles.client_keys.get(settings.node.tenant, any_key)
    with (
        suppress(WorldError, CallFailed),
        connect(list(settings.client.endpoints), key=key, timeout_ms=timeout_ms) as cache,
    ):
        if line := describe_data_path(cache):
            level, description = line
            is_shared = level < logging.WARNING
            error = "" if is_shared else _find_socket_error(cache)
            return ProbedPath(description, is_shared, error, is_for_admin=read_role(key) == ADMIN)
    return None


def _find_socket_error(cache: Connection) -> str:
    from pinfold.client.internals import list_loops

    nodes = [line.address for line in cache.status().nodes]
    for loop in list_loops(cache):
        connections = loop.transport.connections
        if not connections:
            continue
        for link in map(connections.find_link, nodes):
            if link is not None and link.socket_error:
                return link.socket_error
    return ""


def judge_data_path(path: ProbedPath, roles: HostRoles) -> Finding:
    message = path.description
    if path.socket_error:
        message = f"{path.socket_error}. So {message}"
    if path.is_for_admin:
        message += ". This is for the admin key: an engine's key also needs node.tenant"
    # A host with other keys need not run engines.
    if path.socket_error and roles.kinds == (CLIENT,):
        return Finding("data path", FAIL, message)
    return Finding("data path", OK if path.is_shared else WARN, message)
