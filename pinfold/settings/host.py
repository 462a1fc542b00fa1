"""The default host label of nodes and clients."""

from __future__ import annotations

import socket
from functools import cache

from pinfold.transport.local_sockets import read_host_id


@cache
def read_short_kernel_boot_id() -> str:
    """Return a label for this host: the first characters of the kernel's boot ID.

    Containers on one host share the boot ID, although their host names differ.
    """
    return read_host_id()[:8] or socket.gethostname()
