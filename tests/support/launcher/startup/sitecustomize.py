"""The source of the slow clock. With this folder on its path, a new interpreter starts on it.

It imports nothing of pinfold, because some tests check what their scripts import.
"""

import time

SLOWDOWN = 5
"""The real seconds in one second of the slow clock."""


def read_real_ns():
    return time.clock_gettime_ns(time.CLOCK_MONOTONIC)


def make_slow_source(now_ns):
    started_ns = read_real_ns()
    return lambda: now_ns + (read_real_ns() - started_ns) // SLOWDOWN


if __name__ == "sitecustomize":
    # pinfold's clock reads this function. The standard library's timeouts read `time.monotonic`.
    time.monotonic_ns = make_slow_source(read_real_ns())
