"""Where a node keeps its copies: memory, disk and shared stores."""

from __future__ import annotations

import os
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from attrs import frozen

from pinfold.backends.tiers.files import MARK_NAME
from pinfold.backends.tiers.shared import SharedStore
from pinfold.backends.tiers.timed_calls import TimedCalls
from pinfold.cli.doctor.findings import FAIL, OK, WARN, Finding, ProbeFailure
from pinfold.cli.doctor.folders import FolderSpace, free_disk_bytes, probe_for_hang, probe_space
from pinfold.core.errors import WorldError
from pinfold.core.ids import NodeName
from pinfold.settings import StoreSettings
from pinfold.settings.memory import describe_memory_overcommit
from pinfold.settings.plugins import open_custom_shared_store
from pinfold.settings.sources import Config, ConfigError
from pinfold.settings.stores import open_shared_store
from pinfold.settings.units import format_rounded_size, format_size
from pinfold.system.zstd import import_zstd

MEMINFO: Final = Path("/proc/meminfo")


@frozen
class ProbedMemory:
    needed_bytes: int
    overcommit: str
    """How the node would exceed the host's or the cgroup's memory, or ""."""
    free_bytes: int | None = None
    """None if the kernel does not report it."""
    shared_bytes: int = 0


@frozen
class ProbedDisk:
    data: Path
    space: FolderSpace
    is_read_only: bool = False
    has_unmarked_copies: bool = False


@frozen
class ProbedTiers:
    memory: ProbedMemory
    disks: tuple[ProbedDisk | ProbeFailure, ...]
    """One for each node's folder that was found."""


@frozen
class ProbedStoreFolder:
    path: Path
    space: FolderSpace


@frozen
class ProbedBucket:
    url: str
    mark: str | None
    leftovers: tuple[str, ...] = ()
    """Why a purge would leave data in the bucket."""


@frozen
class ProbedBackend:
    backend: str


ProbedSharedStore = ProbedStoreFolder | ProbedBucket | ProbedBackend | ProbeFailure


def probe_tiers(config: Config) -> ProbedTiers:
    node = config.settings.node
    folders = [node.data]
    if config.settings.site.folder and config.origins["node.data"] == "default":
        # In a site, each node derives its folder from its name.
        folders = sorted(Path().glob("pinfold-data/*/nodes/*"))
    memory = _probe_memory(node.dram_bytes)
    return ProbedTiers(memory, tuple(_probe_disk(each, node.ssd_bytes) for each in folders))


def _probe_memory(needed_bytes: int) -> ProbedMemory:
    overcommit = describe_memory_overcommit(needed_bytes)
    try:
        fields = dict(line.split()[:2] for line in MEMINFO.read_text("ascii").splitlines())
        free_bytes = int(fields["MemAvailable:"]) * 1024
        shared_bytes = int(fields.get("Shmem:", 0)) * 1024
    except (OSError, KeyError, ValueError):
        return ProbedMemory(needed_bytes, overcommit)
    return ProbedMemory(needed_bytes, overcommit, free_bytes, shared_bytes)


def _probe_disk(data: Path, needed_bytes: int) -> ProbedDisk | ProbeFailure:
    """Inspect a node's SSD tier without writing to it. This user need not be the node's."""
    if hang := probe_for_hang(data):
        return hang
    try:
        free_bytes = free_disk_bytes(data.absolute())
    except OSError as error:
        return ProbeFailure(f"{data} can't be used: {error.strerror}")
    ssd = data / "ssd"
    is_read_only = False
    has_unmarked_copies = False
    if needed_bytes:
        with suppress(OSError):
            is_read_only = bool(os.statvfs(ssd).f_flag & os.ST_RDONLY)
            has_unmarked_copies = not (ssd / MARK_NAME).exists() and any(ssd.glob("*.blocks*"))
    space = probe_space(ssd, free_bytes, needed_bytes)
    return ProbedDisk(data, space, is_read_only, has_unmarked_copies)


def probe_shared_store(store: StoreSettings, name: str = "NAME") -> ProbedSharedStore:
    path = store.path
    if store.backend:
        return _probe_backend(name, store)
    if store.compression != "none":
        try:
            import_zstd()
        except ImportError as error:
            return ProbeFailure(str(error))
    if isinstance(path, str):
        return _probe_bucket(path)
    if hang := probe_for_hang(path):
        return hang
    if not path.is_dir():
        return ProbeFailure(f"{path} is not a folder; create it on storage that all nodes share")
    if not os.access(path, os.R_OK | os.W_OK | os.X_OK):
        return ProbeFailure(f"{path} can't be read and written by this user")
    return ProbedStoreFolder(path, probe_space(path, free_disk_bytes(path), store.capacity_bytes))


def _probe_backend(name: str, settings: StoreSettings) -> ProbedBackend | ProbeFailure:
    def open_and_use() -> None:
        with closing(open_custom_shared_store(name, settings)) as store:
            if isinstance(store, SharedStore):
                store.check(write=True)
            else:
                store.copies()

    try:
        with closing(TimedCalls()) as calls:  # the user's code may hang
            calls.run(open_and_use)
    except (WorldError, ConfigError, OSError) as error:
        return ProbeFailure(f"{settings.backend}: {error}")
    return ProbedBackend(settings.backend)


def _probe_bucket(url: str) -> ProbedBucket | ProbeFailure:
    try:
        with closing(open_shared_store(url)) as store:
            mark = store.check(10, write=True)
            leftovers = store.sweep(NodeName(url)).leftovers
    except WorldError as error:
        return ProbeFailure(str(error))
    return ProbedBucket(url, mark, tuple(each.detail for each in leftovers))


def judge_tiers(tiers: ProbedTiers) -> list[Finding]:
    memory = _judge_memory(tiers.memory)
    if not tiers.disks:
        return [memory, Finding("disk", OK, "not checked: pass --set node.data=FOLDER")]
    return [memory, *map(_judge_disk, tiers.disks)]


def _judge_memory(memory: ProbedMemory) -> Finding:
    if memory.overcommit:
        return Finding("memory", FAIL, memory.overcommit)
    if memory.free_bytes is None:
        return Finding("memory", WARN, "cannot read the available memory from /proc/meminfo")
    # A running node's tier is shared memory.
    verdict = OK if memory.free_bytes + memory.shared_bytes > memory.needed_bytes else FAIL
    free = format_rounded_size(memory.free_bytes)
    shared = format_rounded_size(memory.shared_bytes)
    needed = format_size(memory.needed_bytes)
    message = f"{free} of memory is free and {shared} is shared; a node's DRAM tier needs {needed}"
    return Finding("memory", verdict, message)


def _judge_disk(disk: ProbedDisk | ProbeFailure) -> Finding:
    if isinstance(disk, ProbeFailure):
        return Finding("disk", FAIL, disk.message)
    ssd = disk.data / "ssd"
    if disk.is_read_only:
        return Finding("disk", FAIL, f"{ssd} is on a read-only file system")
    if disk.has_unmarked_copies:
        return Finding("disk", WARN, f"{ssd} has copies, but no ownership marker")
    free = format_rounded_size(disk.space.free_bytes)
    needed = format_size(disk.space.needed_bytes)
    message = f"{free} is free for {disk.data}; the SSD tier may use {needed}"
    return Finding("disk", OK if disk.space.is_enough else WARN, message)


def judge_shared_store(name: str, store: ProbedSharedStore) -> Finding:
    subject = f"stores.{name}"
    if isinstance(store, ProbeFailure):
        return Finding(subject, FAIL, store.message)
    if isinstance(store, ProbedBackend):
        return Finding(subject, OK, f"{store.backend} opens and responds")
    if isinstance(store, ProbedBucket):
        mark = f"marked {store.mark!r}" if store.mark else "not marked yet"
        message = f"{store.url} is readable and writable, and {mark}"
        if store.leftovers:
            return Finding(subject, WARN, f"{message}. After a purge, {'; '.join(store.leftovers)}")
        return Finding(subject, OK, message)
    free = format_rounded_size(store.space.free_bytes)
    capacity = format_size(store.space.needed_bytes)
    message = f"{store.path} has {free} free; up to {capacity} may be stored there"
    return Finding(subject, OK if store.space.is_enough else WARN, message)
