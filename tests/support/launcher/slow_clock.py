"""A monotonic clock on which pinfold's timeouts outlast the stalls of a busy host."""

from contextlib import contextmanager

from pinfold.system import clock
from tests.support.launcher.startup.sitecustomize import SLOWDOWN as SLOWDOWN
from tests.support.launcher.startup.sitecustomize import make_slow_source, read_real_ns


def start():
    """Slow this process's clock from now on."""
    skip(0)


def skip(seconds):
    """Move this process's slow clock forward, instead of waiting for a timeout."""
    clock.set_monotonic_source(make_slow_source(clock.monotonic_ns() + int(seconds * 1e9)))


@contextmanager
def freeze():
    """Let no time pass in this process, for a script that even a short timer would change."""
    now_ns = clock.monotonic_ns()
    clock.set_monotonic_source(lambda: now_ns)
    try:
        yield
    finally:
        start()


def stop():
    """Return to the real rate, and catch up with the real clock if that is ahead."""
    lead_ns = max(0, clock.monotonic_ns() - read_real_ns())
    clock.set_monotonic_source(lambda: read_real_ns() + lead_ns)
