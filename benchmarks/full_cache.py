"""The headline benchmark: engines on a full cache, against Redis and Mooncake Store.

The engines store and load the chunks of prompts from a public trace.
"""

from __future__ import annotations

import json
import os
import zlib
from collections import defaultdict
from collections.abc import Callable
from itertools import count, islice
from operator import attrgetter
from statistics import median

from attrs import define

import pinfold
from benchmarks import peers
from benchmarks.engine_load import (
    HOST,
    MOONCAKE,
    REDIS,
    SHARED,
    SSD,
    TCP,
    PhaseMeasurements,
    make_key,
    read_cpu_us,
    replay_chains,
    start_servers,
)
from benchmarks.measure import FULL, RunSize, SectionResult, Table, log_progress

KIB, MIB = 1 << 10, 1 << 20
LIMIT_S = 3.0
COMMITS = [f"process.commit/{step}" for step in range(32)]
THROUGHPUT, CPU = attrgetter("throughput"), attrgetter("cpu_per_gb")


@define(frozen=True)
class Workload:
    """A workload for a cache of `capacity` chunks of `size` bytes.

    It replays a fraction 1 / `sample` of the trace's conversations.
    """

    name: str
    size: int
    capacity: int
    sample: int
    requests: int
    systems: tuple[str, ...]

    def sample_chains(self) -> list[list[int]]:
        """Return the sampled prompts as chains, with one chunk per whole block of the trace.

        A sample that is too short is repeated with new IDs.
        """
        lines = map(
            json.loads, peers.find_trace("conversation_trace.jsonl").read_text().splitlines()
        )
        prompts = (
            line["hash_ids"][: min(line["input_length"] // 512, self.capacity // 2)]
            for line in lines
        )
        sampled = [
            chain
            for chain in prompts
            if len(chain) > 1 and zlib.crc32(b"%d" % chain[1]) % self.sample == 0
        ]
        return list(
            islice(
                ([lap << 32 | block for block in chain] for lap in count() for chain in sampled),
                self.requests,
            )
        )


SMALL = Workload("256 KiB", 256 * KIB, 1_024, 16, 240, (REDIS, HOST, TCP, MOONCAKE))
MEDIUM = Workload("2 MiB", 2 * MIB, 512, 32, 390, (REDIS, HOST, TCP, SHARED, SSD, MOONCAKE))
LARGE = Workload("32 MiB", 32 * MIB, 64, 64, 40, (REDIS, HOST))
WORKLOADS = SMALL, MEDIUM, LARGE
Runs = dict[tuple[Workload, str], list[PhaseMeasurements]]


def measure_store_chain_scaling(chunks: int) -> float:
    """Return the CPU time per chunk of a `store_chain` of `chunks` chunks, divided by that of one
    with a tenth as many.

    The time includes the client and all servers.
    """
    costs, block = [], bytes(4 * KIB)
    with (
        start_servers(HOST, 128 * MIB) as running,
        pinfold.connect(running.address, timeout_ms=120_000) as cache,
    ):
        pids = [os.getpid(), *running.pids.values()]
        for length in (1, chunks // 10, chunks):
            keys = [make_key(f"{length}/{index}") for index in range(length)]
            before = sum(map(read_cpu_us, pids))
            assert not any(
                isinstance(each, Exception) for each in cache.store_chain(keys, [[block]] * length)
            )
            costs.append((sum(map(read_cpu_us, pids)) - before) / length)
    return costs[2] / costs[1]


def store_latency_percentile_ms(phases: list[PhaseMeasurements], percentile: int) -> float:
    times = sorted(ms for phase in phases for ms in phase.store_ms)
    return times[len(times) * percentile // 100]


def format_ratio(
    metric: Callable[[PhaseMeasurements], float],
    ours: list[PhaseMeasurements],
    baseline: list[PhaseMeasurements],
) -> str:
    return (
        f"{median(metric(a) / metric(b) for a, b in zip(ours, baseline, strict=True)):.2f}"
        if ours and baseline
        else "-"
    )


def build_summary_tables(full: Runs, empty: Runs) -> list[Table]:
    def build_ratio_to_redis_row(
        name: str, metric: Callable[[PhaseMeasurements], float], system: str
    ) -> tuple[str, ...]:
        return name, *[
            format_ratio(metric, full[workload, system], full[workload, REDIS])
            for workload in WORKLOADS
        ]

    def build_per_chunk_row(name: str, counters: list[str], unit: int = 1) -> tuple[str, ...]:
        medians = [
            median(run.count_per_stored_chunk(*counters) for run in full[workload, HOST])
            for workload in WORKLOADS
        ]
        return name, *[f"{value / unit:.2f}" for value in medians]

    ours, redis = full[MEDIUM, HOST], full[MEDIUM, REDIS]
    tail = (
        f"{store_latency_percentile_ms(ours, 99) / store_latency_percentile_ms(redis, 99):.2f}"
        if redis
        else "-"
    )
    compared = [
        build_ratio_to_redis_row("Throughput, same host", THROUGHPUT, HOST),
        build_ratio_to_redis_row("Throughput, TCP", THROUGHPUT, TCP),
        build_ratio_to_redis_row("CPU per GB, same host", CPU, HOST),
        build_ratio_to_redis_row("CPU per GB, `shared_buffer`", CPU, SHARED),
        build_ratio_to_redis_row("CPU per GB, TCP", CPU, TCP),
        build_ratio_to_redis_row("CPU per GB, DRAM + SSD", CPU, SSD),
        (
            f"Store p99, same host, {sum(len(each.store_ms) for each in ours):,} requests",
            "-",
            tail,
            "-",
        ),
    ]
    costs = [
        (
            "CPU per GB, full / empty cache",
            *[
                format_ratio(CPU, full[workload, HOST], empty[workload, HOST])
                for workload in WORKLOADS
            ],
        ),
        build_per_chunk_row("Metadata written per stored chunk, KB", ["wrote directory"], 1_000),
        build_per_chunk_row("Commits per stored chunk", COMMITS),
        build_per_chunk_row("`NoSpace` responses per stored chunk", ["refused_NoSpace"]),
    ]
    head = ("Chunk size", *[workload.name for workload in WORKLOADS])
    return [Table("pinfold / Redis", head, compared), Table("Cost of a full cache", head, costs)]


def build_details_table(full: Runs) -> Table:
    rows = [
        (
            system,
            workload.name,
            f"{median(map(THROUGHPUT, phases)):.2f}",
            f"{median(map(CPU, phases)):.2f}",
            (
                f"{store_latency_percentile_ms(phases, 50):.0f} / "
                f"{store_latency_percentile_ms(phases, 99):.0f}"
            ),
            f"{median(each.counts['loaded'] / each.counts['asked'] for each in phases):.0%}",
            sum(each.counts["lost"] for each in phases),
        )
        for (workload, system), phases in full.items()
        if phases
    ]
    return Table(
        "Absolute figures",
        ("System", "Chunk", "GB/s", "CPU s/GB", "Store p50 / p99, ms", "Loaded", "Lost"),
        rows,
    )


def measure_overload(runs: int, chunks: int) -> Table:
    log_progress("  overload")
    crowded = Workload("", SMALL.size, 8_192, 2, 620, ())
    two_engines, eight_engines = (
        replay_chains(
            HOST, crowded.size, crowded.capacity, crowded.sample_chains(), engines, LIMIT_S
        )[1]
        for engines in (2, 8)
    )
    tiered = replay_chains(SSD, MEDIUM.size, 9 * 32, MEDIUM.sample_chains(), 8, LIMIT_S)[1]
    rows = [
        (
            f"CPU per 4 KiB chunk, {chunks:,} / {chunks // 10:,} in one call",
            f"{median(map(measure_store_chain_scaling, [chunks] * runs)):.2f}",
        ),
        (
            "Throughput, 8 / 2 engines (256 KiB, 2 GiB, one run)",
            format_ratio(THROUGHPUT, [eight_engines], [two_engines]),
        ),
        (
            "Stores lost with 8 engines",
            (
                f"{eight_engines.counts['lost']} of "
                f"{eight_engines.counts['lost'] + eight_engines.counts['stored']:,}"
            ),
        ),
        (
            "Peak memory of a node with 64 MiB of DRAM and an SSD, 8 engines",
            f"{tiered.node_peak // MIB} MiB",
        ),
    ]
    return Table("Overload", ("Measure", "Result"), rows)


def run(size: RunSize) -> SectionResult:
    runs = 3 if size is FULL else 1
    result = SectionResult(
        "Two engines, one node, full cache; "
        f"{'medians of three interleaved runs' if runs > 1 else 'one run'}."
    )
    full: Runs = defaultdict(list)
    empty: Runs = defaultdict(list)
    try:
        chains = {workload: workload.sample_chains() for workload in WORKLOADS}
    except peers.NotInstalledError as error:
        return SectionResult(result.about, missing=[str(error)])
    for workload in WORKLOADS:
        for system in workload.systems * runs:
            log_progress(f"  {workload.name}: {system}")
            # Raise the time limit for the runs that report p99 latency, so that all requests finish
            # and there are enough samples.
            needs_all = runs > 1 and workload is MEDIUM and system in (REDIS, HOST)
            try:
                phases = replay_chains(
                    system,
                    workload.size,
                    workload.capacity,
                    chains[workload],
                    2,
                    20 if needs_all else LIMIT_S,
                )
            except peers.NotInstalledError as error:
                result.missing = sorted({*result.missing, str(error)})
            else:
                empty[workload, system].append(phases[0])
                full[workload, system].append(phases[1])
    result.tables = [
        *build_summary_tables(full, empty),
        build_details_table(full),
        measure_overload(runs, size.churn),
    ]
    return result
