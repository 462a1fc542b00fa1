"""Calls of a job's worker: the client library, several calls at once, and every refusal as a value.

    with Caller(endpoint, "c1", seed=7) as caller:
        [located] = caller.calls([Ask(Locate(...))], timeout_ms=5_000)        # answers in order

For jobs that replay, move and watch: they know what they ask and count what is refused.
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
"""What differs from the defaults, so that faults are over in seconds."""
PART_MINUTES: Final = 10
"""A history is cut, so that it can be checked in a bounded memory, about 1 KB an operation."""
MINUTE_NS: Final = 60 * 10**9


@define
class Outcome:
    """The end of one call: a value or a refusal, and how long it took.

    `definite`: a refused call surely did not happen.
    """

    value: Any
    refusal: Refusal | None
    definite: bool
    ns: int

    @property
    def reason(self) -> str:
        return "" if self.refusal is None else self.refusal.reason


class Caller:
    """See the module.

    `near`: the node to read from; `session`: the session's name, to be found by in `Describe`.
    `quick`: with `QUICK`. `history`: a folder, common to all clients, where `write_down` adds what
    was asked and told.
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
        """The session ends now, and with it its holds, not with its lease."""
        self._loop.close(end_session=True, timeout_ms=LEAVE_MS)

    def write_down(self) -> None:
        """Add what has ended since the last time to the history.

        One write, so that lines of several clients don't mix.
        """
        # The file has its first line.
        lines = islice(History(self._recorder.take()).lines(), 1, None)
        if self._history:
            with history_file(Path(self._history), time.monotonic_ns()).open(
                "ab", buffering=0
            ) as file:
                file.write("".join(f"{line}\n" for line in lines).encode())

    def count(self, name: str) -> int:
        """One of the machine's counters (`retries`, `stale_routes`)."""
        return self._loop.machine.state.counters.get(name, 0)

    def calls(self, ops: Sequence[Op], timeout_ms: int) -> list[Outcome]:
        """All at once; the outcomes in the order of the calls.

        Raises WorldError when the library breaks its word (ANSWER-1).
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
    """Where the clients of a run write at this time. They have one clock, that of the machine."""
    return folder / f"{at_ns // (PART_MINUTES * MINUTE_NS):08}.jsonl"


def _stamp(ended_ns: list[int], place: int) -> Callable[[Future[Done]], None]:
    def stamp(_future: Future[Done]) -> None:
        ended_ns[place] = time.perf_counter_ns()

    return stamp
