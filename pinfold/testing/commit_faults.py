"""The faults that `EmbeddingSuite` injects into a host's store, in whichever process it runs."""

from __future__ import annotations

import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, NoReturn

from attrs import frozen

from pinfold.embed.servers import COMMITTING

PROBE_REQUEST: Final = "suite-atomic"
"""The commit to interrupt is the one that stores the refs of this request."""
ROWS_BEFORE_FAILURE: Final = 8


@frozen
class CommitFault:
    """A function that stalls and raises `OSError` while a file in `folder` tells it to.

    It works in any process of the same host: pickle it, or create another from `folder`.
    """

    folder: str

    def _get_flag(self, name: str) -> Path:
        return Path(self.folder, name)

    def __call__(self) -> None:
        if records := COMMITTING.get(None):
            if not isinstance(records.store, _InterruptingStore):
                records.store = _InterruptingStore(records.store, self)
            records.store.count_write()
        if self._get_flag("fail").exists():
            time.sleep(0.2)  # so that a message that was sent too early gets out
            self._get_flag("failed").touch()
            raise OSError("injected commit failure")


class _Unstorable:
    """A value that no store can write to a disk."""

    def __reduce__(self) -> NoReturn:
        raise OSError("injected failure in the middle of a commit")


class _InterruptingStore:
    """Makes the host's store fail in the middle of the probe's commit, while "tear" is set."""

    def __init__(self, store: Any, fault: CommitFault) -> None:
        self._store = store
        self._fault = fault
        self._writes: int | None = None
        """How often the store has called the fault in the probe's commit."""

    def items(self) -> Any:
        return self._store.items()

    def count_write(self) -> None:
        """Fail a store that calls the fault for each row, even if it accepts any value."""
        if self._writes is not None:
            self._writes += 1
            if self._writes > ROWS_BEFORE_FAILURE:
                raise OSError("injected failure in the middle of a commit")

    def write(self, rows: Mapping[bytes, bytes | None]) -> None:
        probes = [key for key, value in rows.items() if PROBE_REQUEST.encode() in (value or b"")]
        if len(probes) <= ROWS_BEFORE_FAILURE or not self._fault._get_flag("tear").exists():
            self._store.write(rows)
            return
        self._writes = 0
        try:
            self._store.write({**rows, probes[ROWS_BEFORE_FAILURE]: _Unstorable()})
        except Exception as error:
            # Fail all further commits, because a retry would repair the damage.
            self._fault._get_flag("fail").touch()
            self._fault._get_flag("failed").touch()
            raise OSError("injected failure in the middle of a commit") from error
        finally:
            self._writes = None
        self._store.write(rows)  # a store in memory has kept the object
