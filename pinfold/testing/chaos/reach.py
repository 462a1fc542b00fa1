"""Detects the disk faults that miss a spawned process, which uses its files in other ways."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Final

from pinfold.processes.cluster import ClusterError

USED_FILE: Final = "used_disk"
"""An agent creates this file in its folder when a wrapped call first uses the process's disk."""
SQLITE_HEADER: Final = b"SQLite format 3\0"


def refuse_sqlite_files(name: str, disk: Path) -> None:
    for file in filter(Path.is_file, disk.rglob("*")):
        with suppress(OSError), file.open("rb") as opened:
            if opened.read(len(SQLITE_HEADER)) == SQLITE_HEADER:
                raise ClusterError(
                    f"disk faults cannot reach {file.name} of {name}, because SQLite is native "
                    "code: kill or pause the process, or fail its commits with EmbeddingSuite"
                )


def check_disk_was_reached(name: str, disk: Path, agent_folder: Path) -> None:
    refuse_sqlite_files(name, disk)
    if not (agent_folder / USED_FILE).exists():
        raise ClusterError(
            f"the disk fault had no effect: {name} has never read or written a file in {disk} "
            "through `os`. Disk faults do not reach the built-in `open` or native code"
        )
