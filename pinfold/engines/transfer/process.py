"""Runs a worker's transfers in another process, which shares its windows but not its GIL.

**A call returns only once the process has answered or has been reaped.** Its rows may be reused
then, and a process that was merely given up could still write to them, or store their next content.
"""

from __future__ import annotations

import logging
import os
import socket
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import ExitStack, suppress
from math import ceil
from queue import SimpleQueue
from threading import Condition, Event, Thread
from typing import Any, BinaryIO, Final

from pinfold.engines.transfer.batches import Batch, BatchMover, Reply
from pinfold.engines.transfer.framing import encode_frame, read_frame
from pinfold.engines.transfer.main import HEARTBEAT, HEARTBEAT_S, Response

PROGRAM: Final = ("-c", "from pinfold.engines.transfer.main import main; main()")
START_S: Final = 120.0
RESTART_PAUSE_S: Final = 0.5
"""Keeps a process that dies again and again from taking a whole core."""
SILENCE_MARGIN_S: Final = 1.0
"""How much longer than a load's timeout the process may send no heartbeat."""
STUCK_S_MIN: Final = 120.0
STUCK_TIMEOUTS: Final = 10
"""A process with a call that has taken this many timeouts stops sending heartbeats."""


class StartError(Exception):
    """The transfer process cannot start. The message gives the reason."""


class _Child:
    """One run of the program. The kernel kills it when the thread that has created it exits."""

    def __init__(self, windows: Sequence[int], threads: int, **launch: Any) -> None:
        self._sockets: list[socket.socket] = []
        self.is_reaped = Event()
        with ExitStack() as theirs, ExitStack() as ours:
            descriptors = []
            for _ in range(1 + threads):
                near, far = socket.socketpair()
                self._sockets.append(ours.enter_context(near))
                descriptors.append(theirs.enter_context(far).fileno())
            self._control, *channels = self._sockets
            self._channels = SimpleQueue[tuple[socket.socket, BinaryIO]]()
            for channel in channels:
                self._channels.put((channel, ours.enter_context(channel.makefile("rb"))))
            descriptors[1:1] = windows
            arguments = map(str, [os.getpid(), *descriptors])
            self.process = subprocess.Popen(
                [sys.executable, "-P", *PROGRAM, *arguments],
                stdin=subprocess.DEVNULL,
                pass_fds=descriptors,
                **launch,
            )
            self._ours = ours.pop_all()

    def configure(self, setup: object) -> None:
        """Send the options, and wait until the process is connected. Raises StartError."""
        try:
            self._control.settimeout(START_S)
            self._control.sendall(encode_frame(setup))
            message = self._control.recv(4_096)
        except OSError as error:
            message = str(error).encode()
        if not message.startswith(HEARTBEAT):
            self.reap()
            reason = message.decode(errors="replace")
            raise StartError(reason or f"it exited with code {self.process.returncode}")

    def watch(self, silent_s: float) -> str:
        """Return why the process is no longer usable.

        This counts missed heartbeats instead of time, so that a pause of the whole pod is just one.
        """
        self._control.settimeout(HEARTBEAT_S)
        missed = 0
        while missed < ceil(silent_s / HEARTBEAT_S):
            try:
                if not self._control.recv(4_096):
                    return "exited"
                missed = 0
            except TimeoutError:
                missed += 1
            except OSError:
                return "exited"
        return f"has not responded for {silent_s:g} s"

    def exchange(self, batch: Batch) -> Response | None:
        """Return None if the process was reaped before it answered."""
        request = encode_frame(batch)
        channel, reader = pair = self._channels.get()
        try:
            channel.sendall(request)
            response = read_frame(reader, Response)
        except (OSError, ValueError):
            self.process.kill()
            self.is_reaped.wait()
            return None
        finally:
            self._channels.put(pair)
        return response

    def ask_to_exit(self) -> None:
        with suppress(OSError):
            self._control.shutdown(socket.SHUT_WR)

    def reap(self) -> None:
        self.process.kill()
        self.process.wait()
        self.is_reaped.set()
        for each in self._sockets:
            each.shutdown(socket.SHUT_RDWR)  # a fork of the worker may still have the other end
        # Each call returns its channel now. None may use a descriptor while it is being closed.
        channels = [self._channels.get() for _ in self._sockets[1:]]
        self._ours.close()
        for channel in channels:
            self._channels.put(channel)


class TransferProcess:
    """Keeps a transfer process running, for `threads` concurrent calls.

    `options` are those of `Chunks`, and `windows` the descriptors of the load and the store window.
    If a process cannot start, a mover from `use_threads` takes over for good.
    """

    def __init__(
        self,
        options: Mapping[str, Any],
        windows: Sequence[int],
        threads: int,
        timeout_s: float,
        use_threads: Callable[[], BatchMover],
        log: logging.Logger,
    ) -> None:
        self._setup = dict(options), max(STUCK_S_MIN, STUCK_TIMEOUTS * timeout_s)
        self._windows = windows
        self._threads = threads
        self._timeout_s = timeout_s
        self._use_threads = use_threads
        self._log = log
        # A replacement must find the same modules and key file.
        self._environment = os.environ | {"PYTHONPATH": os.pathsep.join(map(str, sys.path))}
        self._changed = Condition()
        self._current: _Child | BatchMover | None = None
        self._is_closing = Event()
        self._first_start = Future[None]()
        self._supervisor = Thread(target=self._supervise, name="pinfold-supervisor", daemon=True)
        self._supervisor.start()
        self._first_start.result()

    def _supervise(self) -> None:
        try:
            while child := self._start():
                reason = child.watch(self._timeout_s + SILENCE_MARGIN_S)
                self._set_current(None)
                child.reap()
                if self._is_closing.is_set():
                    return
                self._log.warning(
                    "pinfold: replacing the transfer process %d, which %s (exit code %d)",
                    child.process.pid,
                    reason,
                    child.process.returncode,
                )
                if self._is_closing.wait(RESTART_PAUSE_S):
                    return
        except Exception as error:  # noqa: BLE001  # not even threads work, as with an invalid option
            if self._first_start.done():
                self._log.exception("pinfold: this worker can no longer transfer KV")
            else:
                self._first_start.set_exception(error)

    def _start(self) -> _Child | None:
        child = None
        try:
            child = _Child(self._windows, self._threads, env=self._environment)
            child.configure(self._setup)
        except (OSError, ValueError, StartError) as error:
            child = None
            self._set_current(self._use_threads())
            self._log.warning(
                "pinfold: cannot start the transfer process: %s; using threads, which take the GIL "
                "from the engine",
                error,
            )
        else:
            self._set_current(child)
            self._log.info("pinfold: transfers run in process %d", child.process.pid)
        if not self._first_start.done():
            self._first_start.set_result(None)
        return child

    def _set_current(self, current: _Child | BatchMover | None) -> None:
        with self._changed:
            self._current = current
            self._changed.notify_all()
            if self._is_closing.is_set() and isinstance(current, _Child):
                current.ask_to_exit()

    def move(self, batch: Batch) -> Reply | None:
        """Like `BatchMover.move`. Return None if the process was lost, or is not replaced yet."""
        with self._changed:
            current = self._changed.wait_for(lambda: self._current, self._timeout_s)
        if not isinstance(current, _Child):
            return None if current is None else current.move(batch)
        if (response := current.exchange(batch)) is None:
            return None
        for name, level, text in response.records:
            logging.getLogger(name).log(level, "%s", text)
        if response.error:
            raise RuntimeError(f"pinfold: in the transfer process:\n{response.error}")
        return response.reply

    def close(self) -> None:
        """Stop the process. No call may be running."""
        self._is_closing.set()
        with self._changed:
            self._set_current(self._current)
        self._supervisor.join()
        if isinstance(self._current, BatchMover):
            self._current.close()
