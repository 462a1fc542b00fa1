"""Prometheus metric definitions."""

from pinfold.metrics.definitions import (
    DIRECTORY,
    METRICS,
    METRICS_BY_SECTION,
    NODE,
    ProcessCounters,
)

__all__ = ["DIRECTORY", "METRICS", "METRICS_BY_SECTION", "NODE", "ProcessCounters"]
