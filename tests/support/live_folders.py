"""Reads the folders of running servers."""

from contextlib import suppress
from stat import S_ISREG


def read_files(folder):
    """Return the content of every file below `folder`, by path.

    If a listed file is gone, start again, because it may have been renamed.
    """
    for _ in range(1_000):
        with suppress(FileNotFoundError):
            paths = [path for path in folder.rglob("*") if S_ISREG(path.lstat().st_mode)]
            return {path: path.read_bytes() for path in paths}
    raise AssertionError(f"the files in {folder} keep changing")
