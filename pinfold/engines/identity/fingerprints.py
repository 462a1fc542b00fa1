"""The folder in which one user's processes remember the results of slow hashes."""

from __future__ import annotations

import os
import re
from contextlib import suppress
from pathlib import Path


def find_fingerprint_folder() -> Path:
    cache = os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache"
    return Path(cache, "pinfold", "fingerprints")


def read_fingerprint(entry: Path, digits: int) -> str:
    """Return the hexadecimal hash in a file, or "" if that is missing or incomplete."""
    with suppress(OSError, UnicodeError):
        if re.fullmatch(f"[0-9a-f]{{{digits}}}", cached := entry.read_text(encoding="ascii")):
            return cached
    return ""
