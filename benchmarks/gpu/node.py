"""A cluster of one node, and what the checks do to that node's memory."""

from __future__ import annotations

import mmap
import os
import shutil
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import pinfold
from benchmarks.gpu.plan import Plan
from benchmarks.gpu.report import CheckError
from pinfold.backends.tiers.slab import Slab
from pinfold.core.ids import GroupId
from pinfold.processes.cluster import ClusterOptions, LocalCluster

NODE: Final = "n1"
SLAB_NAME: Final = "/memfd:pinfold (deleted)"


@contextmanager
def run_node(
    plan: Plan, name: str, *, dram_bytes: int = 0, ssd_bytes: int = 0
) -> Iterator[LocalCluster]:
    values = {"node.dram": f"{dram_bytes}B", "node.ssd": f"{ssd_bytes}B"}
    with LocalCluster(ClusterOptions((NODE,), plan.scratch / name, values, stores=())) as cluster:
        try:
            yield cluster
        finally:
            for member in cluster.directory, cluster.member(NODE):
                shutil.copy(member.log_file, plan.out / f"{name}-{member.name}.log")
            if cluster.member(NODE).alive:
                cluster.kill(NODE)  # a graceful stop would take seconds


def measure_used_share(cluster: LocalCluster) -> float:
    with pinfold.connect(cluster.endpoint) as cache:
        [node] = cache.status().nodes
    return node.used / node.capacity


def find_slab_file(cluster: LocalCluster) -> Path:
    """Return a path that opens the node's memory."""
    for descriptor in Path(f"/proc/{cluster.member(NODE).pid}/fd").iterdir():
        with suppress(FileNotFoundError):  # the node has closed it
            if os.readlink(descriptor) == SLAB_NAME:
                return descriptor
    raise CheckError("the node has no shared memory")


def list_groups(cluster: LocalCluster) -> set[GroupId]:
    with pinfold.connect(cluster.endpoint) as cache:
        pages = [cache.list_groups()]
        while pages[-1].more:
            pages.append(cache.list_groups(after=pages[-1].last))
    return {line.group for page in pages for line in page.groups}


def flip_stored_bit(cluster: LocalCluster, chunks: Iterable[GroupId]) -> None:
    """Flip one bit in the middle of one of these chunks, and leave its checksum as it is."""
    with find_slab_file(cluster).open("r+b") as file:
        # The mapping ends with the last reference to `slab`.
        slab = Slab(mmap.mmap(file.fileno(), 0))
    for chunk in sorted(chunks):
        if entry := slab.find_entry(chunk):
            start, end = entry.blocks[-1][-1]
            slab.data[(start + end) // 2] ^= 1
            return
    raise CheckError("the node's memory has none of the chunks")


def list_slab_users(inode: int) -> list[int]:
    """Return the processes that keep a slab allocated, through a mapping or a descriptor."""
    users = []
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # it has exited, or belongs to another user
            if _maps_slab(process, inode) or _has_slab_open(process, inode):
                users.append(int(process.name))
    return users


def _maps_slab(process: Path, inode: int) -> bool:
    lines = (process / "maps").read_text(errors="replace").splitlines()
    return any(line.endswith(SLAB_NAME) and f" {inode} " in line for line in lines)


def _has_slab_open(process: Path, inode: int) -> bool:
    for descriptor in (process / "fd").iterdir():
        with suppress(FileNotFoundError):
            if os.readlink(descriptor) == SLAB_NAME and descriptor.stat().st_ino == inode:
                return True
    return False
