"""Model checking of a takeover: two directory loops share one store.

Every interleaving of their store operations is tried.
"""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from threading import Semaphore

import pytest

from pinfold.backends.base import StoreFenced
from pinfold.backends.metadata.memory import Fault, MemoryStore
from pinfold.core.answers import SessionOpened
from pinfold.core.commands import OpenSession
from pinfold.core.directory.state import RECORD_TYPES, DirectoryConfig
from pinfold.core.effects import SESSIONS
from pinfold.loops.directory.loop import DirectoryLoop
from pinfold.loops.logs import Log
from pinfold.verify.simulator.config import ClusterShape
from pinfold.verify.simulator.trace import Trace
from pinfold.verify.simulator.world import World

EMPTY = MemoryStore(RECORD_TYPES)


class ScheduledProcess:
    """The host, transport and store of one directory loop.

    Its thread pauses before each store operation until the test schedules it.
    """

    stop_reason = ""
    fds = ()
    ready_fds = ()
    on_readable = pause = unreachable = take_problems = lambda self, *given: []
    clock_us = int

    def __init__(self, name, store, stopped, claims):
        self.name = name
        self.store = store
        self.stopped = stopped
        self.claims = claims
        self.scheduled = Semaphore(0)
        self.inbox = []
        self.sessions = []
        self.running = False
        self.loop = DirectoryLoop(
            DirectoryConfig(), self, self, lambda: store.reopen() or self, Log("", threshold=1_000)
        )

    def __getattr__(self, name):
        if self.running and name in ("term", "load", "commit"):
            self.wait_until_scheduled()
        return getattr(self.store, name)

    def wait_until_scheduled(self):
        self.stopped.release()
        self.scheduled.acquire()

    def fence(self, term):
        if self.running:
            self.wait_until_scheduled()
        self.store.fence(term)
        self.claims += [self.name] * (self.claims[-1:] != [self.name])

    def poll(self, *args):
        messages, self.inbox = self.inbox, []
        return messages

    def send(self, target, message):
        if isinstance(message.answer, SessionOpened):
            self.sessions.append(message.answer.session)

    def run(self, clients):
        self.running = True
        try:
            with suppress(StoreFenced):
                if not self.loop.has_term:
                    self.loop.start(self)
                for client in clients:
                    self.inbox.append((client, OpenSession(client, "token", lease_ms=10_000)))
                    self.loop.run_once()
        finally:
            self.running = False
            self.stopped.release()


@pytest.mark.parametrize(
    "faults",
    [None, (), (Fault.UNKNOWN_DONE,), (Fault.UNKNOWN_LOST,), (Fault.REFUSED,) * 3],
    ids=str,
)
def test_takeover_is_safe_in_every_interleaving(faults):
    """No interleaving loses a commit, repeats a session ID or reinstates a superseded leader.

    If `faults` is None, both directories start at once. Otherwise one already leads, and the faults
    are injected into its next commits.
    """
    schedules = [()]
    endings = set()
    with ThreadPoolExecutor(2) as pool:
        while schedules:
            prefix = schedules.pop()
            schedule = []
            claims = []
            futures = []
            store = EMPTY.copy()
            stopped = Semaphore(0)
            both = old, new = [
                ScheduledProcess(name, store.rival(), stopped, claims) for name in ("old", "new")
            ]
            if faults is not None:
                old.loop.start(old)
                old.store.inject(*faults)
            for process, clients in ((old, "ab"), (new, "c")):
                futures.append(pool.submit(process.run, clients))
                stopped.acquire()
            while runnable := [n for n in (0, 1) if both[n].running]:
                if len(schedule) >= len(prefix):
                    schedules += [(*schedule, other) for other in runnable[1:]]
                schedule.append(
                    prefix[len(schedule)] if len(schedule) < len(prefix) else runnable[0]
                )
                both[schedule[-1]].scheduled.release()
                stopped.acquire()
            assert [each.result() for each in futures] == [None, None]
            issued = old.sessions + new.sessions
            leader = old if claims[-1] == "old" else new
            assert len(issued) == len(set(issued)), schedule
            assert (
                set(issued)
                <= set(store.load()[SESSIONS])
                == set(leader.loop.machine.state.sessions)
            ), schedule
            assert len(claims) == len(set(claims)), schedule
            endings.add((bool(old.sessions), bool(new.sessions)))
    assert endings >= {(True, True), (False, True)}


def test_simulated_old_leader_cannot_commit_in_takeover():
    world = World(ClusterShape(seed=5), print, Trace(()))
    world.start_directory()
    world.start_superseding_directory()
    assert world.directory.state.meta.term == 2
