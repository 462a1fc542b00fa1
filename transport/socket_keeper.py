"""Keeps a server's socket file in its folder, although a cleaner may delete either."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from queue import Empty, SimpleQueue
from threading import Event, Thread

from pinfold.transport.local_sockets import SocketFile

CHECK_S = 1.0


class SocketKeeper:
    """Creates a socket file, and a new one whenever that is gone. Raises OSError.

    The checks run in a thread, because the folder may be on a file system that hangs. That thread
    calls `report` with the new file's path and "", or once with "" and why there is none.
    """

    def __init__(self, folder: Path, report: Callable[[str, str], object]) -> None:
        self.first = SocketFile(folder)
        self.problem = ""
        """Why the server has no socket file now, or ""."""
        self._folder = self.first.folder
        self._report = report
        self._replacements = SimpleQueue[SocketFile]()
        self._is_closed = Event()
        self._thread = Thread(target=self._watch, name="pinfold-socket", daemon=True)
        self._thread.start()

    def take_replacement(self) -> SocketFile | None:
        """Return a new socket file, if there is one. The caller must close it."""
        try:
            return self._replacements.get_nowait()
        except Empty:
            return None

    def close(self) -> None:
        self._is_closed.set()
        self._thread.join(CHECK_S)
        while replacement := self.take_replacement():
            replacement.close()

    def _watch(self) -> None:
        current = self.first
        was_missing = False
        while not self._is_closed.wait(CHECK_S):
            # Wait for a second miss, so that a tool that replaces the folder can finish.
            is_missing = not current.is_in_place()
            if not is_missing:
                self.problem = ""
            elif was_missing:
                current = self._try_listen_again() or current
            was_missing = is_missing

    def _try_listen_again(self) -> SocketFile | None:
        try:
            replacement = SocketFile(self._folder)
        except OSError as error:
            problem = f"cannot listen in {self._folder}: {error.strerror}"
            if problem != self.problem:
                self.problem = problem
                self._report("", problem)
            return None
        self.problem = ""
        self._replacements.put(replacement)
        self._report(replacement.description.name, "")
        return replacement
