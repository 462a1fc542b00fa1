"""What every role needs from its host: Python, libraries, a clock and shared memory."""

from __future__ import annotations

import sys
import time
from importlib import import_module
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from statistics import median
from typing import Final

from attrs import frozen

from pinfold import __version__
from pinfold.backends.tiers.blockfile import VERSION as BLOCK_FILE_VERSION
from pinfold.cli.doctor.findings import FAIL, OK, WARN, Finding, ProbeFailure
from pinfold.cli.doctor.folders import free_disk_bytes
from pinfold.cli.doctor.roles import HostRoles
from pinfold.cli.entry import EXTRAS
from pinfold.core.directory.state import FORMAT
from pinfold.loops.roles import ADMIN, CLIENT
from pinfold.settings.sources import Config
from pinfold.settings.units import format_rounded_size
from pinfold.system.clock import perf_counter_ns
from pinfold.transport.envelope import VERSION as PROTOCOL_VERSION

DISTRIBUTIONS: Final = {"zmq": "pyzmq"}
SERVER_LIBRARIES: Final = ("lmdb", "numpy", "prometheus_client")
SHM_BYTES_MIN: Final = 64 << 20


@frozen
class ProbedLibrary:
    name: str
    version: str | ProbeFailure
    """Empty if the library imports, but its version is unknown."""


@frozen
class ProbedHost:
    platform: str
    python: tuple[int, int, int]
    libraries: tuple[ProbedLibrary, ...]
    sleep_ms: float
    """How long a sleep of 10 ms took on the monotonic clock."""
    date: time.struct_time
    free_shm_bytes: int | ProbeFailure


def probe_host() -> ProbedHost:
    return ProbedHost(
        platform=sys.platform,
        python=sys.version_info[:3],
        libraries=tuple(map(_probe_library, EXTRAS)),
        # The median, because one stall of a busy host says nothing about its clock.
        sleep_ms=median(_probe_sleep_ms() for _ in range(3)),
        date=time.gmtime(),
        free_shm_bytes=_probe_shared_memory(),
    )


def _probe_library(name: str) -> ProbedLibrary:
    try:
        import_module(name)
        return ProbedLibrary(name, version(DISTRIBUTIONS.get(name, name)))
    except PackageNotFoundError:
        return ProbedLibrary(name, "")
    except ImportError as error:
        return ProbedLibrary(name, ProbeFailure(str(error)))


def _probe_sleep_ms() -> float:
    before = perf_counter_ns()
    time.sleep(0.01)
    return (perf_counter_ns() - before) / 1e6


def _probe_shared_memory() -> int | ProbeFailure:
    try:
        return free_disk_bytes(Path("/dev/shm"))
    except OSError as error:
        return ProbeFailure(f"/dev/shm can't be used: {error.strerror}")


def judge_host(host: ProbedHost) -> list[Finding]:
    # Two releases can share a cluster, its metadata or its disks only if these match.
    formats = f"protocol {PROTOCOL_VERSION}, records {FORMAT}, block files {BLOCK_FILE_VERSION}"
    return [
        Finding("pinfold", OK, f"{__version__}: {formats}"),
        _judge_python(host),
        *map(_judge_library, host.libraries),
        _judge_clock(host),
        _judge_shared_memory(host.free_shm_bytes),
    ]


def judge_configured_host(host: ProbedHost, config: Config, roles: HostRoles) -> list[Finding]:
    """Judge what the host's roles need, and describe its settings and roles."""
    findings = judge_host(host)
    if roles.kinds == (CLIENT,):
        findings = [each for each in findings if each.what not in SERVER_LIBRARIES]
    explicit_count = sum(1 for origin in config.origins.values() if origin != "default")
    summary = f"{explicit_count} of {len(config.origins)} settings are set, the rest are defaults"
    findings.append(Finding("config", OK, summary))
    if ADMIN not in roles.kinds:
        kinds = ", ".join(roles.kinds)
        findings.append(Finding("role", OK, f"checking a host with keys for: {kinds}"))
    return findings


def _judge_python(host: ProbedHost) -> Finding:
    if host.platform != "linux":
        return Finding("python", FAIL, f"pinfold requires Linux, but this is {host.platform}")
    python = "Python " + ".".join(map(str, host.python))
    if host.python >= (3, 16):
        message = f"{python} is newer than those pinfold is tested with (3.11 to 3.15)"
        return Finding("python", WARN, message)
    return Finding("python", OK, python)


def _judge_library(library: ProbedLibrary) -> Finding:
    if isinstance(library.version, ProbeFailure):
        remedy = f"pip install '.[server]' in a clone (extra {EXTRAS[library.name]})"
        return Finding(library.name, FAIL, f"{library.version.message}: {remedy}")
    if library.version == "":
        return Finding(library.name, OK, "installed, version unknown")
    return Finding(library.name, OK, f"version {library.version}")


def _judge_clock(host: ProbedHost) -> Finding:
    sleep = f"a 10 ms sleep took {host.sleep_ms:.1f} ms"
    if not 9 <= host.sleep_ms <= 2_000:
        return Finding("clock", FAIL, f"{sleep} on the monotonic clock; leases would be unreliable")
    if host.date.tm_year < 2024:
        date = time.strftime("%Y-%m-%d", host.date)
        return Finding("clock", WARN, f"the date is {date}; new IDs derive from it")
    return Finding("clock", OK, f"monotonic; {sleep}")


def _judge_shared_memory(free_bytes: int | ProbeFailure) -> Finding:
    if isinstance(free_bytes, ProbeFailure):
        return Finding("shm", WARN, free_bytes.message)
    verdict = OK if free_bytes >= SHM_BYTES_MIN else WARN
    return Finding("shm", verdict, f"{format_rounded_size(free_bytes)} free in /dev/shm")
