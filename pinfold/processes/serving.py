"""What the processes share: the clock, signals, the parent's life, the word "ready", and how a
process ends.

A process is a loop over `wire.poll`. Whatever should end it becomes a readable file descriptor in
that poll: a signal (through a pipe that the interpreter writes to, because a handler must not take
a lock that the loop may hold) and the death of the parent that started it (the far end of a pipe,
which the kernel closes however the parent dies).
"""

from __future__ import annotations

import ctypes
import gc
import json
import os
import resource
import signal
import socket
import sys
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import AbstractContextManager, nullcontext, suppress
from pathlib import Path
from types import FrameType, TracebackType
from typing import TYPE_CHECKING, Any, Final, Self, TypeVar

from pinfold.core.errors import WorldError
from pinfold.loops.logs import Log
from pinfold.metrics import Flat

if TYPE_CHECKING:
    from pinfold.metrics.endpoint import Page

_PR_SET_PDEATHSIG: Final = 1
T = TypeVar("T")

ANSWER_S: Final = 2.0
"""A loop that does not turn for so long is not taken to be alive."""


def clock_ms() -> int:
    """The clock of a process's machine: monotonic, milliseconds."""
    return time.monotonic_ns() // 1_000_000


class ProcessHost:
    """This process as its loop sees it (`loops.Host`): its clock, and why it should end, if it
    should.

    Used as a context manager around the loop; only in the main thread. A second signal ends the
    process at once.
    """

    def __init__(self, parent_fd: int = -1) -> None:
        self.reason = ""
        self._parent_fd = parent_fd
        self._reader, self._writer = -1, -1
        self._before: dict[int, Any] = {}
        self._wakeup_before = -1
        self._questions: deque[tuple[Callable[[], Any], Future[Any]]] = deque()
        watched = os.environ.get("WATCHDOG_PID") in (None, str(os.getpid()))
        self._sign_ns = int(os.environ.get("WATCHDOG_USEC", "0")) * 500 if watched else 0
        """Half of the time after which systemd takes a process without a sign of life for dead; 0:
        nobody waits for one.
        """
        self._signed_ns = 0

    def __enter__(self) -> Self:
        self._reader, self._writer = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        self._wakeup_before = signal.set_wakeup_fd(self._writer, warn_on_full_buffer=False)
        for number in (signal.SIGTERM, signal.SIGINT):
            self._before[number] = signal.signal(number, self._note)
        if self._parent_fd >= 0:
            os.set_inheritable(self._parent_fd, False)
            self._be_woken_when_orphaned()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        signal.set_wakeup_fd(self._wakeup_before)
        for number, handler in self._before.items():
            signal.signal(number, handler)
        os.close(self._reader)
        os.close(self._writer)
        self._writer = -1  # `ask` may come late

    @property
    def fds(self) -> tuple[int, ...]:
        return (self._reader,) if self._parent_fd < 0 else (self._reader, self._parent_fd)

    def clock_us(self) -> int:
        return time.monotonic_ns() // 1_000

    def pause(self, ms: int) -> None:
        time.sleep(ms / 1_000)

    def asked(self) -> bool:
        """Whether the process should end."""
        return bool(self.reason)

    def look(self, ready: tuple[int, ...]) -> None:
        """Take note of which of `fds` can be read.

        Each turn of a loop comes here, so it is a sign of life.
        """
        if self._sign_ns and time.monotonic_ns() - self._signed_ns >= self._sign_ns:
            self._signed_ns = time.monotonic_ns()
            tell_supervisor("WATCHDOG=1")
        if self._reader in ready:
            with suppress(BlockingIOError):
                os.read(self._reader, 512)
            while self._questions:
                question, answer = self._questions.popleft()
                try:
                    answer.set_result(question())
                except Exception as error:  # noqa: BLE001  it is for whoever has asked: the loop goes on
                    answer.set_exception(error)
        if self._parent_fd in ready and not self.reason:
            self.reason = "the parent process exited"

    def ask(self, question: Callable[[], T], timeout_s: float) -> T | None:
        """From another thread: what `question` says in the loop's own thread; None if the loop does
        not get to it in time.
        """
        answer: Future[T] = Future()
        self._questions.append((question, answer))
        with suppress(OSError, TimeoutError):
            os.write(self._writer, b"?")
            return answer.result(timeout_s)
        return None

    def _note(self, number: int, _frame: FrameType | None) -> None:
        if self.reason.startswith("SIG"):  # asked twice: whoever asks does not want to wait
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)
        self.reason = signal.Signals(number).name

    def _be_woken_when_orphaned(self) -> None:
        """Ask the kernel for SIGCONT at the parent's death: it wakes a stopped process, which then
        sees the closed pipe, and does nothing to a running one. A deadly signal would be wrong: it
        also comes when the *thread* that started us ends.
        """
        with suppress(OSError, AttributeError):
            ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_PDEATHSIG, int(signal.SIGCONT), 0, 0, 0)


def metrics_page(
    address: str, process: str, host: ProcessHost, flat: Callable[[], Flat]
) -> AbstractContextManager[Page | None]:
    """The page of one process at `address`; "" for none. Raises CannotListen."""
    if not address:
        return nullcontext()
    from pinfold.metrics.endpoint import Page

    return Page(address, lambda: {process: host.ask(flat, ANSWER_S)})


OPEN: Final = (
    "authentication is off: anyone who can reach this address can read, delete and forge data"
)
"""What a process says that listens beyond its machine."""


def is_beyond_loopback(bind: str) -> bool:
    """Whether others than processes of this machine reach a server there."""
    host = bind.removeprefix("tcp://").rpartition(":")[0]
    return bind.startswith("tcp://") and not (
        host.startswith("127.") or host in ("localhost", "[::1]")
    )


def tell_supervisor(word: str) -> None:
    """To systemd, if it has started us and wants to hear (`Type=notify`)."""
    where = os.environ.get("NOTIFY_SOCKET", "")
    if where:
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as ours:
            # A supervisor that is slow to read must not stall the server.
            ours.setblocking(word != "WATCHDOG=1")
            ours.sendto(word.encode(), f"\0{where[1:]}" if where.startswith("@") else where)


def announce(what: dict[str, Any], ready_file: str = "") -> None:
    """Say on stdout, and in a file that appears whole, that this process serves."""
    line = json.dumps(what, sort_keys=True)
    if ready_file:
        path = Path(ready_file)
        partial = path.with_name(f".{path.name}.{os.getpid()}")
        try:
            partial.write_text(line + "\n", encoding="utf-8")
            partial.rename(path)
        except OSError as error:
            raise WorldError(f"cannot write the ready file {path}: {error.strerror}") from None
    tell_supervisor("READY=1")
    with suppress(OSError):
        print(line, flush=True)


def take_all_descriptors() -> None:
    """Each connection needs a file descriptor, and the usual limit is far below the one that we may
    set for ourselves.
    """
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))


def guarded(log: Log, serve: Callable[[], int]) -> int:
    """Run a process; what the world does to it is one sentence and an exit code. A bug keeps its
    traceback.

    Its loop makes no cycles, and has millions of objects that live long: looking through them would
    only stop it for a while.
    """
    take_all_descriptors()
    gc.disable()
    try:
        return serve()
    except WorldError as error:
        log.error("fatal error", reason=str(error))
        return int(getattr(error, "exit_code", 1))
    except KeyboardInterrupt:
        return 0
    finally:
        gc.freeze()  # the interpreter looks once more at its end


def exit_code_of(error: BaseException) -> int:
    return int(getattr(error, "exit_code", 1))


def stdout_is_gone() -> None:
    """Leave stdout alone from now on: its reader has gone, and the interpreter would complain at
    its end.
    """
    with suppress(OSError):
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
