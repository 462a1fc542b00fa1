"""A monotonic clock on which pinfold's timeouts outlast the stalls of a busy host."""

import time

from pinfold.system import clock

SLOWDOWN = 5
"""The real seconds in one second of the slow clock."""


def start():
    """Slow this process's clock from now on."""
    origin_ns = clock.monotonic_ns()
    started_ns = time.monotonic_ns()
    clock.set_monotonic_source(lambda: origin_ns + (time.monotonic_ns() - started_ns) // SLOWDOWN)


def stop():
    """Return to the real clock, which is a jump forward."""
    clock.set_monotonic_source(time.monotonic_ns)
