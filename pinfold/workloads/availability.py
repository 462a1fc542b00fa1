"""The load generator and availability check of `soak --faults`.

The load is open-loop: calls start at a fixed rate, so a stalled call does not hide the ones behind
it. All calls share one connection.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Sequence
from concurrent.futures import Future
from itertools import count, cycle
from statistics import median
from typing import Any, Final, NamedTuple

from attrs import define, evolve, field

from pinfold.core.answers import Described
from pinfold.core.client.calls import Ask, Do, GetGroup, Op, PutDone, PutGroup
from pinfold.core.commands import Describe, Move, Unpin
from pinfold.core.errors import WorldError
from pinfold.core.ids import GroupId, NodeName, Peer, Role
from pinfold.metrics import DIRECTORY
from pinfold.workloads import generator
from pinfold.workloads.calls import Caller, Outcome
from pinfold.workloads.client import CALL_MS, ClientJob, ReplayingClient, batches
from pinfold.workloads.demo import NODES, STORE
from pinfold.workloads.faults import RECOVER_S
from pinfold.workloads.trace import TraceRequest

CALLS_PER_S: Final = 30
TIMEOUT_MS: Final = 2_000
SUCCESS_MIN: Final = 0.99
SLOWDOWN_MAX: Final = 2.0
HELD, RENEWED = 96, 8
"""Pinned groups per node (more than fit in its DRAM), and how many are replaced per fault."""


class Call(NamedTuple):
    """A call that counts toward availability. `needs` names the one process that it depends on."""

    operation: str
    needs: str
    outcome: Outcome


@define
class Service:
    """The success count and latency of the calls that depended only on healthy components.

    `slowdown` is the median latency divided by the fault-free median, by operation. `named` lists
    the components that `status` reported as unhealthy.
    """

    calls: int
    succeeded: int
    slowdown: dict[str, float]
    named: list[str] = field(factory=list)

    def __str__(self) -> str:
        ratios = ", ".join(f"{operation} x{ratio}" for operation, ratio in self.slowdown.items())
        return (
            f"{self.succeeded}/{self.calls} calls succeeded; latency {ratios}; status names "
            f"{', '.join(self.named) or 'none'}"
        )

    def problems(self, sick: str = "") -> list[str]:
        """List the missed service targets. `status` must name `faulty`, unless it is ""."""
        found = [
            f"median {name} latency rose {ratio} times"
            for name, ratio in self.slowdown.items()
            if ratio > SLOWDOWN_MAX
        ]
        if self.succeeded < SUCCESS_MIN * max(1, self.calls):
            found.append(f"only {self.succeeded} of {self.calls} calls to healthy parts succeeded")
        if sick and sick not in self.named:
            found.append(f"status does not name {sick}")
        return found


def score(calls: Sequence[Call], baseline: Sequence[Call], sick: Sequence[str]) -> Service:
    """Compare the calls that depended only on healthy components with the fault-free baseline."""
    healthy = [call for call in calls if call.needs not in sick]
    ratios = {}
    for operation in sorted({call.operation for call in healthy}):
        now, before = (
            median(call.outcome.ns for call in some if call.operation == operation)
            for some in (healthy, baseline)
        )
        ratios[operation] = round(now / before, 2)
    return Service(len(healthy), sum(call.outcome.refusal is None for call in healthy), ratios)


class Load(ReplayingClient):
    """An open-loop load that puts, reads and moves groups, and verifies every byte.

    `held` lists the pinned groups of each node, oldest first.
    """

    def __init__(self, job: ClientJob, caller: Caller) -> None:
        super().__init__(job, (), caller)
        self.held: dict[str, list[PutDone]] = {node: [] for node in NODES}
        self.held_ever = 0
        self._numbers = count(step=job.group_blocks)
        self._draw = generator.Draw(job.seed)
        self._recent: deque[GroupId] = deque(maxlen=1_000)
        self._steps = cycle(
            [
                (step, node)
                for node in NODES
                for step in ("put", "get", "move", "get", "put", "get", "sample")
            ]
        )
        self._targets = {
            node: cycle([name for name in (*NODES, STORE) if name != node]) for node in NODES
        }

    def fill(self, groups: int) -> None:
        for batch in batches(range(groups)):
            self._many("put", [self._new_put() for _ in batch], CALL_MS)

    def run(self, seconds: float, *, unscored_s: float = 0) -> list[Call]:
        """Apply the load for a warm-up of `unscored_s`, then for `seconds`.

        Return the scored calls that started after the warm-up.
        """
        scored: list[Call] = []
        flying: dict[Future[Outcome], tuple[str, str, Any, bool]] = {}
        begun = time.monotonic()
        while (elapsed := time.monotonic() - begun) < unscored_s + seconds or flying:
            if elapsed < unscored_s + seconds:
                step, node = next(self._steps)
                op = self._op(step, node)
                flying[self.caller.submit(op, TIMEOUT_MS)] = step, node, op, elapsed >= unscored_s
            elif elapsed > unscored_s + seconds + RECOVER_S:
                raise WorldError(f"ANSWER-1: {len(flying)} calls did not return")
            time.sleep(1 / CALLS_PER_S)
            for future in [future for future in flying if future.done()]:
                (step, node, op, counts), outcome = flying.pop(future), future.result()
                self._note(op, outcome)
                if step == "move" and isinstance(outcome.value, PutDone):
                    self.caller.submit(
                        Do(Move(outcome.value.group, NodeName(next(self._targets[node])))),
                        TIMEOUT_MS,
                    )
                if counts and step in ("put", "get"):
                    scored.append(Call(step, DIRECTORY if step == "put" else node, outcome))
        return scored

    def _op(self, step: str, node: str) -> Op:
        if step == "get":
            return GetGroup(self.held[node][self._draw.below(len(self.held[node]))].group)
        if step == "sample":  # a recent group, which may have been moved, spilled or evicted
            return GetGroup(self._recent[self._draw.below(len(self._recent))])
        return self._new_put(node if step == "move" else "")

    def _note(self, op: Op, outcome: Outcome) -> None:
        self.tally.requests += 1
        self.tally.record("get" if isinstance(op, GetGroup) else "put", outcome.ns)
        if outcome.refusal is not None:
            self.tally.refused(outcome.reason)
        if isinstance(op, GetGroup):
            self.tally.blocks += self.job.group_blocks
            self.tally.hit_blocks += self.job.group_blocks * self._verify(
                op.group, self.job.group_blocks, outcome
            )

    def _new_put(self, node: str = "", *, pin: bool = False) -> PutGroup:
        first, blocks = next(self._numbers), self.job.group_blocks
        members = generator.members(
            TraceRequest(0, 0, 0, tuple(range(first, first + blocks))), blocks, self.family
        )
        [put] = generator.puts(members, request="", keep_pin=pin)
        self._recent.append(put.spec.group)
        return evolve(put, node=NodeName(node))

    def renew_holds(self) -> None:
        """Release each node's oldest pinned groups, and pin new ones until the node has enough."""
        until = time.monotonic() + RECOVER_S
        for node, held in self.held.items():
            self._unpin(held[:RENEWED])
            del held[:RENEWED]
            while len(held) < HELD:
                if time.monotonic() > until:
                    raise WorldError(f"{node} accepts no groups although no fault is active")
                outcomes = self._many(
                    "put", [self._new_put(node, pin=True) for _ in range(RENEWED)], CALL_MS
                )
                done = [outcome.value for outcome in outcomes if isinstance(outcome.value, PutDone)]
                placed = [
                    put
                    for put, record in zip(done, self._describe(done), strict=True)
                    if _is_held(put, node, record)
                ]
                self._unpin([put for put in done if put not in placed])
                held.extend(placed)
                self.held_ever += len(placed)
                time.sleep(0 if placed else 0.5)

    def audit_holds(self, node: str) -> list[PutDone]:
        """Read all of a node's pinned groups.

        Return the groups whose pin or copy is gone, and remove them from `held`.
        """
        lost: list[PutDone] = []
        unsure, until = self.held[node], time.monotonic() + RECOVER_S
        while unsure:
            if time.monotonic() > until:
                raise WorldError(
                    f"LIVE-1: {len(unsure)} pinned groups of {node} stay unreadable after the fault"
                )
            reads = self._many("get", [GetGroup(put.group) for put in unsure], CALL_MS)
            asked, unsure = unsure, []
            for put, read, record in zip(asked, reads, self._describe(asked), strict=True):
                if record.reason in ("", "UnknownGroup") and not _is_held(put, node, record):
                    lost.append(put)
                elif not self._verify(put.group, self.job.group_blocks, read) or record.reason:
                    unsure.append(put)
            time.sleep(0.5 if unsure else 0)
        self.held[node] = [put for put in self.held[node] if put not in lost]
        return lost

    def _describe(self, puts: Sequence[PutDone]) -> list[Outcome]:
        return self._many(
            "describe", [Ask(Describe(Peer(""), "", put.group)) for put in puts], CALL_MS
        )

    def _unpin(self, puts: Sequence[PutDone]) -> None:
        self._many("unpin", [Do(Unpin(put.hold)) for put in puts if put.hold is not None], CALL_MS)


def _is_held(put: PutDone, node: str, record: Outcome) -> bool:
    found = record.value
    return (
        isinstance(found, Described)
        and any(line.hold == put.hold for line in found.holds)
        and any(
            (line.copy, line.node, line.role) == (put.copy, node, Role.AUTHORITATIVE)
            for line in found.copies
        )
    )
