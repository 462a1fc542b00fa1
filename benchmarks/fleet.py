"""The busiest directory's CPU time per request with one to eight cells, against the last release.

It replays recorded conversations through the lookups and stores of vLLM's adapter, without vLLM.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from functools import partial
from itertools import product
from statistics import median
from typing import NamedTuple

from benchmarks import peers
from benchmarks.bounds import check_floor, check_no_regression
from benchmarks.engine_probes import Probe, start_probes
from benchmarks.fleet_requests import (
    SYSTEM_PROMPT,
    Conversation,
    Prompt,
    read_conversations,
    route_requests,
    select_evenly,
    select_typical,
    split_into_waves,
)
from benchmarks.last_release import VERSION
from benchmarks.measure import (
    FULL,
    RunSize,
    SectionResult,
    Table,
    format_figure,
    log_progress,
    measure_in_turns,
)

CELLS = 1, 4, 8
ROUTINGS = "sticky", "random"
EIGHT_CELLS_GAIN_MIN = 2
"""For agents with sticky routing, relative to one cell. The two do not run in turns."""
HITS_RATIO_MIN = 0.98


class Workload(NamedTuple):
    trace: str
    select: Callable[[list[Conversation]], list[Conversation]]
    system_prompt: Prompt


WORKLOADS = {
    "Agent": Workload("agent_trace.jsonl", select_typical, SYSTEM_PROMPT),
    "Chat": Workload("conversation_trace.jsonl", select_evenly, []),
}


class Case(NamedTuple):
    workload: str
    routing: str
    cells: int


class Result(NamedTuple):
    request_ms: float
    loaded_chunks: int


def replay(case: Case, probes: Sequence[Probe]) -> list[Result]:
    """Give each wave of requests to all sides in turn."""
    trace, select, system_prompt = WORKLOADS[case.workload]
    conversations = select(read_conversations(peers.find_trace(trace), system_prompt))
    requests = route_requests(conversations, is_sticky=case.routing == "sticky")
    for probe in probes:
        probe("start_case", case.workload + case.routing, system_prompt)
    for wave in split_into_waves(requests):
        for probe in probes:
            probe("serve_wave", wave)
    totals = [probe("end_case") for probe in probes]
    results = [Result(round(cpu_ms / len(requests), 2), loaded) for cpu_ms, loaded in totals]
    log_progress(f"  {case}, {len(requests)} requests: {results}")
    return results


def list_failures(results: dict[Case, list[Result]]) -> list[str]:
    failures = []
    for case, (ours, released) in results.items():
        failures += check_no_regression(str(case), released.request_ms / ours.request_ms)
        hits = ours.loaded_chunks / released.loaded_chunks
        failures += check_floor(f"Loaded hits of {case} against {VERSION}", hits, HITS_RATIO_MIN)
    one, _ = results[Case("Agent", "sticky", 1)]
    eight, _ = results[Case("Agent", "sticky", 8)]
    gain = one.request_ms / eight.request_ms
    return failures + check_floor("Eight cells relative to one", gain, EIGHT_CELLS_GAIN_MIN)


def make_tables(results: dict[Case, list[Result]], cells: Sequence[int]) -> list[Table]:
    head = ("Prompts, routing", *[f"{count} cell{'s' * (count > 1)}" for count in cells])
    times = Table("The busiest directory's CPU time per request, in ms", head, [])
    ratios = Table(f"Speed / loaded hits, relative to {VERSION}", head, [], is_published=False)
    for workload, routing in dict.fromkeys((case.workload, case.routing) for case in results):
        name = f"{workload}, {routing}"
        row = [results[Case(workload, routing, count)] for count in cells]
        times.rows.append((name, *[format_figure(ours.request_ms) for ours, _ in row]))
        ratios.rows.append((name, *[_format_ratios(*pair) for pair in row]))
    return [times, ratios]


def _format_ratios(ours: Result, released: Result) -> str:
    speed = released.request_ms / ours.request_ms
    return f"{speed:.2f} / {ours.loaded_chunks / released.loaded_chunks:.3f}"


def compare_held_lookups(probes: Sequence[Probe], section: SectionResult) -> None:
    rounds = measure_in_turns([partial(probe, "measure_held_lookup_ms") for probe in probes], 3)
    gain = median(released / ours for ours, released in rounds)
    name = "The scheduler's lookup of an agent prompt that it holds"
    row = format_figure(median(ours for ours, _ in rounds)), f"{gain:.2f}"
    head = "CPU time, ms", f"Speed relative to {VERSION}"
    section.tables.append(Table(name, head, [row], is_published=False))
    section.failures += check_no_regression(name, gain)


def run(size: RunSize) -> SectionResult:
    section = SectionResult(
        "Eight engines with eight ranks each, one tenant and a full cache. The times include "
        "sockets and commits to LMDB."
    )
    cells = CELLS if size == FULL else (1, 8)
    kinds = [(workload, routing) for workload in WORKLOADS for routing in ROUTINGS]
    results = {}
    try:
        for workload in WORKLOADS.values():
            peers.find_trace(workload.trace)
        for count, kind in product(cells, kinds if size == FULL else kinds[:1]):
            case = Case(*kind, count)
            # New cells for each case, or what eviction has learned from one would decide the next.
            with start_probes("fleet_probe", str(count), python=sys.executable) as probes:
                results[case] = replay(case, probes)
                if len(results) == 1:
                    compare_held_lookups(probes, section)
    except peers.NotInstalledError as error:
        section.missing.append(str(error))
        return section
    section.tables += make_tables(results, cells)
    section.failures += list_failures(results)
    return section
