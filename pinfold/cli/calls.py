"""A command's own connection: that of the client library, one call at a time."""

from __future__ import annotations

import logging
import os
import select
import signal
import threading
from collections import deque
from collections.abc import Iterable, Iterator
from types import FrameType, TracebackType
from typing import Any, Final, Self

from pinfold.cli.common import Given
from pinfold.client import open_loop, zmq_wire
from pinfold.client.cells.loop import CellLoop
from pinfold.client.cells.routing import LOG
from pinfold.client.loop import CallFailed
from pinfold.core.client import Client, calls
from pinfold.core.errors import Refusal
from pinfold.core.evolve import evolve
from pinfold.core.ids import Peer
from pinfold.loops.client import Answer
from pinfold.settings.keys import client_key
from pinfold.settings.sources import ConfigError
from pinfold.transport.keys import identity_of

AT_ONCE: Final = 8
"""Groups that a command reads or writes at once; their bytes are in memory."""
CELL_WAIT_MS: Final = 2_000
CLOSE_MS: Final = 500
"""How long the end of a command may take to give back what it has."""
NAMED_LEASE_MS: Final = 600_000
"""The lease of a named session, which has to last from one command to the next."""


class Caller:
    """See the module.

    `session`: the name of a session to join or open, which outlives this command. Without a name
    the command has a session of its own, which ends with it.
    """

    def __init__(self, given: Given, *, session: str = "", lease_ms: int = 0) -> None:
        token = os.urandom(8).hex()
        changes: dict[str, Any] = {"session_name": session}
        if lease_ms or session:
            changes["lease_ms"] = lease_ms or NAMED_LEASE_MS
        changes["join_session"] = True  # an engine that has this name goes on
        key = client_key(given.config.settings.keys.file)
        identity = Peer(identity_of(token, key))
        self.config = given.config.settings.client_config(identity, token, **changes)
        own = given.config.settings.client
        # A command prefers a complete result to a fast one.
        if given.config.origins["client.cell_wait"] == "default":
            own = evolve(own, cell_wait_ms=min(CELL_WAIT_MS, self.config.timeout_ms))
        if given.as_json and not LOG.handlers:  # stderr carries only JSON then
            LOG.addHandler(logging.NullHandler())
        try:
            self._loop = open_loop(
                self.config, own, lambda name: zmq_wire(name, key, own.links_max)
            )
        except ValueError as error:
            raise ConfigError(str(error)) from None
        self.collect = self._loop.collect
        self._before: Any = None

    def __enter__(self) -> Self:
        if threading.current_thread() is threading.main_thread():
            self._before = signal.signal(signal.SIGTERM, _interrupt)
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """End our own session; in a named one, send the releases that are still due.

        The lease does the rest.
        """
        try:
            self._loop.close(end_session=not self.config.session_name, timeout_ms=CLOSE_MS)
        finally:
            if self._before is not None:
                signal.signal(signal.SIGTERM, self._before)

    @property
    def machine(self) -> Client:
        """To look at; it belongs to the connection's thread."""
        return self._loop.machine

    @property
    def silent_cells(self) -> list[str]:
        return (
            [name for name, cell in self._loop.router.cells.items() if cell.silent]
            if isinstance(self._loop, CellLoop)
            else []
        )

    def call(self, op: calls.Op, timeout_ms: int = 0) -> Any:
        """The `value` of the `Done`.

        `timeout_ms` 0: the configured one. Raises CallFailed, ConnectionEnded.
        """
        return self._loop.wait(self._loop.submit(op, timeout_ms), timeout_ms).value

    def each(self, ops: Iterable[calls.Op]) -> Iterator[Any]:
        """The `value` of each operation, in order. While one is waited for, the next are under
        way.
        """
        waiting: deque[Answer] = deque()
        try:
            for op in ops:
                waiting.append(self._loop.submit(op))
                if len(waiting) >= AT_ONCE:
                    yield self._loop.wait(waiting.popleft(), 0).value
            while waiting:
                yield self._loop.wait(waiting.popleft(), 0).value
        finally:
            for answer in waiting:
                self._loop.abandon(answer)

    def all(self, ops: Iterable[calls.Op], timeout_ms: int) -> list[Any]:
        """The `value` of each operation, or the CallFailed that it ended in.

        All are under way at once.
        """
        found: list[Any] = []
        for answer in [self._loop.submit(op, timeout_ms) for op in ops]:
            try:
                found.append(self._loop.wait(answer, timeout_ms).value)
            except CallFailed as failed:
                found.append(failed)
        return found

    def do(self, body: Any, timeout_ms: int = 0) -> Any:
        """One numbered command; its answer."""
        return self.call(calls.Do(body), timeout_ms)

    def ask(self, query: Any, timeout_ms: int = 0) -> Any:
        """One query (its client and token are filled in); its answer."""
        return self.call(calls.Ask(query), timeout_ms)


def ready(fds: tuple[int, ...], wait_ms: int) -> tuple[int, ...]:
    """Those of `fds` that can be read, after at most `wait_ms`."""
    return tuple(select.select(fds, (), (), wait_ms / 1_000)[0])


def _interrupt(_number: int, _frame: FrameType | None) -> None:
    raise KeyboardInterrupt


def refused(reason: str, detail: str = "") -> CallFailed:
    """A refusal of the command itself, as the directory would have said it."""
    return CallFailed(calls.Failed(Refusal(reason, detail), definite=True))
