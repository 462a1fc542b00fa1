"""The headline benchmark: engines on a full cache, against Redis, Mooncake and the last release.

Its tables also show loads alone (`loads.py`) beside this mix of loads and stores.

To profile, run one measurement alone. It prints the process IDs first, and CPU time by role last:

    python -m benchmarks.full_cache tcp 2MiB 80 --seconds 10

To compare one system and size with Redis and the last release, at both hit shares:

    python -m benchmarks.full_cache tcp-keys 2MiB --compare 3
"""

from __future__ import annotations

import argparse
import os
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from itertools import product
from pathlib import Path
from statistics import median

import pinfold
from benchmarks import loads, peers
from benchmarks.bounds import HOST_MARGIN, RELEASE_RATIO_MIN, check_floor
from benchmarks.clusters import RemoteClientWire
from benchmarks.engine_load import (
    HOST,
    HOST_KEYS,
    KIB,
    MIB,
    MOONCAKE,
    REDIS,
    REDIS_TLS,
    TCP,
    TCP_KEYS,
    Measurement,
    Servers,
    Workload,
    check_stamps,
    get_process_context,
    make_buffers,
    make_key,
    read_main_thread_cpu_us,
    read_proc_field,
    start_engines,
    start_servers,
    write_stamps,
)
from benchmarks.last_release import VERSION, measure_released_mixes
from benchmarks.measure import (
    FULL,
    RunSize,
    SectionResult,
    Table,
    format_figure,
    log_progress,
    measure_in_turns,
)
from benchmarks.systems import PATHS, SIZES, SYSTEMS, choose_mooncake, choose_redis, compare_rates
from pinfold.backends.checksums import fastest_checksum_name, get_checksum_function
from pinfold.settings.units import parse_size_bytes

HIT_PERCENTS = 20, 80
PINFOLD = HOST, HOST_KEYS, TCP, TCP_KEYS
RELEASED = f" of release {VERSION}"
"""The suffix of a system's name in the last release."""
ROLES = "engines", "node", "directory"
MIX_S = 1.25
MIX_ROUNDS = 3
"""Each round fills every system's cache several times. `--compare` gives one cell more rounds."""
KEYS_RATIO_MIN = 0.8
"""The share of one host's throughput that a site with access keys must keep."""
LOADS_ALONE = 100
REDIS_RATIOS = {
    (HOST_KEYS, 256 * KIB): {LOADS_ALONE: 1.0, 80: 0.27, 20: 0.19},
    (HOST_KEYS, 2 * MIB): {LOADS_ALONE: 1.9, 80: 1.2, 20: 0.94},
    (HOST_KEYS, 16 * MIB): {LOADS_ALONE: 2.0, 80: 1.7, 20: 1.4},
    (TCP, 256 * KIB): {LOADS_ALONE: 0.66, 80: 0.22, 20: 0.16},
    (TCP, 2 * MIB): {LOADS_ALONE: 0.95, 80: 0.85, 20: 0.61},
    (TCP, 16 * MIB): {LOADS_ALONE: 1.1, 80: 1.1, 20: 0.75},
    (TCP_KEYS, 256 * KIB): {LOADS_ALONE: 1.2, 80: 0.41, 20: 0.40},
    (TCP_KEYS, 2 * MIB): {LOADS_ALONE: 1.7, 80: 1.3, 20: 1.1},
    (TCP_KEYS, 16 * MIB): {LOADS_ALONE: 1.6, 80: 1.4, 20: 1.1},
}
"""The usual throughput relative to Redis by hit percentage, from which the floors derive."""
LOAD_CHUNKS = 16
LOAD_REPEATS = 4
Runs = dict[tuple[str, int, int], list[Measurement]]
"""One measurement per round, by system, chunk size and hit percentage."""
ChooseBaselines = Callable[[str], Sequence[str]]
PEER_TITLES: dict[ChooseBaselines, str] = {
    choose_redis: "Throughput relative to Redis, over TLS where pinfold encrypts (GB/s)",
    choose_mooncake: "Throughput relative to Mooncake Store over TCP",
}


def measure_floor(size: int) -> float:
    """Return the GB/s at which one core copies and hashes chunks that are not in its caches."""
    checksum = get_checksum_function(fastest_checksum_name())
    count = Workload(size).buffer_count
    buffers = make_buffers(size, 2 * count)[1]
    started = time.perf_counter()
    pairs = list(zip(buffers[:count], buffers[count:], strict=True)) * 8
    for source, target in pairs:
        target[:] = source
        checksum(target)
    return len(pairs) * size / 1e9 / (time.perf_counter() - started)


def _load_over_tcp(servers: Servers, keys: list[pinfold.Key], size: int) -> tuple[float, ...]:
    """Return GB/s, the node loop's CPU s/GB, and the growth of this process's memory in MiB."""
    buffers = make_buffers(size, len(keys))[1]
    node = servers.pids["node"]
    with pinfold.connect(servers.address, make_wire=RemoteClientWire) as cache:
        Path("/proc/self/clear_refs").write_text("5")  # resets the peak, VmHWM
        resident_kib = read_proc_field(os.getpid(), "status", "VmRSS")
        before_us = read_main_thread_cpu_us(node)
        started = time.monotonic()
        for _ in range(LOAD_REPEATS):
            assert len(cache.load_prefix(keys, buffers)) == len(keys)
            for chunk, buffer in enumerate(buffers, 1):
                check_stamps(buffer, chunk)
                write_stamps(buffer, 0)
        gigabytes = LOAD_REPEATS * len(keys) * size / 1e9
        return (
            gigabytes / (time.monotonic() - started),
            (read_main_thread_cpu_us(node) - before_us) / 1e6 / gigabytes,
            (read_proc_field(os.getpid(), "status", "VmHWM") - resident_kib) / KIB,
        )


def measure_tcp_loads(rounds: int, size: int = 32 * MIB) -> Table:
    keys = [make_key(str(chunk)) for chunk in range(LOAD_CHUNKS)]
    with start_servers(TCP, 2 * LOAD_CHUNKS * size) as servers:
        with pinfold.connect(servers.address) as cache:
            buffer = make_buffers(size, 1)[0]
            for chunk, key in enumerate(keys, 1):
                write_stamps(buffer, chunk)
                cache.put_cache(key, [buffer])
        # Each round has a new process, because a used heap would hide the load's allocations.
        with ProcessPoolExecutor(1, get_process_context(), max_tasks_per_child=1) as pool:
            runs = [
                pool.submit(_load_over_tcp, servers, keys, size).result() for _ in range(rounds)
            ]
    rate, loop, memory = map(median, zip(*runs, strict=True))
    return Table(
        f"One remote client loads {LOAD_CHUNKS} chunks of {size // MIB} MiB per call",
        ("Measure", "Result"),
        [
            ("Throughput, GB/s", f"{rate:.2f}"),
            ("CPU of the node's event-loop thread, s/GB", f"{loop:.3f}"),
            ("Peak client memory beyond its buffers, MiB", f"{memory:.0f}"),
        ],
        is_published=False,
    )


def format_ratio(runs: Runs, system: str, baselines: Sequence[str], size: int, percent: int) -> str:
    """Return the median throughput of `system` relative to each round's fastest baseline."""
    columns = [runs.get((name, size, percent), []) for name in (system, *baselines)]
    if not all(columns):
        return "-"
    return f"{compare_rates(*[[each.throughput for each in column] for column in columns]):.2f}"


def list_failures(runs: Runs) -> list[str]:
    floors: list[tuple[str, Sequence[str], int, int, float]] = [
        (system, [system + RELEASED], size, percent, RELEASE_RATIO_MIN)
        for system, size, percent in product(PINFOLD, SIZES, HIT_PERCENTS)
    ]
    for size, percent in product(SIZES, HIT_PERCENTS):
        floors.append((HOST_KEYS, [HOST], size, percent, KEYS_RATIO_MIN))
        for path in PATHS:
            lowest = REDIS_RATIOS[path, size][percent] / HOST_MARGIN
            floors.append((path, choose_redis(path), size, percent, lowest))
    return [
        f"{SYSTEMS[system]}, {SIZES[size]}, {percent}% hits: {ratio} of "
        f"{' or '.join(baselines)}, below {lowest}"
        for system, baselines, size, percent, lowest in floors
        if (ratio := format_ratio(runs, system, baselines, size, percent)) != "-"
        and float(ratio) < lowest
    ]


def list_load_failures(loaded: dict[int, loads.Rounds]) -> list[str]:
    failures = []
    for path, size in product(PATHS, loaded):
        failures += check_floor(
            f"{SYSTEMS[path]}, {SIZES[size]}, loads alone, relative to Redis",
            loads.compare_with_redis(loaded[size], path),
            REDIS_RATIOS[path, size][LOADS_ALONE] / HOST_MARGIN,
        )
    return failures


def build_release_table(runs: Runs) -> Table:
    rows = [
        (
            f"{percent}% hits, {SYSTEMS[system].removeprefix('pinfold, ')}",
            *[format_ratio(runs, system, [system + RELEASED], size, percent) for size in SIZES],
        )
        for percent in reversed(HIT_PERCENTS)
        for system in PINFOLD
    ]
    title = f"Throughput relative to release {VERSION}"
    return Table(title, ("Chunk size", *SIZES.values()), rows, is_published=False)


def measure_loads(choose: ChooseBaselines, size: int, rounds: int) -> loads.Rounds:
    """Time loads alone on each path that has baselines, interleaved with those."""
    paths = [path for path in PATHS if choose(path)]
    systems = list(dict.fromkeys(name for path in paths for name in (*choose(path), path)))
    # In a new process, because the threads of Mooncake's client would outlive the measurement.
    with ProcessPoolExecutor(1, get_process_context()) as pool:
        length = loads.count_worker_chunks(size)
        arguments = systems, size, length, rounds, loads.choose_total_bytes()
        return pool.submit(loads.measure_rounds, *arguments).result()


def build_peer_table(choose: ChooseBaselines, runs: Runs, loaded: dict[int, loads.Rounds]) -> Table:
    """Show loads alone beside the mixes, each as a ratio to the baselines."""

    def format_cell(*rates: list[float]) -> str:
        ratio = format_figure(compare_rates(*rates))
        # Each peer has its own rounds, so a second table would give a second rate for one load.
        return f"{ratio} ({median(rates[0]):.1f})" if choose is choose_redis else ratio

    rows = []
    for path, size in product(filter(choose, PATHS), loaded):
        names = path, *choose(path)
        cells = [format_cell(*[[each.gb_per_s for each in loaded[size][n]] for n in names])]
        cells += [
            format_cell(*[[each.throughput for each in runs[n, size, percent]] for n in names])
            for percent in reversed(HIT_PERCENTS)
        ]
        rows.append((f"{PATHS[path]}, {SIZES[size]}", *cells))
    mixes = [f"Mixed, {percent}% hits" for percent in reversed(HIT_PERCENTS)]
    return Table(PEER_TITLES[choose], ("Path and chunk size", "Loads alone", *mixes), rows)


def measure_loads_by_size(
    choose: ChooseBaselines, runs: Runs, rounds: int
) -> dict[int, loads.Rounds]:
    """Measure loads alone for the sizes at which `runs` has this peer."""
    baselines = {name for path in PATHS for name in choose(path)}
    log_progress(f"  loads alone: {', '.join(sorted(baselines))}")
    return {
        size: measure_loads(choose, size, rounds)
        for size in SIZES
        if all((name, size, HIT_PERCENTS[0]) in runs for name in baselines)
    }


def format_rate(rounds: Sequence[Measurement]) -> str:
    if not rounds:
        return "-"
    lost = sum(each.counts["lost"] for each in rounds)
    return (
        f"{median(each.throughput for each in rounds):.2f} "
        f"({median(each.hit_share for each in rounds):.0%}{f', {lost} lost' if lost else ''})"
    )


def build_rate_table(runs: Runs) -> Table:
    rows = [
        (
            f"{percent}% hits, {SYSTEMS[system]}",
            *[format_rate(runs.get((system, size, percent), [])) for size in SIZES],
        )
        for percent in reversed(HIT_PERCENTS)
        for system in (*PINFOLD, *REDIS, *REDIS_TLS, MOONCAKE)
    ]
    head = "Chunk size", *SIZES.values()
    return Table("GB/s (achieved hit share)", head, rows, is_published=False)


def build_floor_table(floors: dict[int, list[float]]) -> Table:
    row = "One copy and one hash on one core", *[f"{median(floors[size]):.1f}" for size in SIZES]
    return Table("One core's limit, in GB/s", ("Chunk size", *SIZES.values()), [row])


def _measure_mixes(system: str, workload: Workload, seconds: float) -> list[Measurement]:
    if system.endswith(RELEASED):
        return measure_released_mixes(
            system.removesuffix(RELEASED), workload, HIT_PERCENTS, seconds
        )
    with start_engines(system, workload) as engines:
        return [engines.measure_mix(percent, seconds) for percent in HIT_PERCENTS]


def measure_mixed_rounds(
    runs: Runs, systems: Sequence[str], size: int, rounds: int, seconds: float
) -> set[str]:
    """Add the rounds of one size to `runs`, and return the messages about missing baselines."""
    missing = set()

    def measure_system(system: str) -> None:
        log_progress(f"  {SIZES[size]}: {system}")
        try:
            results = _measure_mixes(system, Workload(size), seconds)
        except peers.NotInstalledError as error:
            missing.add(str(error))
            return
        for percent, result in zip(HIT_PERCENTS, results, strict=True):
            runs.setdefault((system, size, percent), []).append(result)

    order = []
    for system in systems:
        order += [system, system + RELEASED] if system in PINFOLD else [system]
    measure_in_turns([partial(measure_system, system) for system in order], rounds)
    return missing


def compare_one_system(system: str, size: int, rounds: int, seconds: float) -> list[str]:
    """Print a system's rates and ratios, and return its failures and missing baselines."""
    runs: Runs = {}
    redis = choose_redis(system)
    missing = measure_mixed_rounds(runs, [*redis, system], size, rounds, seconds)
    for (name, _, percent), results in runs.items():
        print(f"{percent}% hits, {name}: {format_rate(results)} GB/s")
    for percent, baselines in product(HIT_PERCENTS, (redis, [system + RELEASED])):
        ratio = format_ratio(runs, system, baselines, size, percent)
        print(f"{percent}% hits, relative to {' or '.join(baselines)}: {ratio}")
    return [*list_failures(runs), *missing]


def run(size: RunSize) -> SectionResult:
    rounds = MIX_ROUNDS if size is FULL else 1
    runs: Runs = {}
    floors: dict[int, list[float]] = {}
    missing = set[str]()
    seconds = MIX_S if size is FULL else 0.3
    for chunk_size in SIZES:
        floors[chunk_size] = [measure_floor(chunk_size) for _ in range(rounds)]
        systems = [each for each in SYSTEMS if each != MOONCAKE or chunk_size >= MIB]
        missing |= measure_mixed_rounds(runs, systems, chunk_size, rounds, seconds)
    load_rounds = FULL.rounds if size is FULL else 1
    loaded = {choose: measure_loads_by_size(choose, runs, load_rounds) for choose in PEER_TITLES}
    failures = list_failures(runs) + list_load_failures(loaded[choose_redis])
    return SectionResult(
        f"Medians of {load_rounds} interleaved rounds for loads alone, and of {rounds} for mixes.",
        tables=[
            *[build_peer_table(choose, runs, each) for choose, each in loaded.items() if each],
            build_floor_table(floors),
            build_release_table(runs),
            build_rate_table(runs),
            measure_tcp_loads(rounds),
        ],
        missing=sorted(missing),
        failures=failures if size is FULL else [],
    )


def main() -> None:
    parser = argparse.ArgumentParser(
        "benchmarks.full_cache",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("system", choices=SYSTEMS, help="host* and tcp* are pinfold")
    parser.add_argument("size", type=parse_size_bytes, help="chunk size, such as 2MiB")
    parser.add_argument(
        "hits", type=int, nargs="?", default=80, choices=range(0, 101, 20), help="percent of chunks"
    )
    parser.add_argument("--seconds", type=float, default=MIX_S)
    parser.add_argument("--compare", type=int, default=0, metavar="ROUNDS")
    args = parser.parse_args()
    if args.compare > 0:
        if args.system not in PINFOLD or args.size not in SIZES:
            parser.error(f"--compare needs pinfold, and one of {', '.join(SIZES.values())}")
        problems = compare_one_system(args.system, args.size, args.compare, args.seconds)
        raise SystemExit("\n".join(problems) or 0)
    with start_engines(args.system, Workload(args.size)) as engines:
        log_progress("PIDs: " + ", ".join(f"{role} {pid}" for role, pid in engines.pids))
        result = engines.measure_mix(args.hits, args.seconds)
    costs = ", ".join(f"{role} {result.compute_cpu_per_gb(role):.3f}" for role in ROLES)
    print(
        f"GB/s (hits): {format_rate([result])}; CPU s/GB: {costs}, total "
        f"{result.compute_cpu_per_gb(*ROLES):.3f}; node's main thread "
        f"{result.compute_cpu_per_gb('loop'):.3f}"
    )


if __name__ == "__main__":
    main()
