"""The port that a directory on this host binds."""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum

from attrs import frozen

from pinfold.cli.doctor.findings import FAIL, OK, Finding
from pinfold.processes.site import is_on_this_host
from pinfold.processes.wildcards import widen_wildcards
from pinfold.settings import Settings
from pinfold.transport.keys import strip_public_key


class PortUse(Enum):
    NOT_TCP = "needs no port"
    OWN = "is in use by the running directory"
    FREE = "is free"
    UNAVAILABLE = "is in use, or is not an address of this host"


@frozen
class ProbedPort:
    bind: str
    use: PortUse


def probe_port(settings: Settings, running_directories: Iterable[str]) -> ProbedPort:
    from pinfold.processes.probe import can_bind

    bind = widen_wildcards(settings).directory.bind
    if not bind.startswith("tcp://"):
        return ProbedPort(bind, PortUse.NOT_TCP)
    host, _, port = bind.removeprefix("tcp://").rpartition(":")
    host = "0.0.0.0" if host == "*" else host.strip("[]")
    own = strip_public_key(settings.directory.advertise or bind)
    if any(
        each == own or (each.endswith(f":{port}") and is_on_this_host(each))
        for each in map(strip_public_key, running_directories)
    ):
        return ProbedPort(bind, PortUse.OWN)
    return ProbedPort(bind, PortUse.FREE if can_bind(host, int(port)) else PortUse.UNAVAILABLE)


def judge_port(port: ProbedPort) -> Finding:
    verdict = FAIL if port.use is PortUse.UNAVAILABLE else OK
    return Finding("port", verdict, f"{port.bind} {port.use.value}")
