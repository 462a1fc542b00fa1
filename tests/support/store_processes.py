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


def say(*words: object) -> None:
    print(*words, flush=True)


def hold(folder: str) -> None:
    """Open the store for writing, print "open", and wait until stdin closes."""
    with LmdbStore(folder, KIT_SCHEMA):
        say("open")
        sys.stdin.read()


def look(folder: str) -> None:
    """Read the first record of a scan, print "reads", and wait to be killed."""
    with LmdbStore(folder, KIT_SCHEMA, readonly=True) as store:
        scan = store.scan()
        next(scan)
        say("reads")
        sys.stdin.read()


def usurp(folder: str, term: int) -> None:
    """Claim a term as if the other writer's lock were lost.

    That happens if the lock file is deleted manually, or on a file system without locks.
    """
    os.unlink(os.path.join(folder, "pinfold.lock"))
    with LmdbStore(folder, KIT_SCHEMA, verify=False) as store:
        store.fence(term)
        say(store.term)


def stream(folder: str) -> None:
    """Commit batches of three records forever, and print each batch's number once it is DONE."""
    store = LmdbStore(folder, KIT_SCHEMA)
    for n in count():
        batch = [("small", (n, part), Small(n, "x" * 300)) for part in range(3)]
        if n >= 10:
            batch += [("small", (n - 10, part), None) for part in range(3)]
        if store.commit(batch) is Outcome.DONE:
            say(n)


def fill(folder: str, limit: int) -> None:
    """Commit until a file size limit is hit, lift the limit, retry, and print the outcomes."""
    store = LmdbStore(folder, KIT_SCHEMA)
    store.fence(1)
    resource.setrlimit(resource.RLIMIT_FSIZE, (limit, resource.RLIM_INFINITY))
    done = 0
    while (outcome := commit(store, done)) is Outcome.DONE:
        done += 1
    say(outcome.name, type(store.failure).__name__, len(store.load()["small"]) == 8 * done)
    say(commit(store, done).name, len(store.load()["small"]) == 8 * done)
    resource.setrlimit(resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
    say(commit(store, done).name, len(store.load()["small"]) == 8 * (done + 1))
    store.close()
    with LmdbStore(folder, KIT_SCHEMA) as store:
        say(len(store.load()["small"]) == 8 * (done + 1), store.term)


def commit(store: LmdbStore, number: int) -> Outcome:
    return store.commit([("small", (number, part), Small(part, "x" * 2000)) for part in range(8)])


def fork(folder: str) -> None:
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
                say("child", call())
            except StoreError as error:
                say("child", type(error).__name__)
        store.close()
        if os.fork() == 0:  # an orphan that outlives parent and child
            for descriptor in (0, 1, 2):
                os.close(descriptor)
            time.sleep(5)
            os._exit(0)
        os._exit(0)
    os.waitpid(child, 0)
    store.commit([("small", 3, Small(3))])
    say("parent", sorted(store.load()["small"]), store.term)
    os._exit(0)  # exit without closing the store, like a killed process


def denied(folder: str) -> None:
    """Open the store as a user without permission, and print the errors."""
    if os.getuid() == 0:
        os.setgroups([])
        os.setgid(65534)
        os.setuid(65534)
    for readonly in (False, True):
        try:
            LmdbStore(folder, KIT_SCHEMA, readonly=readonly)
        except StoreError as error:
            say(type(error).__name__, error.exit_code)


COMMANDS = {
    "hold": hold,
    "look": look,
    "usurp": usurp,
    "stream": stream,
    "fill": fill,
    "fork": fork,
    "denied": denied,
}

if __name__ == "__main__":
    word, where, *numbers = sys.argv[1:]
    COMMANDS[word](where, *map(int, numbers))
