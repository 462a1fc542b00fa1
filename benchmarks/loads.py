"""Loads alone: one engine loads cached prompts, from pinfold and from Redis in turns."""

from __future__ import annotations

import time
from contextlib import ExitStack
from statistics import median
from typing import Any

from benchmarks import peers
from benchmarks.engine_load import (
    CLIENTS,
    HOST_KEYS,
    MIB,
    TCP,
    TCP_KEYS,
    Buffers,
    PinfoldClient,
    check_stamps,
    make_buffers,
    start_servers,
    write_stamps,
)
from benchmarks.full_cache import SIZES, SYSTEMS, choose_redis
from benchmarks.measure import FULL, RunSize, SectionResult, Table, log_progress
from pinfold.core.runs import RECOMMENDED_RUN

PATHS = HOST_KEYS, TCP, TCP_KEYS
PROMPT_CHUNKS = 16
TOTAL_BYTES = 256 * MIB
"""The size of all prompts, which is several times that of an L3 cache."""
RATIOS_MIN = {(TCP, 2 * MIB): 1.05}


def _name_chunks(first: int) -> list[str]:
    return [f"{chunk:064x}" for chunk in range(first, first + PROMPT_CHUNKS)]


def _store_prompts(client: Any, prompts: dict[int, Buffers]) -> None:
    for first, buffers in prompts.items():
        for chunk, buffer in enumerate(buffers, first):
            write_stamps(buffer, chunk)
        client.find_prefix(_name_chunks(first))
        assert "lost" not in client.store(0, buffers)


def _time_loads(client: Any, prompts: dict[int, Buffers]) -> float:
    """Return the seconds that loading each prompt once takes, without the lookups."""
    elapsed = 0.0
    for first, buffers in prompts.items():
        for buffer in buffers:
            write_stamps(buffer, 0)
        assert client.find_prefix(_name_chunks(first)) == PROMPT_CHUNKS
        started = time.perf_counter()
        assert client.load(buffers) == PROMPT_CHUNKS
        elapsed += time.perf_counter() - started
        for chunk, buffer in enumerate(buffers, first):
            check_stamps(buffer, chunk)
    client.end_request()
    if isinstance(client, PinfoldClient):
        client.background.submit(bool).result()  # or the release would slow the next system
    return elapsed


def measure_rates(
    systems: list[str], size: int, rounds: int, total_bytes: int = TOTAL_BYTES
) -> dict[str, list[float]]:
    """Return each system's GB/s in each round."""
    memory, buffers = make_buffers(size, total_bytes // size)
    starts = range(0, len(buffers), PROMPT_CHUNKS)
    prompts = {start + 1: buffers[start : start + PROMPT_CHUNKS] for start in starts}
    rates: dict[str, list[float]] = {system: [] for system in systems}
    with ExitStack() as stack:
        clients = {}
        for system in systems:
            servers = stack.enter_context(start_servers(system, 2 * total_bytes))
            client = clients[system] = CLIENTS[system](system, servers.address, memory)
            if isinstance(client, PinfoldClient):
                client.run = RECOMMENDED_RUN
                stack.enter_context(client.cache)
                stack.enter_context(client.background)
            _store_prompts(client, prompts)
            _time_loads(client, prompts)
        for number in range(rounds):
            for system in reversed(systems) if number % 2 else systems:
                rates[system].append(total_bytes / 1e9 / _time_loads(clients[system], prompts))
    return rates


def run(size: RunSize) -> SectionResult:
    rounds = 7 if size is FULL else 1
    result = SectionResult(
        f"One engine loads {PROMPT_CHUNKS} chunks per call; medians of {rounds} interleaved rounds."
    )
    rows = []
    for path in PATHS:
        row = [f"Loads alone, {SYSTEMS[path].removeprefix('pinfold, ')}"]
        for chunk_size, label in SIZES.items():
            log_progress(f"  {label}: {SYSTEMS[path]}")
            try:
                rates = measure_rates([*choose_redis(path), path], chunk_size, rounds)
            except peers.NotInstalledError as error:
                result.missing = [str(error)]
                row.append("-")
                continue
            ratio = median(ours / max(redis) for *redis, ours in zip(*rates.values(), strict=True))
            row.append(f"{ratio:.2f} ({median(rates[path]):.2f})")
            if size is FULL and ratio < (lowest := RATIOS_MIN.get((path, chunk_size), 0)):
                result.failures.append(f"{row[0]}, {label}: {ratio:.2f} of Redis, below {lowest}")
        rows.append(tuple(row))
    title = "Loads relative to the best Redis, over TLS where pinfold encrypts (GB/s)"
    result.tables.append(Table(title, ("Chunk size", *SIZES.values()), rows))
    return result
