"""What `vllm_queue` asks of its probe, and the answer."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from benchmarks.engine_probes import Probe

BATCH = 50
"""A load at which the requests arrive almost at once."""
SHAPE_TOKENS = 256
"""The tokens that a chunk stands for."""


class Shape(NamedTuple):
    """A prompt, in chunks."""

    cached_chunks: int
    new_chunks: int
    priority: int = 0


class Outcome(NamedTuple):
    waits_s: list[float]
    """Each request's time to its first token, in the order of `Trial.shapes`."""
    end_s: float
    computed_chunks: int
    declined_chunks: int


class Trial(NamedTuple):
    shapes: Sequence[Shape]
    load: float
    """The device's utilization by prefills without a cache."""
    fault: str
    admits_during_steps: bool
    seed: int

    def run(self, probe: Probe, system: str) -> Outcome:
        outcome = Outcome(**probe(system, self._asdict()))
        expected = sum(shape.new_chunks for shape in self.shapes)
        if system == "none" or (system == "pinfold" and self.fault == "hung node"):
            expected += sum(shape.cached_chunks for shape in self.shapes)
        else:
            expected += outcome.declined_chunks
        if outcome.computed_chunks != expected:
            raise RuntimeError(f"{system} computed {outcome.computed_chunks} chunks of {expected}")
        return outcome


def describe_load(load: float) -> str:
    return "a batch" if load == BATCH else f"{load:.0%}"
