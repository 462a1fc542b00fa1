"""Suspends processes at random, as a busy host does (`--stall`)."""

import os
import random
import signal
from contextlib import suppress
from threading import Event, Lock, Thread

STALL_S = 2.5
PAUSE_S = 1.5
FIRST_STALL_S = 0.1
"""The mean time until the first stall, which most tests must outlast."""


class Staller:
    """Stalls one of its processes at a time, in a thread, and leaves paused ones to the test."""

    def __init__(self):
        self._processes = []
        self._paused = set()
        self._lock = Lock()
        self._end = Event()

    def add(self, process):
        send_signal = process.send_signal

        def note_and_send_signal(number):
            with self._lock:
                if number == signal.SIGSTOP:
                    self._paused.add(process)
                elif number == signal.SIGCONT:
                    self._paused.discard(process)
                send_signal(number)

        process.send_signal = note_and_send_signal
        self._processes.append(process)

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
        while not self._end.wait(pause_s):
            if running := [each for each in self._processes if each.returncode is None]:
                self._stall(generator.choice(running))
                pause_s = PAUSE_S

    def _stall(self, process):
        self._signal_unless_paused(process, signal.SIGSTOP)
        self._end.wait(STALL_S)
        self._signal_unless_paused(process, signal.SIGCONT)

    def _signal_unless_paused(self, process, number):
        with self._lock, suppress(ProcessLookupError):
            if process not in self._paused and process.returncode is None:
                os.kill(process.pid, number)
