"""Subprocesses of the LMDB cases: `python processes.py COMMAND [FOLDER [NUMBER]]`.

Each command prints one line per result.
"""

import os
import resource
import sys
from collections.abc import Callable
from typing import Any

from pinfold.backends.base import StoreError
from pinfold.backends.metadata import lmdb_database
from pinfold.backends.metadata.lmdb import LmdbStore
from pinfold.core.driver import Outcome
from pinfold.testing.records import KIT_SCHEMA, Small

BATCH = 8


def print_result(*values: object) -> None:
    print(*values, flush=True)


def make_records(number: int) -> list[tuple[str, Any, Any]]:
    """Return the records of one commit, which must become visible atomically."""
    return [("small", (number, part), Small(number, "x" * 2_000)) for part in range(BATCH)]


def commit_until_lmdb_map_grows(folder: str, commits: int) -> None:
    """Commit into an LMDB map that is far too small, and print each commit's outcome."""
    with LmdbStore(folder, KIT_SCHEMA, map_bytes=65_536) as store:
        for number in range(commits):
            print_result(number, store.commit(make_records(number)).name)
        print_result("map", store._database.map_bytes)


def use_store_after_fork(folder: str) -> None:
    """Fork with an open store: the child's calls must fail, and must not affect the parent."""
    store = LmdbStore(folder, KIT_SCHEMA)
    store.commit(make_records(1))
    idle = os.fork()
    if idle == 0:
        os._exit(0)
    os.waitpid(idle, 0)
    print_result("parent", len(store.load()["small"]))
    child = os.fork()
    if child == 0:
        for call in (store.load, lambda: store.commit(make_records(2)), lambda: store.fence(9)):
            try:
                print_result("child", call())
            except StoreError as error:
                print_result("child", type(error).__name__)
        store.close()
        os._exit(0)
    os.waitpid(child, 0)
    print_result(
        "parent", store.commit(make_records(3)).name, len(store.load()["small"]), store.term
    )
    store.close()


def open_second_writer(folder: str) -> None:
    """Try to open a store for writing while another process has the store open."""
    try:
        LmdbStore(folder, KIT_SCHEMA).close()
        print_result("opened")
    except StoreError as error:
        print_result(type(error).__name__)


def fill_disk(folder: str, limit: int) -> None:
    """Commit until the disk is full, then again with free space, and print each result.

    A file size limit simulates the full disk. The limit does not change the free space that the
    file system reports, so `free_bytes` is patched too.
    """
    store = LmdbStore(folder, KIT_SCHEMA)
    real_free_bytes, lmdb_database.get_available_disk_bytes = (
        lmdb_database.get_available_disk_bytes,
        lambda folder: 0,
    )
    resource.setrlimit(resource.RLIMIT_FSIZE, (limit, resource.RLIM_INFINITY))
    done = 0
    while (outcome := store.commit(make_records(done))) is Outcome.DONE:
        done += 1
        if done > 100:
            break
    print_result(
        outcome.name, type(store.failure).__name__, len(store.load()["small"]) == BATCH * done
    )
    print_result(store.commit(make_records(done)).name, len(store.load()["small"]) == BATCH * done)
    resource.setrlimit(resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
    lmdb_database.get_available_disk_bytes = real_free_bytes
    print_result(
        store.commit(make_records(done)).name, len(store.load()["small"]) == BATCH * (done + 1)
    )
    store.close()
    with LmdbStore(folder, KIT_SCHEMA) as reopened:
        print_result(len(reopened.load()["small"]) == BATCH * (done + 1))


COMMANDS: dict[str, Callable[..., None]] = {
    "grow": commit_until_lmdb_map_grows,
    "fork": use_store_after_fork,
    "hold": open_second_writer,
    "fill": fill_disk,
}

if __name__ == "__main__":
    command, *args = sys.argv[1:]
    COMMANDS[command](*args[:1], *map(int, args[1:]))
