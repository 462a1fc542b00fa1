"""The client wrapper for workload processes, with batched calls and refusals as return values.

    with Caller(endpoint, "c1", seed=7) as caller:
        [located] = caller.call_all([Ask(Locate(...))], timeout_ms=5_000)  # results in order

Workers that replay, move or inspect groups use it to issue operations directly and count refusals.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from itertools import islice
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self

from attrs import define

from pinfold.client import start
from pinfold.core.client.calls import Done, Op
from pinfold.core.errors import Refusal
from pinfold.core.ids import NodeName
from pinfold.loops.client import Answer, CallFailed
from pinfold.verify.history import History
from pinfold.verify.history.record import Recorder

LEAVE_MS: Final = 5_000
QUICK: Final = {"lease_ms": 3_000, "node_attempt_ms": 500}
"""Client settings that override the defaults, so that recovery from a fault takes seconds."""
PART_MINUTES: Final = 10
"""The time span of one history file. It bounds the checker's memory, about 1 KB per operation."""
MINUTE_NS: Final = 60 * 10**9


@define
class Outcome:
    """The result of one call: a value or a refusal, and the latency.

    `definite` means that a refused call certainly had no effect.
    """

    value: Any
    refusal: Refusal | None
    definite: bool
    ns: int

    @property
    def reason(self) -> str:
        return "" if self.refusal is None else self.refusal.reason


class Caller:
    """A client session that times its calls and returns refusals instead of raising them.

    - `session`: the session's name, which appears in responses to `Describe`.
    - `near`: the preferred node for reads.
    - `quick`: whether to apply `SHORT_TIMEOUTS`.
    - `history`: a folder shared by all clients, to which `flush_history` appends calls and their
      results. With "", no history is recorded.
    """

    def __init__(
        self,
        endpoint: str,
        session: str,
        *,
        seed: int = 0,
        near: str = "",
        quick: bool = True,
        history: str = "",
        key: str | Path = "",
    ) -> None:
        config = {"seed": seed, "session_name": session, "near": NodeName(near)} | (
            QUICK if quick else {}
        )
        self._loop = start(endpoint, None, config, key)
        self._history = history
        self._recorder = Recorder(time.monotonic_ns)
        if history:
            self._recorder.watch(session, self._loop.driver)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Close the session, which releases its holds without waiting for the lease to expire."""
        self._loop.close(end_session=True, timeout_ms=LEAVE_MS)

    def write_down(self) -> None:
        """Append the calls that finished since the last flush to the history file.

        A single write keeps the lines of different clients from interleaving.
        """
        # Skip the header line, which the file already has.
        lines = islice(History(self._recorder.take()).lines(), 1, None)
        if self._history:
            with history_file(Path(self._history), time.monotonic_ns()).open(
                "ab", buffering=0
            ) as file:
                file.write("".join(f"{line}\n" for line in lines).encode())

    def count(self, name: str) -> int:
        """Return a counter of the client state machine, such as `retries` or `stale_routes`."""
        return self._loop.machine.state.counters.get(name, 0)

    def calls(self, ops: Sequence[Op], timeout_ms: int) -> list[Outcome]:
        """Run `ops` concurrently and return their results in the same order.

        Raises WorldError if the client library fails to complete a call (ANSWER-1).
        """
        begun_ns = time.perf_counter_ns()
        ended_ns = [begun_ns] * len(ops)
        futures = self._loop.submit_all([(op, None) for op in ops], timeout_ms)
        for place, future in enumerate(futures):
            future.add_done_callback(_stamp(ended_ns, place))
        return [
            self._outcome(future, timeout_ms, ended_ns, place, begun_ns)
            for place, future in enumerate(futures)
        ]

    def call(self, op: Op, timeout_ms: int) -> Outcome:
        return self.calls([op], timeout_ms)[0]

    def submit(self, op: Op, timeout_ms: int) -> Future[Outcome]:
        """Start one call without waiting for it."""
        outcome: Future[Outcome] = Future()
        begun_ns = time.perf_counter_ns()
        answer = self._loop.submit(op, timeout_ms)
        answer.add_done_callback(
            lambda _: outcome.set_result(
                self._outcome(answer, 0, [time.perf_counter_ns()], 0, begun_ns)
            )
        )
        return outcome

    def _outcome(
        self, future: Answer, timeout_ms: int, ended_ns: list[int], place: int, begun_ns: int
    ) -> Outcome:
        try:
            value = self._loop.wait(future, timeout_ms).value
        except CallFailed as error:
            return Outcome(None, error.refusal, error.definite, ended_ns[place] - begun_ns)
        return Outcome(value, None, True, ended_ns[place] - begun_ns)


def history_file(folder: Path, at_ns: int) -> Path:
    """Return the history file for time `at_ns`. All clients share the host's monotonic clock."""
    return folder / f"{at_ns // (PART_MINUTES * MINUTE_NS):08}.jsonl"


def _stamp(ended_ns: list[int], place: int) -> Callable[[Future[Done]], None]:
    def stamp(_future: Future[Done]) -> None:
        ended_ns[place] = time.perf_counter_ns()

    return stamp
