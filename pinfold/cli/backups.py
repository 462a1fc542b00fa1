"""`pinfold backup`: a copy of a directory's metadata, while it runs. `pinfold restore`: go on from it, or without any."""

from __future__ import annotations

import os
import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING

import click

from ..settings import Settings
from ..settings.files import copy_owner
from ..settings.sources import ConfigError
from .shared import Given, pass_given, sets, shared

if TYPE_CHECKING:
    from ..backends.lmdb import LmdbStore

MARGIN_S = 86_400
"""`--after` skips as many revisions as a directory can issue in this time."""


def open_store(settings: Settings, folder: Path, *, copied: bool = False, cluster: str = "") -> LmdbStore:
    """The shard's store in `folder`: to read it, or, as a copy, to go on from it. `cluster`: a new one, for the nodes of that."""
    from ..backends.lmdb import LmdbStore
    from ..core.directory.state import FORMAT, RECORD_TYPES

    own = settings.directory
    return LmdbStore(
        folder, RECORD_TYPES, owner=f"directory/{own.shard}", shard=own.shard, create=bool(cluster), readonly=not copied,
        copied=copied, store_id=cluster, map_bytes_max=own.store_max_bytes, versions=FORMAT,
    )  # fmt: skip


@click.command()
@click.argument("target", type=click.Path(path_type=Path))
@sets("directory.data", "--data", metavar="FOLDER")
@shared
@pass_given
def backup(given: Given, target: Path) -> None:
    """Back up the directory's metadata.

    Copies it to the new folder TARGET. The directory can keep running.
    """
    settings = given.config.settings
    _keeps_records(settings, "there is nothing to back up")
    with open_store(settings, settings.directory.data) as store:
        store.backup(target)
    with open_store(settings, target) as copy:
        groups = len(copy.load()["groups"])
    given.data({"backup": str(target), "groups": groups}, lambda: [f"backed up the records of {groups} groups to {target}"])


@click.command()
@click.argument("source", metavar="[BACKUP]", required=False, type=click.Path(path_type=Path))
@click.option("--from-nodes", is_flag=True, help="Rebuild the metadata from nodes and shared stores, without a backup.")
@click.option("--free-newer", is_flag=True, help="Delete data on nodes and shared stores that is not in the backup.")
@click.option(
    "--after", type=click.IntRange(0, 2**51 - 2**41), default=0, metavar="REVISION",
    help="After a directory ran with its clock in the future: continue well above this revision.",
)  # fmt: skip
@sets(
    "directory.cluster",
    "--cluster",
    metavar="ID",
    help="With --from-nodes: the cluster ID, from the `mark` file on a node's disk.",
)
@sets("directory.data", "--data", metavar="FOLDER")
@shared
@pass_given
def restore(given: Given, source: Path | None, from_nodes: bool, free_newer: bool, after: int) -> None:
    """Restore or rebuild the directory's metadata.

    Restores from BACKUP, from a copy that is already in the metadata folder, or with --from-nodes from no metadata at all. Stop
    the directory first. The previous metadata is kept, and its path printed. All sessions end and nodes register again. Groups
    that nodes and shared stores report are recovered, including those written after the backup.
    """
    from ..backends.base import StoreBusy, StoreError
    from ..backends.lmdb_place import is_locked
    from ..core.directory import Directory, restoring
    from ..core.driver import Outcome

    settings = given.config.settings
    data = settings.directory.data
    if from_nodes and (source or free_newer):
        raise click.UsageError("--from-nodes cannot be combined with BACKUP or --free-newer")
    if not from_nodes:
        _keeps_records(settings, "a backup cannot be restored. If the metadata folder is lost, pass --from-nodes")
    if data.is_dir() and is_locked(data):
        raise StoreBusy(f"a directory has the store in {data} open; stop it first")
    cluster = (settings.directory.cluster or _marked(settings)) if from_nodes else ""
    backed_up = None if from_nodes else source or data
    with _staging(settings, backed_up) as fresh, open_store(settings, fresh, copied=True, cluster=cluster) as store:
        own = settings.directory
        state = Directory.blank(cluster, own.shard, own.shards) if from_nodes else Directory.load(store.load())
        beyond = max(restoring.floor_at(time.time_ns()), after and after + restoring.beyond(MARGIN_S))
        if beyond <= (last := max(state.meta.revision, store.term)):
            raise StoreError(f"this host's clock is behind the metadata or out of range: correct it, or pass --after {last}")
        machine = Directory(settings.directory_config(), state)
        sessions = len(state.sessions)
        writes = machine.restore(0, beyond, cluster=cluster, adopt=not free_newer).persist
        store.fence(state.meta.term)
        if store.commit(writes) is not Outcome.DONE:
            raise store.failure or StoreError(f"cannot write to {fresh}")
        store.close()
        kept = _install(fresh, data)
    groups = len(machine.state.groups)
    document = {"data": str(data), "groups": groups, "sessions_ended": sessions, "kept": str(kept) if kept else ""}
    lines = [f"{data} is restored; {sessions} sessions have ended"]
    if free_newer:
        lines += [f"{groups} groups restored; all other data on nodes and shared stores will be deleted"]
    else:
        lines += [f"{groups} groups restored in shared stores; others will be recovered as nodes and stores report them"]
    lines += [f"the previous metadata is in {kept}"] if kept else []
    given.data(document, lambda: lines)


def _keeps_records(settings: Settings, else_what: str) -> None:
    """Raises ConfigError if the directory has its records in memory alone."""
    if settings.directory.store == "memory":
        raise ConfigError(f"directory.store is memory, so each start rebuilds the metadata from nodes and stores: {else_what}")


def _of_another_version(settings: Settings) -> list[str]:
    """The cluster of the metadata that are there, if they are another pinfold's: what can't be read is surely no new cluster."""
    from ..backends.base import StoreError, StoreVersion

    with suppress(StoreError), open_store(settings, settings.directory.data) as store:
        try:
            store.load()
        except StoreVersion:
            return [store.identity.store_id]
    return []


def _marked(settings: Settings) -> str:
    """The cluster whose mark the folders bear that the settings name. Raises ConfigError if there is none, or more than one."""
    from ..backends.files import MARK_NAME

    folders = [settings.node.data / "ssd", *(store.path for store in settings.stores.values())]
    marks = [folder / MARK_NAME for folder in folders]
    found = sorted({mark.read_text("utf-8", "replace").split()[0] for mark in marks if mark.is_file() and mark.stat().st_size})
    found = found or _of_another_version(settings)
    if len(found) == 1:
        return found[0]
    what = f"the local folders belong to clusters {', '.join(found)}" if found else "no local folder has an ownership marker"
    raise ConfigError(f"unknown cluster ID: {what}. Pass --cluster ID, the first word of the file DATA/ssd/mark on a node")


@contextmanager
def _staging(settings: Settings, source: Path | None) -> Iterator[Path]:
    """Lock the metadata folder and yield a path in it for the new store, which starts as a copy of `source`. The folder itself
    never moves, because it may be a mount point or a symlink."""
    from ..backends.lmdb_place import LOCK_NAME, lock, prepare

    data = Path(os.path.realpath(settings.directory.data))
    is_new, staging = not data.exists(), data / ".restoring"
    shutil.rmtree(staging, ignore_errors=True)
    try:
        prepare(data, create=True)
        if is_new:
            with suppress(PermissionError):
                copy_owner(data.parent, data)
        if source is not None:  # before locking: the reader of a locked store skips the check of its pages
            with open_store(settings, source) as found:
                found.backup(staging / "store")
        held = lock(data)
        try:
            yield staging / "store"
            (data / LOCK_NAME).unlink()  # the directory recreates it as its own user
        finally:
            held.forget()
    finally:
        shutil.rmtree(staging, ignore_errors=True)


def _install(fresh: Path, data: Path) -> Path | None:
    """Replace the data file atomically and keep its owner. Returns the folder that now has the previous file."""
    from ..backends.lmdb_place import CLOSED_NAME, DATA_NAME, READERS_NAME, sync_folder

    old, kept = data / DATA_NAME, None
    with suppress(PermissionError):
        copy_owner(old if old.exists() else data, fresh / DATA_NAME)
    if old.exists():
        beside = data.absolute()
        for prefix in (f"{beside}.", f"{beside}/"):  # inside, if the parent is read-only or on another file system
            kept = next(path for number in count(1) if not (path := Path(f"{prefix}before-{number}")).exists())
            try:
                kept.mkdir()
                os.link(old, kept / DATA_NAME)
                sync_folder(kept)
                break
            except OSError:
                with suppress(OSError):
                    kept.rmdir()
                if kept.parent == beside:
                    raise
    for name in (CLOSED_NAME, READERS_NAME):
        (data / name).unlink(missing_ok=True)
    (fresh / DATA_NAME).replace(old)
    sync_folder(data)
    return kept


COMMANDS = (backup, restore)
