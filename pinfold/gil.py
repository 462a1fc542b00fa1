"""When a copy or a hash is long enough to release the GIL."""

from __future__ import annotations

import sys
from typing import Final

_BYTES_PER_S: Final = 2 * 10**9


def should_keep_gil(size_bytes: int) -> bool:
    """Return whether processing this many bytes takes much less than the switch interval.

    Reacquiring the GIL takes that interval beside a busy thread. The limit is 1 MB with the
    interval that the engine adapters set, and 10 MB with Python's default.
    """
    return size_bytes <= sys.getswitchinterval() * _BYTES_PER_S
