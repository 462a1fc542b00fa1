"""A cell's metadata store, in a folder or in etcd, with its backups."""

from __future__ import annotations

import os
from pathlib import Path

from attrs import frozen

from pinfold.backends.base import StoreError, StoreMissing
from pinfold.cli.backups import open_local_store
from pinfold.cli.doctor.backups import ProbedBackups, judge_backups, probe_backups
from pinfold.cli.doctor.etcd import ProbedEtcd, judge_etcd, probe_etcd
from pinfold.cli.doctor.findings import FAIL, OK, WARN, Finding, ProbeFailure
from pinfold.cli.doctor.folders import probe_for_hang
from pinfold.settings import Settings
from pinfold.settings.sources import ConfigError
from pinfold.settings.units import format_count


@frozen
class OpenedStore:
    data: Path
    store_id: str
    term: int
    groups: int | None
    """None if the directory keeps its records only in memory."""
    is_copy: bool = False


@frozen
class UncreatedStore:
    message: str


@frozen
class StoreOnAnotherHost:
    data: Path


ProbedLocalStore = OpenedStore | UncreatedStore | StoreOnAnotherHost | ProbeFailure


@frozen
class ProbedMetadata:
    store: ProbedLocalStore | ProbedEtcd
    backups: ProbedBackups | ProbeFailure | None = None
    """None if the store's folder hangs."""

    @property
    def running_directories(self) -> tuple[str, ...]:
        if isinstance(self.store, ProbedEtcd) and self.store.store:
            return self.store.store.directories
        return ()


def probe_metadata(settings: Settings, backups: Path | None) -> ProbedMetadata:
    data = settings.directory.data
    if hang := probe_for_hang(data):
        return ProbedMetadata(hang)
    store = probe_etcd(settings) if settings.etcd.endpoints else _probe_local_store(settings)
    return ProbedMetadata(store, probe_backups(settings, backups or data.absolute().parent))


def _probe_local_store(settings: Settings) -> ProbedLocalStore:
    from pinfold.backends.metadata.ceiling import CeilingStore
    from pinfold.backends.metadata.lmdb import LmdbStore

    data = settings.directory.data
    if settings.site.folder and not os.path.lexists(data):
        return StoreOnAnotherHost(data)
    try:
        with open_local_store(settings) as store:
            if settings.directory.store == "memory":
                CeilingStore(store, on_error=str).load()
                groups = None
            else:
                groups = len(store.load()["groups"])
            is_copy = isinstance(store, LmdbStore) and store.is_copy
            return OpenedStore(data, store.identity.store_id, store.term, groups, is_copy)
    except StoreMissing as error:
        return UncreatedStore(str(error))
    except (StoreError, ConfigError) as error:
        return ProbeFailure(str(error))


def judge_metadata(metadata: ProbedMetadata) -> list[Finding]:
    store = metadata.store
    findings = judge_etcd(store) if isinstance(store, ProbedEtcd) else [_judge_local_store(store)]
    if metadata.backups:
        findings.append(judge_backups(metadata.backups))
    return findings


def _judge_local_store(store: ProbedLocalStore) -> Finding:
    if isinstance(store, ProbeFailure):
        return Finding("store", FAIL, store.message)
    if isinstance(store, UncreatedStore):
        return Finding("store", WARN, f"{store.message}; starting a directory here creates one")
    if isinstance(store, StoreOnAnotherHost):
        message = f"not checked: {store.data} is not on this host (directory.data)"
        return Finding("store", OK, message)
    if store.is_copy:
        remedy = "run `pinfold restore` before starting the directory"
        return Finding("store", FAIL, f"{store.data} is a copy and may be out of date: {remedy}")
    records = "in-memory metadata" if store.groups is None else format_count(store.groups, "group")
    message = f"{store.data} has store {store.store_id}, term {store.term}, {records}"
    return Finding("store", OK, message)
