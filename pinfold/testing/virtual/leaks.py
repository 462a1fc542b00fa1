"""Finds the pins, refs, reservations and views that an application has not released."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping
from typing import Any, Final

from pinfold.core.directory.records.holds import iter_holds
from pinfold.embed import ClientEndpoint, NodeEndpoint
from pinfold.embed.endpoint import DIRECTORY, Endpoint
from pinfold.embed.servers import get_pool_guards

SETTLE_MS: Final = 15_000
"""How long releases may take that are under way, also to a directory that has just restarted."""
POLL_MS: Final = 50


async def wait_for_releases(endpoints: Mapping[str, Endpoint]) -> list[str]:
    """Return a description of each leak that is left after `SETTLE_MS`."""
    loop = asyncio.get_running_loop()
    expired: dict[str, None] = {}
    leaks: list[str] = []
    for _ in range(SETTLE_MS // POLL_MS):
        await asyncio.sleep(POLL_MS / 1_000 if leaks else 0.001)
        running = {name: each for name, each in endpoints.items() if not each.stopped}
        # A client forgets a write at its deadline, which must not count as its release.
        next_poll_ms = loop.time() * 1_000 + POLL_MS
        writes = dict(_iter_open_writes(running))
        expired |= {leak: None for leak, due_ms in writes.items() if due_ms <= next_poll_ms}
        leaks = [*_iter_holds(running), *(writes | expired), *_iter_views(running)]
        if not leaks:
            break
    return leaks


def _get_state(endpoint: Endpoint) -> Any:
    machine: Any = endpoint.driver.machine
    return machine.state


def _iter_clients(running: Mapping[str, Endpoint]) -> Iterator[tuple[str, Any]]:
    for name, endpoint in running.items():
        if isinstance(endpoint, ClientEndpoint):
            yield name, _get_state(endpoint)


def _iter_holds(running: Mapping[str, Endpoint]) -> Iterator[str]:
    groups = {}
    if DIRECTORY in running:
        directory = _get_state(running[DIRECTORY])
        groups = {hold.id: directory.groups.get(hold.group) for hold in iter_holds(directory)}
    for name, client in _iter_clients(running):
        for hold, held in client.holds.items():
            group = groups.get(hold)
            subject = f" on {group.spec.key.prefix!r}" if group else ""
            request = f" for the request {held.request!r}" if held.request else ""
            yield f"{name} has the {held.kind.name.lower()} {hold}{subject}{request}"


def _iter_open_writes(running: Mapping[str, Endpoint]) -> Iterator[tuple[str, int]]:
    """Yield a description and the deadline of each write that is neither sealed nor aborted."""
    for name, client in _iter_clients(running):
        for copy, due_ms in client.open_writes.items():
            yield (
                f"{name} has neither sealed nor aborted its reservation or writer of {copy}",
                due_ms,
            )


def _iter_views(running: Mapping[str, Endpoint]) -> Iterator[str]:
    for name, endpoint in running.items():
        if isinstance(endpoint, NodeEndpoint) and (count := len(get_pool_guards(endpoint).owners)):
            yield f"{name} has open views or reservations of its pool: {count}"
