"""The files that a process has open, as the kernel reports them."""

from contextlib import suppress
from pathlib import Path


def read_descriptors(pid="self"):
    """Map each descriptor's path in /proc to the file that it has open."""
    targets = {}
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):  # closed since the listing
            targets[descriptor] = descriptor.readlink()
    return targets


def list_open_files(folder):
    """Return the paths at or below `folder` that this process has open."""
    return [str(path) for path in read_descriptors().values() if path.is_relative_to(folder)]
