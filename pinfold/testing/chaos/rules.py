"""The active faults and server ports, which the controller shares with its processes in a file."""

from __future__ import annotations

import json
import mmap
import os
import time
from pathlib import Path
from threading import Lock
from typing import Final, NamedTuple

from pinfold.system.clock import monotonic

ANY: Final = "*"
POLL_S: Final = 0.02
"""How often a blocked operation checks whether its fault has ended."""
_STAMP_BYTES: Final = 8


class Rule(NamedTuple):
    """One fault that applies to the process `source`.

    `target` is a process for network faults, and a folder for storage faults.
    """

    kind: str
    source: str
    target: str
    value: float = 0


class _LoadedRules(NamedTuple):
    stamp: bytes
    rules: list[Rule]
    ports: dict[str, int]


class Rules:
    """The active fault rules, shared by all processes of a cluster.

    `publish` writes the rules file and then changes a random version value in shared memory. Every
    process checks that value on each use, so a change takes effect before `publish` returns.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._file = folder / "rules.json"
        with (folder / "stamp").open("a+b") as file:
            file.truncate(_STAMP_BYTES)
            self._stamp = mmap.mmap(file.fileno(), _STAMP_BYTES)
        self._loaded = _LoadedRules(b"", [], {})
        # By process ID, because a forked child would inherit a held lock.
        self._poll_locks: dict[int, Lock] = {}

    def publish(self, rules: list[Rule], ports: dict[str, int]) -> None:
        partial = self._file.with_suffix(".part")
        partial.write_text(json.dumps([rules, ports]), encoding="utf-8")
        partial.rename(self._file)
        self._stamp[:] = os.urandom(_STAMP_BYTES)

    @property
    def version(self) -> bytes:
        """A value that changes with each `publish`."""
        return self._stamp[:]

    def wait_for_change(self, version: bytes, timeout_s: float) -> None:
        """Block until the rules differ from `version`, for at most `timeout_s`.

        Only one thread polls at a time. A slow store blocks a hundred threads of a node, and their
        polling would itself slow the node down.
        """
        deadline = monotonic() + timeout_s
        lock = self._poll_locks.setdefault(os.getpid(), Lock())
        if not lock.acquire(timeout=timeout_s):
            return
        try:
            while self.version == version and (remaining := deadline - monotonic()) > 0:
                time.sleep(min(remaining, POLL_S))
        finally:
            lock.release()

    def _load_if_changed(self) -> _LoadedRules:
        stamp = self.version
        loaded = self._loaded
        if stamp != loaded.stamp:
            try:
                rules, ports = json.loads(self._file.read_text(encoding="utf-8"))
            except FileNotFoundError:  # the cluster has stopped
                rules = []
                ports = {}
            except OSError:  # the process is at its limit on open files
                return loaded
            loaded = self._loaded = _LoadedRules(stamp, [Rule(*rule) for rule in rules], ports)
        return loaded

    @property
    def listening_ports(self) -> dict[str, int]:
        """The loopback port of each listening process."""
        return self._load_if_changed().ports

    def list_rules_for_source(self, source: str) -> list[Rule]:
        return [rule for rule in self._load_if_changed().rules if rule.source in (source, ANY)]

    def matching_rule_values(self, kind: str, source: str, target: str) -> list[float]:
        """Return the value of each rule of `kind` that applies from `source` to `target`."""
        return [
            rule.value
            for rule in self.list_rules_for_source(source)
            if rule.kind == kind and rule.target in (target, ANY)
        ]
