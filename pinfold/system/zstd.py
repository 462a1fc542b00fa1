"""Python's zstd module, which is a backport before Python 3.14."""

from __future__ import annotations

import sys
from types import ModuleType


def import_zstd() -> ModuleType:
    """Return `compression.zstd` or its backport. Raises ImportError with the remedy."""
    try:
        if sys.version_info >= (3, 14):
            from compression import zstd
        else:
            from backports import zstd  # pyright: ignore[reportMissingImports]
    except ImportError:
        raise ImportError(
            "zstd needs a Python 3.14 or later that was built with it; "
            "before 3.14, pip install '.[zstd]' in a clone"
        ) from None
    return zstd
