"""Waits and durations for all tests, on the clock that times pinfold's own timeouts."""

import time
from contextlib import contextmanager

try:
    from pinfold.system.clock import monotonic
except ImportError:  # an earlier release runs this file
    from time import monotonic

WAIT_S = 30.0
"""The default timeout. Only a failing test waits this long."""

PROMPT_S = 10.0
"""The limit of a call that must not block. On the slow clock, it is less than a real minute."""

PAUSE_S = 0.05


def now_ms():
    """Return the time for a state machine that the test drives."""
    return int(monotonic() * 1_000)


class Stopwatch:
    """Times a call for a test whose subject is its duration."""

    def __init__(self):
        self._started_s = monotonic()

    @property
    def elapsed_s(self):
        return monotonic() - self._started_s


def wait_until(condition, description="the condition holds", wait_s=WAIT_S, *, pause_s=PAUSE_S):
    """Poll `condition` until it returns a truthy value, and return that value.

    Pass `pause_s=0` if the condition itself waits, as a transport's `poll` does.
    """
    stopwatch = Stopwatch()
    while True:
        # Read the time first, so that a stall is followed by another poll.
        is_last_poll = stopwatch.elapsed_s >= wait_s
        if value := condition():
            return value
        assert not is_last_poll, f"timed out waiting until {description}"
        if pause_s:  # even a sleep of 0 would release the GIL
            time.sleep(pause_s)


def spend_time(seconds):
    """Take at least this long, as a slow device does, or to outlast one of pinfold's timeouts.

    Never use it to let another thread or process catch up.
    """
    stopwatch = Stopwatch()
    while (remaining_s := seconds - stopwatch.elapsed_s) > 0:
        time.sleep(remaining_s)


@contextmanager
def assert_is_prompt(limit_s=PROMPT_S):
    """Fail if the block takes `limit_s`. Make the wait that it must avoid last a minute."""
    stopwatch = Stopwatch()
    yield
    assert stopwatch.elapsed_s < limit_s, "the call has blocked"
