"""A workload client process, which serves assigned requests in order and verifies every byte.

    stdin    {"endpoint": ..., "trace": ..., ...}     once
             {"serve": 17}    {"serve": 18, "hold": true}     for each request
    stdout   {"ready": ...}    {"done": 17, "tally": {...}}    {"holding": 18, "groups": [...]}

With `hold`, the client waits while it holds its pins, so that the runner can kill it at that point.
`{"go": true}` resumes it. At the end of stdin, the client closes its session and exits.

Each request runs the operations of `find_prefix` (with pins), `load_prefix`, `store_chain` and
`release_request`. After a refusal, the request continues without the cache and counts as
`degraded`. An unexpected refusal is also reported in `problems`.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Any, Final, TypeVar

from attrs import define, evolve

from pinfold.client import chains
from pinfold.core.answers import Route
from pinfold.core.client.calls import Do, GotGroup, PutDone
from pinfold.core.commands import ReleaseRequest
from pinfold.core.ids import GroupId
from pinfold.workloads import generator
from pinfold.workloads.calls import Caller, Outcome
from pinfold.workloads.report import Tally
from pinfold.workloads.trace import TraceRequest
from pinfold.workloads.workers import lines, load_requests, say

T = TypeVar("T")
CALL_MS: Final = 8_000
READ_MS: Final = 5_000
AT_ONCE: Final = 32
"""The most puts of one request that are in flight at once."""

EXPLAINED: Final = frozenset(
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
class ClientJob:
    """The settings that a worker process receives at startup.

    If `trace` is "", requests are generated from `seed`. `soak` selects the default timeouts and
    tolerates full disks. `history` is passed to `Caller`.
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

    def caller(self) -> Caller:
        return Caller(
            self.endpoint,
            self.name,
            seed=self.seed,
            near=self.near,
            quick=not self.soak,
            history=self.history,
        )

    @property
    def explained(self) -> frozenset[str]:
        """The refusals that do not fail the run."""
        return EXPLAINED | {"NotStored"} if self.soak else EXPLAINED


class ReplayingClient:
    """A client that replays trace requests, verifies the data and keeps statistics."""

    def __init__(self, job: ClientJob, requests: Sequence[TraceRequest], caller: Caller) -> None:
        self.job = job
        self.requests = requests
        self.caller = caller
        self.family = generator.Family(block_bytes=job.block_bytes)
        self.tally = Tally()
        self.problems: list[str] = []
        self._noted = {"retries": 0, "stale_routes": 0}
        self._degraded = False

    def serve(self, index: int) -> Iterator[list[str]]:
        """Serve request `index`, yielding its pinned group IDs (hex) before the release.

        After the last request, the trace repeats under a new model revision, so that all of its
        groups are new.
        """
        over, place = divmod(index, len(self.requests))
        request, name, tally = self.requests[place], f"r{index}", self.tally
        found = generator.members(
            request, self.job.group_blocks, evolve(self.family, model_revision=str(over + 1))
        )
        self._degraded = False
        tally.requests += 1
        tally.blocks += len(request.hash_ids)
        run = self._find(found, name)
        self._read(run)
        written = self._put(found[len(run) :], name)
        yield [group.hex() for group in (*(route.group for route in run), *written)]
        self._one("unpin", Do(ReleaseRequest(name)), CALL_MS)
        tally.degraded += self._degraded
        for counter, before in self._noted.items():
            now = self.caller.count(counter)
            setattr(tally, counter, getattr(tally, counter) + now - before)
            self._noted[counter] = now

    def _find(self, chain: Sequence[generator.Member], name: str) -> list[Route]:
        run = generator.find_prefix(chain, name, lambda op: self._one("pin", op, CALL_MS).value)
        for route in run:
            self.tally.hit_blocks += route.blocks
            tier = route.tier.name.lower()
            self.tally.hit_blocks_by_tier[tier] = (
                self.tally.hit_blocks_by_tier.get(tier, 0) + route.blocks
            )
        return run

    def _read(self, run: Sequence[Route]) -> None:
        """Read and verify a pinned prefix with the operations of `load_prefix`."""
        loads = [load.op for load in chains.loads([route.group for route in run], None)]
        for route, outcome in zip(run, self._many("get", loads, READ_MS), strict=True):
            if not route.address:  # restored from the shared store
                self.tally.record_latency("bring", outcome.ns)
            self._degraded |= not self._verify(route.group, route.blocks, outcome)

    def _verify(self, group: GroupId, blocks: int, outcome: Outcome) -> bool:
        """Verify every byte of a read's blocks. Return False if the read returned no data."""
        got = outcome.value
        if not isinstance(got, GotGroup):
            return False
        size = self.job.block_bytes
        if got.blocks != tuple(range(blocks)) or len(got.data) != len(got.blocks):
            self.problems.append(
                f"asked {got.route.node} for {blocks} blocks of {group.hex()}, got {len(got.data)}"
            )
        for block, data in zip(got.blocks, got.data, strict=False):
            if generator.verify(group, block, size, data):
                self.tally.bytes_verified += size
            else:
                self.tally.wrong_bytes += size
                what = f"block {block} of {group.hex()}, copy {got.route.copy} at {got.route.node}"
                self.problems.append(f"BYTES-1: wrong bytes: {what}")
        return True

    def _put(self, missing: Sequence[generator.Member], name: str) -> list[GroupId]:
        """Put groups in order, and return the stored ones, which are pinned.

        Stop after a batch with a failure, because the later groups would be unusable.
        """
        written: list[GroupId] = []
        for batch in batches(missing):
            outcomes = self._many(
                "put", generator.puts(batch, request=name, keep_pin=True), CALL_MS
            )
            written += [
                outcome.value.group for outcome in outcomes if isinstance(outcome.value, PutDone)
            ]
            if any(outcome.refusal is not None for outcome in outcomes):
                break
        return written

    def account(self) -> dict[str, Any]:
        """Flush the history, and return and reset the statistics and problems for the runner."""
        self.caller.write_down()
        told = {"tally": self.tally.to_plain(), "problems": self.problems}
        self.tally, self.problems = Tally(), []
        return told

    def _one(self, operation: str, op: Any, timeout_ms: int) -> Outcome:
        return self._many(operation, [op], timeout_ms)[0]

    def _many(self, operation: str, ops: Sequence[Any], timeout_ms: int) -> list[Outcome]:
        outcomes = self.caller.calls(ops, timeout_ms)
        for outcome in outcomes:
            self.tally.record(operation, outcome.ns)
            if outcome.refusal is not None:
                self.tally.refused(outcome.reason)
                self._degraded = True
                if outcome.reason not in self.job.explained:
                    self.problems.append(f"{operation} was unexpectedly refused: {outcome.refusal}")
        return outcomes


def batches(items: Iterable[T], size: int = AT_ONCE) -> Iterator[list[T]]:
    rest = iter(items)
    while batch := list(islice(rest, size)):
        yield batch


def main() -> int:
    """Read the options, serve requests until stdin closes, and close the session."""
    said = lines()
    job = ClientJob(**next(said))
    requests = load_requests(job.trace, job.seed, job.requests)
    with job.caller() as caller:
        client = ReplayingClient(job, requests, caller)
        say({"ready": job.name})
        for line in said:
            for groups in client.serve(line["serve"]):
                if line.get("hold"):
                    say({"holding": line["serve"], "groups": groups})
                    if next(said, None) is None:
                        return 0
            say({"done": line["serve"]} | client.account())
    return 0


if __name__ == "__main__":
    sys.exit(main())
