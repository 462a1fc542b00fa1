"""Detects the faults that miss a spawned process, which uses its files or sockets in other ways."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Final

from pinfold.processes.cluster import ClusterError
from pinfold.testing.chaos.rules import ANY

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


class RelayLog:
    """The pairs of processes for which any agent has opened a relay, as one empty file each."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder / "relayed"
        self._recorded: set[tuple[str, str]] = set()

    def record(self, source: str, target: str) -> None:
        if (source, target) in self._recorded:
            return
        with suppress(OSError):  # the cluster has stopped, or a fault has exhausted the files
            self._folder.mkdir(exist_ok=True)
            (self._folder / source).mkdir(exist_ok=True)
            (self._folder / source / target).touch()
            self._recorded.add((source, target))

    def list_links(self) -> set[tuple[str, str]]:
        return {(file.parent.name, file.name) for file in self._folder.glob("*/*")}


def check_servers_were_reached(
    servers: set[str], named: set[str], pairs: set[tuple[str, str]], links: set[tuple[str, str]]
) -> None:
    """Raise ClusterError if a network fault on `pairs` has missed one of the spawned `servers`.

    `named` has the names in the fault's call, and `links` the pairs that have a relay.
    """
    missed = servers.difference(*links)
    has_effect = any(
        source in (one, ANY) and target in (other, ANY)
        for source, target in pairs
        for link in links
        for one, other in (link, link[::-1])
    )
    # A fault against all others need not reach each of them, if it reaches any.
    if has_effect or ANY not in named:
        missed &= named
    if missed:
        raise ClusterError(
            f"the network fault had no effect on {', '.join(sorted(missed))}, whose connections do "
            f"not pass the relay: connect to `address({min(missed)!r})` instead of its own port"
        )
