"""A job: the reads or writes that one thread moves on one stream. Nothing here does I/O."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from enum import Enum, auto
from typing import Final, Protocol

from attrs import define, frozen

from pinfold.core.client.calls import CallId
from pinfold.core.ids import Peer
from pinfold.core.requests import Blocks, NodeRefused, Read, Write
from pinfold.loops.reads import ReadAttempt
from pinfold.loops.streams.callers import Caller
from pinfold.transport.interface import StreamAddress

BLOCKED_MS: Final = 250


@define(eq=False)
class Transfer:
    """A `Read` or `Write` of a state machine, which knows it by `token`."""

    token: str
    node: Peer
    message: Read | Write
    size: int
    attempt: ReadAttempt | None
    call: CallId | None = None
    caller: Caller | None = None
    job: Job | None = None
    answer: Blocks | NodeRefused | None = None


class JobState(Enum):
    OPENING = auto()
    """Connecting, or in the handshake."""
    OPEN = auto()
    FINISHED = auto()
    """The job has an outcome, and its thread has let go of the stream."""


class Ending(Enum):
    COMPLETED = auto()
    """The stream can be reused. After any other ending, it is closed."""
    CANCELLED = auto()
    BROKEN = auto()
    """The stream could not be opened, was cut off, or fell silent."""
    TAMPERED = auto()
    """A frame has failed authentication."""
    CRASHED = auto()
    """A bug, which the loop raises."""


@frozen
class Outcome:
    ending: Ending
    error: Exception | None = None


class IdleStream(Protocol):
    def is_reusable(self) -> bool: ...

    def close(self) -> None: ...


class Job(ABC):
    """Its thread advances `state` and fills `answered`. Either thread may end it."""

    def __init__(
        self, transfers: list[Transfer], address: StreamAddress, *, is_reusing: bool
    ) -> None:
        self.transfers = transfers
        self.address = address
        self.is_reusing = is_reusing
        self.node = transfers[0].node
        self.caller = transfers[0].caller
        self.is_read = type(transfers[0].message) is Read
        self.tokens = [transfer.token for transfer in transfers]
        self.host: Caller | None = None
        """The caller whose thread runs the job, or None for a worker."""
        self.answered: deque[Transfer] = deque()
        """The transfers that need their buffers no longer. Those of reads have an `answer`."""
        self.state = JobState.OPEN if is_reusing else JobState.OPENING
        self._outcomes: list[Outcome] = []

    @property
    def outcome(self) -> Outcome | None:
        return self._outcomes[0] if self._outcomes else None

    def try_end(self, ending: Ending, error: Exception | None = None) -> bool:
        """Set the outcome unless there is one. It takes no lock, which an interrupt could leak."""
        outcome = Outcome(ending, error)
        # Append first, and then see which outcome is first. With a test before the append, the loop
        # and the job's thread could both believe that they have ended the job.
        self._outcomes.append(outcome)
        return self.outcome is outcome

    @property
    def is_deserted(self) -> bool:
        """Whether the thread that should run the job has been interrupted."""
        return self.host is not None and not self.host.is_waiting

    @property
    def is_blocked(self) -> bool:
        """Whether it may be waiting for a slow disk or store, and so must delay no other job."""
        return self.measure_stall_ms() >= BLOCKED_MS

    @property
    @abstractmethod
    def holds_buffers(self) -> bool:
        """After `cancel`, true only if a signal handler has suspended the job's thread."""

    @abstractmethod
    def run(self) -> None: ...

    @abstractmethod
    def cancel(self) -> None:
        """Return once the job no longer accesses the buffers (LENT-1). A handshake continues."""

    @abstractmethod
    def abort(self, ending: Ending, error: Exception | None = None) -> None:
        """End the job and its stream, without waiting."""

    @abstractmethod
    def measure_stall_ms(self) -> float:
        """Return for how long the job has made no progress."""

    @abstractmethod
    def measure_silence_ms(self) -> float:
        """Return for how long the node has shown no sign of life on the stream."""

    @abstractmethod
    def take_stream(self) -> IdleStream | None:
        """Return the stream of a completed job, and close that of any other."""


class Workers(Protocol):
    """Creates jobs, and runs those that no caller does."""

    def make_job(
        self, transfers: list[Transfer], address: StreamAddress, stream: IdleStream | None
    ) -> Job: ...

    def submit(self, job: Job) -> None: ...

    def close(self) -> None:
        """Wait for the submitted jobs."""
