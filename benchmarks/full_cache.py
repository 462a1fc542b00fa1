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
    Phase,
    cpu_us,
    key,
    replay,
    servers,
)
from benchmarks.measure import FULL, Found, Size, Table, say

KIB, MIB = 1 << 10, 1 << 20
LIMIT_S = 3.0
COMMITS = [f"process.commit/{step}" for step in range(32)]
THROUGHPUT, CPU = attrgetter("throughput"), attrgetter("cpu_per_gb")


@define(frozen=True)
class Shape:
    """A workload for a cache of `capacity` chunks of `size` bytes.

    It replays one in `sample` conversations of the trace.
    """

    name: str
    size: int
    capacity: int
    sample: int
    requests: int
    systems: tuple[str, ...]

    def chains(self) -> list[list[int]]:
        """Return the sampled prompts as chains, with one chunk per whole block of the trace.

        A sample that is too short is repeated with new IDs.
        """
        lines = map(json.loads, peers.trace("conversation_trace.jsonl").read_text().splitlines())
        whole = (
            line["hash_ids"][: min(line["input_length"] // 512, self.capacity // 2)]
            for line in lines
        )
        sampled = [
            chain
            for chain in whole
            if len(chain) > 1 and zlib.crc32(b"%d" % chain[1]) % self.sample == 0
        ]
        return list(
            islice(
                ([lap << 32 | block for block in chain] for lap in count() for chain in sampled),
                self.requests,
            )
        )


SMALL = Shape("256 KiB", 256 * KIB, 1_024, 16, 240, (REDIS, HOST, TCP, MOONCAKE))
MEDIUM = Shape("2 MiB", 2 * MIB, 512, 32, 390, (REDIS, HOST, TCP, SHARED, SSD, MOONCAKE))
LARGE = Shape("32 MiB", 32 * MIB, 64, 64, 40, (REDIS, HOST))
SHAPES = SMALL, MEDIUM, LARGE
Runs = dict[tuple[Shape, str], list[Phase]]


def long_call(chunks: int) -> float:
    """Return the CPU time per chunk in a call of `chunks`, relative to a call a tenth as long.

    The time includes the client and all servers.
    """
    costs, block = [], bytes(4 * KIB)
    with (
        servers(HOST, 128 * MIB) as running,
        pinfold.connect(running.address, timeout_ms=120_000) as cache,
    ):
        pids = [os.getpid(), *running.pids.values()]
        for length in (1, chunks // 10, chunks):
            keys = [key(f"{length}/{at}") for at in range(length)]
            before = sum(map(cpu_us, pids))
            assert not any(
                isinstance(each, Exception) for each in cache.store_chain(keys, [[block]] * length)
            )
            costs.append((sum(map(cpu_us, pids)) - before) / length)
    return costs[2] / costs[1]


def store_ms(phases: list[Phase], percentile: int) -> float:
    times = sorted(ms for phase in phases for ms in phase.store_ms)
    return times[len(times) * percentile // 100]


def ratio(figure: Callable[[Phase], float], ours: list[Phase], theirs: list[Phase]) -> str:
    return (
        f"{median(figure(a) / figure(b) for a, b in zip(ours, theirs, strict=True)):.2f}"
        if ours and theirs
        else "-"
    )


def summary(full: Runs, empty: Runs) -> list[Table]:
    def against_redis(name: str, figure: Callable[[Phase], float], system: str) -> tuple[str, ...]:
        return name, *[ratio(figure, full[shape, system], full[shape, REDIS]) for shape in SHAPES]

    def per_store(name: str, counters: list[str], unit: int = 1) -> tuple[str, ...]:
        return name, *[
            f"{median(each.per_store(*counters) for each in full[shape, HOST]) / unit:.2f}"
            for shape in SHAPES
        ]

    ours, redis = full[MEDIUM, HOST], full[MEDIUM, REDIS]
    tail = f"{store_ms(ours, 99) / store_ms(redis, 99):.2f}" if redis else "-"
    compared = [
        against_redis("Throughput, same host", THROUGHPUT, HOST),
        against_redis("Throughput, TCP", THROUGHPUT, TCP),
        against_redis("CPU per GB, same host", CPU, HOST),
        against_redis("CPU per GB, `shared_buffer`", CPU, SHARED),
        against_redis("CPU per GB, TCP", CPU, TCP),
        against_redis("CPU per GB, DRAM + SSD", CPU, SSD),
        (
            f"Store p99, same host, {sum(len(each.store_ms) for each in ours):,} requests",
            "-",
            tail,
            "-",
        ),
    ]
    own = [
        (
            "CPU per GB, full / empty cache",
            *[ratio(CPU, full[shape, HOST], empty[shape, HOST]) for shape in SHAPES],
        ),
        per_store("Metadata written per stored chunk, KB", ["wrote directory"], 1_000),
        per_store("Commits per stored chunk", COMMITS),
        per_store("`NoSpace` responses per stored chunk", ["refused_NoSpace"]),
    ]
    head = ("Chunk size", *[shape.name for shape in SHAPES])
    return [Table("pinfold / Redis", head, compared), Table("Cost of a full cache", head, own)]


def details(full: Runs) -> Table:
    rows = [
        (
            system,
            shape.name,
            f"{median(map(THROUGHPUT, phases)):.2f}",
            f"{median(map(CPU, phases)):.2f}",
            f"{store_ms(phases, 50):.0f} / {store_ms(phases, 99):.0f}",
            f"{median(each.counts['loaded'] / each.counts['asked'] for each in phases):.0%}",
            sum(each.counts["lost"] for each in phases),
        )
        for (shape, system), phases in full.items()
        if phases
    ]
    return Table(
        "Absolute figures",
        ("System", "Chunk", "GB/s", "CPU s/GB", "Store p50 / p99, ms", "Loaded", "Lost"),
        rows,
    )


def overload(runs: int, chunks: int) -> Table:
    say("  overload")
    crowded = Shape("", SMALL.size, 8_192, 2, 620, ())
    two, eight = (
        replay(HOST, crowded.size, crowded.capacity, crowded.chains(), engines, LIMIT_S)[1]
        for engines in (2, 8)
    )
    tiered = replay(SSD, MEDIUM.size, 9 * 32, MEDIUM.chains(), 8, LIMIT_S)[1]
    rows = [
        (
            f"CPU per 4 KiB chunk, {chunks:,} / {chunks // 10:,} in one call",
            f"{median(map(long_call, [chunks] * runs)):.2f}",
        ),
        ("Throughput, 8 / 2 engines (256 KiB, 2 GiB, one run)", ratio(THROUGHPUT, [eight], [two])),
        (
            "Stores lost with 8 engines",
            f"{eight.counts['lost']} of {eight.counts['lost'] + eight.counts['stored']:,}",
        ),
        (
            "Peak memory of a node with 64 MiB of DRAM and an SSD, 8 engines",
            f"{tiered.node_peak // MIB} MiB",
        ),
    ]
    return Table("Overload", ("Measure", "Result"), rows)


def run(size: Size) -> Found:
    runs = 3 if size is FULL else 1
    found = Found(
        "Two engines, one node, full cache; "
        f"{'medians of three interleaved runs' if runs > 1 else 'one run'}."
    )
    full: Runs = defaultdict(list)
    empty: Runs = defaultdict(list)
    try:
        chains = {shape: shape.chains() for shape in SHAPES}
    except peers.Absent as absent:
        return Found(found.about, missing=[str(absent)])
    for shape in SHAPES:
        for system in shape.systems * runs:
            say(f"  {shape.name}: {system}")
            # These runs get time for all requests, because the 99th percentile needs the samples.
            needs_all = runs > 1 and shape is MEDIUM and system in (REDIS, HOST)
            try:
                phases = replay(
                    system,
                    shape.size,
                    shape.capacity,
                    chains[shape],
                    2,
                    20 if needs_all else LIMIT_S,
                )
            except peers.Absent as absent:
                found.missing = sorted({*found.missing, str(absent)})
            else:
                empty[shape, system].append(phases[0])
                full[shape, system].append(phases[1])
    found.tables = [*summary(full, empty), details(full), overload(runs, size.churn)]
    return found
