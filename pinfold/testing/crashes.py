"""Fault injection for a metadata store in local files: failing fsync calls, and SIGKILL during a
commit.

The faults are real, not simulated. They work only on Linux, and do not need root.
"""

from __future__ import annotations

import ctypes
import errno
import os
import platform
import signal
import stat
import struct
import time
import traceback
import warnings
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final
from unittest import SkipTest

from pinfold.system.clock import monotonic

SYNC_CALLS: Final = {"x86_64": (26, 74, 75, 306), "aarch64": (227, 82, 83, 267)}
"""System call numbers of msync, fsync, fdatasync and syncfs."""
_PR_SET_SECCOMP = 22
_PR_SET_NO_NEW_PRIVS = 38
_MODE_FILTER = 2
_LOAD_NUMBER = 0x20
_JUMP_IF_EQUAL = 0x15
_RETURN = 0x06
_ALLOW = 0x7FFF_0000
_ERRNO = 0x0005_0000


def fail_syncs_in_this_thread() -> None:
    """Make every sync of the calling thread fail with EIO until the thread exits.

    A seccomp filter does this, so it also affects syncs inside C libraries.
    """
    calls = SYNC_CALLS.get(platform.machine(), ())
    rules = [
        (_LOAD_NUMBER, 0, 0, 0),
        *[(_JUMP_IF_EQUAL, len(calls) - index, 0, call) for index, call in enumerate(calls)],
    ]
    rules += [(_RETURN, 0, 0, _ALLOW), (_RETURN, 0, 0, _ERRNO | errno.EIO)]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *rule) for rule in rules))
    program = ctypes.create_string_buffer(struct.pack("HP", len(rules), ctypes.addressof(code)))
    prctl = ctypes.CDLL(None).prctl
    prctl.argtypes = (ctypes.c_int, *[ctypes.c_ulong] * 4)
    prctl(_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    if not calls or prctl(_PR_SET_SECCOMP, _MODE_FILTER, ctypes.addressof(program), 0, 0):
        raise SkipTest("seccomp filters are not available on this host")


def list_writable_files() -> dict[tuple[int, int], bool]:
    """Return whether each writable regular file of this process is open with O_DSYNC.

    The keys are `(descriptor, inode)`.
    """
    import fcntl  # absent on Windows

    files = {}
    for descriptor in [int(path.name) for path in Path("/proc/self/fd").glob("*")]:
        with suppress(OSError):
            flags = fcntl.fcntl(descriptor, fcntl.F_GETFL)
            status = os.fstat(descriptor)
            if stat.S_ISREG(status.st_mode) and flags & os.O_ACCMODE != os.O_RDONLY:
                files[descriptor, status.st_ino] = bool(flags & os.O_DSYNC)
    return files


def bytes_written_to_disk() -> int:
    """Return the bytes of page cache that the calling thread has dirtied, or 0 if unavailable."""
    try:
        return int(
            Path("/proc/thread-self/io").read_text().partition("\nwrite_bytes:")[2].split()[0]
        )
    except OSError:
        return 0


def kill_during_step(steps: Callable[[], Iterator[None]], fraction: float) -> int:
    """Run `steps` in a child process, and kill it about `fraction` of the way into its third step.

    Return the number of completed steps.
    """
    read_fd, write_fd = os.pipe()
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        child = os.fork()
    if not child:
        try:
            os.close(read_fd)
            for _ in steps():
                os.write(write_fd, b".")
        except BaseException:  # noqa: BLE001  the child must never return into the test runner
            traceback.print_exc()
        finally:
            os._exit(1)
    os.close(write_fd)
    with open(read_fd, "rb", buffering=0) as progress:
        try:
            progress.read(1)
            started = monotonic()
            if not progress.read(1):
                raise AssertionError(
                    "the writer failed in its own process: see its traceback on stderr"
                )
            time.sleep(fraction * (monotonic() - started))
        finally:
            os.kill(child, signal.SIGKILL)
            os.waitpid(child, 0)
        return 2 + len(progress.readall())
