"""Capacity planning: the usable-prefix hit rate of a trace, by capacity and eviction policy."""

from __future__ import annotations

import gc
import os
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context
from typing import Final

from attrs import frozen

from pinfold.core.ids import SLOT_BYTES, GroupId, slots_of
from pinfold.core.runs import RECOMMENDED_RUN
from pinfold.settings.units import format_rounded_size
from pinfold.workloads import plot
from pinfold.workloads.cache_model import (
    make_group_ids,
    simulate_ideal_lru,
    simulate_prefix_hit_lengths,
)
from pinfold.workloads.trace import TraceRequest

DEFAULT_ROWS: Final = 8
PARALLEL_CHUNKS: Final = 50_000
"""If a trace has at least this many chunks, the capacities are simulated in parallel processes."""


@frozen
class CapacityResult:
    """The modeled hit rate of each policy at one capacity."""

    capacity_bytes: int
    capacity_chunks: int
    hit_rates: dict[str, float]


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

    def format_summary(self) -> list[str]:
        return [
            (
                f"{self.requests:,} requests, {self.chunks:,} chunks of {self.chunk_tokens} "
                f"tokens ({format_rounded_size(self.chunk_bytes)})."
            ),
            (
                f"Caching everything takes {format_rounded_size(self.working_set_bytes)} and gives "
                f"{self.unbounded_hit_rate:.1%} usable hits."
            ),
        ]

    def format_table(self) -> list[list[str]]:
        """Return the result as table cells: a header, then one row per capacity."""
        return [["capacity", "chunks", *self.rows[0].hit_rates]] + [
            [
                format_rounded_size(row.capacity_bytes),
                f"{row.capacity_chunks:,}",
                *(f"{rate:.1%}" for rate in row.hit_rates.values()),
            ]
            for row in self.rows
        ]

    def to_html(self) -> str:
        title = "Usable-prefix hit rate"
        series = [
            plot.Series(
                policy, [(row.capacity_bytes / 2**30, row.hit_rates[policy]) for row in self.rows]
            )
            for policy in self.rows[0].hit_rates
        ]
        series.append(
            plot.Series("unbounded", [(x, self.unbounded_hit_rate) for x, _ in series[0].points])
        )
        chart = plot.render_line_chart(
            title,
            series,
            "capacity, GiB",
            max(0.05, self.unbounded_hit_rate),
            percent=True,
            log_x=True,
        )
        head, *rows = self.format_table()
        return plot.render_page(
            "pinfold plan",
            " ".join(self.format_summary()),
            [chart, plot.render_table(title, head, rows)],
        )


def make_chunk_chain(request: TraceRequest, chunk_tokens: int) -> list[GroupId]:
    """Return the group IDs of the prompt's complete chunks. An engine does not store a partial
    chunk.

    A chunk's ID is derived from the hash of its last block.
    """
    step = chunk_tokens // request.block_tokens
    whole = request.input_length // request.block_tokens if request.input_length else None
    return make_group_ids(request.hash_ids[step - 1 : whole : step])


def _simulate_hit_rates_at_capacity(
    chains: Sequence[Sequence[GroupId]],
    chunk_bytes: int,
    policies: Sequence[str],
    run: int,
    size: int,
) -> CapacityResult:
    count = size // chunk_bytes
    chunks = sum(map(len, chains))
    return CapacityResult(
        size,
        count,
        {
            name: sum(simulate_prefix_hit_lengths(chains, count, name, run)) / chunks
            for name in policies
        },
    )


def make_capacity_plan(
    chains: Sequence[Sequence[GroupId]],
    chunk_tokens: int,
    token_bytes: int,
    policies: Sequence[str],
    capacities: Sequence[int],
    run: int = RECOMMENDED_RUN,
) -> CapacityPlan:
    """Model the hit rate of each policy at each capacity in bytes.

    Empty `capacities` means powers of two up to the working set. `chains` must contain at least one
    chunk.
    """
    chunk_bytes = slots_of((chunk_tokens * token_bytes,)) * SLOT_BYTES
    chunks = sum(map(len, chains))
    working_set = len({group for chain in chains for group in chain}) * chunk_bytes
    if not capacities:
        largest = 1 << working_set.bit_length()
        capacities = [
            largest >> shift for shift in range(DEFAULT_ROWS) if largest >> shift >= chunk_bytes
        ]
    sizes = sorted(set(capacities))
    model_capacity = partial(_simulate_hit_rates_at_capacity, chains, chunk_bytes, policies, run)
    if chunks < PARALLEL_CHUNKS:
        rows = list(map(model_capacity, sizes))
    else:
        with ProcessPoolExecutor(
            min(len(sizes), os.cpu_count() or 1), get_context("spawn"), gc.disable
        ) as pool:
            rows = list(pool.map(model_capacity, sizes))
    return CapacityPlan(
        len(chains),
        chunks,
        chunk_tokens,
        chunk_bytes,
        working_set,
        sum(simulate_ideal_lru(chains, chunks)) / chunks,
        rows,
    )
