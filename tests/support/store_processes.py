"""Subprocesses for the metadata store tests: `python store_processes.py COMMAND FOLDER [NUMBER]`.

Each command prints one line per result.
"""

import os
import resource
import sys
import time
from itertools import count

from pinfold.backends.base import StoreError
from pinfold.backends.metadata.lmdb import LmdbStore
from pinfold.core.driver import Outcome
from pinfold.testing.records import KIT_SCHEMA, Small


def print_line(*values: object) -> None:
    print(*values, flush=True)


def open_for_writing_and_wait(folder: str) -> None:
    """Open the store for writing, print "open", and wait until stdin closes."""
    with LmdbStore(folder, KIT_SCHEMA):
        print_line("open")
        sys.stdin.read()


def start_scan_and_wait(folder: str) -> None:
    """Read the first record of a scan, print "reads", and wait to be killed."""
    with LmdbStore(folder, KIT_SCHEMA, readonly=True) as store:
        scan = store.scan()
        next(scan)
        print_line("reads")
        sys.stdin.read()


def claim_term_without_lock(folder: str, term: int) -> None:
    """Delete the store's lock file, open the store as a second writer, and claim `term`.

    This simulates a lock file that was deleted manually, or a file system without locks.
    """
    os.unlink(os.path.join(folder, "pinfold.lock"))
    with LmdbStore(folder, KIT_SCHEMA, verify=False) as store:
        store.fence(term)
        print_line(store.term)


def commit_forever(folder: str) -> None:
    """Commit batches of three records forever, and print each batch's number once it is DONE."""
    store = LmdbStore(folder, KIT_SCHEMA)
    for n in count():
        batch = [("small", (n, part), Small(n, "x" * 300)) for part in range(3)]
        if n >= 10:
            batch += [("small", (n - 10, part), None) for part in range(3)]
        if store.commit(batch) is Outcome.DONE:
            print_line(n)


def fill_to_size_limit(folder: str, limit: int) -> None:
    """Commit until a file size limit is hit, lift the limit, retry, and print the outcomes."""
    store = LmdbStore(folder, KIT_SCHEMA)
    store.fence(1)
    resource.setrlimit(resource.RLIMIT_FSIZE, (limit, resource.RLIM_INFINITY))
    done = 0
    while (outcome := commit_batch(store, done)) is Outcome.DONE:
        done += 1
    print_line(outcome.name, type(store.failure).__name__, len(store.load()["small"]) == 8 * done)
    print_line(commit_batch(store, done).name, len(store.load()["small"]) == 8 * done)
    resource.setrlimit(resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
    print_line(commit_batch(store, done).name, len(store.load()["small"]) == 8 * (done + 1))
    store.close()
    with LmdbStore(folder, KIT_SCHEMA) as store:
        print_line(len(store.load()["small"]) == 8 * (done + 1), store.term)


def commit_batch(store: LmdbStore, number: int) -> Outcome:
    return store.commit([("small", (number, part), Small(part, "x" * 2000)) for part in range(8)])


def fork_with_open_store(folder: str) -> None:
    """Fork with an open store, and print what the child and the parent can still do.

    The child must not be able to use the store, its exit must not affect the parent, and it must
    not keep the lock.
    """
    store = LmdbStore(folder, KIT_SCHEMA)
    store.commit([("small", 1, Small(1))])
    scan = store.scan()
    next(scan)
    child = os.fork()
    if child == 0:
        for call in (
            store.load,
            lambda: store.commit([("small", 2, Small(2))]),
            lambda: store.fence(9),
            lambda: list(scan),
        ):
            try:
                print_line("child", call())
            except StoreError as error:
                print_line("child", type(error).__name__)
        store.close()
        if os.fork() == 0:  # an orphan that outlives parent and child
            for descriptor in (0, 1, 2):
                os.close(descriptor)
            time.sleep(5)  # noqa: TID251  its lifetime
            os._exit(0)
        os._exit(0)
    os.waitpid(child, 0)
    store.commit([("small", 3, Small(3))])
    print_line("parent", sorted(store.load()["small"]), store.term)
    os._exit(0)  # exit without closing the store, like a killed process


def open_without_permission(folder: str) -> None:
    """Open the store as a user without permission, and print the errors."""
    if os.getuid() == 0:
        os.setgroups([])
        os.setgid(65534)
        os.setuid(65534)
    for readonly in (False, True):
        try:
            LmdbStore(folder, KIT_SCHEMA, readonly=readonly)
        except StoreError as error:
            print_line(type(error).__name__, error.exit_code)


COMMANDS = {
    "hold": open_for_writing_and_wait,
    "look": start_scan_and_wait,
    "usurp": claim_term_without_lock,
    "stream": commit_forever,
    "fill": fill_to_size_limit,
    "fork": fork_with_open_store,
    "denied": open_without_permission,
}

if __name__ == "__main__":
    command, store_folder, *numbers = sys.argv[1:]
    COMMANDS[command](store_folder, *map(int, numbers))
