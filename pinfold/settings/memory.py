"""The memory limit of this process's cgroup (a container's limit, or systemd's MemoryMax), which
/proc/meminfo ignores.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Final

from pinfold.settings.units import about_size

ROOT = Path("/")
OVERHEAD_BYTES: Final = 128 * 2**20
"""The minimum allowance for a node's interpreter and buffers."""


def cgroup_limit() -> int | None:
    """The lowest limit of the cgroup and its ancestors, in v2 or v1.

    A container may see its own cgroup as the root.
    """
    limits: list[int] = []
    with suppress(OSError):
        for line in (ROOT / "proc/self/cgroup").read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            name, own = (
                "memory.limit_in_bytes" if controllers else "memory.max",
                Path(path.lstrip("/")),
            )
            for group in (own, *own.parents):
                with suppress(OSError, ValueError):  # another controller, or "max"
                    limits.append(
                        int((ROOT / "sys/fs/cgroup" / controllers / group / name).read_text())
                    )
    return min(limits, default=None)


def why_too_large(dram_bytes: int, nodes: int = 1) -> str:
    """Why the kernel would kill these nodes, or "" if they fit."""
    limit, needed = cgroup_limit(), nodes * (dram_bytes + OVERHEAD_BYTES)
    if limit is None or needed <= limit or not dram_bytes:
        return ""
    what = f"{nodes} x node.dram ({about_size(dram_bytes)}) plus overhead is {about_size(needed)}".removeprefix(
        "1 x "
    )
    return (
        f"{what}, above the cgroup memory limit of {about_size(limit)}: lower --dram or raise the "
        "limit"
    )
