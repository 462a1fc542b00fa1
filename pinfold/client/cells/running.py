"""Executes the plans of multi-cell operations.

A call ends only after all its steps have ended, so that no step uses the caller's buffers
afterward.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from concurrent.futures import CancelledError, Future
from functools import partial
from threading import Lock
from typing import Any

from pinfold.client.calls import NOBODY
from pinfold.client.cells import labels
from pinfold.client.cells.plans import Brief, Outcome, Plan, Probe
from pinfold.client.cells.routing import Cell, Router
from pinfold.client.loop import clock_ms
from pinfold.core import commands as c
from pinfold.core.client.calls import Ask, Done, Failed, Op
from pinfold.core.evolve import evolve
from pinfold.loops.client import Answer, CallFailed, ConnectionEnded, releases

Listener = Callable[[Any], None]


class Call:
    """One plan in progress.

    `proceed` schedules the plan's next `steps`, and `release` submits an operation in the
    background.
    """

    def __init__(
        self,
        plan: Plan[Outcome],
        finish: Callable[[Done], Any] | None,
        deadline_ms: int,
        proceed: Callable[[Call], None],
        release: Callable[[Op], None],
    ) -> None:
        self._plan, self._proceed, self._release = plan, proceed, release
        self.deadline_ms = deadline_ms
        self.steps: dict[Cell, Any] = {}
        self.sent: list[Answer] = []
        self.answer = Answer(partial(_cancel, self.sent), finish)
        self._outcomes: dict[Cell, Any] = {}
        self._taken: list[Any] = []
        self._lock = Lock()

    def advance(self, outcomes: Any = None) -> bool:
        """Compute the plan's next steps. Return False if the call has ended instead."""
        try:
            self.steps = self._plan.send(outcomes)
            while not self.steps:
                self.steps = self._plan.send({})
        except StopIteration as stop:
            self._end(stop.value)
        except Exception as error:  # noqa: BLE001 - the error is passed on through the future
            self._end(error)
        return bool(self.steps)

    def hear(self, cell: Cell, outcome: Any) -> None:
        with self._lock:
            self._outcomes[cell] = outcome
            self._taken += releases(outcome.value) if isinstance(outcome, Done) else ()
            if len(self._outcomes) < len(self.steps):
                return
        outcomes = {cell: self._outcomes.pop(cell) for cell in self.steps}
        errors = [one for one in outcomes.values() if not isinstance(one, Done | CallFailed | dict)]
        if errors or self.answer._is_unwanted:
            self._end(errors[0] if errors else CancelledError())
        elif self.advance(outcomes):
            self._proceed(self)

    def _end(self, outcome: Done | BaseException) -> None:
        """Complete the call's future, and release the holds that the caller does not receive."""
        self.steps = {}
        self.sent.clear()
        self._plan.close()
        is_wanted = self.answer.settle()
        handed: list[Any] = (
            releases(outcome.value) if is_wanted and isinstance(outcome, Done) else []
        )
        kept = {op.body.hold for op in handed}
        for op in self._taken:
            if op.body.hold not in kept:
                self._release(op)
        if not is_wanted:
            self.answer.unwanted()
        elif isinstance(outcome, Done):
            self.answer.set_result(outcome)
        else:
            self.answer.set_exception(outcome)


def _cancel(answers: list[Answer]) -> None:
    for answer in list(answers):
        answer.cancel()


def dispatch(
    router: Router, calls: Iterable[Call], least_ms: int, *, closing: bool = False
) -> None:
    """Submit the calls' steps, batched by cell. Each step's timeout is at least
    `min_timeout_ms`.
    """
    now = clock_ms()
    batches: dict[tuple[Cell, int], list[tuple[Call, Op]]] = {}
    probes: dict[Cell, list[tuple[dict[Any, None], list[Listener]]]] = {}
    for call in calls:
        for cell, step in call.steps.items():
            if isinstance(step, Probe):
                shared = probes.setdefault(cell, [])
                if (
                    not shared
                    or len(shared[-1][0]) + len(step.groups) > cell.loop.config.locate_max
                ):
                    shared.append(({}, []))
                shared[-1][0].update(dict.fromkeys(step.groups))
                shared[-1][1].append(partial(call.hear, cell))
            else:
                op, timeout_ms = (
                    step
                    if isinstance(step, Brief)
                    else (step, max(least_ms, call.deadline_ms - now))
                )
                batches.setdefault((cell, timeout_ms), []).append(
                    (call, labels.strip(op, cell.name, router.home)[0])
                )
    for cell, shared in probes.items():
        for groups, listeners in shared:
            probe(cell, groups, router.options.cell_wait_ms * (1 + len(groups) // 1_024), listeners)
    for (cell, timeout_ms), batch in batches.items():
        for (call, _), answer in zip(
            batch, _submit(cell, [op for _, op in batch], timeout_ms, closing), strict=True
        ):
            call.sent.append(answer)
            if call.answer._is_unwanted:
                answer.cancel()
            answer.add_done_callback(partial(_deliver, cell, partial(call.hear, cell)))


def probe(
    cell: Cell, groups: Iterable[Any], wait_ms: int, listeners: Iterable[Listener] = ()
) -> Answer:
    """Send one lookup to a cell on behalf of all `listeners`.

    Its outcome also determines whether the cell counts as unresponsive.
    """

    def hear(outcome: Any) -> None:
        if isinstance(outcome, Done):
            outcome = {one.group: one for one in (*outcome.value.routes, *outcome.value.missing)}
        if isinstance(outcome, dict | CallFailed):
            cell.note(outcome if isinstance(outcome, CallFailed) else None)
        for listener in listeners:
            listener(outcome)

    (answer,) = _submit(
        cell, [Ask(c.Locate(NOBODY, "", tuple(groups), prefix=False, touch=False))], wait_ms, False
    )
    answer.add_done_callback(partial(_deliver, cell, hear))
    return answer


def _submit(cell: Cell, ops: list[Op], timeout_ms: int, closing: bool) -> list[Answer]:
    try:
        return cell.loop.submit_all([(op, None) for op in ops], timeout_ms, closing=closing)
    except ConnectionEnded as error:
        ended = Answer(lambda: None)
        ended.set_exception(error)
        return [ended] * len(ops)


def _deliver(cell: Cell, listener: Listener, answer: Future[Any]) -> None:
    error = CancelledError() if answer.cancelled() else answer.exception()
    if isinstance(error, CallFailed):
        detail = f"cell {cell.name}: {error.refusal.detail or error.refusal.info.meaning}"
        error = CallFailed(
            Failed(evolve(error.refusal, detail=detail), error.definite, error.action)
        )
    listener(error or labels.label(answer.result(), cell.name, cell.addresses))
