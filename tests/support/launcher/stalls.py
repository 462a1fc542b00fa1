"""Suspends processes at random, as a busy host does (`--stall`)."""

import os
import random
import signal
import subprocess
from contextlib import contextmanager, suppress
from functools import partial
from threading import Event, Lock, Thread

STALL_S = 2.5
PAUSE_S = 1.5
FIRST_STALL_S = 0.1
"""The mean time until the first stall, which most tests must outlast."""
OWN_STALLS_MAX = 3
"""How often one test's own process stalls. More would only prolong the tests that compute."""
SUSPENDER = "while read time; do kill -STOP $PPID; sleep $time; kill -CONT $PPID; echo; done"
"""A shell program that suspends its parent, which cannot resume itself."""


class Staller:
    """Stalls one of its processes at a time, in a thread, and leaves paused ones to the test."""

    def __init__(self):
        self._processes = []
        self._paused = set()
        self._lock = Lock()
        self._end = Event()
        self._suspender = None

    def add(self, process):
        send_signal = process.send_signal
        note_and_send = self.note_pauses(lambda _pid, number: send_signal(number))
        process.send_signal = partial(note_and_send, process.pid)
        self._processes.append(process)

    def note_pauses(self, kill):
        """Wrap a function with which the test signals a process."""

        def note_and_kill(pid, number):
            with self._lock:
                if number == signal.SIGSTOP:
                    self._paused.add(pid)
                elif number == signal.SIGCONT:
                    self._paused.discard(pid)
                kill(pid, number)

        return note_and_kill

    @contextmanager
    def include_own_process(self):
        # It leads a group, so that Ctrl-C cannot end it between its two signals.
        with subprocess.Popen(
            ["sh", "-c", SUSPENDER],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            bufsize=0,
            process_group=0,
        ) as self._suspender:
            try:
                yield
            finally:
                self._suspender.kill()  # a forked copy of the test may hold its input open

    def __enter__(self):
        self._end.clear()
        self._thread = Thread(target=self._stall_until_end, daemon=True)
        self._thread.start()

    def __exit__(self, *error):
        self._end.set()
        self._thread.join()

    def _stall_until_end(self):
        # Hypothesis and some tests seed the module's generator.
        generator = random.Random()
        pause_s = generator.expovariate(1 / FIRST_STALL_S)
        own_stalls_left = OWN_STALLS_MAX if self._suspender else 0
        while not self._end.wait(pause_s):
            running = [each for each in self._processes if each.returncode is None]
            if own_stalls_left and generator.randrange(len(running) + 1) == 0:
                own_stalls_left -= 1
                self._stall_own_process()
            elif running:
                self._stall(generator.choice(running))
            else:
                continue
            pause_s = PAUSE_S

    def _stall_own_process(self):
        self._suspender.stdin.write(f"{STALL_S}\n".encode())
        self._suspender.stdout.readline()

    def _stall(self, process):
        self._signal_unless_paused(process, signal.SIGSTOP)
        self._end.wait(STALL_S)
        self._signal_unless_paused(process, signal.SIGCONT)

    def _signal_unless_paused(self, process, number):
        with self._lock, suppress(ProcessLookupError):
            if process.pid not in self._paused and process.returncode is None:
                os.kill(process.pid, number)
