"""The platform check.

`pinfold.core` and `pinfold.verify` are portable. `LocalCache` also runs on macOS (`file_calls.py`,
`wakeups.py`). Servers and their clients use epoll, eventfd and memfd.
"""

import sys
from importlib.util import find_spec
from typing import Final

IS_LINUX: Final = sys.platform.startswith("linux") and find_spec("fcntl") is not None
HAS_LOCAL_CACHE: Final = IS_LINUX or (sys.platform == "darwin" and find_spec("fcntl") is not None)


class NeedsLinux(ImportError):
    """The feature is not available on this operating system."""

    exit_code = 2


def require_linux(feature: str) -> None:
    if not IS_LINUX:
        raise NeedsLinux(f"{feature} needs Linux: use a container, a virtual machine or WSL 2")
