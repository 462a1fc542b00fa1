"""The client's event loop, which alone steps the state machine. Callers wait on futures.

    caller --submit--> inbox --wake--> [state machine, transport] --reply--> future --> caller

Only the loop completes a future, and after that the call no longer reads the caller's buffers
(LENT-1). `cancel` therefore only requests the end of a call. If a response still arrives, its holds
are released. Every call ends by its deadline (ANSWER-1), so no caller waits forever. If the loop
itself fails, all futures fail with the cause.
"""

from __future__ import annotations

import threading
from collections import OrderedDict, deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, Protocol, get_args

from pinfold.core.answers import (
    BatchAnswer,
    Created,
    DirectoryAnswer,
    Exists,
    Pinned,
    PrefixPinned,
    Referred,
)
from pinfold.core.client import Client
from pinfold.core.client.calls import (
    Call,
    Calls,
    CancelCall,
    CloseSessionOp,
    ClusterReplaced,
    Do,
    Done,
    Failed,
    GotGroup,
    Op,
    PutDone,
    SendApart,
)
from pinfold.core.client.holds import holds_in
from pinfold.core.client.sequencing import gives_back
from pinfold.core.client.state import ClientConfig
from pinfold.core.commands import Command, Unpin, Unref
from pinfold.core.driver import Driver
from pinfold.core.errors import Refusal
from pinfold.core.events import ClientMessage, PeerReturned, PeerUnreachable, Tick
from pinfold.core.evolve import evolve
from pinfold.core.ids import CopyId, HoldId, Peer
from pinfold.core.requests import HaveRead, Write
from pinfold.loops.future import Answer as Answer
from pinfold.loops.future import CallFailed as CallFailed
from pinfold.loops.future import ConnectionEnded as ConnectionEnded
from pinfold.loops.host import TURN_MS_MAX
from pinfold.loops.traces import Span, Tracer, with_trace, without_trace
from pinfold.loops.windows import LongBatch, Windows, is_long
from pinfold.transport.base import MisuseError, Problem, UnknownKey, WrongStore, WrongVersion

PROBLEMS_MAX: Final = 64

READS_MS: Final = 500
"""Interval at which shared-memory reads are reported to the node that holds the copies."""

READS_MAX: Final = 4_096
"""Maximum distinct copies in one such report to a node. Reads of further copies are not counted."""

MESSAGES: Final = frozenset(
    kind for union in get_args(ClientMessage | PeerReturned) for kind in get_args(union) or (union,)
)
"""Message types that a client accepts. Any other message from a server is ignored."""

OF_NODE: Final = MESSAGES - frozenset(get_args(DirectoryAnswer))
"""Message types accepted from peers other than a directory.

Directory responses are excluded, because the client relies on them to verify data.
"""


class LoopWire(Protocol):
    """The transport interface that the client loop needs, as in `transport.zmq.ClientWire`."""

    def send(self, target: str, message: Any) -> None: ...

    def poll(self, timeout_ms: int) -> Sequence[tuple[Any, Any]]: ...

    def unreachable(self) -> Sequence[PeerUnreachable]: ...

    def take_problems(self) -> Sequence[Problem]: ...

    def wake(self) -> None: ...

    def close(self) -> Any: ...


class ClientLoop:
    """Runs a client state machine over a transport, and completes its callers' futures.

    `submit`, `abandon_call`, `release_holds` and `stop` may be called from any thread. The other
    methods belong to the loop's thread.
    """

    def __init__(self, config: ClientConfig, clock_ms: Callable[[], int]) -> None:
        self.config = config
        self.machine = Client(config)
        self.problems: deque[Problem] = deque(maxlen=PROBLEMS_MAX)
        self._clock_ms = clock_ms
        self._lock = threading.Lock()  # guards the inbox, futures, flags and read counts below
        self._is_up = False  # the loop will check the inbox before it blocks
        self._inbox: deque[Call | CancelCall | SendApart | LongBatch] = deque()
        self._futures: dict[int, Answer] = {}
        self._number = 0
        self._closed = False
        self._stop_ms: int | None = None
        self._ended = False
        self.tracer: Tracer | None = None
        self._spans: dict[Any, Span] = {}
        """The spans of the traced calls, by call ID."""
        self._reads: dict[Peer, dict[CopyId, int]] = {}
        self._reads_ms = 0
        self._windows = Windows()
        self._lender: Any = None
        """The transport if it can send directly from the caller's buffers, otherwise None."""
        self._loans: dict[Any, list[tuple[str, str]]] = {}
        """The node and token of each write whose buffers the transport may still read, by call."""
        self._turned_away: set[str] = set()
        """Directories that have rejected this client since the last message from any server."""
        self._mismatches: dict[str, str] = {}
        """Version mismatch details by server, kept until that server sends a valid message."""
        self.has_told = False
        """Whether the last loop iteration completed a caller's future."""
        self._cause: BaseException | None = None
        self._wire: LoopWire
        self.driver: Driver

    def begin(self, wire: LoopWire, drive: Callable[..., Driver] = Driver) -> None:
        self._wire = wire
        self._lender = wire if hasattr(wire, "lend") else None
        self.driver = drive(self.machine, wire=self, replies=self)

    def submit(
        self,
        op: Op,
        timeout_ms: int = 0,
        *,
        closing: bool = False,
        finish: Callable[[Done], Any] | None = None,
    ) -> Answer:
        """Queue a call, and return a future that yields its `Done` or raises `CallFailed`.

        With `closing`, the call is accepted even while the connection closes. Raise ConnectionEnded
        if the connection no longer accepts calls.
        """
        return self.submit_all([(op, finish)], timeout_ms, closing=closing)[0]

    def submit_all(
        self,
        ops: Sequence[tuple[Op, Callable[[Done], Any] | None]],
        timeout_ms: int = 0,
        *,
        closing: bool = False,
    ) -> list[Answer]:
        """Queue several calls together (see `submit`), so that they can share requests."""
        if not isinstance(timeout_ms, int):
            raise TypeError(
                f"timeout_ms must be an integer number of milliseconds, got {timeout_ms!r}"
            )
        answers, batch = [], None
        if timeout_ms >= 0 and is_long([op for op, _ in ops]):
            batch = LongBatch(
                OrderedDict(), self._clock_ms() + (timeout_ms or self.config.timeout_ms)
            )
        with self._lock:
            self._check(closing)
            for op, finish in ops:
                self._number = number = self._number + 1
                answer = Answer(partial(self._withdraw, number), finish)
                answers.append(answer)
                back = isinstance(op, CloseSessionOp) or (
                    isinstance(op, Do) and gives_back(op.body)
                )
                if len(self._inbox) >= self.config.calls_max and not back:
                    answer.settle()
                    answer.set_exception(
                        CallFailed(Failed(Refusal("Overloaded", check="calls_max"), definite=True))
                    )
                else:
                    self._futures[number] = answer
                    span = None if self.tracer is None else self.tracer.begin(type(op).__name__)
                    if span is not None:
                        self._spans[number] = span
                    if batch is None:
                        self._inbox.append(Call(number, op, timeout_ms))
                    else:
                        batch.waiting[number] = op
            if batch is not None:
                self._inbox.append(batch)
            is_up = self._is_up
        if not is_up:
            try:
                self._wire.wake()
            except BaseException:  # after Ctrl-C, the caller never gets the futures
                for answer in answers:
                    self.abandon(answer)
                raise
        return answers

    def abandon(self, answer: Answer) -> None:
        """Cancel a call whose result is no longer wanted, or release its holds if it has ended."""
        if not answer.cancel():
            done = answer.untaken()
            if done is not None:
                self.give_back(done)

    def give_back(self, done: Done) -> None:
        """Release the holds in a call's result, in the background."""
        for op in releases(done.value):
            with suppress(ConnectionEnded):
                self.submit(op, closing=True)

    def note_read(self, node: Peer, copy: CopyId) -> None:
        """Count a shared-memory read of a copy, to be reported to its node later."""
        with self._lock:
            is_first = not self._reads
            reads = self._reads.setdefault(node, {})
            if copy in reads or len(reads) < READS_MAX:
                reads[copy] = reads.get(copy, 0) + 1
            if is_first:
                self._reads_ms = self._clock_ms() + READS_MS
        if is_first:
            self._wire.wake()

    def stop(self, *, end_session: bool, timeout_ms: int) -> None:
        """Stop the loop within `timeout_ms`, after its pending calls and releases are done.

        With `end_session`, which is meant for an unnamed session, also close the session. Repeated
        calls do nothing.
        """
        with self._lock:
            first, self._closed = not self._closed, True
        if first:
            if end_session:
                with suppress(ConnectionEnded):
                    self.submit(CloseSessionOp(), max(1, timeout_ms), closing=True)
            self._stop_ms = self._clock_ms() + timeout_ms
            self._wire.wake()

    def _check(self, closing: bool) -> None:
        if self._cause is not None:
            raise ConnectionEnded(f"the connection has failed: {self._cause}") from self._cause
        if self._ended or (self._closed and not closing):
            raise ConnectionEnded("the connection is closed")

    def _withdraw(self, number: int) -> None:
        with self._lock:
            self._inbox.append(CancelCall(number))
        self._wire.wake()

    @property
    def due_ms(self) -> int | None:
        """When the loop must run even without input, or None if nothing is scheduled."""
        wanted = [
            at
            for at in (self.driver.alarm, self._stop_ms, self._reads_ms if self._reads else None)
            if at is not None
        ]
        return (
            0 if self._inbox or self._windows.is_due or self._over() else min(wanted, default=None)
        )

    def turn(self) -> int | None:
        """Run one loop iteration. Return 0 if the loop has stopped, otherwise None."""
        self.has_told = False
        driver, clock_ms = self.driver, self._clock_ms
        self._take_inbox()
        if self._reads and self._reads_ms <= clock_ms():
            self._tell_reads()
        driver.flush()
        with self._lock:
            self._is_up, due = False, self.due_ms
        got = self._wire.poll(
            TURN_MS_MAX if due is None else max(0, min(due - clock_ms(), TURN_MS_MAX))
        )
        self._is_up = True
        for source, message in got:
            self._mismatches.pop(source, None)
            if type(message) in (MESSAGES if source in self.config.directories else OF_NODE):
                driver.handle(
                    message if self.tracer is None else without_trace(message), clock_ms()
                )
        for unreachable in self._wire.unreachable():
            driver.handle(unreachable, clock_ms())
        if driver.alarm is not None and driver.alarm <= clock_ms():
            driver.handle(Tick(), clock_ms())
        driver.flush()
        if got:
            self._turned_away.clear()
        for problem in self._wire.take_problems():
            self.problems.append(problem)
            if problem.kind == WrongVersion.__name__:
                self._mismatches[problem.peer] = (
                    f"{problem.kind} at {problem.peer}: {problem.detail}"
                )
            if problem.kind == WrongStore.__name__:
                self._follow(problem.peer)
            refusal = self._never(problem)
            if refusal is not None and problem.peer in self.config.directories:
                self._turned_away.add(problem.peer)
                if len(self._turned_away) == len(self.config.directories):
                    self._tell_turned_away(refusal)
        if not self._over():
            return None
        self._tell_reads()  # report the final reads too
        return 0

    def _take_inbox(self) -> None:
        with self._lock:
            events, self._inbox = self._inbox, deque()
        calls: list[Call] = []
        for event in events:
            if isinstance(event, Call):
                calls.append(event)
            elif isinstance(event, LongBatch):
                self._windows.batches.append(event)
            elif isinstance(event, CancelCall) and self._windows.cancel(event.call):
                self.reply(event.call, Failed(Refusal("Cancelled"), definite=True))
            else:
                self._begin(calls)
                self.driver.handle(event, self._clock_ms())
        if self._windows.batches:
            started, expired = self._windows.take(self._clock_ms())
            calls += started
            for call in expired:
                self.reply(
                    call,
                    Failed(
                        Refusal("DeadlineReached", "the batch timed out before this item started"),
                        True,
                    ),
                )
        self._begin(calls)

    def _follow(self, peer: str) -> None:
        """Switch to a replacement cluster, unless another directory address may still work."""
        directories, failing = self.config.directories, self.machine.state.breakers
        leave = getattr(self._wire, "leave_cluster", None)
        if (
            leave
            and peer in directories
            and all(other == peer or other in failing for other in directories)
            and leave()
        ):
            with self._lock:
                self._reads.clear()
            self.driver.handle(ClusterReplaced(), self._clock_ms())
            self.driver.flush()

    def _never(self, problem: Problem) -> Refusal | None:
        """Return the refusal for a problem that retries cannot fix, otherwise None.

        A version mismatch qualifies only before the first contact. If the directory was replaced
        later, nodes may still respond.
        """
        if problem.kind == UnknownKey.__name__:
            return Refusal("Forbidden", problem.detail, check="key")
        if problem.kind == WrongVersion.__name__ and not self.machine.state.term:
            return Refusal("Unreachable", problem.detail, check="version")
        return None

    def _tell_turned_away(self, refusal: Refusal) -> None:
        """Fail all pending calls early, because every directory has rejected this client."""
        self._turned_away.clear()
        with self._lock:
            futures, self._futures = self._futures, {}
            self._inbox.extend(map(CancelCall, futures))
        self._reclaim(*futures)
        failed = Failed(refusal, definite=not self.machine.state.term)
        for answer in futures.values():
            if answer.settle():
                answer.set_exception(CallFailed(failed))
            else:
                answer.unwanted()

    def _tell_reads(self) -> None:
        with self._lock:
            told, self._reads = self._reads, {}
        for node, reads in told.items():
            self._wire.send(node, HaveRead(self.config.client, tuple(reads.items())))

    def _begin(self, calls: list[Call]) -> None:
        """Start the collected calls in one state machine step, and clear the list."""
        if calls:
            self.driver.handle(
                calls[0] if len(calls) == 1 else Calls(tuple(calls)), self._clock_ms()
            )
            calls.clear()

    def _over(self) -> bool:
        if self._stop_ms is None:
            return False
        state = self.machine.state
        busy = (
            state.calls
            or state.numbers
            or state.queue
            or state.releases
            or self._inbox
            or self._windows.batches
        )
        return not busy or self._clock_ms() >= self._stop_ms

    def end(self) -> None:
        """Fail all pending futures with `ConnectionEnded`, and close the transport."""
        with self._lock:
            self._closed = self._ended = True
            futures, self._futures = self._futures, {}
        self._reclaim(*futures)
        for answer in futures.values():
            answer.settle()
            answer.set_exception(
                ConnectionEnded(
                    f"the connection has ended: {self._cause or 'closed'}", definite=False
                )
            )
        self._wire.close()

    def send(self, target: str, message: Any) -> None:
        """Send a message for the driver.

        An unserializable value fails only the call that supplied it, and the loop continues.
        """
        try:
            traced = self._traced(message) if self._spans else message
            if type(message) is not Write or self._lender is None:
                self._wire.send(target, traced)
            elif (
                exchange := self.machine.state.exchanges.get(message.token)
            ) and exchange.owner in self._futures:
                self._lender.lend(target, traced)
                self._loans.setdefault(exchange.owner, []).append((target, traced.token))
        except MisuseError as error:
            state = self.machine.state
            number = state.numbers.get(message.sequence) if isinstance(message, Command) else None
            if number is not None:
                self._inbox.append(SendApart(number.sequence))
                if len(number.items) > 1:
                    return
            for call in self._callers(message):
                self._reclaim(call)
                answer = self._futures.pop(call, None)
                if answer is not None:
                    answer.settle()
                    answer.set_exception(error)
                    self._inbox.append(CancelCall(call))

    def _reclaim(self, *calls: Any) -> None:
        """Stop the transport from reading the buffers of calls that are about to end (LENT-1)."""
        for call in calls:
            for target, token in self._loans.pop(call, ()):
                self._lender.reclaim(target, token)

    def _callers(self, message: Any) -> list[Any]:
        """Return the calls that wait for the response to a query or command."""
        state = self.machine.state
        if isinstance(message, Command) and message.sequence in state.numbers:
            return [item.owner for item in state.numbers[message.sequence].items]
        exchange = state.exchanges.get(getattr(message, "token", ""))
        return [] if exchange is None else [exchange.owner, *[call for call, _ in exchange.sharers]]

    def _traced(self, message: Any) -> Any:
        """Return a query or command with the trace of the first traced call that waits for it."""
        span = next(
            (self._spans[call] for call in self._callers(message) if call in self._spans), None
        )
        return message if span is None else with_trace(message, span.trace)

    def reply(self, target: Any, message: Done | Failed) -> None:
        """Complete a call's future. If the caller has canceled, release the result's holds."""
        self._reclaim(target)
        self._windows.ended(target)
        span = self._spans.pop(target, None)
        if span is not None:
            span.end(message.refusal.reason if isinstance(message, Failed) else "")
        answer = self._futures.pop(target, None)
        if answer is None:
            return
        self.has_told = True
        if not answer.settle():
            if isinstance(message, Done):
                self.give_back(message)
            answer.unwanted()
        elif isinstance(message, Done):
            answer.set_result(message)
        else:
            answer.set_exception(CallFailed(self._explained(message)))

    def _explained(self, failed: Failed) -> Failed:
        """Add any recorded version mismatch to a failure that looks like an outage."""
        if not self._mismatches or failed.refusal.reason not in (
            "DeadlineReached",
            "BreakerOpen",
            "Unreachable",
            "AttemptsUsed",
        ):
            return failed
        return evolve(
            failed,
            refusal=evolve(
                failed.refusal, detail="; ".join(self._mismatches.values()), check="version"
            ),
        )


def releases(value: Any) -> list[Do]:
    """Return the operations that release the holds in a call's result.

    A write that was started is not aborted here. It ends at its deadline.
    """
    if isinstance(value, GotGroup | PutDone):
        return [] if value.hold is None else [Do(Unpin(value.hold))]
    if isinstance(value, BatchAnswer):
        return [op for item in value.items for op in releases(item)]
    if isinstance(value, Created | Exists | Pinned | PrefixPinned | Referred):
        held: list[HoldId] = holds_in(value)
        return [Do(Unref(hold) if isinstance(value, Referred) else Unpin(hold)) for hold in held]
    return []
