"""The steps of a batch of requests. The blocking and asyncio connections differ only in waiting."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import groupby
from typing import Any, Final, Generic, TypeVar, cast

from pinfold.client.calls import Request, split_by_staged_bytes
from pinfold.core.client.calls import Failed, GetChunks, GetGroup, GotGroup
from pinfold.core.client.get import needs_pin
from pinfold.core.client.state import ClientConfig
from pinfold.loops.client.future import CallFailed

T = TypeVar("T")
LOAD_CHUNKS_MAX: Final = 128
"""The most chunks in one `GetChunks`, so that a long batch can start gradually (`windows.py`)."""
LOG: Final = logging.getLogger("pinfold.client")
PERMANENT_REASONS: Final = frozenset({"Forbidden", "TooLarge", "BadRequest"})
"""The refusals that last until the caller changes its access key, its settings or its requests."""


class RefusalLog:
    """Logs each kind of permanent refusal once, because a batch returns it and raises nothing."""

    def __init__(self) -> None:
        self._logged: set[tuple[str, str]] = set()

    def record(self, failed: CallFailed) -> None:
        refusal = failed.refusal
        kind = refusal.reason, refusal.check
        if refusal.reason in PERMANENT_REASONS and kind not in self._logged:
            self._logged.add(kind)
            LOG.warning("pinfold: an item of a batch was refused, as a retry would be: %s", failed)


class SharedTimeout:
    """The timeout of a call that runs in rounds. It starts with the first round."""

    def __init__(self, timeout_ms: int, clock_ms: Callable[[], int]) -> None:
        self._timeout_ms = timeout_ms
        self._clock_ms = clock_ms
        self._started_ms: int | None = None

    def count_remaining_ms(self) -> int:
        if self._started_ms is None:
            self._started_ms = self._clock_ms()
            return self._timeout_ms
        return max(1, self._started_ms + self._timeout_ms - self._clock_ms())


class RequestBatch(Generic[T]):
    """Requests that share one timeout. `results` ends with a result or `CallFailed` for each.

    `local` has the result of each request that this host's memory has served, and otherwise None.
    """

    def __init__(
        self,
        requests: Sequence[Request[T]],
        local: list[T | None],
        log: RefusalLog,
        clock_ms: Callable[[], int],
    ) -> None:
        self._log = log
        self._clock_ms = clock_ms
        self.results = cast("list[T | CallFailed]", list(local))
        positions = [position for position, got in enumerate(local) if got is None]
        self._remote = [requests[position] for position in positions]
        self._unanswered = iter(positions)

    def iter_rounds(
        self, config: ClientConfig, timeout_ms: int
    ) -> Iterator[tuple[list[Request[Any]], int]]:
        """Yield the calls to run together, and their timeout. `record` must follow each round."""
        timeout = SharedTimeout(timeout_ms, self._clock_ms)
        for requests in split_by_staged_bytes(self._remote):
            # The rate limit counts the read of each group as a call.
            calls = requests if config.calls_per_s else _join_reads(requests)
            yield calls, timeout.count_remaining_ms()

    def record(self, calls: Sequence[Request[Any]], outcomes: Sequence[Any]) -> None:
        for call, outcome in zip(calls, outcomes, strict=True):
            if not isinstance(call.op, GetChunks):
                results = [outcome]
            elif isinstance(outcome, CallFailed):
                results = [outcome] * len(call.op.groups)
            else:
                results = outcome
            for result in results:
                self.results[next(self._unanswered)] = result
                if type(result) is CallFailed:
                    self._log.record(result)


def _join_reads(requests: list[Request[Any]]) -> list[Request[Any]]:
    """Replace consecutive reads that have the same options with loads."""
    joined: list[Request[Any]] = []
    for options, alike in groupby(requests, _get_load_options):
        reads = list(alike)
        if options is None or len(reads) == 1:
            joined += reads
        else:
            starts = range(0, len(reads), LOAD_CHUNKS_MAX)
            joined += [_make_load(reads[start : start + LOAD_CHUNKS_MAX]) for start in starts]
    return joined


def _get_load_options(request: Request[Any]) -> tuple[str, bool] | None:
    """Return what the reads of one load must share, or None if the request cannot be in a load."""
    op = request.op
    if type(op) is not GetGroup or op.blocks or needs_pin(op):
        return None
    return op.near, op.cached_route_only


def _make_load(reads: list[Request[Any]]) -> Request[list[Any]]:
    ops = cast("list[GetGroup]", [read.op for read in reads])
    load = GetChunks(
        groups=tuple([op.group for op in ops]),
        near=ops[0].near,
        buffers=tuple([op.buffers for op in ops]),
        cached_route_only=ops[0].cached_route_only,
        hints=tuple([op.hint for op in ops if op.hint is not None]),
    )
    return Request(load, partial(_finish_reads, reads), reads_data=True)


def _finish_reads(reads: list[Request[Any]], outcomes: Sequence[GotGroup | Failed]) -> list[Any]:
    results: list[Any] = []
    misfits: list[ValueError] = []
    for read, outcome in zip(reads, outcomes, strict=True):
        try:
            results.append(CallFailed(outcome) if type(outcome) is Failed else read.finish(outcome))
        except CallFailed as failed:
            # Drop the traceback, because its frames would keep the caller's buffers alive.
            results.append(failed.with_traceback(None))
        except ValueError as misfit:  # a buffer of the wrong size leaves the others to be filled
            misfits.append(misfit.with_traceback(None))
    if misfits:
        raise misfits.pop(0)
    return results
