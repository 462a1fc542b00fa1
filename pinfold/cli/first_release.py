"""Converts data of the first release (record format 2, block file format 1).

No other module knows these formats. Every converted file is first written to a staging folder
beside its original. When all conversions have succeeded, each staged file is renamed over its
original. If the command is interrupted during the renames, running it again completes the
migration.
"""

from __future__ import annotations

import json
import os
import shutil
import struct
import zlib
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

from pinfold.backends.base import StoreIdentity, StoreVersion
from pinfold.backends.checksums import fastest_checksum_name, get_checksum_function
from pinfold.backends.locks import WriterLock
from pinfold.backends.metadata import lmdb_folder
from pinfold.backends.metadata.lmdb import LmdbStore
from pinfold.backends.tiers import blockfile, ssd
from pinfold.core import effects
from pinfold.core.commands import Spec
from pinfold.core.directory import Directory
from pinfold.core.directory.recovery import restoration
from pinfold.core.directory.state import (
    FORMAT,
    RECORD_TYPES,
    DirectoryConfig,
    GroupRecord,
    Meta,
    Node,
)
from pinfold.core.driver import Outcome
from pinfold.core.errors import WorldError
from pinfold.core.evolve import evolve
from pinfold.core.ids import (
    AUTHORITATIVE,
    NO_COPY,
    REMOTE,
    CopyId,
    GroupId,
    group_id,
    manifest_hash,
)
from pinfold.core.plain import pack, unpack
from pinfold.system.clock import wall_time

STAGING: Final = ".migrating"
PREAMBLE: Final = struct.Struct("<8sHHIIIQ")
NODE_FIELDS: Final = 8
"""How many leading fields of an old node record are kept.

The remaining fields were block counts, which the node reports again when it registers.
"""
Tables = dict[str, dict[Any, Any]]


class CannotMigrate(WorldError):
    """`pinfold migrate` cannot convert the data. The original is unchanged."""

    exit_code = 2


def migrate(data: Path) -> tuple[int, int]:
    """Convert everything below `data`.

    Returns the numbers of block files and of metadata stores converted.
    """
    paths = [
        Path(folder, name)
        for folder, _, names in os.walk(data, followlinks=True)
        for name in sorted(names)
    ]
    for lock in [
        path
        for path in paths
        if path.name in (lmdb_folder.LOCK_NAME, ssd.LOCK_NAME) and WriterLock.is_held(path)
    ]:
        raise CannotMigrate(f"{lock.parent} is in use: stop the cluster first")
    paths = [path for path in paths if path.parent.name != STAGING]
    paths = list(
        dict.fromkeys(
            [
                path.resolve()
                for path in paths
                if path.suffix == ".blocks" or path.name == "data.mdb"
            ]
        )
    )
    with ExitStack() as cleanup:
        for folder in {path.parent / STAGING for path in paths}:
            shutil.rmtree(folder, ignore_errors=True)
            cleanup.callback(shutil.rmtree, folder, ignore_errors=True)
        try:
            files, stores = _write_converted_files_to_staging(paths)
        except OSError as error:
            raise CannotMigrate(f"cannot convert {data}: {error}. Nothing was changed") from error
        for path in (*files, *stores):
            _staging_path(path).replace(path)
        for folder in {path.parent for path in paths}:
            descriptor = os.open(folder, os.O_RDONLY)
            cleanup.callback(os.close, descriptor)
            os.fsync(descriptor)
    return len(files), len(stores)


def _staging_path(path: Path) -> Path:
    return path.parent / STAGING / path.name


def _write_converted_files_to_staging(paths: list[Path]) -> tuple[list[Path], list[Path]]:
    headers = {
        path: header
        for path in paths
        if path.suffix == ".blocks" and (header := _read_old_header(path))
    }
    stores = {
        path: found
        for path in paths
        if path.suffix == ".mdb" and (found := _read_old_records(path.parent))
    }
    specs = [header["spec"] for header in headers.values()]
    specs += [
        record[0][1] for _, tables in stores.values() for record in tables[effects.GROUPS].values()
    ]
    ids = _map_old_group_ids_to_new([_convert_group_spec(spec) for spec in specs])
    converted = dict([_convert_file(path, header, ids) for path, header in headers.items()])
    for path, (identity, tables) in stores.items():
        _convert_metadata_store(path, identity, tables, converted)
    for path in (*headers, *stores):
        shutil.copymode(path, _staging_path(path))
        if os.geteuid() == 0:
            os.chown(_staging_path(path), path.stat().st_uid, path.stat().st_gid)
    return list(headers), list(stores)


def _convert_group_spec(old: Any) -> Spec:
    """Convert a group's spec to the current format, which adds `key.root` and `checksum`."""
    return unpack(Spec, [old[0], [*old[1], ""], *old[2:], fastest_checksum_name()])


def _map_old_group_ids_to_new(specs: list[Spec]) -> dict[GroupId | None, GroupId]:
    old: dict[GroupId, GroupId] = {}
    for spec in specs:
        if old.setdefault(group_id(spec.key), spec.group) != spec.group:
            raise CannotMigrate(
                f"two groups would both have the key {spec.key}: evict {spec.group.hex()} with "
                "the old release"
            )
    return {before: after for after, before in old.items()}


def _make_corruption_error(path: Path) -> CannotMigrate:
    return CannotMigrate(
        f"{path} is corrupt: delete it and run the command again. Nothing was changed"
    )


def _read_old_header(path: Path) -> dict[str, Any] | None:
    """Read the header of a block file of format 1. Return None for another format."""
    with path.open("rb") as file:
        magic, version, _, offset, length, expected, size = PREAMBLE.unpack(
            file.read(PREAMBLE.size).ljust(PREAMBLE.size)
        )
        if magic != blockfile.MAGIC or version != 1:
            return None
        header_bytes = file.read(max(0, min(offset, blockfile.HEADER_BYTES_MAX) - PREAMBLE.size))
    if (
        zlib.crc32(PREAMBLE.pack(magic, version, 0, offset, length, 0, size) + header_bytes)
        != expected
    ):
        raise _make_corruption_error(path)
    header = json.loads(
        header_bytes[:length],
        object_hook=lambda value: bytes.fromhex(value["hex"]) if "hex" in value else value,
    )
    return {**header, "offset": offset}


def _convert_file(
    path: Path, header: dict[str, Any], ids: dict[GroupId | None, GroupId]
) -> tuple[CopyId, tuple[Spec, bytes]]:
    """Verify a block file and stage it in the current format.

    The checksums are recomputed as a put now computes them, so that putting the same data again
    succeeds.
    """
    copy = CopyId(*header["copy"])
    old = _convert_group_spec(header["spec"])
    spec = evolve(old, group=ids[old.group], parent=ids.get(old.parent))
    _staging_path(path).parent.mkdir(mode=0o700, exist_ok=True)
    with path.open("rb") as source, _staging_path(path).open("wb") as target:
        source.seek(header["offset"])
        target.seek(blockfile.compute_file_layout(copy, spec).data_offset)
        sums = []
        for size, expected in zip(spec.sizes, header["checksums"], strict=True):
            block = source.read(size)
            if get_checksum_function(spec.key.layout.checksum)(block) != expected:
                raise _make_corruption_error(path)
            sums.append(get_checksum_function(spec.checksum)(block))
            target.write(block)
        manifest = manifest_hash(spec.checksum, spec.sizes, tuple(sums))
        target.seek(0)
        target.write(blockfile.encode_header(copy, spec, sums, manifest))
        target.flush()
        os.fsync(target.fileno())
    return copy, (spec, manifest)


def _read_old_records(folder: Path) -> tuple[StoreIdentity, Tables] | None:
    """Read the undecoded records of a metadata store of format 2. Return None for another
    format.
    """
    try:
        with LmdbStore(
            folder, dict.fromkeys(RECORD_TYPES, tuple), readonly=True, versions=2
        ) as store:
            tables = store.load()
            return (store.identity, tables) if tables[effects.META] else None
    except StoreVersion:
        return None


def _convert_metadata_store(
    path: Path, identity: StoreIdentity, old: Tables, files: dict[CopyId, tuple[Spec, bytes]]
) -> None:
    """Stage a metadata store in the current format, as if it had been restored from a backup.

    Nodes and shared stores then report their groups. Objects converted in this run are recorded
    immediately.
    """
    nodes = {
        name: unpack(Node, [*record[:NODE_FIELDS], 0])
        for name, record in old[effects.NODES].items()
    }
    tables: Tables = {
        effects.META: {effects.META: Meta(*old[effects.META][effects.META])},
        effects.NODES: nodes,
    }
    groups = tables[effects.GROUPS] = {}
    for (old_id, old_spec, *other_fields), copies in old[effects.GROUPS].values():
        record = unpack(
            GroupRecord, [[old_id, pack(_convert_group_spec(old_spec)), *other_fields], copies]
        )
        for copy in [
            copy
            for copy in record.copies
            if copy.store and copy.role is AUTHORITATIVE and copy.id in files
        ]:
            spec, manifest = files[copy.id]
            group = evolve(record.group, id=spec.group, spec=spec, manifest=manifest)
            group = evolve(group, state=REMOTE, target=NO_COPY, source=NO_COPY)
            groups[spec.group] = GroupRecord(group, (evolve(copy, slots=spec.slots),))
    directory = Directory(DirectoryConfig(), Directory.load(tables))
    writes = directory.restore(
        0, restoration.revision_upper_bound_for_time(int(wall_time())), cluster=identity.store_id
    ).persist
    folder = _staging_path(path).parent
    with LmdbStore(
        folder,
        RECORD_TYPES,
        owner=identity.owner,
        shard=identity.shard,
        store_id=identity.store_id,
        versions=FORMAT,
    ) as store:
        store.fence(directory.state.meta.term)
        if store.commit(writes) is not Outcome.DONE:
            raise CannotMigrate(f"cannot write the metadata: {store.failure}. Nothing was changed")
