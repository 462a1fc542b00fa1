"""Storage faults for one process, simulated by wrapping `os`, S3 and LMDB calls."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import wraps
from pathlib import Path
from typing import Any, Final

from pinfold.backends.base import StoreFull
from pinfold.backends.tier import TierRefused
from pinfold.backends.tiers.files import translate_os_errors
from pinfold.core.driver import Outcome
from pinfold.system.clock import monotonic
from pinfold.testing.chaos.rules import Rule, Rules

WRITE_CALLS: Final = ("write", "writev", "pwrite", "pwritev", "posix_fallocate")
DATA_CALLS: Final = (
    *WRITE_CALLS,
    "read",
    "readv",
    "pread",
    "preadv",
    "fsync",
    "fdatasync",
    "listdir",
    "scandir",
)
"""The `os` calls that slow storage delays. Hung storage also blocks `METADATA_CALLS`."""
METADATA_CALLS: Final = (
    "open",
    "stat",
    "lstat",
    "rename",
    "replace",
    "link",
    "unlink",
    "ftruncate",
    "statvfs",
)
CHANGING_CALLS: Final = (
    *WRITE_CALLS,
    *("fsync", "fdatasync", "create", "rename", "replace", "link", "unlink", "ftruncate"),
)
"""The calls that write-protected storage refuses. `create` is an `open` for writing."""
WRITE_FLAGS: Final = os.O_WRONLY | os.O_RDWR | os.O_CREAT
RECHECK_S: Final = 5.0
"""The longest time for which a hung call waits before it reads the rules again."""


class StorageFaults:
    """The storage faults of the process called `name`."""

    def __init__(self, rules: Rules, name: str) -> None:
        self._rules = rules
        self._name = name
        self._unused_disk: tuple[Path, Path] | None = None

    def report_first_use(self, disk: Path, marker: Path) -> None:
        """Create `marker` once a wrapped call reads or writes a file in `disk`."""
        self._unused_disk = disk, marker

    def _note_use(self, call: str, file: Any) -> None:
        if (unused := self._unused_disk) and (call in WRITE_CALLS or "read" in call):
            disk, marker = unused
            with suppress(OSError, TypeError):
                if Path(_find_path(file)).is_relative_to(disk):
                    self._unused_disk = None
                    marker.touch()

    def install(self) -> None:
        for call in (*DATA_CALLS, *METADATA_CALLS):
            setattr(os, call, self._wrap_os_call(call, getattr(os, call)))
        with suppress(TierRefused):  # obstore is not installed
            self._wrap_bucket_requests()
        with suppress(ImportError):
            from pinfold.backends.metadata.lmdb_database import Database

            commit = Database.write

            def write_with_faults(database: Database, *arguments: Any, **options: Any) -> Any:
                try:
                    self._apply_faults("write", database.folder)
                except OSError as error:
                    return Outcome.NOT_DONE, StoreFull(
                        f"cannot write to the store in {database.folder}: {error.strerror}"
                    )
                return commit(database, *arguments, **options)

            setattr(Database, "write", write_with_faults)  # noqa: B010  type checkers reject the assignment

    def _wrap_bucket_requests(self) -> None:
        from pinfold.backends.tiers.objects import BucketFiles

        real = BucketFiles._translate_s3_errors

        @contextmanager
        def request_with_faults(files: BucketFiles, verb: str, name: str = "") -> Iterator[None]:
            call = {"writing": "create", "deleting": "unlink"}.get(verb, "read")
            call = "write" if call == "create" and ".blocks" in name else call
            with translate_os_errors(f"{verb} {name}"):
                self._apply_faults(call, files.directory, is_delayed=True)
            with real(files, verb, name):
                yield

        setattr(BucketFiles, "_translate_s3_errors", request_with_faults)  # noqa: B010

    def _wrap_os_call(self, call: str, real: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(real)
        def call_with_faults(*arguments: Any, **options: Any) -> Any:
            if arguments:
                is_for_writing = call == "open" and arguments[1:] and arguments[1] & WRITE_FLAGS
                self._apply_faults("create" if is_for_writing else call, arguments[0])
            return real(*arguments, **options)

        return call_with_faults

    def _apply_faults(self, call: str, file: Any, *, is_delayed: bool = False) -> None:
        self._note_use(call, file)
        started = monotonic()
        while True:
            version = self._rules.version
            rules = self._matching_rules(file)
            kinds = {rule.kind for rule in rules}
            delay = sum(rule.value for rule in rules if is_delayed or call in DATA_CALLS)
            remaining = started + delay - monotonic()
            if "hang" in kinds:
                self._rules.wait_for_change(version, RECHECK_S)
            elif remaining > 0:
                self._rules.wait_for_change(version, remaining)
            elif "full" in kinds and call in WRITE_CALLS:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            elif "protect" in kinds and call in CHANGING_CALLS:
                raise OSError(errno.EROFS, os.strerror(errno.EROFS))
            else:
                return

    def _matching_rules(self, file: Any) -> list[Rule]:
        rules = [
            rule
            for rule in self._rules.list_rules_for_source(self._name)
            if rule.kind in ("slow", "hang", "full", "protect")
        ]
        if rules:
            with suppress(OSError, TypeError):  # the wrapped call will raise the same error
                path = _find_path(file)
                return [rule for rule in rules if f"{path}/".startswith(f"{rule.target}/")]
        return []


def _find_path(file: Any) -> str:
    if isinstance(file, int):
        return os.readlink(f"/proc/self/fd/{file}")
    return str(file) if str(file).startswith("s3://") else os.path.abspath(os.fsdecode(file))
