"""Puts a process at its limit on open files, memory or threads."""

from __future__ import annotations

import mmap
import resource
import threading
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Final

from pinfold.testing.chaos.rules import ANY, Rules

RESOURCES: Final = ("files", "memory", "threads")
SPARE_BYTES: Final = 6 << 20
"""The memory that stays for the interpreter's small objects. It is less than a thread's stack."""


def lower_limit(pid: int, name: str) -> Callable[[], None]:
    """Limit a process to the `files` or `memory` that it uses, and return a function to undo it."""
    if name == "files":
        used = {int(path.name) for path in Path(f"/proc/{pid}/fd").iterdir()}
        kind = resource.RLIMIT_NOFILE
        limit = next(fd for fd in count() if fd not in used)
    else:
        pages = int(Path(f"/proc/{pid}/statm").read_text().split()[0])
        kind = resource.RLIMIT_AS
        limit = pages * mmap.PAGESIZE + SPARE_BYTES
    before = resource.prlimit(pid, kind)
    resource.prlimit(pid, kind, (limit, before[1]))

    def restore() -> None:
        with suppress(ProcessLookupError):
            resource.prlimit(pid, kind, before)

    return restore


def install_thread_limit(rules: Rules, name: str) -> None:
    """Fail the start of threads under a rule, because the kernel's limit exempts root."""
    start = threading.Thread.start

    def start_unless_limited(self: threading.Thread) -> None:
        if rules.matching_rule_values("threads", name, ANY):
            raise RuntimeError("can't start new thread")
        start(self)

    threading.Thread.start = start_unless_limited  # type: ignore[method-assign]
