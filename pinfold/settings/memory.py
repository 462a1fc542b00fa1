"""The memory that a node may use: the host's, and the limit of this process's cgroup.

A container's limit and systemd's MemoryMax are both cgroup limits.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Final

from pinfold.settings.units import format_rounded_size

ROOT = Path("/")
OVERHEAD_BYTES: Final = 128 * 2**20
"""The minimum allowance for a node's interpreter and buffers."""


def read_cgroup_limit() -> int | None:
    """Return the lowest memory limit of the cgroup (v1 or v2) and its ancestors, or None if unset.

    A container may see its own cgroup as the root.
    """
    limits: list[int] = []
    with suppress(OSError):
        for line in (ROOT / "proc/self/cgroup").read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            name = "memory.limit_in_bytes" if controllers else "memory.max"
            cgroup = Path(path.lstrip("/"))
            for level in (cgroup, *cgroup.parents):
                # Skip this level if the file is missing (not the memory controller) or contains
                # "max" (no limit).
                with suppress(OSError, ValueError):
                    limits.append(
                        int((ROOT / "sys/fs/cgroup" / controllers / level / name).read_text())
                    )
    return min(limits, default=None)


def read_host_memory() -> int | None:
    """Return the host's physical memory in bytes, or None if it is hidden."""
    with suppress(OSError, ValueError):
        for line in (ROOT / "proc/meminfo").read_text().splitlines():
            if line.startswith("MemTotal:"):
                return int(line.split()[1]) * 1024
    return None


def _read_memory_limit() -> int | None:
    return min(filter(None, (read_cgroup_limit(), read_host_memory())), default=None)


def read_spare_memory(dram_bytes: int) -> int | None:
    """Return the bytes that a node may use beyond its minimum, or None if no limit is known."""
    limit = _read_memory_limit()
    return None if limit is None else limit - dram_bytes - OVERHEAD_BYTES


def describe_memory_overcommit(dram_bytes: int, nodes: int = 1) -> str:
    """Return an error message if these nodes would exceed the host's or cgroup's memory, else "".

    The kernel would kill such nodes.
    """
    limit = _read_memory_limit()
    needed = nodes * (dram_bytes + OVERHEAD_BYTES)
    if limit is None or needed <= limit or not dram_bytes:
        return ""
    demand = (
        f"{nodes} x node.dram ({format_rounded_size(dram_bytes)}) plus overhead is "
        f"{format_rounded_size(needed)}"
    ).removeprefix("1 x ")
    if limit != read_cgroup_limit():
        return f"{demand}, above this host's memory of {format_rounded_size(limit)}: lower --dram"
    return (
        f"{demand}, above the cgroup memory limit of {format_rounded_size(limit)}: lower --dram "
        "or raise the limit"
    )
