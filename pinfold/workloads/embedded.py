"""`pinfold replay --embedded`: a trace replayed in file order, by one client, in one process.

The run uses virtual time and no threads or sockets, so its counts depend only on the state machines
and the policy. They exactly match an independent model of the same policy
(`tests/support/reference_cache.py`).

With unbounded capacity and 1 or 4 blocks per group, Mooncake's conversation trace (288,500 blocks)
has 105,710 or 91,083 hits, and its synthetic trace (121,877 blocks) 77,953 or 75,656. The report's
`digest` hashes all final records and counters.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from hashlib import blake2b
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
from pinfold.system.clock import perf_counter, perf_counter_ns
from pinfold.workloads.report import Report, Sample
from pinfold.workloads.traces import generator
from pinfold.workloads.traces.reader import TraceRequest

CLIENT = Peer("client/replay")
PUT_TIMEOUT_MS = 60
"""How long, in virtual time, a put may wait for free space.

This allows a few rounds of eviction and retry.
"""


@define(frozen=True)
class EmbeddedOptions:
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
    run: int = 1


class EmbeddedRun:
    """One embedded replay. `progress` periodically receives the number of finished requests."""

    SAMPLES = 200

    def __init__(
        self,
        options: EmbeddedOptions,
        requests: Iterable[TraceRequest],
        progress: Callable[[int], None] | None = None,
    ) -> None:
        self.options = options
        self.requests = list(requests)
        self._progress = progress
        blocks = sum(len(request.hash_ids) for request in self.requests)
        slots = options.capacity if options.capacity is not None else blocks * 2 + 1_024
        block_slots = slots_of((options.block_bytes,))
        directory = DirectoryConfig(
            eviction=options.policy,
            high=options.high,
            low=options.low,
            group_blocks_max=max(4_096, options.group_blocks),
            check_all_every=options.check_every,
            housekeeping_items=slots,
        )
        # `housekeeping_items` is so large that each eviction runs as a single batch. If a request
        # arrived between two batches, slightly more groups would be evicted than in the reference
        # cache model.
        self.cluster = EmbeddedCluster(
            EmbeddedConfig(
                tiers=((Tier.DRAM, slots * block_slots),),
                group_slots=options.run * options.group_blocks * block_slots,
                directory=directory,
                heartbeat_ms=1_000,
                inventory_ms=1_000_000,
                with_bytes=options.with_bytes,
                through_codec=options.through_codec,
                checks=bool(options.check_every),
            )
        )
        self.cluster.settle()
        self.cluster.add_client(
            ClientConfig(CLIENT, (DIRECTORY,), "replay", lease_ms=600_000, routes_max=16)
        )
        self.template = generator.GroupTemplate(block_bytes=options.block_bytes)
        self.report = Report("replay --embedded", seed=None)
        self.skipped = 0

    def run(self) -> Report:
        """Serve every request, then check all invariants and that no hold remains."""
        started = perf_counter()
        interval = max(1, len(self.requests) // self.SAMPLES)
        for number, request in enumerate(self.requests):
            self._serve_request(number, request)
            if number % interval == 0:
                self._record_progress_sample()
                if self._progress is not None:
                    self._progress(number)
        self.report.seconds = perf_counter() - started
        self._audit_and_report()
        return self.report

    def _serve_request(self, number: int, request: TraceRequest) -> None:
        tally = self.report.tally
        name = f"r{number}"
        chain = generator.make_groups(request, self.options.group_blocks, self.template)
        tally.requests += 1
        tally.blocks += len(request.hash_ids)
        prefix = generator.find_prefix(
            chain, name, lambda op: self._call_and_record_latency("pin", op)
        )
        for route in prefix:
            tally.record_hit(route)
            self._read_group(route)
        for start in range(len(prefix), len(chain), self.options.run):
            stored = self._put_groups(chain[start : start + self.options.run], name)
            if not all(stored):
                self.skipped += len(chain) - start - sum(stored)
                break
        self._call_and_record_latency("unpin", Do(ReleaseRequest(name)))

    def _read_group(self, route: Route) -> None:
        result = self._call_and_record_latency(
            "get", chains.make_load_requests([route.group], None)[0].op
        )
        if not isinstance(result, GotGroup):
            self.report.problems.append(f"a pinned copy {route.copy} could not be read: {result}")
            return
        for block, data in zip(result.blocks, result.data, strict=False):
            if generator.is_valid_payload(route.group, block, self.options.block_bytes, data):
                self.report.tally.bytes_verified += self.options.block_bytes
            else:
                self.report.tally.wrong_bytes += self.options.block_bytes

    def _put_groups(self, groups: list[generator.PromptGroup], request_id: str) -> list[bool]:
        options = self.options
        puts = generator.make_puts(
            groups,
            with_bytes=options.with_bytes,
            request=request_id,
            keep_pin=True,
            run=options.run,
        )
        started = perf_counter_ns()
        outcomes = self.cluster.call_all(CLIENT, puts, PUT_TIMEOUT_MS)
        return [isinstance(self._record("put", each, started), PutDone) for each in outcomes]

    def _call_and_record_latency(self, operation: str, op: Any, timeout_ms: int = 60_000) -> Any:
        """Make one call, and return its value or its refusal. Refusals are counted."""
        started = perf_counter_ns()
        return self._record(operation, self.cluster.call(CLIENT, op, timeout_ms), started)

    def _record(self, operation: str, outcome: Done | Failed, started: int) -> Any:
        self.report.tally.record(operation, perf_counter_ns() - started)
        if isinstance(outcome, Failed):
            self.report.tally.record_refusal(outcome.refusal.reason)
            return outcome.refusal
        return outcome.value

    def _record_progress_sample(self) -> None:
        tally = self.report.tally
        capacity = max(1, self.cluster.node("n1").config.capacity)
        used = sum(self.cluster.state.used.values())
        self.report.samples.append(
            Sample(tally.requests, tally.blocks, tally.hit_blocks, {"dram": used / capacity})
        )

    def _audit_and_report(self) -> None:
        report = self.report
        cluster = self.cluster
        cluster.advance(5_000)
        invariants.check_all(cluster.state, cluster.config.directory)
        findings = cluster.findings()
        report.leaked_holds = sum(finding.kind == "leaked_hold" for finding in findings)
        report.orphan_copies = sum(
            finding.kind in ("orphan_copy", "missing_copy") for finding in findings
        )
        report.violations = sum(finding.kind in ("violation", "unsettled") for finding in findings)
        report.problems += [finding.what for finding in findings]
        report.copy_counters(cluster.state.counters)
        options = self.options
        report.settings = {
            "group_blocks": options.group_blocks,
            "capacity": options.capacity if options.capacity is not None else "unbounded",
            "policy": options.policy,
            "bytes": options.with_bytes,
            "skipped_groups": self.skipped,
            "digest": self.digest(),
        }

    def digest(self) -> str:
        """Return a digest of the directory's records and the counters, to compare runs (DET-1)."""
        state = self.cluster.state
        tally = self.report.tally
        hasher = blake2b(digest_size=16)
        for group in state.groups.values():
            hasher.update(ascii(pack(GroupRecord(group, state.copies[group.id]))).encode("ascii"))
        for table in (state.sessions, state.nodes, state.holds):
            for record in table.values():
                hasher.update(ascii(pack(record)).encode("ascii"))
        counted = (
            sorted(state.counters.items()),
            sorted(tally.refusals.items()),
            tally.hit_blocks,
            tally.bytes_verified,
        )
        hasher.update(ascii((pack(state.meta), counted, self.skipped)).encode("ascii"))
        return hasher.hexdigest()
