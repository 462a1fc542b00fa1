"""The backups of a metadata store."""

from __future__ import annotations

import os
from pathlib import Path

from attrs import frozen

from pinfold.backends.base import StoreError
from pinfold.cli.backups import open_lmdb_store
from pinfold.cli.doctor.findings import OK, WARN, Finding, ProbeFailure
from pinfold.cli.doctor.folders import is_hung
from pinfold.core.effects import META
from pinfold.settings import Settings
from pinfold.settings.units import format_count
from pinfold.system.clock import wall_time


@frozen
class NewestBackup:
    path: Path
    age_hours: float
    revision: int
    groups: int


@frozen
class ProbedBackups:
    folder: Path
    count: int = 0
    newest: NewestBackup | None = None
    is_needed: bool = True


def probe_backups(settings: Settings, folder: Path) -> ProbedBackups | ProbeFailure:
    if settings.directory.store == "memory":
        return ProbedBackups(folder, is_needed=False)
    if is_hung(lambda: [os.stat(each) for each in folder.iterdir()]):
        return ProbeFailure(f"not checked: a folder in {folder} does not respond")
    files = _list_backup_files(folder, settings.directory.data)
    if not files:
        return ProbedBackups(folder)
    path = files[-1].parent
    age_hours = (wall_time() - files[-1].stat().st_mtime) / 3_600
    try:
        with open_lmdb_store(settings, path) as store:
            tables = store.load()
    except StoreError as error:
        return ProbeFailure(f"the newest of {len(files)} can't be used: {error}")
    newest = NewestBackup(path, age_hours, tables[META][META].revision, len(tables["groups"]))
    return ProbedBackups(folder, len(files), newest)


def _list_backup_files(folder: Path, data: Path) -> list[Path]:
    """Return the data file of each backup, oldest first. `data` is the live store's folder."""
    from pinfold.backends.metadata.lmdb_folder import DATA_NAME

    if not folder.is_dir():
        return []
    copies = [folder, *folder.iterdir(), *data.glob("before-*")]
    files = [copy / DATA_NAME for copy in copies if copy.absolute() != data.absolute()]
    return sorted(filter(Path.is_file, files), key=lambda file: file.stat().st_mtime)


def judge_backups(backups: ProbedBackups | ProbeFailure) -> Finding:
    if isinstance(backups, ProbeFailure):
        return Finding("backup", WARN, backups.message)
    newest = backups.newest
    if not backups.is_needed:
        message = "none is needed: each start rebuilds the metadata from nodes and stores"
    elif newest is None:
        message = (
            f"none found in {backups.folder}; `pinfold restore --from-nodes` works without one"
        )
    else:
        message = (
            f"{backups.count} in {backups.folder}; the newest is {newest.path}, "
            f"{newest.age_hours:.1f} hours old, at revision {newest.revision}, "
            f"with {format_count(newest.groups, 'group')}"
        )
    return Finding("backup", OK, message)
