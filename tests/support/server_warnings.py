"""QUIET-1 for real processes: a test fails if a server of its `LocalCluster` logs a warning.

A server also logs a warning for each kind of message that it drops. A test declares a fault in one
of two ways, and either lasts until its clusters stop, because a warning may come late:

- It kills, stops or pauses a process through the cluster, or injects a fault of `ChaosCluster`.
- It names the events that its fault or bad input causes: `@pytest.mark.server_warns("EVENT", ...)`.
"""

import re
from collections.abc import Callable, Generator, Iterator
from functools import wraps
from pathlib import Path
from typing import Any

import pytest

from pinfold.processes.cluster import ADDRESS_IN_USE, LocalCluster
from pinfold.testing.chaos.cluster import InjectedFault
from pinfold.transport.keys import NO_ALLOWLIST

WARNING = re.compile(r'^\S+Z (warning|error) |^\{"time": "[^"]+", "level": "(warning|error)"')
"""The start of a warning or an error, in both log forms."""

BUSY_HOST = (
    # A peer or etcd got no CPU time before a timeout.
    "the directory is not responding",
    "cannot synchronize with etcd",
    "stepping down",
    "an unfinished write occupies slots",
    "waiting for the lease of the previous node",
    NO_ALLOWLIST,
    # Another test took a free port first, or its peers still dial a port that it has given up.
    ADDRESS_IN_USE,
    "WrongStore",
    # This only counts warnings that were judged already.
    "similar messages suppressed",
)
ANY_EVENT = ""
FAULT_METHODS = (
    (LocalCluster, "kill"),
    (LocalCluster, "terminate"),
    (LocalCluster, "pause"),
    (InjectedFault, "__init__"),
)


class ClusterLogs:
    """The logs of one running cluster."""

    def __init__(self, cluster: LocalCluster, expected: set[str]) -> None:
        self.expected = {*BUSY_HOST, *expected}
        if cluster.config.settings.node.tenant:
            self.expected.add("node.tenant dedicates")  # advice about the test's own setting
        self._cluster = cluster
        if cluster.options.keys and cluster.options.etcd_members:
            self.expected.add("etcd.allow_anonymous is on")  # the test kit's etcd is open
        # A cluster on a used data folder appends to its predecessor's logs.
        self._offsets = {path: path.stat().st_size for path in self._list_files()}

    def _list_files(self) -> list[Path]:
        servers = self._cluster.directories | self._cluster.nodes
        return [each.log_file for each in servers.values() if each.log_file.exists()]

    def read_new_warnings(self) -> Iterator[str]:
        for path in self._list_files():
            offset = self._offsets.get(path, 0)
            whole_lines, newline, _ = path.read_bytes()[offset:].rpartition(b"\n")
            self._offsets[path] = offset + len(whole_lines + newline)
            for line in whole_lines.decode(errors="replace").splitlines():
                if WARNING.match(line) and not any(event in line for event in self.expected):
                    yield line


class ServerWarnings:
    """The pytest plugin, which watches every cluster that the test process starts."""

    def __init__(self) -> None:
        self._logs: dict[LocalCluster, ClusterLogs] = {}
        self._expected: set[str] = set()
        self._warnings: list[str] = []
        self._patches = pytest.MonkeyPatch()

    def take_warnings(self) -> list[str]:
        """Return the unexpected warnings since the last call."""
        self._read_logs()
        warnings = self._warnings
        self._warnings = []
        return warnings

    def _read_logs(self) -> None:
        for logs in list(self._logs.values()):
            self._warnings += logs.read_new_warnings()

    def _expect(self, *events: str) -> None:
        self._read_logs()  # a fault excuses no earlier warning
        self._expected.update(events)
        for logs in list(self._logs.values()):
            logs.expected.update(events)

    def _on_spawn(self, cluster: LocalCluster) -> None:
        if cluster not in self._logs:
            self._logs[cluster] = ClusterLogs(cluster, self._expected)

    def _on_stop(self, cluster: LocalCluster) -> None:
        self._read_logs()
        self._logs.pop(cluster, None)

    def _call_before(self, owner: type, name: str, observe: Callable[[Any], None]) -> None:
        method = getattr(owner, name)

        @wraps(method)
        def observed(instance: Any, *arguments: Any, **options: Any) -> Any:
            observe(instance)
            return method(instance, *arguments, **options)

        self._patches.setattr(owner, name, observed)

    def pytest_configure(self) -> None:
        self._call_before(LocalCluster, "_spawn", self._on_spawn)
        self._call_before(LocalCluster, "stop", self._on_stop)
        for owner, name in FAULT_METHODS:
            self._call_before(owner, name, lambda _: self._expect(ANY_EVENT))

    def pytest_unconfigure(self) -> None:
        self._patches.undo()

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self, item: pytest.Item) -> None:
        self._expected = set()
        for marker in item.iter_markers("server_warns"):
            self._expect(*marker.args)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_teardown(self) -> Generator[None, None, None]:
        yield
        if warnings := self.take_warnings():
            advice = "if the test causes this, mark it with `server_warns(EVENT)`"
            lines = [f"QUIET-1: a server warns without a fault ({advice})", *warnings[:20]]
            pytest.fail("\n".join(lines), pytrace=False)
