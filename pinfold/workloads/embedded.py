"""`pinfold replay --embedded`: a trace replayed in file order, by one client, in one process.

The run uses virtual time and no threads or sockets, so its counts depend only on the state machines
and the policy. They exactly match an independent model of the same policy
(`tests/support/reference_cache.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from hashlib import blake2b
from time import perf_counter, perf_counter_ns
from typing import Any

from attrs import define

from pinfold.client import chains
from pinfold.core.answers import Route
from pinfold.core.client.calls import Do, Done, Failed, GotGroup, PutDone
from pinfold.core.client.state import ClientConfig
from pinfold.core.commands import ReleaseRequest
from pinfold.core.directory import invariants
from pinfold.core.directory.state import DirectoryConfig, GroupRecord
from pinfold.core.ids import Peer, Tier, slots_of
from pinfold.core.plain import pack
from pinfold.embedded import DIRECTORY, EmbeddedCluster, EmbeddedConfig
from pinfold.workloads import generator
from pinfold.workloads.report import Report, Sample
from pinfold.workloads.trace import TraceRequest

CLIENT = Peer("client/replay")
PUT_MS = 60
"""The virtual time that a put may wait for free space: a few retries, each after an eviction."""


@define(frozen=True)
class EmbeddedJob:
    """The options of an embedded replay.

    `capacity` is in blocks. None means enough for the whole trace, so that nothing is evicted.
    """

    group_blocks: int = 4
    capacity: int | None = None
    policy: str = "lru"
    high: int = 950
    low: int = 900
    with_bytes: bool = False
    block_bytes: int = 4096
    through_codec: bool = False
    check_every: int = 0


class EmbeddedRun:
    """One embedded replay. `progress` periodically receives the number of finished requests."""

    SAMPLES = 200

    def __init__(
        self,
        job: EmbeddedJob,
        requests: Iterable[TraceRequest],
        progress: Callable[[int], None] | None = None,
    ) -> None:
        self.job = job
        self.requests = list(requests)
        self._progress = progress
        blocks = sum(len(request.hash_ids) for request in self.requests)
        slots = job.capacity if job.capacity is not None else blocks * 2 + 1_024
        each = slots_of((job.block_bytes,))
        directory = DirectoryConfig(
            eviction=job.policy,
            high=job.high,
            low=job.low,
            group_blocks_max=max(4_096, job.group_blocks),
            check_all_every=job.check_every,
            housekeeping_items=slots,
        )
        # Evict in a single batch. A request between two batches would cause slightly more evictions
        # than in the reference model.
        self.cluster = EmbeddedCluster(
            EmbeddedConfig(
                tiers=((Tier.DRAM, slots * each),),
                group_slots=job.group_blocks * each,
                directory=directory,
                heartbeat_ms=1_000,
                inventory_ms=1_000_000,
                with_bytes=job.with_bytes,
                through_codec=job.through_codec,
                checks=bool(job.check_every),
            )
        )
        self.cluster.settle()
        self.cluster.add_client(
            ClientConfig(CLIENT, (DIRECTORY,), "replay", lease_ms=600_000, routes_max=16)
        )
        self.family = generator.Family(block_bytes=job.block_bytes)
        self.report = Report("replay --embedded", seed=None)
        self.skipped = 0

    def run(self) -> Report:
        """Serve every request, then check all invariants and that no hold remains."""
        begun = perf_counter()
        every = max(1, len(self.requests) // self.SAMPLES)
        for number, request in enumerate(self.requests):
            self._serve(number, request)
            if number % every == 0:
                self._sample()
                if self._progress is not None:
                    self._progress(number)
        self.report.seconds = perf_counter() - begun
        self._finish()
        return self.report

    def _serve(self, number: int, request: TraceRequest) -> None:
        tally, name = self.report.tally, f"r{number}"
        found = generator.members(request, self.job.group_blocks, self.family)
        tally.requests += 1
        tally.blocks += len(request.hash_ids)
        run = generator.find_prefix(found, name, lambda op: self._call("pin", op))
        for route in run:
            tally.hit_blocks += route.blocks
            tier = route.tier.name.lower()
            tally.hit_blocks_by_tier[tier] = tally.hit_blocks_by_tier.get(tier, 0) + route.blocks
            self._read(route)
        for at, member in enumerate(found[len(run) :]):
            if not self._put(member, name):
                self.skipped += len(found) - len(run) - at
                break
        self._call("unpin", Do(ReleaseRequest(name)))

    def _read(self, route: Route) -> None:
        got = self._call("get", chains.loads([route.group], None)[0].op)
        if not isinstance(got, GotGroup):
            self.report.problems.append(f"a pinned copy {route.copy} could not be read: {got}")
            return
        for block, data in zip(got.blocks, got.data, strict=False):
            if generator.verify(route.group, block, self.job.block_bytes, data):
                self.report.tally.bytes_verified += self.job.block_bytes
            else:
                self.report.tally.wrong_bytes += self.job.block_bytes

    def _put(self, member: generator.Member, name: str) -> bool:
        [put] = generator.puts(
            [member], with_bytes=self.job.with_bytes, request=name, keep_pin=True
        )
        return isinstance(self._call("put", put, PUT_MS), PutDone)

    def _call(self, operation: str, op: Any, timeout_ms: int = 60_000) -> Any:
        """Make one call, and return its value or its refusal. Refusals are counted."""
        begun = perf_counter_ns()
        outcome = self.cluster.call(CLIENT, op, timeout_ms)
        self.report.tally.record(operation, perf_counter_ns() - begun)
        if isinstance(outcome, Failed):
            self.report.tally.refused(outcome.refusal.reason)
            return outcome.refusal
        assert isinstance(outcome, Done)
        return outcome.value

    def _sample(self) -> None:
        tally = self.report.tally
        capacity = max(1, self.cluster.node("n1").config.capacity)
        used = sum(self.cluster.state.used.values())
        self.report.samples.append(
            Sample(tally.requests, tally.blocks, tally.hit_blocks, {"dram": used / capacity})
        )

    def _finish(self) -> None:
        report, cluster = self.report, self.cluster
        cluster.advance(5_000)
        invariants.check_all(cluster.state, cluster.config.directory)
        findings = cluster.findings()
        report.leaked_holds = sum(finding.kind == "leaked_hold" for finding in findings)
        report.orphan_copies = sum(
            finding.kind in ("orphan_copy", "missing_copy") for finding in findings
        )
        report.violations = sum(finding.kind in ("violation", "unsettled") for finding in findings)
        report.problems += [finding.what for finding in findings]
        counters = cluster.state.counters
        report.evictions = counters.get("evictions", 0)
        report.moves_committed = counters.get("moves_committed", 0)
        report.moves_aborted = counters.get("moves_aborted", 0)
        job = self.job
        report.settings = {
            "group_blocks": job.group_blocks,
            "capacity": job.capacity if job.capacity is not None else "unbounded",
            "policy": job.policy,
            "bytes": job.with_bytes,
            "skipped_groups": self.skipped,
            "digest": self.digest(),
        }

    def digest(self) -> str:
        """Return a digest of the directory's records and the counters, to compare runs (DET-1)."""
        state, tally = self.cluster.state, self.report.tally
        found = blake2b(digest_size=16)
        for group in state.groups.values():
            found.update(ascii(pack(GroupRecord(group, state.copies[group.id]))).encode("ascii"))
        for table in (state.sessions, state.nodes, state.holds):
            for record in table.values():
                found.update(ascii(pack(record)).encode("ascii"))
        counted = (
            sorted(state.counters.items()),
            sorted(tally.refusals.items()),
            tally.hit_blocks,
            tally.bytes_verified,
        )
        found.update(ascii((pack(state.meta), counted, self.skipped)).encode("ascii"))
        return found.hexdigest()
