"""The thread behind a connection: it alone turns the loop of `pinfold/loops/client.py`, and owns
its wire.
"""

from __future__ import annotations

import os
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from concurrent import futures
from contextlib import suppress
from typing import Any, Final, TypeVar, cast

from pinfold.client.device import LocalDevice
from pinfold.core.client.calls import Done, Op
from pinfold.core.client.state import ClientConfig, ClientState
from pinfold.core.errors import WorldError
from pinfold.loops.client import Answer, ClientLoop, LoopWire
from pinfold.loops.client import CallFailed as CallFailed
from pinfold.loops.client import ConnectionEnded as ConnectionEnded
from pinfold.loops.leader import LeaderWire
from pinfold.metrics.traces import tracer
from pinfold.transport.base import MisuseError, Shared, WireClosed

T = TypeVar("T")
GRACE_MS: Final = 5_000
"""How long after its deadline an answer may still come before the loop is said to have died."""
NOTHING: Final = Shared()


def clock_ms() -> int:
    return time.monotonic_ns() // 1_000_000


class Loop(ClientLoop):
    """See the module.

    `make_wire` is called in the loop's thread, which then owns the wire; what it raises is raised
    here.
    """

    def __init__(self, config: ClientConfig, make_wire: Callable[[], LoopWire]) -> None:
        self._prepare(config)
        # Not an argument of the thread: a thread keeps its arguments alive, and this one may refer
        # to our owner.
        self._make_wire: Callable[[], LoopWire] | None = make_wire
        started = threading.Event()
        self._thread = threading.Thread(
            target=self._live, args=(started,), name="pinfold-client", daemon=True
        )
        self._thread.start()
        started.wait()
        cause = self._died()
        if cause is not None:
            self._thread.join()
            raise cause
        _loops.add(self)

    def _prepare(self, config: ClientConfig) -> None:
        super().__init__(config, clock_ms)
        self.tracer = tracer()
        self._process = os.getpid()
        self._bell = -1
        self._ended_calls: deque[futures.Future[Any]] = deque()

    def _is_own_thread(self) -> bool:
        return threading.current_thread() is self._thread

    def collect(self, read: Callable[[ClientState], tuple[T, ...]]) -> tuple[T, ...]:
        """Read from the state of each of the connection's state machines."""
        return read(self.machine.state)

    def submit_all(
        self,
        ops: Sequence[tuple[Op, Callable[[Done], Any] | None]],
        timeout_ms: int = 0,
        *,
        closing: bool = False,
    ) -> list[Answer]:
        # Before taking any lock: in a forked child, a thread that no longer exists may hold it.
        if os.getpid() != self._process:
            raise ConnectionEnded(
                "a connection cannot be used after a fork: create a new one in the child"
            )
        return super().submit_all(ops, timeout_ms, closing=closing)

    @property
    def shared(self) -> Shared:
        """Memory of nodes on this machine that may be read here and now. A forked child has
        none.
        """
        return getattr(self._wire, "shared", None) or NOTHING

    @property
    def device(self) -> LocalDevice | None:
        """The HBM tier in this process, if there is one."""
        return getattr(self._wire, "device", None)

    def watch(self, answer: Answer) -> Answer:
        """`take_ended` will have it: nobody else waits for it."""
        if self._bell >= 0:
            answer.add_done_callback(self._ring)
        return answer

    def fileno(self) -> int:
        """Readable when `take_ended` has something, from the first call on."""
        if self._bell < 0:
            self._bell = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
            weakref.finalize(self, os.close, self._bell)
        return self._bell

    def take_ended(self) -> list[futures.Future[Any]]:
        with suppress(BlockingIOError):
            os.eventfd_read(self.fileno())
        return [self._ended_calls.popleft() for _ in range(len(self._ended_calls))]

    def _ring(self, answer: futures.Future[Any]) -> None:
        self._ended_calls.append(answer)
        os.eventfd_write(self._bell, 1)

    def wait(self, answer: Answer, timeout_ms: int) -> Any:
        """The result of a call.

        Raises what the call raised; interrupted, the call is abandoned, and has let go of its
        buffers.
        """
        if not answer.done() and self._is_own_thread():
            self.abandon(answer)
            raise MisuseError(
                "a future's callback runs in the connection's thread and must not block: use "
                "`submit_...`"
            )
        try:
            with suppress(TimeoutError):
                return answer.result(((timeout_ms or self.config.timeout_ms) + GRACE_MS) / 1000)
            # The clock also runs while the process stands still (SIGSTOP, a debugger): let the
            # thread have its turn after that.
            return answer.result(GRACE_MS / 1000)
        except BaseException as error:
            late = not answer.done() and isinstance(error, TimeoutError)
            self.abandon(answer)  # also if its answer has come just now
            if late:
                raise WorldError(
                    "the connection's thread is not responding", definite=False
                ) from None
            futures.wait((answer,), GRACE_MS / 1000)
            raise

    def close(self, *, end_session: bool, timeout_ms: int) -> None:
        """As `stop`; back when the thread has ended.

        A second close, and one in a forked child, do nothing.
        """
        if os.getpid() != self._process:
            return
        self.stop(end_session=end_session, timeout_ms=timeout_ms)
        # From a future's callback it is: nobody waits for himself.
        if threading.current_thread() is not self._thread:
            self._thread.join((timeout_ms + GRACE_MS) / 1000)

    def _died(self) -> BaseException | None:
        return self._cause

    def _withdraw(self, number: int) -> None:
        if os.getpid() == self._process:
            super()._withdraw(number)

    def _live(self, started: threading.Event) -> None:
        make_wire, self._make_wire = self._make_wire, None
        assert make_wire is not None
        try:
            wire: Any = make_wire()
            addresses = self.config.directories
            self.begin(
                cast(Any, LeaderWire(wire, addresses, clock_ms)) if len(addresses) > 1 else wire
            )
        except BaseException as error:  # noqa: BLE001 - it is raised where the connection is being made
            self._cause = error
            started.set()
            return
        del make_wire
        started.set()
        try:
            while self.turn() is None:
                if self.has_told:
                    # Whoever was answered goes on now, not when Python next takes the lock from us.
                    time.sleep(0)
        except WireClosed:
            pass
        except BaseException as error:  # noqa: BLE001 - it goes to everybody who waits, and to whoever calls next
            self._cause = error
        finally:
            self.end()


_loops: Final[weakref.WeakSet[Loop]] = weakref.WeakSet()


def _after_fork_in_child() -> None:
    """A child may not keep the memory of a node that has ended: nobody there hears of it."""
    for loop in _loops:
        wire: Any = loop._wire
        wire.shared = NOTHING
        wire.device = None


os.register_at_fork(after_in_child=_after_fork_in_child)
