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
from benchmarks.last_release import start_released_servers
from benchmarks.measure import FULL, RunSize, SectionResult, Table, log_progress
from benchmarks.systems import choose_redis, compare_rates
from pinfold.core.runs import RECOMMENDED_RUN

CALL_BYTES = 32 * MIB
"""A vLLM worker loads up to this much per call, into a window that it reuses."""
TOTAL_BYTES_MIN = 256 * MIB
PLAIN_TCP_SIZES = {MIB: "1 MiB", 4 * MIB: "4 MiB", 16 * MIB: "16 MiB"}
RATIOS_MIN = {MIB: 1.05, 4 * MIB: 1.15, 16 * MIB: 1.15}
"""The lowest rates over plain TCP relative to Redis, by chunk size."""
RELEASE = "0.6"
"""The last release whose nodes copy what they send over plain TCP."""
RELEASED_TCP = f"{TCP} of release {RELEASE}"
"""That release's servers, with the present client."""
NODE_CPU_RATIO_MAX = 0.5
STARTS = 5
"""The servers are started this often, because the ratio differs by a tenth between two starts."""
ROUNDS_PER_START = 5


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


def _compare_with_redis(results: Rounds) -> float:
    names = TCP, *choose_redis(TCP)
    return compare_rates(*[[each.gb_per_s for each in results[name]] for name in names])


def _compare_node_cpu(results: Rounds) -> float:
    names = TCP, RELEASED_TCP
    return compare_rates(*[[each.node_s_per_gb for each in results[name]] for name in names])


def list_failures(results: Rounds, size: int) -> list[str]:
    """Return the ratios that miss their bound. A baseline that was not measured has none."""
    failures = []
    case = f"Plain TCP loads, {size // KIB} KiB"
    if results.keys() >= set(choose_redis(TCP)):
        ratio = _compare_with_redis(results)
        if ratio < (lowest := RATIOS_MIN[size]):
            failures.append(f"{case}: {ratio:.2f} of Redis, below {lowest}")
    if RELEASED_TCP in results and (ratio := _compare_node_cpu(results)) > NODE_CPU_RATIO_MAX:
        failures.append(
            f"{case}: the node needs {ratio:.2f} of the CPU time of release {RELEASE}, "
            f"above {NODE_CPU_RATIO_MAX}"
        )
    return failures


def _list_installed(result: SectionResult, systems: Sequence[str]) -> Sequence[str]:
    """Return the systems if they can run. Otherwise note why they cannot, and return none."""
    try:
        measure_rounds(systems, MIB, 0, CALL_BYTES)
    except peers.NotInstalledError as error:
        result.missing.append(str(error))
        return ()
    return systems


def _format_server_cpu(results: Rounds, systems: Sequence[str]) -> str:
    """Return the lowest of the systems' medians."""
    medians = [median(each.node_s_per_gb for each in results[name]) for name in systems]
    return f"{min(medians):.2f}" if medians else "-"


def run(size: RunSize) -> SectionResult:
    starts, rounds = (STARTS, ROUNDS_PER_START) if size is FULL else (1, 1)
    result = SectionResult(
        f"One engine loads {CALL_BYTES // MIB} MiB per call, from {choose_total_bytes() // MIB} "
        f"MiB of prompts; medians of {starts * rounds} interleaved rounds."
    )
    redis = _list_installed(result, choose_redis(TCP))
    released = _list_installed(result, [RELEASED_TCP])
    costs = []
    ratios = []
    for chunk_size, label in PLAIN_TCP_SIZES.items():
        log_progress(f"  {label}")
        systems = [*redis, TCP, *released]
        results: Rounds = {system: [] for system in systems}
        for _ in range(starts):
            measured = measure_rounds(systems, chunk_size, rounds, choose_total_bytes())
            for system in systems:
                results[system] += measured[system]
        costs.append(
            (label, _format_server_cpu(results, [TCP]), _format_server_cpu(results, redis))
        )
        rate = f"{_compare_with_redis(results):.2f}" if redis else "-"
        node_cpu = f"{_compare_node_cpu(results):.2f}" if released else "-"
        ratios.append((label, rate, node_cpu))
        result.failures += list_failures(results, chunk_size) if size is FULL else []
    cost_head = "Chunk size", "pinfold's node", "Redis"
    ratio_head = "Chunk size", "Rate relative to Redis", f"Node's CPU relative to release {RELEASE}"
    result.tables = [
        Table("The server's CPU seconds per GB of plain TCP loads", cost_head, costs),
        Table("Loads over plain TCP", ratio_head, ratios, is_published=False),
    ]
    return result
