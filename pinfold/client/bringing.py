"""The steps of `bring_chain`. The blocking and asyncio connections differ only in waiting.

    locate the chunks --> for each group: describe --on the node--> Brought
                                           ^  |--a copy is arriving--> wait for it --.
                                           |  '--otherwise--> move or replicate -----+
                                           '-----------------------------------------'

Only the description decides that a group has arrived. So the call can be repeated, shares the
transfers of other callers, and does not depend on the order of a directory's refusals. For a copy
on SSD, a lookup confirms that the disk can be read.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator, Sequence
from itertools import islice
from typing import Any, Final

from attrs import define

from pinfold.client import calls
from pinfold.client.calls import Group, Request
from pinfold.client.chains import LOOKUP_MAX
from pinfold.client.runner import CallRunner
from pinfold.core import answers, commands
from pinfold.core.client.call_lifecycle import extract_refusal
from pinfold.core.client.calls import Failed
from pinfold.core.errors import Refusal
from pinfold.core.ids import NO_COPY, CopyId, GroupId, Key, NodeName, Role, Tier
from pinfold.loops.client.future import CallFailed, check_timeout

GROUPS_MAX: Final = 32
"""The most groups in transfer at once. Those beyond `node.jobs_max` would only wait in a queue."""
TRANSFERS_MAX: Final = 3
"""How often one group's transfer is started before the call gives it up."""
WAIT_MS_MAX: Final = 250
"""The groups advance in rounds, so one group's wait must not hold up the others for long."""
PAUSE_MS_MIN: Final = 20
TEMPORARY_REASONS: Final = frozenset({"NoSpace", "MoveTooSoon", "MoveInProgress", "AlreadyThere"})
"""`AlreadyThere` can also mean that a copy is still arriving, or that an old one is not freed."""

Steps = Generator[Request[Any], Any, None]
"""Yields one request at a time, and is sent its result or `CallFailed`."""


@define(frozen=True)
class Brought:
    """A chunk that `bring_chain` has seen readable on its node, as `copy`.

    `transferred` is false if this call did not have to move or copy it.
    """

    group: GroupId
    copy: CopyId
    transferred: bool


class ChainTransfer:
    """One call of `bring_chain`. `record` must follow each round of `iter_rounds`."""

    def __init__(
        self, runner: CallRunner, chain: Sequence[Group], node: str, move: bool, timeout_ms: int
    ) -> None:
        if not isinstance(node, str):
            raise TypeError(f"expected the name of one node, got {node!r}")
        if not node:
            raise ValueError("the node's name must not be empty")
        if isinstance(chain, Key | bytes):
            raise TypeError("expected a sequence of keys or group IDs, got a single one")
        check_timeout(timeout_ms)
        if timeout_ms < 0:
            raise _make_failure(Refusal("BadRequest", "the timeout must not be negative"))
        self._runner = runner
        self._chain = list(map(calls.to_group_id, chain))
        self._node = NodeName(node)
        self._move = move
        self._deadline_ms = runner.now_ms() + (timeout_ms or runner.config.timeout_ms)
        self._results: dict[GroupId, Brought | CallFailed] = {}
        self._obstacles: dict[GroupId, CallFailed] = {}
        """The refusal whose end a chunk waits for, which is its result at the deadline."""
        self._chunks_by_group: dict[GroupId, list[GroupId]] = {}
        self._active: dict[Steps, Request[Any]] = {}

    def iter_rounds(self) -> Iterator[tuple[list[Request[Any]], int]]:
        """Yield the requests to run together, and their timeout."""
        yield from self._run(iter([self._locate_chunks()]))
        yield from self._run(map(self._bring_chunks, self._chunks_by_group.values()))

    def record(self, outcomes: Sequence[Any]) -> None:
        for steps, outcome in zip(list(self._active), outcomes, strict=True):
            try:
                self._active[steps] = steps.send(outcome)
            except StopIteration:
                del self._active[steps]

    def list_results(self) -> list[Brought | CallFailed]:
        late = Refusal("DeadlineReached", f"timed out before the chunk arrived on {self._node}")
        return [
            self._results.get(chunk) or self._obstacles.get(chunk) or _make_failure(late)
            for chunk in self._chain
        ]

    def _run(self, waiting: Iterator[Steps]) -> Iterator[tuple[list[Request[Any]], int]]:
        while (remaining_ms := self._deadline_ms - self._runner.now_ms()) > 0:
            for steps in islice(waiting, GROUPS_MAX - len(self._active)):
                if request := next(steps, None):
                    self._active[steps] = request
            if not self._active:
                return
            yield list(self._active.values()), remaining_ms

    def _locate_chunks(self) -> Steps:
        """Sort the cached chunks by their run, so that each run is transferred once."""
        chunks = list(dict.fromkeys(self._chain))
        for first in range(0, len(chunks), LOOKUP_MAX):
            part = chunks[first : first + LOOKUP_MAX]
            located = yield calls.make_locate_request(part, prefix=False, touch=False, near="")
            if isinstance(located, CallFailed):
                self._results |= dict.fromkeys(part, located)
                continue
            for missing in located.missing:
                self._results[missing.group] = _make_failure(extract_refusal(missing))
            for route in located.routes:
                self._chunks_by_group.setdefault(route.run or route.group, []).append(route.group)

    def _bring_chunks(self, chunks: list[GroupId]) -> Steps:
        """Bring chunks that the lookup has found in one group."""
        transfers = 0
        while chunks:
            described = yield calls.make_describe_request(chunks[0])
            if isinstance(described, CallFailed):
                self._fail(chunks, described)
                return
            copies = [copy for copy in described.copies if self._is_on_node(copy)]
            arrived = next(filter(self._has_arrived, copies), None)
            if arrived is not None:
                # The first chunk may also be in a shorter run, such as a head.
                covered = {chunks[0], *described.spec.chunks}
                done = [chunk for chunk in chunks if chunk in covered]
                yield from self._report_arrival(done, arrived, transfers > 0)
                chunks = [chunk for chunk in chunks if chunk not in covered]
                transfers = 0
            elif arriving := [copy for copy in copies if copy.role is Role.INCOMING]:
                yield self._make_wait("readable", chunks[0], arriving[0].copy)
            elif self._move and described.move != NO_COPY:
                yield self._make_wait("settled", chunks[0], described.move)
            elif transfers == TRANSFERS_MAX:
                detail = f"{transfers} transfers have left no copy on {self._node}"
                self._fail(chunks, _make_failure(Refusal("AttemptsUsed", detail)))
                return
            else:
                outcome = yield self._make_transfer(chunks[0])
                if not isinstance(outcome, CallFailed):
                    transfers += 1
                    self._set_obstacle(chunks, None)
                elif outcome.refusal.reason in TEMPORARY_REASONS:
                    yield from self._wait_out(chunks, outcome)
                else:
                    self._fail(chunks, outcome)
                    return

    def _report_arrival(
        self, chunks: list[GroupId], copy: answers.CopyLine, transferred: bool
    ) -> Steps:
        # A description also lists the copies on a hung or failing disk, but a lookup does not.
        if copy.tier is Tier.SSD:
            located = yield calls.make_locate_request(
                chunks[:1], prefix=False, touch=False, near=copy.node
            )
            if isinstance(located, CallFailed):
                self._fail(chunks, located)
                return
            if not any(route.node == copy.node for route in located.routes):
                detail = (
                    f"the copy on the disk of {self._node} cannot be read: see `pinfold status`"
                )
                self._fail(chunks, _make_failure(Refusal("Unreadable", detail)))
                return
        for chunk in chunks:
            self._results[chunk] = Brought(chunk, copy.copy, transferred)

    def _wait_out(self, chunks: list[GroupId], failure: CallFailed) -> Steps:
        refusal = failure.refusal
        self._set_obstacle(chunks, None if refusal.reason == "AlreadyThere" else failure)
        # A pause on the connection's own clock, which ends early only if the group is deleted.
        pause_ms = min(max(refusal.retry_after_ms, PAUSE_MS_MIN), WAIT_MS_MAX)
        yield self._make_wait("gone", chunks[0], NO_COPY, pause_ms)

    def _set_obstacle(self, chunks: list[GroupId], failure: CallFailed | None) -> None:
        for chunk in chunks:
            if failure is None:
                self._obstacles.pop(chunk, None)
            else:
                self._obstacles[chunk] = failure

    def _fail(self, chunks: list[GroupId], failure: CallFailed) -> None:
        if failure.refusal.reason != "DeadlineReached":  # `list_results` explains that one
            self._results |= dict.fromkeys(chunks, failure)

    def _is_on_node(self, copy: answers.CopyLine) -> bool:
        return not copy.absent and self._runner.is_same_node(copy.node, self._node)

    def _has_arrived(self, copy: answers.CopyLine) -> bool:
        return copy.role is Role.AUTHORITATIVE or (copy.role is Role.REPLICA and not self._move)

    def _make_transfer(self, chunk: GroupId) -> Request[Any]:
        if self._move:
            move = commands.Move(chunk, self._node)
            return calls.make_command_request(move, answers.MoveAccepted)
        replicate = commands.Replicate(chunk, self._node)
        return calls.make_command_request(replicate, answers.ReplicaAccepted)

    def _make_wait(
        self, want: str, chunk: GroupId, copy: CopyId, wait_ms: int = WAIT_MS_MAX
    ) -> Request[answers.Awaited]:
        query = commands.Await(calls.CLIENT_PLACEHOLDER, "", want, chunk, copy, timeout_ms=wait_ms)
        return calls.make_query_request(query, answers.Awaited)


def _make_failure(refusal: Refusal) -> CallFailed:
    return CallFailed(Failed(refusal, definite=refusal.info.definite))
