"""Chooses and starts the engines of each part that measures vLLM."""

from __future__ import annotations

from typing import Final

from attrs import evolve

from benchmarks.gpu.documents import measure_documents, measure_two_engines
from benchmarks.gpu.exact import check_exact_loads, specify_checked_engine
from benchmarks.gpu.hits import measure_hits
from benchmarks.gpu.plan import Cache, Plan
from benchmarks.gpu.report import Report
from benchmarks.gpu.servers import EngineSpec, check_load_path, run_engines

MAIN_CACHES: Final = (Cache.NONE, Cache.OFFLOADING, Cache.SHARED_MEMORY)


def run_hits(plan: Plan, report: Report) -> None:
    caches = plan.select_caches(*MAIN_CACHES, Cache.TCP, Cache.SSD)
    _measure_hits(plan, report, "hits", caches, plan.sizes.large_shape)


def run_small(plan: Plan, report: Report) -> None:
    caches = plan.select_caches(*MAIN_CACHES, Cache.TCP)
    _measure_hits(plan, report, "small", caches, plan.sizes.small_shape)


def _measure_hits(plan: Plan, report: Report, part: str, caches: list[Cache], shape: str) -> None:
    specs = [_specify_engine(plan, part, cache, shape) for cache in caches]
    with run_engines(plan, report, specs) as engines:
        measure_hits(plan, report, part, engines)
        for engine in engines:
            check_load_path(plan, report, engine)


def run_documents(plan: Plan, report: Report) -> None:
    caches = plan.select_caches(*MAIN_CACHES, Cache.TIERED)
    specs = [_specify_engine(plan, "documents", cache, plan.sizes.large_shape) for cache in caches]
    with run_engines(plan, report, specs) as engines:
        measure_documents(plan, report, engines)
        for engine in engines:
            check_load_path(plan, report, engine)


def run_two_engines(plan: Plan, report: Report) -> None:
    """Each pair has the same host memory: pinfold's in one node, and vLLM's in two halves."""
    specs = []
    for cache in plan.select_caches(Cache.OFFLOADING, Cache.SHARED_MEMORY):
        for name in "first", "second":
            spec = _specify_engine(plan, name, cache, plan.sizes.large_shape)
            if cache is Cache.OFFLOADING:
                spec = evolve(spec, host_cache_bytes=spec.host_cache_bytes // 2)
            specs.append(evolve(spec, node=f"pair-{cache}"))
    with run_engines(plan, report, specs) as engines:
        measure_two_engines(plan, report, engines)
        for engine in engines:
            check_load_path(plan, report, engine)


def run_exact(plan: Plan, report: Report) -> None:
    shapes = plan.sizes.full_attention_shape, plan.sizes.sliding_window_shape
    specs = [specify_checked_engine(plan, shape) for shape in shapes]
    with run_engines(plan, report, specs) as engines:
        check_exact_loads(plan, report, engines)
        for engine in engines:
            check_load_path(plan, report, engine)


def _specify_engine(plan: Plan, label: str, cache: Cache, shape: str) -> EngineSpec:
    sizes = plan.sizes
    return EngineSpec(
        name=f"{label}-{cache}",
        cache=cache,
        shape=shape,
        prompt_tokens_max=max(*sizes.lengths, sizes.document_tokens),
        device_cache_bytes=sizes.device_cache_bytes,
        host_cache_bytes=sizes.host_cache_bytes,
    )
