"""Makes this process look like macOS to pinfold. It shows nothing about APFS or Apple's GPUs."""

import ctypes
import errno
import mmap
import os
import re
import resource
import select
import socket
import sys
import time

LINUX_NAMES = {
    os: "eventfd.*|EFD_.*|memfd.*|MFD_.*|posix_fa.*|POSIX_FADV.*|O_(DIRECT|PATH|TMPFILE|NOATIME)"
    "|pipe2|fdatasync|sched_.etaffinity|pidfd.*|splice|RWF_.*|.*xattr|copy_file_range",
    select: "epoll|EPOLL.*|POLLRDHUP",
    mmap: "MADV_(DONTDUMP|DONTFORK|HUGEPAGE|REMOVE)|MAP_POPULATE",
    socket: "SO_PEERCRED|TCP_(KEEPIDLE|USER_TIMEOUT|CORK|QUICKACK)|SOCK_(CLOEXEC|NONBLOCK)"
    "|MSG_(MORE|CMSG_CLOEXEC)",
    time: "CLOCK_BOOTTIME",
}
LINUX_SYMBOLS = {"fallocate", "syncfs", "memfd_create", "prctl", "mallopt", "mremap"}
OPEN_FILES_MAX = 256


def remove_linux_interfaces():
    """Call this after importing other libraries, which are built for Linux, and before pinfold."""
    assert "pinfold" not in sys.modules
    for module, pattern in LINUX_NAMES.items():
        for name in [name for name in vars(module) if re.fullmatch(pattern, name)]:
            delattr(module, name)
    os.process_cpu_count = os.cpu_count  # as `os` defines it without `sched_getaffinity`
    find_symbol = ctypes.CDLL.__getitem__

    def find_portable_symbol(library, name):
        if name in LINUX_SYMBOLS:
            raise AttributeError(name)
        return find_symbol(library, name)

    ctypes.CDLL.__getitem__ = find_portable_symbol
    sys.addaudithook(hide_linux_files)
    resource.setrlimit(resource.RLIMIT_NOFILE, (OPEN_FILES_MAX, OPEN_FILES_MAX))
    sys.platform = "darwin"


def hide_linux_files(event, arguments):
    is_access = event in ("open", "os.listdir", "os.scandir")
    if is_access and str(arguments[0]).startswith(("/proc", "/sys/")):
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), arguments[0])
