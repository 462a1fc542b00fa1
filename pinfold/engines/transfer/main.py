"""The program of the transfer process, which `process.py` starts.

Its arguments are the worker's process ID and the descriptors that it has inherited: the control
socket, the two windows, and one socket for each thread. It reads its options from the control
socket. From then on it sends only heartbeats there, until the worker closes it.
"""

from __future__ import annotations

import ctypes
import logging
import os
import select
import signal
import socket
import sys
import traceback
from collections import deque
from contextlib import suppress
from threading import Thread
from typing import Any, Final, NamedTuple

from pinfold.engines.transfer.batches import Batch, BatchMover, Reply, take_all
from pinfold.engines.transfer.framing import encode_frame, read_frame
from pinfold.system.clock import monotonic
from pinfold.transport.huge_pages import map_huge_pages

HEARTBEAT: Final = b"\0"
HEARTBEAT_S: Final = 0.25
RECORDS_MAX: Final = 1_000
_PR_SET_PDEATHSIG: Final = 1


class Response(NamedTuple):
    reply: Reply | None
    error: str
    """The traceback of an exception, which leaves no reply."""
    records: list[tuple[str, int, str]]
    """The logger, level and text of each message that was logged since the last response."""


class _RecordQueue(logging.Handler):
    def __init__(self) -> None:
        super().__init__()
        self.records = deque[tuple[str, int, str]](maxlen=RECORDS_MAX)

    def emit(self, record: logging.LogRecord) -> None:
        self.records.append((record.name, record.levelno, self.format(record)))


class _Server:
    def __init__(self, mover: BatchMover, logs: _RecordQueue) -> None:
        self._mover = mover
        self._logs = logs
        self.busy_since_s: dict[socket.socket, float] = {}

    def serve(self, channel: socket.socket) -> None:
        """Answer one thread of the worker. The process exits if a response would be missing."""
        try:
            reader = channel.makefile("rb")
            while reader.peek(1):
                batch = read_frame(reader, Batch)
                self.busy_since_s[channel] = monotonic()
                reply = None
                error = ""
                try:
                    reply = self._mover.move(batch)
                except Exception:  # noqa: BLE001  # the worker raises it
                    error = traceback.format_exc()
                del self.busy_since_s[channel]
                channel.sendall(encode_frame(Response(reply, error, take_all(self._logs.records))))
        except BaseException:  # noqa: BLE001
            traceback.print_exc()
            os._exit(1)


def _exit_with_worker(worker: int) -> None:
    """A closed socket would not end a process that is suspended."""
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, int(signal.SIGKILL), 0, 0, 0)
    if os.getppid() != worker:
        sys.exit(1)


def _map_window(descriptor: int) -> memoryview:
    return map_huge_pages(descriptor, os.fstat(descriptor).st_size, is_writable=True)


def main() -> None:
    worker, control_fd, load_fd, store_fd, *channel_fds = map(int, sys.argv[1:])
    _exit_with_worker(worker)
    # These signals often go to the engine's whole process group. The worker may still have requests
    # to finish, and then stops this process itself.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    logs = _RecordQueue()
    logging.basicConfig(level=logging.INFO, handlers=[logs], format="%(message)s")
    control = socket.socket(fileno=control_fd)
    with control.makefile("rb") as reader:
        options, stuck_s = read_frame(reader, tuple[dict[str, Any], float])
    try:
        mover = BatchMover(options, _map_window(load_fd), _map_window(store_fd))
    except Exception as error:  # noqa: BLE001  # the worker logs it
        control.sendall(f"{type(error).__name__}: {error}".encode())
        sys.exit(1)
    server = _Server(mover, logs)
    for descriptor in channel_fds:
        Thread(target=server.serve, args=[socket.socket(fileno=descriptor)], daemon=True).start()
    closing = select.poll()
    closing.register(control, select.POLLIN)
    with suppress(OSError):
        control.sendall(HEARTBEAT)
        while not closing.poll(HEARTBEAT_S * 1_000):
            # A call ends at its timeout, however slow a node is, unless the client itself hangs.
            if all(monotonic() < since + stuck_s for since in list(server.busy_since_s.values())):
                control.sendall(HEARTBEAT)
    mover.close()
