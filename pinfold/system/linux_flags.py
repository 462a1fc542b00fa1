"""Linux's own flags, for the modules that macOS imports too. There, each is 0."""

import mmap
import os
import socket
from typing import Final

MADV_DONTDUMP: Final[int] = getattr(mmap, "MADV_DONTDUMP", 0)
MADV_HUGEPAGE: Final[int] = getattr(mmap, "MADV_HUGEPAGE", 0)
O_DIRECT: Final[int] = getattr(os, "O_DIRECT", 0)
O_PATH: Final[int] = getattr(os, "O_PATH", 0)
SO_PEERCRED: Final[int] = getattr(socket, "SO_PEERCRED", 0)
SOCK_NONBLOCK: Final[int] = getattr(socket, "SOCK_NONBLOCK", 0)
