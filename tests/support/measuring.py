"""Measures the test's process: its threads, mappings, descriptors, memory and garbage.

In a worker, earlier tests and their finalizers change all of these at any time. So each function
requires the marker `own_process`.
"""

import gc
import mmap
import os
import re
import sys
import threading
import tracemalloc
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple

from tests.support.launcher.own_process import require_own_process

ENTRY = re.compile(
    r"^([0-9a-f]+)-[0-9a-f]+ (\S+) \S+ \S+ (\d+) *(.*?)$.*?^VmFlags:(.*?)$",
    re.DOTALL | re.MULTILINE,
)


class Mapping(NamedTuple):
    start: int
    permissions: str
    inode: int
    path: str
    flags: frozenset


def read_smaps():
    require_own_process()
    return Path("/proc/self/smaps").read_text()


def list_mappings(inode=None):
    """Return all mappings, or those of one file.

    The kernel prints the list in parts, and can repeat an entry if the list changes in between.
    """
    found = {
        Mapping(int(start, 16), permissions, int(number), path, frozenset(flags.split()))
        for start, permissions, number, path, flags in ENTRY.findall(read_smaps())
    }
    return {mapping for mapping in found if inode in (None, mapping.inode)}


def list_running_threads():
    """Return the threads of `threading.enumerate` that have not exited.

    A finalizer can run in a thread that `threading` did not start. If it asks for the current
    thread, Python 3.11 lists a placeholder, which stays after that thread's exit.
    """
    require_own_process()
    threads = threading.enumerate()
    running_ids = sys._current_frames().keys()
    # A thread has no ID while it starts.
    return {thread for thread in threads if thread.ident is None or thread.ident in running_ids}


def count_descriptors():
    require_own_process()
    return len(os.listdir("/proc/self/fd"))


def read_resident_bytes():
    require_own_process()
    _, resident_pages, *_ = Path("/proc/self/statm").read_text().split()
    return int(resident_pages) * mmap.PAGESIZE


def count_allocated_blocks():
    require_own_process()
    return sys.getallocatedblocks()


@contextmanager
def trace_memory():
    """Yield an object that gets, on exit, the `kept_bytes` and `peak_bytes` of the block."""
    require_own_process()
    traced = SimpleNamespace()
    tracemalloc.start()
    try:
        yield traced
        traced.kept_bytes, traced.peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()


@contextmanager
def capture_reference_cycles():
    """Yield a list that is filled, on exit, with the objects that only the collector could free."""
    require_own_process()
    found = []
    gc.collect()
    gc.disable()
    try:
        yield found
        gc.set_debug(gc.DEBUG_SAVEALL)
        gc.collect()
        found += gc.garbage
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
        gc.enable()
