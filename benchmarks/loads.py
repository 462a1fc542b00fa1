"""Loads alone: one engine loads cached prompts, from pinfold and from its baselines in turns."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from math import ceil
from pathlib import Path
from random import Random
from statistics import median
from typing import Any, NamedTuple

import pinfold
from benchmarks import peers
from benchmarks.engine_load import (
    CLIENTS,
    HOST_KEYS,
    KIB,
    MIB,
    TCP,
    TCP_KEYS,
    Buffers,
    PinfoldClient,
    check_stamps,
    read_cpu_us,
    start_servers,
    write_stamps,
)
from benchmarks.full_cache import SIZES, SYSTEMS, choose_redis
from benchmarks.last_release import start_released_servers
from benchmarks.measure import FULL, RunSize, SectionResult, Table, log_progress
from pinfold.core.runs import RECOMMENDED_RUN

PATHS = HOST_KEYS, TCP, TCP_KEYS
CALL_BYTES = 32 * MIB
"""A vLLM worker loads up to this much per call, into a window that it reuses."""
TOTAL_BYTES_MIN = 256 * MIB
PLAIN_TCP_SIZES = {MIB: "1 MiB", 4 * MIB: "4 MiB", 16 * MIB: "16 MiB"}
RATIOS_MIN = {(TCP, MIB): 1.05, (TCP, 2 * MIB): 1.05, (TCP, 4 * MIB): 1.15, (TCP, 16 * MIB): 1.15}
"""The lowest rates relative to Redis, by path and chunk size."""
RELEASE = "0.6"
"""The last release whose nodes copy what they send over plain TCP."""
RELEASED_TCP = f"{TCP} of release {RELEASE}"
"""That release's servers, with the present client."""
NODE_CPU_RATIO_MAX = 0.5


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


def measure_rounds(systems: Sequence[str], size: int, rounds: int, total_bytes: int) -> Rounds:
    length = min(RECOMMENDED_RUN, CALL_BYTES // size)
    memory = pinfold.shared_buffer(length * size)  # huge pages, like a worker's window
    memory[:] = Random(0).randbytes(len(memory))
    window = [memory[offset : offset + size] for offset in range(0, len(memory), size)]
    prompts = [range(first, first + length) for first in range(1, total_bytes // size, length)]
    results: Rounds = {system: [] for system in systems}
    with ExitStack() as stack:
        timers = {}
        for system in systems:
            if system == RELEASED_TCP:
                servers = stack.enter_context(start_released_servers(RELEASE, 2 * total_bytes))
                client = PinfoldClient(TCP, servers.address, memory)
            else:
                servers = stack.enter_context(start_servers(system, 2 * total_bytes))
                client = CLIENTS[system](system, servers.address, memory)
            if isinstance(client, PinfoldClient):
                client.run = RECOMMENDED_RUN
                stack.enter_context(client.cache)
                stack.enter_context(client.background)
            _store_prompts(client, prompts, window)
            timers[system] = partial(_time_loads, client, servers.pids["node"], prompts, window)
            timers[system]()
        for number in range(rounds):
            for system in reversed(systems) if number % 2 else systems:
                results[system].append(timers[system]())
    return results


def _format_rate(results: Rounds, path: str) -> str:
    rate = median(each.gb_per_s for each in results[path])
    return f"{_compare_rate(results, path):.2f} ({rate:.2f})"


def _compare_rate(results: Rounds, path: str) -> float:
    """Return the median rate of `path` relative to each round's fastest Redis."""
    columns = [[each.gb_per_s for each in results[name]] for name in (path, *choose_redis(path))]
    return median(ours / max(redis) for ours, *redis in zip(*columns, strict=True))


def _compare_node_cpu(results: Rounds) -> float:
    pairs = zip(results[TCP], results[RELEASED_TCP], strict=True)
    return median(ours.node_s_per_gb / released.node_s_per_gb for ours, released in pairs)


def list_failures(results: Rounds, path: str, size: int) -> list[str]:
    """Return the ratios that miss their bound. A baseline that was not measured has none."""
    failures = []
    case = f"{SYSTEMS[path]}, {size // KIB} KiB"
    if results.keys() >= set(choose_redis(path)):
        ratio = _compare_rate(results, path)
        if ratio < (lowest := RATIOS_MIN.get((path, size), 0)):
            failures.append(f"{case}: {ratio:.2f} of Redis, below {lowest}")
    if RELEASED_TCP in results and (ratio := _compare_node_cpu(results)) > NODE_CPU_RATIO_MAX:
        failures.append(
            f"{case}: the node needs {ratio:.2f} of the CPU time of release {RELEASE}, "
            f"above {NODE_CPU_RATIO_MAX}"
        )
    return failures


def _compare_paths(result: SectionResult, rounds: int) -> None:
    rows = []
    for path in PATHS:
        row = [f"Loads alone, {SYSTEMS[path].removeprefix('pinfold, ')}"]
        for size, label in SIZES.items():
            log_progress(f"  {label}: {SYSTEMS[path]}")
            systems = *choose_redis(path), path
            try:
                results = measure_rounds(systems, size, rounds, choose_total_bytes())
            except peers.NotInstalledError as error:
                result.missing = [str(error)]
                row.append("-")
                continue
            row.append(_format_rate(results, path))
            result.failures += list_failures(results, path, size)
        rows.append(tuple(row))
    title = "Loads relative to the best Redis, over TLS where pinfold encrypts (GB/s)"
    result.tables.append(Table(title, ("Chunk size", *SIZES.values()), rows))


def _list_installed(result: SectionResult, systems: Sequence[str]) -> Sequence[str]:
    """Return the systems if they can run. Otherwise note why they cannot, and return none."""
    try:
        measure_rounds(systems, MIB, 0, CALL_BYTES)
    except peers.NotInstalledError as error:
        if str(error) not in result.missing:
            result.missing.append(str(error))
        return ()
    return systems


def _compare_plain_tcp(result: SectionResult, rounds: int) -> None:
    redis = _list_installed(result, choose_redis(TCP))
    released = _list_installed(result, [RELEASED_TCP])
    rates = ["Rate relative to the best Redis (GB/s)"]
    cpu = [f"Node's CPU per byte relative to release {RELEASE} (s/GB)"]
    for size, label in PLAIN_TCP_SIZES.items():
        log_progress(f"  {label}: plain TCP")
        results = measure_rounds([*redis, TCP, *released], size, rounds, choose_total_bytes())
        node_s_per_gb = median(each.node_s_per_gb for each in results[TCP])
        rates.append(_format_rate(results, TCP) if redis else "-")
        cpu.append(f"{_compare_node_cpu(results):.2f} ({node_s_per_gb:.2f})" if released else "-")
        result.failures += list_failures(results, TCP, size)
    head = "Chunk size", *PLAIN_TCP_SIZES.values()
    result.tables.append(Table("Loads over plain TCP", head, [tuple(rates), tuple(cpu)]))


def run(size: RunSize) -> SectionResult:
    rounds = FULL.rounds if size is FULL else 1
    result = SectionResult(
        f"One engine loads {CALL_BYTES // MIB} MiB per call, from {choose_total_bytes() // MIB} MiB "
        f"of prompts; medians of {rounds} interleaved rounds."
    )
    _compare_paths(result, rounds)
    _compare_plain_tcp(result, rounds)
    if size is not FULL:
        result.failures.clear()  # one round is too noisy to judge
    return result
