"""The default host label of nodes and clients."""

from __future__ import annotations

import socket
from functools import cache
from pathlib import Path


@cache
def read_short_kernel_boot_id() -> str:
    """Return a label for this host: the first characters of the kernel's boot ID.

    Containers on one host share the boot ID, although their host names differ.
    """
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text()[:8]
    except OSError:
        return socket.gethostname()
