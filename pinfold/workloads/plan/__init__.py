"""Capacity planning (`pinfold plan`), with its models of the cache, engines and KV sizes.

This path was the module `capacity` in earlier releases, so it exports that module's names.
"""

from pinfold.workloads.plan.capacity import (
    DEFAULT_ROWS,
    PARALLEL_CHUNKS,
    UNEVEN_LOAD_RATIO,
    CapacityPlan,
    CapacityResult,
    ChunkedTrace,
    RateTable,
    make_capacity_plan,
)

__all__ = [
    "DEFAULT_ROWS",
    "PARALLEL_CHUNKS",
    "UNEVEN_LOAD_RATIO",
    "CapacityPlan",
    "CapacityResult",
    "ChunkedTrace",
    "RateTable",
    "make_capacity_plan",
]
