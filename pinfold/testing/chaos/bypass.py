"""Detects the clients that network faults cannot reach.

A local client connects to a server's Unix socket unless it has the agent. Each server records the
process IDs of such peers, and the controller reads them.
"""

from __future__ import annotations

import os
import socket
import struct
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

_CREDENTIALS: Final = struct.Struct("3i")


class BypassLog:
    """The processes that connected without the relay, as one empty file each."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder / "bypass"
        self._folder.mkdir(exist_ok=True)

    def record_local_peers(self) -> None:
        """Record each process from which this one accepts a Unix socket."""
        accept = socket.socket.accept

        def accept_and_record(listener: socket.socket) -> tuple[socket.socket, Any]:
            peer, address = accept(listener)
            if peer.family == socket.AF_UNIX:
                data = peer.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
                pid, _, _ = _CREDENTIALS.unpack(data)
                with suppress(OSError):  # a fault may have exhausted this process's files
                    (self._folder / str(pid)).touch()
            return peer, address

        setattr(socket.socket, "accept", accept_and_record)  # noqa: B010  type checkers reject the assignment

    def take_process_ids(self) -> list[int]:
        """Return the recorded processes, and forget those that have exited.

        This process is left out: it has the agent, and only its status queries avoid the relay.
        """
        pids = sorted({int(file.name) for file in self._folder.glob("*")} - {os.getpid()})
        for pid in pids:
            if not Path(f"/proc/{pid}").exists():
                (self._folder / str(pid)).unlink()
        return pids
