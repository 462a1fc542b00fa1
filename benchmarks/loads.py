"""Loads alone: one engine loads cached prompts, from pinfold and from its baselines in turns."""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from itertools import product
from math import ceil
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import pinfold
from benchmarks import peers
from benchmarks.bounds import HOST_MARGIN, check_ceiling, check_floor, check_no_regression
from benchmarks.engine_load import (
    CLIENTS,
    KIB,
    MIB,
    TCP,
    Buffers,
    PinfoldClient,
    check_stamps,
    read_cpu_us,
    start_servers,
    write_stamps,
)
from benchmarks.last_release import VERSION, find_released_tree, run_in_tree
from benchmarks.measure import (
    FULL,
    RunSize,
    SectionResult,
    Table,
    format_figure,
    log_progress,
    measure_in_turns,
)
from benchmarks.systems import SIZES, choose_redis, compare_rates
from pinfold.core.runs import RECOMMENDED_RUN

CALL_BYTES = 32 * MIB
"""A vLLM worker loads up to this much per call, into a window that it reuses."""
CALL_CHUNKS = 16
"""The other size of a call, whatever that of its chunks."""
TOTAL_BYTES_MIN = 256 * MIB
REDIS_RATIOS = {MIB: 0.83, 4 * MIB: 1.0, 16 * MIB: 1.1}
"""The usual rates over plain TCP relative to Redis by chunk size, from which the floors derive."""
NODE_CPU_RATIO_MAX = 0.9
"""Relative to Redis 8.8. A node takes 0.45 to 0.7, and 1.2 to 1.4 if it copies what it sends."""
STARTS = 5
"""The servers are started this often, because the ratio differs by a tenth between two starts."""
ROUNDS_PER_START = 5
_RATES_PROGRAM = """
from benchmarks.loads import TCP, measure_rounds

print(json.dumps([each.gb_per_s for each in measure_rounds([TCP], *request)[TCP]]))
"""


class Round(NamedTuple):
    gb_per_s: float
    node_s_per_gb: float


Rounds = dict[str, list[Round]]
"""By system."""


def _name_chunks(chunks: range) -> list[str]:
    return [f"{chunk:064x}" for chunk in chunks]


def _store_prompts(client: Any, prompts: Sequence[range], window: Buffers) -> None:
    for prompt in prompts:
        for chunk, buffer in zip(prompt, window, strict=True):
            write_stamps(buffer, chunk)
        client.find_prefix(_name_chunks(prompt))
        assert "lost" not in client.store(0, window)


def _time_loads(client: Any, node: int, prompts: Sequence[range], window: Buffers) -> Round:
    """Load each prompt once. The time excludes the lookups, in which the node has no part."""
    elapsed = 0.0
    cpu_us = 0
    for prompt in prompts:
        for buffer in window:
            write_stamps(buffer, 0)
        assert client.find_prefix(_name_chunks(prompt)) == len(prompt)
        cpu_before_us = read_cpu_us(node)
        started = time.perf_counter()
        assert client.load(window) == len(prompt)
        elapsed += time.perf_counter() - started
        cpu_us += read_cpu_us(node) - cpu_before_us
        for chunk, buffer in zip(prompt, window, strict=True):
            check_stamps(buffer, chunk)
    client.end_request()
    if isinstance(client, PinfoldClient):
        client.background.submit(bool).result()  # or the release would slow the next system
    gb = len(prompts) * sum(map(len, window)) / 1e9
    return Round(gb / elapsed, cpu_us / 1e6 / gb)


def choose_total_bytes() -> int:
    """Return a size for all prompts that is at least twice that of the CPU's largest cache."""
    files = Path("/sys/devices/system/cpu/cpu0/cache").glob("index*/size")
    cache_bytes = max((int(file.read_text().rstrip("K\n")) * KIB for file in files), default=1)
    return TOTAL_BYTES_MIN * ceil(2 * cache_bytes / TOTAL_BYTES_MIN)


def count_worker_chunks(size: int) -> int:
    """Return how many chunks of this size a worker loads per call."""
    return min(RECOMMENDED_RUN, CALL_BYTES // size)


def measure_rounds(
    systems: Sequence[str], size: int, length: int, rounds: int, total_bytes: int
) -> Rounds:
    """Time calls that load `length` chunks of `size` bytes."""
    memory = pinfold.shared_buffer(length * size)  # huge pages, like a worker's window
    memory[:] = os.urandom(len(memory))
    window = [memory[offset : offset + size] for offset in range(0, len(memory), size)]
    prompts = [range(first, first + length) for first in range(1, total_bytes // size, length)]
    with ExitStack() as stack:
        timers = {}
        for system in systems:
            servers = stack.enter_context(start_servers(system, 2 * total_bytes))
            client = CLIENTS[system](system, servers.address, memory)
            if isinstance(client, PinfoldClient):
                client.run = RECOMMENDED_RUN
                stack.enter_context(client.cache)
                stack.enter_context(client.background)
            _store_prompts(client, prompts, window)
            timers[system] = partial(_time_loads, client, servers.pids["node"], prompts, window)
            timers[system]()
        measured = measure_in_turns(list(timers.values()), rounds)
    return {system: [each[index] for each in measured] for index, system in enumerate(systems)}


def compare_with_redis(results: Rounds, system: str) -> float:
    names = system, *choose_redis(system)
    return compare_rates(*[[each.gb_per_s for each in results[name]] for name in names])


def _find_server_cpu(results: Rounds, systems: Sequence[str]) -> float:
    """Return the lowest of the systems' medians."""
    return min(median(each.node_s_per_gb for each in results[name]) for name in systems)


def _name_call(size: int, length: int) -> str:
    return f"{length} chunks of {size // MIB} MiB"


def list_failures(results: Rounds, size: int, length: int) -> list[str]:
    case = f"Plain TCP loads, {_name_call(size, length)}"
    rate = compare_with_redis(results, TCP)
    cpu = _find_server_cpu(results, [TCP]) / _find_server_cpu(results, choose_redis(TCP))
    return [
        *check_floor(f"{case}, relative to Redis", rate, REDIS_RATIOS[size] / HOST_MARGIN),
        *check_ceiling(f"{case}, the node's CPU time relative to Redis", cpu, NODE_CPU_RATIO_MAX),
    ]


def compare_with_release(size: int, starts: int, rounds: int) -> float:
    """Return the rate of a worker's calls relative to the last release."""
    sides = [partial(run_in_tree, tree) for tree in (str(peers.ROOT), find_released_tree())]
    request = size, count_worker_chunks(size), rounds, choose_total_bytes()
    rates = measure_in_turns(sides, starts, _RATES_PROGRAM, request)
    return float(median(median(new) / median(old) for new, old in rates))


def _list_installed(result: SectionResult, systems: Sequence[str]) -> Sequence[str]:
    """Return the systems if they can run. Otherwise note why they cannot, and return none."""
    try:
        measure_rounds(systems, MIB, CALL_CHUNKS, 0, CALL_BYTES)
    except peers.NotInstalledError as error:
        result.missing.append(str(error))
        return ()
    return systems


def _format_cells(results: Rounds, redis: Sequence[str]) -> tuple[str, ...]:
    node_cpu = format_figure(_find_server_cpu(results, [TCP]))
    if not redis:
        return "-", node_cpu, "-"
    redis_cpu = format_figure(_find_server_cpu(results, redis))
    return format_figure(compare_with_redis(results, TCP)), node_cpu, redis_cpu


def run(size: RunSize) -> SectionResult:
    starts, rounds = (STARTS, ROUNDS_PER_START) if size is FULL else (1, 1)
    head = "One call", "Rate relative to Redis", "Node's CPU s/GB", "Redis's CPU s/GB"
    published = Table("Loads over plain TCP", head, [])
    repeated = Table("Loads that `full_cache` also measures", head, [], is_published=False)
    section = SectionResult(
        f"One engine loads {CALL_BYTES // MIB} MiB or {CALL_CHUNKS} chunks per call, from "
        f"{choose_total_bytes() // MIB} MiB of prompts; medians of {starts * rounds} interleaved "
        "rounds.",
        tables=[published, repeated],
    )
    redis = _list_installed(section, choose_redis(TCP))
    systems = [*redis, TCP]
    for chunk_size, is_worker in product(REDIS_RATIOS, (True, False)):
        length = count_worker_chunks(chunk_size) if is_worker else CALL_CHUNKS
        name = _name_call(chunk_size, length)
        log_progress(f"  {name}")
        results: Rounds = {system: [] for system in systems}
        for _ in range(starts):
            measured = measure_rounds(systems, chunk_size, length, rounds, choose_total_bytes())
            for system in systems:
                results[system] += measured[system]
        table = repeated if is_worker and chunk_size in SIZES else published
        table.rows.append((name, *_format_cells(results, redis)))
        if redis and size is FULL:
            section.failures += list_failures(results, chunk_size, length)
    try:
        gains = {each: compare_with_release(each, starts, rounds) for each in REDIS_RATIOS}
    except peers.NotInstalledError as error:
        section.missing.append(str(error))
        return section
    table = Table(f"Rate relative to {VERSION}", ("One call", "Ratio"), [], is_published=False)
    section.tables.append(table)
    for chunk_size, gain in gains.items():
        name = _name_call(chunk_size, count_worker_chunks(chunk_size))
        table.rows.append((name, f"{gain:.2f}"))
        if size is FULL:
            section.failures += check_no_regression(f"Plain TCP loads, {name}", gain)
    return section
