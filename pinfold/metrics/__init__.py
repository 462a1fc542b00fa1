"""Prometheus metric definitions."""

from pinfold.metrics.definitions import DIRECTORY, METRICS, NODE, SUBJECTS, Flat

__all__ = ["DIRECTORY", "METRICS", "NODE", "SUBJECTS", "Flat"]
