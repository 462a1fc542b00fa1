"""Probes of file systems, which may be full or hang."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from threading import Thread

from attrs import frozen

from pinfold.cli.doctor.findings import ProbeFailure

HUNG_S = 5.0
"""How long a file system may take to respond. The probes that need a hung one are skipped."""


@frozen
class FolderSpace:
    free_bytes: int
    needed_bytes: int
    stored_bytes: int = 0
    """The size of the files that are already there. 0 if the free space alone is enough."""

    @property
    def is_enough(self) -> bool:
        return self.free_bytes + self.stored_bytes >= self.needed_bytes


def is_hung(look: Callable[[], object]) -> bool:
    """Run file system calls in a thread that may never end, and return whether they block."""

    def look_quietly() -> None:
        with suppress(OSError):
            look()

    thread = Thread(target=look_quietly, name="pinfold-doctor", daemon=True)
    thread.start()
    thread.join(HUNG_S)
    return thread.is_alive()


def probe_for_hang(folder: Path) -> ProbeFailure | None:
    """Return None if the file system of `folder` responds."""
    if is_hung(lambda: os.statvfs(folder)):
        return ProbeFailure(f"{folder} has not responded for {HUNG_S:g} s")
    return None


def free_disk_bytes(path: Path) -> int:
    """Return the space available on the file system that holds, or will hold, `path`.

    Raises OSError.
    """
    while not path.exists() and path != path.parent:
        path = path.parent
    stats = os.statvfs(path)
    return stats.f_bavail * stats.f_frsize


def probe_space(folder: Path, free_bytes: int, needed_bytes: int) -> FolderSpace:
    stored_bytes = 0
    if free_bytes < needed_bytes:  # a walk of a large tier is slow
        for parent, _, names in os.walk(folder):
            for name in names:
                with suppress(OSError):
                    stored_bytes += Path(parent, name).stat().st_size
    return FolderSpace(free_bytes, needed_bytes, stored_bytes)
