"""`backup`, `restore` and `move-metadata`: commands that copy or rebuild a directory's metadata.

A backup can be taken while the directory runs. A restore works with or without a backup.
"""

from __future__ import annotations

import os
import shutil
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import count, islice
from pathlib import Path
from typing import TYPE_CHECKING

import click

from pinfold.cli.common import ETCD, Given, pass_given, sets, shared
from pinfold.settings import Settings, etcd
from pinfold.settings.files import copy_owner
from pinfold.settings.sources import ConfigError

if TYPE_CHECKING:
    from pinfold.backends.metadata.etcd_client import Etcd
    from pinfold.backends.metadata.lmdb import LmdbStore

MARGIN_S = 86_400
"""`--after` skips as many revisions as a directory can issue in this time."""


def open_store(
    settings: Settings, folder: Path, *, copied: bool = False, cluster: str = ""
) -> LmdbStore:
    """Open the shard's LMDB store in `folder`, read-only by default.

    With `copied`, open a copy for writing, to continue from it. With `cluster`, create a new store
    for the nodes of that cluster.
    """
    from pinfold.backends.metadata.lmdb import LmdbStore
    from pinfold.core.directory.state import FORMAT, RECORD_TYPES

    own = settings.directory
    return LmdbStore(
        folder,
        RECORD_TYPES,
        owner=f"directory/{own.shard}",
        shard=own.shard,
        create=bool(cluster),
        readonly=not copied,
        copied=copied,
        store_id=cluster,
        map_bytes_max=own.store_max_bytes,
        versions=FORMAT,
    )


@click.command()
@click.argument("target", type=click.Path(path_type=Path))
@sets("directory.data", "--data", metavar="FOLDER")
@ETCD
@shared
@pass_given
def backup(given: Given, target: Path) -> None:
    """Back up the directory's metadata.

    Copies it to the new folder TARGET. The directory can keep running.
    """
    settings = given.config.settings
    _keeps_records(settings, "there is nothing to back up")
    if settings.etcd.endpoints:
        _download(settings, etcd.connect(settings), target)
    else:
        with open_store(settings, settings.directory.data) as store:
            store.backup(target)
    with open_store(settings, target) as copy:
        groups = len(copy.load()["groups"])
    given.data(
        {"backup": str(target), "groups": groups},
        lambda: [f"backed up the records of {groups} groups to {target}"],
    )


@click.command()
@click.argument("source", metavar="[BACKUP]", required=False, type=click.Path(path_type=Path))
@click.option(
    "--from-nodes",
    is_flag=True,
    help="Rebuild the metadata from nodes and shared stores, without a backup.",
)
@click.option(
    "--free-newer",
    is_flag=True,
    help="Delete data on nodes and shared stores that is not in the backup.",
)
@click.option(
    "--after",
    type=click.IntRange(0, 2**51 - 2**41),
    default=0,
    metavar="REVISION",
    help="After a directory ran with its clock in the future: continue well above this revision.",
)
@sets(
    "directory.cluster",
    "--cluster",
    metavar="ID",
    help="With --from-nodes: the cluster ID, from the `mark` file on a node's disk.",
)
@sets("directory.data", "--data", metavar="FOLDER")
@ETCD
@shared
@pass_given
def restore(
    given: Given, source: Path | None, from_nodes: bool, free_newer: bool, after: int
) -> None:
    """Restore or rebuild the directory's metadata.

    Restores from BACKUP, from a copy that is already in the metadata folder, or with --from-nodes
    from no metadata at all. Stop the directory first. The previous metadata is kept, and its path
    printed. All sessions end and nodes register again. Groups that nodes and shared stores report
    are recovered, including those written after the backup. With --etcd, the store in etcd is
    restored, and every directory must be stopped.
    """
    from pinfold.backends.base import StoreBusy, StoreError
    from pinfold.backends.metadata.lmdb_folder import is_locked
    from pinfold.core.directory import Directory
    from pinfold.core.directory.recovery import restoration
    from pinfold.core.driver import Outcome

    settings = given.config.settings
    data = settings.directory.data
    if from_nodes and (source or free_newer):
        raise click.UsageError("--from-nodes cannot be combined with BACKUP or --free-newer")
    if not from_nodes:
        _keeps_records(
            settings,
            "a backup cannot be restored. If the metadata folder is lost, pass --from-nodes",
        )
    if data.is_dir() and is_locked(data):
        raise StoreBusy(f"a directory has the store in {data} open; stop it first")
    cluster = (settings.directory.cluster or _marked(settings)) if from_nodes else ""
    remote = _idle_etcd(settings) if settings.etcd.endpoints else None
    kept = remote and _keep_etcd(settings, remote, required=not (source or from_nodes))
    backed_up = None if from_nodes else source or kept or data
    with (
        _staging(settings, backed_up) as fresh,
        open_store(settings, fresh, copied=True, cluster=cluster) as store,
    ):
        own = settings.directory
        state = (
            Directory.blank(cluster, own.shard, own.shards)
            if from_nodes
            else Directory.load(store.load())
        )
        beyond = max(
            restoration.floor_at(time.time_ns()), after and after + restoration.beyond(MARGIN_S)
        )
        if beyond <= (last := max(state.meta.revision, store.term)):
            raise StoreError(
                "this host's clock is behind the metadata or out of range: correct it, or pass "
                f"--after {last}"
            )
        machine = Directory(settings.directory_config(), state)
        sessions = len(state.sessions)
        writes = machine.restore(0, beyond, cluster=cluster, adopt=not free_newer).persist
        store.fence(state.meta.term)
        if store.commit(writes) is not Outcome.DONE:
            raise store.failure or StoreError(f"cannot write to {fresh}")
        if remote:
            _upload(remote, store)
        else:
            store.close()
            kept = _install(fresh, data)
    where = remote.name if remote else str(data)
    groups = len(machine.state.groups)
    document = {
        "data": where,
        "groups": groups,
        "sessions_ended": sessions,
        "kept": str(kept) if kept else "",
    }
    lines = [f"{where} is restored; {sessions} sessions have ended"]
    if free_newer:
        lines += [
            f"{groups} groups restored; all other data on nodes and shared stores will be deleted"
        ]
    else:
        lines += [
            (
                f"{groups} groups restored in shared stores; others will be recovered as nodes "
                "and stores report them"
            )
        ]
    lines += [f"the previous metadata is in {kept}"] if kept else []
    given.data(document, lambda: lines)


@click.command("move-metadata")
@click.option(
    "--to",
    required=True,
    type=click.Choice(["etcd", "lmdb"], case_sensitive=False),
    help="The destination.",
)
@sets("directory.data", "--data", metavar="FOLDER")
@ETCD
@shared
@pass_given
def move_metadata(given: Given, to: str) -> None:
    """Move the metadata between LMDB and etcd.

    Stop all directories first. Nodes and clients can keep running, and sessions and pins are kept.
    The source remains as a backup on which no directory starts. A destination that holds a usable
    store is refused.
    """
    from pinfold.backends.base import StoreCopied, StoreDamaged, StoreForeign, StoreMissing

    settings = given.config.settings
    data, remote = settings.directory.data, _idle_etcd(settings)
    occupied = (
        "the destination already holds a metadata store; use another "
        f"{'etcd.prefix' if to == 'etcd' else 'folder'}"
    )
    if to == "etcd":
        with (
            suppress(StoreMissing, StoreCopied, StoreDamaged),
            etcd.open_store(settings, remote, create=False),
        ):
            raise StoreForeign(occupied)
        with open_store(settings, data) as source:
            if source.is_copy:
                raise StoreCopied(
                    f"the store in {data} is a copy and may be out of date; run `pinfold restore "
                    f"{data}` instead"
                )
        with _staging(settings, data) as fresh:
            _keep_etcd(settings, remote)
            with open_store(settings, fresh) as copy:
                _upload(remote, copy)
            # The installed file is marked as a backup, so no directory starts on it.
            _install(fresh, data)
    else:
        with suppress(StoreMissing), open_store(settings, data) as found:
            if not found.is_copy:
                raise StoreForeign(occupied)
        with (
            etcd.open_store(settings, remote, create=False) as store,
            _staging(settings, None) as fresh,
        ):
            store.fence(store.term + 1)  # fence out a stalled leader that may still wake up
            _download(settings, remote, fresh)
            open_store(settings, fresh, copied=True).close()
            _install(fresh, data)
            store.retire()
    where = remote.name if to == "etcd" else str(data)
    given.data({"data": where}, lambda: [f"moved the metadata to {where}"])


def _idle_etcd(settings: Settings) -> Etcd:
    """Connect to etcd. Raises StoreBusy if a leader or standby is using the store."""
    from pinfold.backends.base import StoreBusy
    from pinfold.backends.metadata.election import is_in_use

    remote = etcd.connect(settings)
    if is_in_use(remote, settings.etcd.lease_ms / 1_000):
        raise StoreBusy(
            f"a directory is using the store {remote.name}; stop the leader and all standbys first"
        )
    return remote


def _download(settings: Settings, remote: Etcd, target: Path) -> None:
    """Save a snapshot of the store in etcd as an LMDB backup."""
    from pinfold.backends.base import StoreError
    from pinfold.core.driver import Outcome

    with (
        etcd.open_store(settings, remote, create=False, copied=True) as source,
        tempfile.TemporaryDirectory() as folder,
        open_store(settings, Path(folder), copied=True, cluster=source.identity.store_id) as copy,
    ):
        records = source.scan()
        while batch := list(islice(records, 10_000)):
            if copy.commit(batch) is not Outcome.DONE:
                raise copy.failure or StoreError(f"cannot write to {folder}")
        copy.fence(max(1, source.term))
        copy.backup(target)


def _upload(remote: Etcd, source: LmdbStore) -> None:
    from pinfold.backends.metadata.etcd import replace
    from pinfold.backends.metadata.records import RecordCodec
    from pinfold.core.directory.state import FORMAT, RECORD_TYPES

    replace(remote, source, RecordCodec(RECORD_TYPES, versions=FORMAT))


def _keep_etcd(settings: Settings, remote: Etcd, *, required: bool = False) -> Path | None:
    """Back up the store in etcd before it is replaced, and return the backup's folder.

    Return None if etcd has no readable store, unless `required` is set.
    """
    from pinfold.backends.base import StoreDamaged, StoreMissing, StoreVersion

    kept = next(
        path
        for number in count(1)
        if not (path := settings.directory.data / f"before-etcd-{number}").exists()
    )
    with suppress(*() if required else (StoreMissing, StoreDamaged, StoreVersion)):
        _download(settings, remote, kept)
        return kept
    return None


def _keeps_records(settings: Settings, else_what: str) -> None:
    """Raise ConfigError if the directory keeps its records only in memory."""
    if settings.directory.store == "memory":
        raise ConfigError(
            "directory.store is memory, so each start rebuilds the metadata from nodes and "
            f"stores: {else_what}"
        )


def _of_another_version(settings: Settings) -> list[str]:
    """Return the cluster ID of existing metadata in another version's format, or an empty list.

    Metadata that this version cannot read certainly does not belong to a new cluster.
    """
    from pinfold.backends.base import StoreError, StoreVersion

    with suppress(StoreError), open_store(settings, settings.directory.data) as store:
        try:
            store.load()
        except StoreVersion:
            return [store.identity.store_id]
    return []


def _marked(settings: Settings) -> str:
    """Return the cluster ID in the ownership markers of the configured disk and shared stores.

    Raises ConfigError if there is no ID, or more than one.
    """
    from pinfold.backends.tiers.files import MARK_NAME
    from pinfold.settings.stores import open_shared

    folders = [settings.node.data / "ssd", *(store.path for store in settings.stores.values())]
    marks = [folder / MARK_NAME for folder in folders if isinstance(folder, Path)]
    texts = [mark.read_text("utf-8", "replace") for mark in marks if mark.is_file()]
    texts += [open_shared(url).check(30) for url in folders if isinstance(url, str)]
    found = sorted({text.split()[0] for text in texts if text.strip()})
    found = found or _of_another_version(settings)
    if len(found) == 1:
        return found[0]
    what = (
        f"the markers name clusters {', '.join(found)}"
        if found
        else "no folder or bucket has an ownership marker"
    )
    raise ConfigError(
        f"unknown cluster ID: {what}. Pass --cluster ID, the first word of the file DATA/ssd/mark "
        "on a node"
    )


@contextmanager
def _staging(settings: Settings, source: Path | None) -> Iterator[Path]:
    """Lock the metadata folder, and yield a path inside it for the new store.

    The new store starts as a copy of `source`, if given. The folder itself never moves, because it
    may be a mount point or a symlink.
    """
    from pinfold.backends.metadata.lmdb_folder import LOCK_NAME, lock, prepare

    data = Path(os.path.realpath(settings.directory.data))
    is_new, staging = not data.exists(), data / ".restoring"
    shutil.rmtree(staging, ignore_errors=True)
    try:
        prepare(data, create=True)
        if is_new:
            with suppress(PermissionError):
                copy_owner(data.parent, data)
        # Copy before locking: a reader skips the page integrity check on a locked store.
        if source is not None:
            with open_store(settings, source) as found:
                found.backup(staging / "store")
        held = lock(data)
        try:
            yield staging / "store"
            (data / LOCK_NAME).unlink()  # the directory recreates the lock file under its own user
        finally:
            held.forget()
    finally:
        shutil.rmtree(staging, ignore_errors=True)


def _install(fresh: Path, data: Path) -> Path | None:
    """Replace the data file atomically, keeping its owner.

    Return the folder that now holds the previous file, or None if there was none.
    """
    from pinfold.backends.metadata.lmdb_folder import (
        CLOSED_NAME,
        DATA_NAME,
        READERS_NAME,
        sync_folder,
    )

    old, kept = data / DATA_NAME, None
    with suppress(PermissionError):
        copy_owner(old if old.exists() else data, fresh / DATA_NAME)
    if old.exists():
        beside = data.absolute()
        # Keep the old file next to the data folder, or inside it if the parent folder is read-only
        # or on another file system.
        for prefix in (f"{beside}.", f"{beside}/"):
            kept = next(
                path
                for number in count(1)
                if not (path := Path(f"{prefix}before-{number}")).exists()
            )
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


COMMANDS = (backup, restore, move_metadata)
