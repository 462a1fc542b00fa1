"""Capacity planning: a trace's hit rate and saved prefill, by capacity and eviction policy."""

from __future__ import annotations

import gc
import os
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from itertools import count, product
from multiprocessing import get_context
from typing import Final, NamedTuple, TypeVar

from attrs import frozen

from pinfold.core.ids import SLOT_BYTES, GroupId, slots_of
from pinfold.settings.units import format_rounded_size
from pinfold.workloads import plot
from pinfold.workloads.plan.cache_model import (
    make_group_ids,
    simulate_ideal_lru,
    simulate_prefix_hit_lengths,
)
from pinfold.workloads.plan.engine_caches import ROUND_ROBIN, Engines, simulate_engine_hits
from pinfold.workloads.plan.sessions import Sessions
from pinfold.workloads.traces.files import Progress
from pinfold.workloads.traces.reader import TraceRequest, split_into_chunks
from pinfold.workloads.traces.summary import TraceSummary

DEFAULT_ROWS: Final = 8
PARALLEL_CHUNKS: Final = 50_000
"""If a trace has at least this many chunks, the capacities are simulated in parallel processes."""
UNEVEN_LOAD_RATIO: Final = 2
"""An engine with more than this multiple of the mean load gets a warning."""

T = TypeVar("T")


@frozen
class CapacityResult:
    """The modeled hit rate of each policy at one capacity."""

    capacity_bytes: int
    capacity_chunks: int
    hit_rates: dict[str, float]
    saved_tokens: dict[str, int]
    """The prompt tokens that pinfold supplies, and the engines' own caches do not."""


@frozen
class CapacityPlan:
    """The result of `pinfold plan`.

    Hit rates are fractions of `chunks`, starting from an empty cache.
    """

    requests: int
    chunks: int
    chunk_tokens: int
    chunk_bytes: int
    working_set_bytes: int
    unbounded_hit_rate: float
    rows: list[CapacityResult]
    token_bytes: int
    prompt_tokens: int
    engines: Engines | None
    engine_hit_tokens: int
    unbounded_saved_tokens: int
    notes: list[str]
    """The assumptions and warnings, as sentences."""
    trace: TraceSummary
    sessions: int
    busiest_engine_share: float | None
    """Its fraction of the requests, or None without `engines`."""

    def format_summary(self) -> list[str]:
        lines = [
            (
                f"{self.requests:,} requests, {self.chunks:,} chunks of {self.chunk_tokens} "
                f"tokens ({format_rounded_size(self.chunk_bytes)}, at "
                f"{format_rounded_size(self.token_bytes)} per token)."
            ),
            (
                f"Caching everything takes {format_rounded_size(self.working_set_bytes)} and gives "
                f"{self.unbounded_hit_rate:.1%} usable hits."
            ),
            *self.notes,
        ]
        if self.engines:
            return [*self._format_saving(self.engines), *lines]
        return [
            *lines,
            (
                "The engines' own caches get some of these hits. For the saving beyond them, pass "
                "--engines and --engine-cache."
            ),
        ]

    def _format_saving(self, engines: Engines) -> list[str]:
        policy, saved = next(iter(self.rows[-1].saved_tokens.items()))
        smallest = next(row for row in self.rows if row.saved_tokens[policy] == saved)
        capacity = format_rounded_size((smallest if saved else self.rows[-1]).capacity_bytes)
        verdict = "no prefill beyond the engines' own caches"
        if saved:
            verdict = (
                f"{saved / (self.prompt_tokens - self.engine_hit_tokens):.1%} of the prefill that "
                f"the engines' own caches leave: {saved:,} tokens, or "
                f"{saved / self.prompt_tokens:.1%} of all prompt tokens"
            )
        return [
            f"With {capacity} ({policy}), pinfold saves {verdict}.",
            (
                f"The engines ({engines.count} x {format_rounded_size(engines.cache_bytes)}, "
                f"{engines.routing} routing) reuse "
                f"{self.engine_hit_tokens / self.prompt_tokens:.1%} "
                f"of {self.prompt_tokens:,} prompt tokens alone, and "
                f"{(self.engine_hit_tokens + saved) / self.prompt_tokens:.1%} with pinfold."
            ),
        ]

    def list_tables(self) -> list[RateTable]:
        """Return the saving, if the engines are known, and then the hit rate."""
        hit_rates = [row.hit_rates for row in self.rows]
        hits = RateTable("Usable-prefix hit rate", hit_rates, self.unbounded_hit_rate)
        if not self.engines:
            return [hits]
        prefill = self.prompt_tokens - self.engine_hit_tokens
        savings = [
            {policy: tokens / prefill for policy, tokens in row.saved_tokens.items()}
            for row in self.rows
        ]
        title = "Prefill saved beyond the engines' own caches"
        return [RateTable(title, savings, self.unbounded_saved_tokens / prefill), hits]

    def format_table(self, table: RateTable) -> list[list[str]]:
        """Return a table's cells: a header, then one row per capacity."""
        return [["capacity", "chunks", *table.rates[0]]] + [
            [
                format_rounded_size(row.capacity_bytes),
                f"{row.capacity_chunks:,}",
                *(f"{rate:.1%}" for rate in rates.values()),
            ]
            for row, rates in zip(self.rows, table.rates, strict=True)
        ]

    def to_html(self) -> str:
        sizes = [row.capacity_bytes / 2**30 for row in self.rows]
        parts = []
        for table in self.list_tables():
            points = list(zip(sizes, table.rates, strict=True))
            series = [
                plot.Series(policy, [(size, rates[policy]) for size, rates in points])
                for policy in table.rates[0]
            ]
            series.append(plot.Series("unbounded", [(size, table.unbounded) for size in sizes]))
            chart = plot.render_line_chart(
                table.title,
                series,
                "capacity, GiB",
                max(0.05, table.unbounded),
                percent=True,
                log_x=True,
            )
            head, *rows = self.format_table(table)
            parts += [chart, plot.render_table(table.title, head, rows)]
        return plot.render_page("pinfold plan", " ".join(self.format_summary()), parts)


@frozen
class RateTable:
    """One rate by capacity and policy, with its value for an unbounded cache."""

    title: str
    rates: list[dict[str, float]]
    unbounded: float


@frozen
class ChunkedTrace:
    """A trace in order of arrival, with the chunk size that `plan` and `replay` both use."""

    requests: list[TraceRequest]
    chunk_tokens: int
    token_bytes: int
    notes: list[str]
    summary: TraceSummary

    @property
    def block_tokens(self) -> int:
        return self.requests[0].block_tokens

    @property
    def chunk_bytes(self) -> int:
        return slots_of((self.chunk_tokens * self.token_bytes,)) * SLOT_BYTES

    def split_requests(self) -> list[TraceRequest]:
        """Return the requests with one hash per chunk."""
        return [split_into_chunks(request, self.chunk_tokens) for request in self.requests]


class _Case(NamedTuple):
    capacity_chunks: int
    policy: str


def _simulate_case(chains: Sequence[Sequence[GroupId]], run: int, case: _Case) -> list[int]:
    return list(simulate_prefix_hit_lengths(chains, case.capacity_chunks, case.policy, run))


def _simulate_cases(
    chains: Sequence[Sequence[GroupId]], run: int, cases: Sequence[_Case]
) -> Iterator[Iterable[int]]:
    """Yield, for each case, the number of chunks that each request hits."""
    if len(cases) == 1 or sum(map(len, chains)) < PARALLEL_CHUNKS:
        for case in cases:
            yield simulate_prefix_hit_lengths(chains, case.capacity_chunks, case.policy, run)
        return
    workers = min(len(cases), os.cpu_count() or 1, DEFAULT_ROWS)  # each holds the whole trace
    with ProcessPoolExecutor(workers, get_context("spawn"), gc.disable) as pool:
        yield from pool.map(partial(_simulate_case, chains, run), cases)


def _list_default_capacities(working_set: int, chunk_bytes: int) -> list[int]:
    largest = 1 << working_set.bit_length()
    return [largest >> shift for shift in range(DEFAULT_ROWS) if largest >> shift >= chunk_bytes]


def _describe_load(engines: Engines, sessions: Sessions, busiest_share: float) -> Iterator[str]:
    unassigned = sum(request.session is None for request in sessions.requests)
    if unassigned and engines.routing != ROUND_ROBIN:
        yield (
            f"Requests without a session, which are routed by prefix: {unassigned:,}. If your "
            "router keeps each conversation on one engine, the saving can be too high."
        )
    load = f"busiest engine gets {busiest_share:.1%} of the requests"
    if busiest_share * engines.count <= UNEVEN_LOAD_RATIO:
        yield f"The {load}."
    else:
        yield (
            f"Warning: the {load}, and an even share is {1 / engines.count:.1%}. The other "
            "engines' caches are underused, so the saving can be too high."
        )


def make_capacity_plan(
    trace: ChunkedTrace,
    sessions: Sessions,
    policies: Sequence[str],
    capacities: Sequence[int],
    run: int,
    engines: Engines | None,
    progress: Progress,
) -> CapacityPlan:
    """Model each policy at each capacity in bytes.

    Empty `capacities` means powers of two up to the working set. The trace must contain at least
    one chunk. The cluster sees every request, also one that its engine has cached.
    """
    chains = [make_group_ids(request.hash_ids) for request in trace.split_requests()]
    chunk_bytes = trace.chunk_bytes
    chunks = sum(map(len, chains))
    working_set = len({group for chain in chains for group in chain}) * chunk_bytes
    sizes = sorted(set(capacities or _list_default_capacities(working_set, chunk_bytes)))
    rows = [CapacityResult(size, size // chunk_bytes, {}, {}) for size in sizes]
    cells = list(product(rows, policies))
    passes = len(cells) + (2 if engines else 1)
    finished = count(1)

    def collect(hits: Iterable[T]) -> list[T]:
        collected = []
        for hit in hits:
            collected.append(hit)
            progress(next(finished) / (passes * len(chains)))
        return collected

    own_tokens = [0] * len(chains)
    busiest_share = None
    notes = trace.notes + sessions.notes
    if engines:
        block_bytes = trace.block_tokens * trace.token_bytes
        own_hits = collect(simulate_engine_hits(sessions.requests, engines, block_bytes))
        own_tokens = [hit.tokens for hit in own_hits]
        busiest_share = max(Counter(hit.engine for hit in own_hits).values()) / len(chains)
        notes += _describe_load(engines, sessions, busiest_share)

    def count_saved_tokens(hits: list[int]) -> int:
        pairs = zip(hits, own_tokens, strict=True)
        return sum(max(0, hit * trace.chunk_tokens - own) for hit, own in pairs)

    unbounded = collect(simulate_ideal_lru(chains, chunks))
    cases = [_Case(row.capacity_chunks, policy) for row, policy in cells]
    results = map(collect, _simulate_cases(chains, run, cases))
    for (row, policy), hits in zip(cells, results, strict=True):
        row.hit_rates[policy] = sum(hits) / chunks
        row.saved_tokens[policy] = count_saved_tokens(hits)
    return CapacityPlan(
        requests=len(chains),
        chunks=chunks,
        chunk_tokens=trace.chunk_tokens,
        chunk_bytes=chunk_bytes,
        working_set_bytes=working_set,
        unbounded_hit_rate=sum(unbounded) / chunks,
        rows=rows,
        token_bytes=trace.token_bytes,
        prompt_tokens=sum(request.tokens for request in trace.requests),
        engines=engines,
        engine_hit_tokens=sum(own_tokens),
        unbounded_saved_tokens=count_saved_tokens(unbounded),
        notes=notes,
        trace=trace.summary,
        sessions=sessions.found,
        busiest_engine_share=busiest_share,
    )
