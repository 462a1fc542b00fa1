"""Concurrent questions about more documents than a device's cache holds, on one engine or two."""

from __future__ import annotations

import os
import random
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path
from statistics import median
from threading import Lock
from typing import Final

from benchmarks.gpu.engine import TAIL_TOKENS, Engine, Reply, make_prompt
from benchmarks.gpu.node import measure_used_share
from benchmarks.gpu.plan import Cache, Plan
from benchmarks.gpu.report import CheckError, Figures, Report

DOCUMENTS: Final = 16
CLIENTS: Final = 6
QUESTION_TOKENS: Final = 60
OUTPUT_TOKENS: Final = (1, 32)
FILLER_SHARE: Final = 1.1
"""The size of the prompts that fill a cache, relative to its capacity."""
FULL_SHARE_MIN: Final = 0.8
"""A node that evicts keeps some of its capacity free."""
WARM_UP_ROUNDS: Final = 3
"""With random routing, each of two engines has then seen seven documents in eight."""
SETTLE_S: Final = 0.5
REPORTED_OUTCOMES: Final = ("stored", "loaded", "dropped")


class Workload:
    """Asks about each document in turn. Every cache gets the same prompts and routes."""

    def __init__(self, plan: Plan, engines: Sequence[Engine]) -> None:
        self._engines = engines
        self._document_tokens = plan.sizes.document_tokens
        self._documents = [
            make_prompt(f"document {number}", self._document_tokens) for number in range(DOCUMENTS)
        ]

    def run(self, name: str, output_tokens: int = 1, duration_s: float = 0) -> Figures:
        """Send whole rounds, at least one, until `duration_s` has passed."""
        counters_before = read_counters(self._engines)
        busy_before_s = read_host_cpu_s()
        started_s = time.monotonic()
        requests = self._draw_requests(name, started_s + duration_s)
        replies = _send_from_clients(requests, output_tokens)
        elapsed_s = time.monotonic() - started_s
        cores = (read_host_cpu_s() - busy_before_s) / elapsed_s
        cached_tokens = sum(reply.cached_tokens for reply in replies)
        return {
            "requests_per_s": len(replies) / elapsed_s,
            "cached_share": cached_tokens / (len(replies) * self._document_tokens),
            "cores": cores,
            "first_token_ms": median(reply.first_token_s for reply in replies) * 1_000,
            "requests": len(replies),
            **describe_chunks_since(counters_before, self._engines),
        }

    def _draw_requests(self, name: str, deadline_s: float) -> Iterator[tuple[Engine, list[int]]]:
        routes = random.Random(name)
        for turn in count():
            for number, document in enumerate(self._documents):
                question = make_prompt(f"{name} {turn} {number}", QUESTION_TOKENS)
                yield routes.choice(self._engines), document + question
            if time.monotonic() >= deadline_s:
                return


def measure_documents(plan: Plan, report: Report, engines: Sequence[Engine]) -> None:
    rows: dict[tuple[Cache, int], Figures] = {}
    for engine in engines:
        with report.step(f"documents {engine.cache}"):
            workload = Workload(plan, [engine])
            if engine.cache is not Cache.NONE:
                _fill_cache(plan, report, engine)
                before = engine.read_counters()
                with engine.storing(DOCUMENTS * plan.sizes.document_tokens):
                    cold = workload.run("cold")
                cold |= describe_chunks_since(before, [engine])
                report.add("documents", f"{engine.cache} cold", cold)
            duration_s = plan.sizes.measurement_s
            _measure_rates(report, "documents", workload, engine.cache, duration_s, rows)


def measure_two_engines(plan: Plan, report: Report, engines: Sequence[Engine]) -> None:
    rows: dict[tuple[Cache, int], Figures] = {}
    for cache in dict.fromkeys(engine.cache for engine in engines):
        with report.step(f"engines {cache}"):
            pair = [engine for engine in engines if engine.cache is cache]
            if len(pair) != 2:
                raise CheckError("one of the two engines has not started")
            if cache.is_pinfold:
                _check_engines_share_chunks(plan, *pair)
            workload = Workload(plan, pair)
            before = read_counters(pair)
            for number in range(WARM_UP_ROUNDS):
                workload.run(f"warm-up {number}")
            for engine in pair:
                engine.run_steps_for(SETTLE_S)
            if chunks := describe_chunks_since(before, pair):
                report.add("engines", f"{cache} warm-up", chunks)
            # Random routes need more requests for a stable rate.
            _measure_rates(report, "engines", workload, cache, 2 * plan.sizes.measurement_s, rows)


def read_host_cpu_s() -> float:
    """Return the busy time of all cores, which includes the nodes, the clients and the kernel."""
    _, *fields = Path("/proc/stat").read_text().split()
    user, nice, system, _idle, _io_wait, interrupts, soft_interrupts = map(int, fields[:7])
    return (user + nice + system + interrupts + soft_interrupts) / os.sysconf("SC_CLK_TCK")


def read_counters(engines: Sequence[Engine]) -> Counter[str]:
    return sum((engine.read_counters() for engine in engines), Counter())


def describe_chunks_since(before: Counter[str], engines: Sequence[Engine]) -> Figures:
    """Return the increase of pinfold's counters, with an explicit 0 for the main outcomes."""
    if not engines[0].cache.is_pinfold:
        return {}
    return dict.fromkeys(REPORTED_OUTCOMES, 0) | (read_counters(engines) - before)


def _send_from_clients(requests: Iterator[tuple[Engine, list[int]]], tokens: int) -> list[Reply]:
    lock = Lock()

    def run_client(_number: int) -> list[Reply]:
        replies = []
        while True:
            with lock:
                request = next(requests, None)
            if request is None:
                return replies
            engine, prompt = request
            replies.append(engine.complete(prompt, tokens))

    with ThreadPoolExecutor(CLIENTS) as clients:
        return [reply for replies in clients.map(run_client, range(CLIENTS)) for reply in replies]


def _fill_cache(plan: Plan, report: Report, engine: Engine) -> None:
    """Fill it through the engine, which is the only way into vLLM's offloading."""
    sizes = plan.sizes
    length = sizes.document_tokens // 2  # a shorter prompt takes less time per token
    ssd_bytes = sizes.tiered_ssd_bytes if engine.cache is Cache.TIERED else 0
    capacity_tokens = plan.count_tokens_in(sizes.host_cache_bytes + ssd_bytes, sizes.large_shape)
    prompts = round(FILLER_SHARE * capacity_tokens / length)
    requests = ((engine, make_prompt(f"filler {number}", length)) for number in range(prompts))
    before = engine.read_counters()
    with engine.storing(prompts * length):
        _send_from_clients(requests, 1)
    if engine.cluster is not None:
        used_share = measure_used_share(engine.cluster)
        figures = {"used_share": used_share} | describe_chunks_since(before, [engine])
        report.add("documents", f"{engine.cache} fill", figures)
        report.require(used_share >= FULL_SHARE_MIN, f"{engine.name}: the node is not full")


def _check_engines_share_chunks(plan: Plan, writer: Engine, reader: Engine) -> None:
    length = plan.sizes.document_tokens
    prompt = make_prompt("shared", length + TAIL_TOKENS)
    with writer.storing(length):
        writer.complete(prompt)
    if not reader.complete(prompt).cached_tokens:
        raise CheckError("one engine misses what the other has stored")


def _measure_rates(
    report: Report,
    part: str,
    workload: Workload,
    cache: Cache,
    duration_s: float,
    rows: dict[tuple[Cache, int], Figures],
) -> None:
    for tokens in OUTPUT_TOKENS:
        figures = workload.run(f"{tokens} tokens", tokens, duration_s)
        ratios = _compute_ratios(figures, tokens, rows)
        rows[cache, tokens] = figures
        report.add(part, f"{cache} {tokens}-token", figures | ratios)


def _compute_ratios(
    own: Figures, tokens: int, rows: Mapping[tuple[Cache, int], Figures]
) -> Figures:
    ratios = {}
    for reference in Cache.NONE, Cache.OFFLOADING:
        if other := rows.get((reference, tokens)):
            ratios[f"to_{reference}"] = own["requests_per_s"] / other["requests_per_s"]
    if offloading := rows.get((Cache.OFFLOADING, tokens)):
        ratios["more_cores"] = own["cores"] - offloading["cores"]
    return ratios
