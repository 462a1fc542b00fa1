"""Reading and replacing files that operators edit.

Writes preserve access permissions.
"""

from __future__ import annotations

import os
import re
import shutil
import tomllib
from collections.abc import Collection
from pathlib import Path
from typing import Any

from pinfold.system.text_files import read_text
from pinfold.system.watching import SETTLE_NS


def check_last_line(text: str, previous: str) -> None:
    """Raise ValueError if a new version of a list seems to be cut off inside a line.

    Such a line can be valid, with a shorter tenant or port. Some editors never write the last
    line break, so its absence is judged by the `previous` version.
    """
    if not previous or text.endswith("\n"):
        return
    line = text.rpartition("\n")[2].strip()
    last = line.rpartition(",")[2].strip()
    known = [entry.strip() for entry in re.split("[\n,]", previous)]
    if last and last in known:
        # A cut before a comma also ends with a known entry.
        whole_lines = [each.strip() for each in previous.split("\n")[:-1]]
        is_cut = any(each != line and each.startswith(line) for each in whole_lines)
    else:
        is_cut = previous.endswith("\n") or any(entry.startswith(last) for entry in known)
    if is_cut:
        raise ValueError("the last line seems cut off; if it is complete, add a line break")


def describe_list_change(before: Collection[str], after: Collection[str]) -> str:
    """Name the entries that were added and removed, or return "" if there are none."""
    changes = [f"removed {entry}" for entry in sorted({*before} - {*after})]
    changes += [f"added {entry}" for entry in sorted({*after} - {*before})]
    return ", ".join(changes)


def read_toml(file: Path) -> dict[str, Any]:
    """Parse a TOML file. Raises OSError or ValueError.

    A syntax error quotes its line in ASCII, which reveals curly quotes and non-breaking spaces.
    """
    text = read_text(file)
    try:
        return tomllib.loads(text)
    except RecursionError:
        raise ValueError("its values are nested too deeply") from None
    except tomllib.TOMLDecodeError as error:
        line_match = re.search(r"at line (\d+)", str(error))
        line = text.split("\n")[int(line_match[1]) - 1 if line_match else -1]
        raise ValueError(
            f'{error} in {line[:80]!a}; expected [section] or name = "value"'
        ) from None


def copy_owner(source: Path, target: Path) -> None:
    """Give `target` the user and group of `source`. Raises OSError."""
    source_stat, target_stat = source.stat(), target.stat()
    if (source_stat.st_uid, source_stat.st_gid) != (target_stat.st_uid, target_stat.st_gid):
        os.chown(target, source_stat.st_uid, source_stat.st_gid, follow_symlinks=False)


def replace_text(file: Path, text: str) -> None:
    """Replace a file atomically and durably, following symlinks and keeping owner, mode and ACL.

    A new file gets mode 0600. If root creates it, it belongs to the owner of its folder. Raises
    OSError.
    """
    file = Path(os.path.realpath(file))
    partial = file.with_name(f".{file.name}.{os.urandom(4).hex()}")
    try:
        with os.fdopen(
            os.open(partial, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w", encoding="utf-8"
        ) as stream:
            if file.exists():
                copy_owner(file, partial)
                shutil.copystat(file, partial)
            elif os.geteuid() == 0:
                copy_owner(file.parent, partial)
            stream.write(text)
            stream.flush()
            # This version is complete, so date it back: readers need not wait until it is stable.
            written_ns = partial.stat().st_mtime_ns - SETTLE_NS
            os.utime(partial, ns=(written_ns, written_ns))
            os.fsync(stream.fileno())
        partial.replace(file)
    finally:
        partial.unlink(missing_ok=True)
    folder = os.open(file.parent, os.O_RDONLY)
    try:
        os.fsync(folder)
    finally:
        os.close(folder)
