"""The memory mappings of this process, which other tests and their threads change at any time."""

import re
from pathlib import Path
from typing import NamedTuple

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


def list_mappings(inode=None):
    """Return all mappings, or those of one file.

    The kernel prints the list in parts, and can repeat an entry if the list changes in between.
    """
    entries = ENTRY.findall(Path("/proc/self/smaps").read_text())
    found = {
        Mapping(int(start, 16), permissions, int(number), path, frozenset(flags.split()))
        for start, permissions, number, path, flags in entries
    }
    return {mapping for mapping in found if inode in (None, mapping.inode)}
