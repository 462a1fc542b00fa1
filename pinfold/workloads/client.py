"""A workload client process, which serves assigned requests in order and verifies every byte.

    stdin    {"endpoint": ..., "trace": ..., ...}     once
             {"serve": 17}    {"serve": 18, "hold": true}     for each request
    stdout   {"ready": ...}    {"done": 17, "tally": {...}}    {"holding": 18, "groups": [...]}

With `"hold": true`, the client pauses before releasing its pins, so that the parent process can
kill it at that point. `{"go": true}` resumes it. At the end of stdin, the client closes its session
and exits.

Each request runs the operations of `find_prefix` (with pins), `load_prefix`, `store_chain` and
`release_request`. After a refusal, the request continues without the cache and counts as
`degraded`. An unexpected refusal is also reported in `problems`.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Sequence
from itertools import count, islice
from typing import Any, Final, TypeVar

from attrs import define, evolve

from pinfold.client import chains
from pinfold.core.answers import Route
from pinfold.core.client.calls import Ask, Do, GotGroup, PutDone, PutGroup
from pinfold.core.commands import Describe, ReleaseRequest
from pinfold.core.ids import GroupId, Peer
from pinfold.workloads.calls import Caller, CallResult
from pinfold.workloads.report import Tally
from pinfold.workloads.traces import generator
from pinfold.workloads.traces.reader import TraceRequest
from pinfold.workloads.workers import load_requests, read_parent_messages, send_to_parent

T = TypeVar("T")
CALL_MS: Final = 8_000
READ_MS: Final = 5_000
CHAIN_CHUNKS: Final = 3
"""The length of the chains that the soak tests store beside the trace's."""
PUTS_IN_FLIGHT_MAX: Final = 32
"""The most puts of one request that are in flight at once."""

EXPECTED_REFUSALS: Final = frozenset(
    {
        "DeadlineReached",
        "Unreachable",
        "BreakerOpen",
        "AttemptsUsed",
        "NoSpace",
        "NodeNotReady",
        "SessionEnded",
        "HoldLost",
        "AlreadyDone",
        "Unreadable",
        "UnknownGroup",
        "StaleCopy",
        "Freeing",
        "NotVerified",
        "MoveInProgress",
        "MoveTooSoon",
        "Leaving",
        "Overloaded",
        "NotSealed",
    }
)
"""Refusals that faults, moves or a full cache can cause. Any other refusal fails the run."""


@define(frozen=True)
class WorkerOptions:
    """The settings that a workload's child process receives at startup.

    If `trace` is "", requests are generated from `seed`. If `soak` is set, the client uses the
    default timeouts instead of short ones, and accepts refusals caused by full disks. `history` is
    the folder in which calls are recorded.
    """

    endpoint: str
    name: str
    near: str
    seed: int
    trace: str
    requests: int
    group_blocks: int
    block_bytes: int
    soak: bool = False
    history: str = ""
    run: int = 1

    def make_caller(self) -> Caller:
        return Caller(
            self.endpoint,
            self.name,
            seed=self.seed,
            near=self.near,
            quick=not self.soak,
            history=self.history,
        )

    @property
    def expected_refusals(self) -> frozenset[str]:
        """The refusals that do not fail the run."""
        return EXPECTED_REFUSALS | {"NotStored"} if self.soak else EXPECTED_REFUSALS


class ReplayingClient:
    """A client that replays trace requests, verifies the data and keeps statistics."""

    def __init__(
        self, options: WorkerOptions, requests: Sequence[TraceRequest], caller: Caller
    ) -> None:
        self.options = options
        self.requests = requests
        self.caller = caller
        self.template = generator.GroupTemplate(block_bytes=options.block_bytes)
        self.expected = options.expected_refusals
        self.tally = Tally()
        self.problems: list[str] = []
        self._last_counters = {"retries": 0, "stale_routes": 0}
        self._degraded = False
        self._unused_hash_ids = count()

    def serve_request(self, index: int) -> Iterator[list[str]]:
        """Serve request `index`. Before releasing its pins, yield the pinned groups' IDs in hex.

        An index past the end of the trace repeats the trace under a new model revision, so that its
        groups are not yet cached.
        """
        repetition, position = divmod(index, len(self.requests))
        request = self.requests[position]
        name = f"r{index}"
        tally = self.tally
        chain = generator.make_groups(
            request,
            self.options.group_blocks,
            evolve(self.template, model_revision=str(repetition + 1)),
        )
        self._degraded = False
        tally.requests += 1
        tally.blocks += len(request.hash_ids)
        prefix = self._pin_prefix(chain, name)
        self._read_prefix(prefix)
        written = self._put_groups(chain[len(prefix) :], name)
        yield [group.hex() for group in (*(route.group for route in prefix), *written)]
        self._call_and_record("unpin", Do(ReleaseRequest(name)))
        tally.degraded += self._degraded
        for counter, before in self._last_counters.items():
            current = self.caller.read_counter(counter)
            setattr(tally, counter, getattr(tally, counter) + current - before)
            self._last_counters[counter] = current

    def _pin_prefix(self, chain: Sequence[generator.PromptGroup], request_id: str) -> list[Route]:
        prefix = generator.find_prefix(
            chain, request_id, lambda op: self._call_and_record("pin", op).value
        )
        for route in prefix:
            self.tally.record_hit(route)
        return prefix

    def _read_prefix(self, prefix: Sequence[Route]) -> None:
        """Read and verify a pinned prefix with the operations of `load_prefix`."""
        loads = [
            load.op for load in chains.make_load_requests([route.group for route in prefix], None)
        ]
        for route, outcome in zip(
            prefix, self._call_all_and_record("get", loads, READ_MS), strict=True
        ):
            if not route.address:  # a route without a node address refers to the shared store
                self.tally.latency["bring"].record(outcome.ns)
            self._degraded |= not self._verify_read(route.group, route.blocks, outcome)

    def _verify_read(self, group: GroupId, blocks: int, outcome: CallResult) -> bool:
        """Verify every byte of a read's blocks. Return False if the read returned no data."""
        result = outcome.value
        if not isinstance(result, GotGroup):
            return False
        size = self.options.block_bytes
        if result.blocks != tuple(range(blocks)) or len(result.data) != len(result.blocks):
            self.problems.append(
                f"asked {result.route.node} for {blocks} blocks of {group.hex()}, got "
                f"{len(result.data)}"
            )
        for block, data in zip(result.blocks, result.data, strict=False):
            if generator.is_valid_payload(group, block, size, data):
                self.tally.bytes_verified += size
            else:
                self.tally.wrong_bytes += size
                location = (
                    f"block {block} of {group.hex()}, copy {result.route.copy} at "
                    f"{result.route.node}"
                )
                self.problems.append(f"BYTES-1: wrong bytes: {location}")
        return True

    def _put_groups(
        self, missing: Sequence[generator.PromptGroup], request_id: str
    ) -> list[GroupId]:
        """Put and pin groups in order, and return the IDs of those that were stored.

        Stop after a batch with a failure, because groups after a gap in the chain would be
        unusable.
        """
        written: list[GroupId] = []
        for batch in split_batches(missing):
            outcomes = self._call_all_and_record(
                "put",
                generator.make_puts(batch, request=request_id, keep_pin=True, run=self.options.run),
            )
            written += [
                outcome.value.group for outcome in outcomes if isinstance(outcome.value, PutDone)
            ]
            if any(outcome.refusal is not None for outcome in outcomes):
                break
        return written

    def _make_puts_of_new_chain(self, length: int, **options: Any) -> list[PutGroup]:
        blocks = self.options.group_blocks
        request = TraceRequest(0, 0, 0, tuple(islice(self._unused_hash_ids, length * blocks)))
        groups = generator.make_groups(request, blocks, self.template)
        return generator.make_puts(groups, run=self.options.run, **options)

    def _describe_groups(self, groups: Iterable[GroupId]) -> list[CallResult]:
        queries = [Ask(Describe(Peer(""), "", group)) for group in groups]
        return self._call_all_and_record("describe", queries)

    def take_statistics(self) -> dict[str, Any]:
        """Flush the call history, then return the statistics and problems for the parent process
        and reset them.
        """
        self.caller.flush_history()
        report = {"tally": self.tally.to_json_value(), "problems": self.problems}
        self.tally = Tally()
        self.problems = []
        return report

    def _call_and_record(self, operation: str, op: Any, timeout_ms: int = CALL_MS) -> CallResult:
        return self._call_all_and_record(operation, [op], timeout_ms)[0]

    def _call_all_and_record(
        self, operation: str, ops: Sequence[Any], timeout_ms: int = CALL_MS
    ) -> list[CallResult]:
        outcomes = self.caller.call_concurrently(ops, timeout_ms)
        for outcome in outcomes:
            self.tally.record(operation, outcome.ns)
            if outcome.refusal is not None:
                self.tally.record_refusal(outcome.reason)
                self._degraded = True
                if outcome.reason not in self.expected:
                    self.problems.append(f"{operation} was unexpectedly refused: {outcome.refusal}")
        return outcomes


def split_batches(items: Iterable[T], size: int = PUTS_IN_FLIGHT_MAX) -> Iterator[list[T]]:
    remaining = iter(items)
    while batch := list(islice(remaining, size)):
        yield batch


def main() -> int:
    """Read the options, serve requests until stdin closes, and close the session."""
    messages = read_parent_messages()
    options = WorkerOptions(**next(messages))
    requests = load_requests(options.trace, options.seed, options.requests)
    with options.make_caller() as caller:
        client = ReplayingClient(options, requests, caller)
        send_to_parent({"ready": options.name})
        for message in messages:
            for groups in client.serve_request(message["serve"]):
                if message.get("hold"):
                    send_to_parent({"holding": message["serve"], "groups": groups})
                    if next(messages, None) is None:
                        return 0
            send_to_parent({"done": message["serve"]} | client.take_statistics())
    return 0


if __name__ == "__main__":
    sys.exit(main())
