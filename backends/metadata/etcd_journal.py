"""The key layout of a metadata store in etcd.

Commits are appended to a journal, which a background thread merges into one key per record.

    c/id        the store's identity, and the ID of the etcd cluster that it was written to
    c/term      the highest claimed term. Every write is conditional on it
    c/head      the number of the last commit, and a nonce
    c/folded    the number of the last commit that has been merged into r/
    j/N,PART    commit N, in several parts if it is large. Valid once c/head reaches N
    r/KEY       a record. An empty value stands for a large record in x/HASH,PART

The journal keeps a commit atomic beyond etcd's limits of 128 operations and 1.5 MiB per
transaction.
"""

from __future__ import annotations

import heapq
import struct
from collections.abc import Iterable, Iterator, Sequence
from hashlib import sha256
from typing import Final

from pinfold.backends.base import StoreCopied, StoreDamaged, StoreFenced
from pinfold.backends.metadata.etcd_client import EtcdClient, EtcdView, Operation, prefix_range_end
from pinfold.backends.metadata.records import add_checksum, verify_checksum
from pinfold.packing import Packer

CONTROL: Final = b"c/"
ID: Final = b"c/id"
TERM: Final = b"c/term"
HEAD: Final = b"c/head"
FOLDED: Final = b"c/folded"

PART_BYTES: Final = 500_000
TXN_OPERATIONS: Final = 120
FOLD_BYTES: Final = 1_000_000

Change = tuple[bytes, bytes | None]
_CHANGES: Final = Packer(tuple[Change, ...])
_PART: Final = struct.Struct(">2sQI")


def _split_into_pieces(data: bytes) -> list[bytes]:
    return [data[start : start + PART_BYTES] for start in range(0, len(data), PART_BYTES)]


def _large_record_prefix(key: bytes) -> bytes:
    return b"x/" + sha256(key).digest()


def check_not_rolled_back(
    etcd: EtcdClient, view: EtcdView, before: tuple[int, int, int]
) -> tuple[int, int, int]:
    """Return the store's progress, or raise StoreCopied if it is behind `before`.

    This detects a snapshot that was restored with `--bump-revision`.
    """
    progress = view[ID].mod_revision, view.get_int(TERM), view.get_int(HEAD)
    # A new identity starts afresh, unless it only marks the store as a copy.
    is_replaced = progress[0] > before[0] and not view[ID].value.endswith(b" 0]")
    if not is_replaced and any(map(int.__lt__, progress, before)):
        raise StoreCopied(
            f"{etcd.name} was rolled back; stop all directories and run `pinfold restore`"
        )
    return progress


def encode_commit(number: int, changes: Iterable[Change]) -> list[tuple[bytes, bytes]]:
    """Encode commit `number` as journal keys and values, split into pieces that etcd accepts.

    The first byte of a value is 1 in the last piece, and 0 otherwise.
    """
    pieces = _split_into_pieces(add_checksum(b"%d" % number, _CHANGES.encode(tuple(changes))))
    return [
        (_PART.pack(b"j/", number, n), bytes([n == len(pieces)]) + piece)
        for n, piece in enumerate(pieces, 1)
    ]


def read_commits(etcd: EtcdClient, view: EtcdView, after: int) -> Iterator[tuple[Change, ...]]:
    """Yield the commits from number `after + 1` up to the last one in the snapshot `view`.

    Commits that have already been merged and removed from the journal are read from etcd's history.
    """
    views = [view]
    while views[-1].get_int(FOLDED) > after:
        views.append(
            etcd.read_prefix_snapshot(CONTROL, revision=views[-1][FOLDED].mod_revision - 1)
        )
    for snapshot in reversed(views):
        head = snapshot.get_int(HEAD)
        pieces = []
        if after < head:
            for key, value in etcd.read_range(
                b"j/", snapshot.revision, _PART.pack(b"j/", after + 1, 0), 16
            ):
                # Skip leftover parts of an interrupted commit.
                if _PART.unpack(key)[1] == after + 1 <= head:
                    pieces.append(value[1:])
                    if value[:1] == b"\1" and (
                        body := verify_checksum(b"%d" % (after + 1), b"".join(pieces))
                    ):
                        after += 1
                        pieces = []
                        yield _CHANGES.decode(body)
        if after < head:
            raise StoreDamaged(
                f"the store {etcd.name} is damaged: commit {after + 1} is missing or corrupt"
            )


def read_records(etcd: EtcdClient, view: EtcdView) -> Iterator[tuple[bytes, bytes]]:
    """Return all encoded records at the revision of `view`, in key order."""
    recent = {
        key: value
        for changes in read_commits(etcd, view, view.get_int(FOLDED))
        for key, value in changes
    }
    folded = (row for row in read_merged_records(etcd, view) if row[0] not in recent)
    return heapq.merge(
        folded, sorted((key, value) for key, value in recent.items() if value is not None)
    )


def read_merged_records(
    etcd: EtcdClient, view: EtcdView, start: bytes = b""
) -> Iterator[tuple[bytes, bytes]]:
    """Yield the records from the key `start` on, without the changes that only the journal has."""
    for key, value in etcd.read_range(b"r/", view.revision, b"r/" + start):
        pieces = () if value else etcd.read_range(_large_record_prefix(key[2:]), view.revision)
        yield key[2:], value or b"".join(piece for _, piece in pieces)


def write_records(
    etcd: EtcdClient, conditions: Sequence[Operation], changes: Iterable[Change]
) -> None:
    """Write records to their own etcd keys (prefix r/), in as many transactions as needed.

    Raises StoreFenced if one of the transaction conditions fails.
    """
    large = {key[:-1] for key in etcd.read_prefix_snapshot(b"x/", keys_only=True)}
    batch: list[Operation] = []
    size = 0

    def commit_batch(operations: list[Operation]) -> None:
        if not etcd.run_transaction(conditions, operations):
            raise StoreFenced(f"another writer has claimed the store {etcd.name}")

    for key, value in changes:
        pieces = _split_into_pieces(value) if value and len(value) > PART_BYTES else []
        for n, piece in enumerate(pieces):
            commit_batch([etcd.make_put(_large_record_prefix(key) + bytes([n]), piece)])
        if large and _large_record_prefix(key) in large:
            batch.append(
                etcd.make_delete(
                    _large_record_prefix(key) + bytes([len(pieces)]),
                    prefix_range_end(_large_record_prefix(key)),
                )
            )
        batch.append(
            etcd.make_delete(b"r/" + key)
            if value is None
            else etcd.make_put(b"r/" + key, b"" if pieces else value)
        )
        size += len(key) + len(value or b"")
        if len(batch) >= TXN_OPERATIONS or size >= PART_BYTES:
            commit_batch(batch)
            batch = []
            size = 0
    commit_batch(batch)


def merge_journal_into_records(etcd: EtcdClient, term_revision: int) -> bool:
    """Merge the oldest journal commits into the per-record keys, and return whether more remain.

    Each attempt first rewrites the key c/folded, and makes its requests conditional on that write.
    So a delayed request of an earlier attempt cannot overwrite a newer record.
    """
    view = etcd.read_prefix_snapshot(CONTROL)
    in_term = etcd.make_revision_condition(TERM, term_revision)
    start_revision = etcd.run_transaction(
        [in_term, etcd.make_revision_condition(FOLDED, view[FOLDED].mod_revision)],
        [etcd.make_put(FOLDED, view[FOLDED].value)],
    )
    if not start_revision:
        return False
    number = view.get_int(FOLDED)
    size = 0
    guard = [in_term, etcd.make_revision_condition(FOLDED, start_revision)]
    latest: dict[bytes, bytes | None] = {}
    for changes in read_commits(etcd, view, number):
        latest.update(changes)
        number += 1
        size += sum([len(value or key) for key, value in changes])
        if size >= 4 * FOLD_BYTES:
            break
    write_records(etcd, guard, latest.items())
    etcd.run_transaction(
        guard,
        [
            etcd.make_delete(b"j/", _PART.pack(b"j/", number + 1, 0)),
            etcd.make_put(FOLDED, b"%d" % number),
        ],
    )
    return number < view.get_int(HEAD)
