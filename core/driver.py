"""The driver, which executes a state machine's effects in order on injected ports.

It has no clock, thread or socket. `handle` steps the state machine and buffers its outputs. `flush`
makes one commit for all buffered steps (group commit), and then emits their outputs.

If a commit's outcome is unknown, or it fails `COMMIT_TRIES` times, `TermEnded` is raised and no
output is sent. After that, or after a commit that raised, `handle` and `flush` raise `TermEnded`.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from enum import IntEnum
from typing import Any, Protocol

from pinfold.core.effects import Ready, Reply, Send, Transfer, Write
from pinfold.core.errors import PinfoldError, WorldError


class Outcome(IntEnum):
    """The outcome of a commit."""

    DONE = 0
    """The writes were applied atomically and are durable."""
    NOT_DONE = 1
    """The writes were definitely not applied, and can be retried."""
    UNKNOWN = 2
    """The writes may have been applied, as after a failed fsync or a timeout."""


class Store(Protocol):
    """The metadata store port. `load` returns exactly what was committed."""

    def commit(self, writes: Sequence[Write]) -> Outcome: ...

    def load(self) -> dict[str, dict[Any, Any]]: ...


class Wire(Protocol):
    """The transport port.

    It may lose messages, but never blocks and never raises for an unreachable peer.
    """

    def send(self, target: str, message: Any) -> None: ...


class ByteWork(Protocol):
    """The storage I/O port. The event loop delivers completions as events."""

    def submit(self, work: Transfer) -> None: ...


class Replies(Protocol):
    """The port for responses to local callers."""

    def reply(self, target: str, message: Any) -> None: ...


class Machine(Protocol):
    def step(self, event: Any, now: int) -> Ready: ...


class TermEnded(PinfoldError):
    """A commit failed repeatedly or its outcome is unknown.

    The state machine must be restarted from the metadata store. `definite` is true if the commit
    was certainly not applied.
    """

    exit_code = 3

    def __init__(self, message: str, *, definite: bool = False) -> None:
        super().__init__(message)
        self.definite = definite


_AHEAD = "the state machine is ahead of its store: load a new one from the store, with a new Driver"


class Driver:
    """Runs one state machine.

    `replies` defaults to the transport, because the callers of a directory or node are peers.
    """

    COMMIT_TRIES = 3
    """Maximum attempts of a commit that definitely failed. After that, `TermEnded` is raised."""

    def __init__(
        self,
        machine: Machine,
        *,
        store: Store | None = None,
        wire: Wire,
        bytework: ByteWork | None = None,
        replies: Replies | None = None,
    ) -> None:
        self.machine = machine
        self.alarm: int | None = None
        self._store = store
        self._wire = wire
        self._storage_io = bytework
        self._replies = replies
        self._buffered: list[Ready] = []
        self._is_ahead = False

    def handle(self, event: Any, now: int) -> Ready:
        """Step the state machine and buffer its outputs until `flush`.

        Returns the `Ready` for inspection.
        """
        if self._is_ahead:
            raise TermEnded(_AHEAD)
        ready = self.machine.step(event, now)
        self.hold(ready)
        return ready

    def hold(self, ready: Ready) -> None:
        """Buffer the outputs in `ready` until `flush`.

        Use this for a `Ready` that did not come from `handle`, such as the one at startup.
        """
        self.alarm = ready.alarm
        if ready.persist or ready.send or ready.transfer or ready.reply:
            self._buffered.append(ready)

    @property
    def holding(self) -> int:
        """The number of steps whose outputs are buffered until `flush`."""
        return len(self._buffered)

    def flush(self) -> None:
        """Commit all buffered writes, then emit the outputs in step order.

        Raises `TermEnded`, or `WorldError` once a halted directory has nothing left to commit.
        """
        if self._is_ahead:
            raise TermEnded(_AHEAD)
        buffered, self._buffered = self._buffered, []
        if not buffered:
            if self._store is not None:
                if halted := getattr(getattr(self.machine, "state", None), "halted", ""):
                    raise WorldError(halted)
            return
        self._commit_writes([write for ready in buffered for write in ready.persist])
        for ready in buffered:
            self._emit_outputs(ready.send, ready.transfer, ready.reply)

    def _commit_writes(self, writes: list[Write]) -> None:
        if not writes:
            return
        self._is_ahead = True  # until the commit succeeds, so also if it raises
        if self._store is None:
            raise WorldError("this state machine persists records but was given no store")
        outcome = Outcome.NOT_DONE
        tries = 0
        while outcome is Outcome.NOT_DONE and tries < self.COMMIT_TRIES:
            outcome = self._store.commit(writes)
            tries += 1
        if outcome is Outcome.DONE:
            self._is_ahead = False
            return
        definite = outcome is Outcome.NOT_DONE
        raise TermEnded(
            f"a commit of {len(writes)} writes ended {outcome.name}; the term has ended",
            definite=definite,
        )

    def _emit_outputs(
        self, send: Iterable[Send], transfer: Iterable[Transfer], reply: Iterable[Reply]
    ) -> None:
        for message in send:
            self._wire.send(message.target, message.message)
        for operation in transfer:
            if self._storage_io is None:
                raise WorldError("this state machine requests storage I/O but was given no tiers")
            self._storage_io.submit(operation)
        for response in reply:
            if self._replies is None:
                self._wire.send(response.target, response.message)
            else:
                self._replies.reply(response.target, response.message)
