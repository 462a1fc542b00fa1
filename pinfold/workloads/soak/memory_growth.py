"""The fault soak's check that no server's memory keeps growing while its process lives.

Each process is judged alone, so a restart hides nothing. A healthy server's memory grows too:

- Its tiers, caches and thread pools fill. So the first third of its life is ignored.
- A burst takes memory for a while. So only growth counts that is never given back.
- A node loads botocore's S3 client, about 20 MiB, when it first scans a bucket. That can happen at
  any time, so the largest rise between two samples is ignored.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import Final, NamedTuple

LIFE_MINUTES_MIN: Final = 30
"""The shortest life that is judged. Its first third is as long as one round of all faults."""
GROWTH_BYTES_MAX: Final = 12 << 20
LASTING_SAMPLES: Final = 3
"""A rise counts only if this many samples show it, because the last ones may be in a burst."""


class MemorySample(NamedTuple):
    minute: float
    allocated_bytes: int


class MemoryGrowth(NamedTuple):
    """The bytes that a process has gained for good, in the `minutes` after its warm-up."""

    name: str
    minutes: float
    gained_bytes: int

    @property
    def is_leak(self) -> bool:
        return self.gained_bytes > GROWTH_BYTES_MAX

    @property
    def description(self) -> str:
        return (
            f"{self.name} gained {self.gained_bytes / 2**20:.1f} MiB in {self.minutes:.0f} minutes "
            f"after its warm-up, and may gain {GROWTH_BYTES_MAX >> 20} MiB"
        )


class MemoryHistory:
    """The memory of each process that has run under a server's name."""

    def __init__(self) -> None:
        self._lives: dict[tuple[str, int], list[MemorySample]] = defaultdict(list)

    def sample_processes(self, pids: Mapping[str, int], now_s: float) -> None:
        for name, pid in pids.items():
            with suppress(OSError):  # the soak reports an exit itself
                sample = MemorySample(now_s / 60, read_allocated_bytes(pid))
                self._lives[name, pid].append(sample)

    def list_growth(self) -> list[MemoryGrowth]:
        """Return the growth of each process that has lived long enough."""
        return [
            _measure_growth(name, life)
            for (name, _), life in self._lives.items()
            if life[-1].minute - life[0].minute >= LIFE_MINUTES_MIN
        ]


def _measure_growth(name: str, life: Sequence[MemorySample]) -> MemoryGrowth:
    start = life[0].minute
    end = life[-1].minute
    warm_at = start + (end - start) / 3
    sizes = [each.allocated_bytes for each in life if each.minute >= warm_at]
    # A sample's floor is the level below which the memory never falls again.
    floors = [min(sizes[index:]) for index in range(len(sizes) - LASTING_SAMPLES + 1)]
    rises = [after - before for before, after in pairwise(floors)]
    return MemoryGrowth(name, end - warm_at, sum(rises) - max(rises, default=0))


def read_allocated_bytes(pid: int) -> int:
    """Return a process's private, shared and swapped memory. Raises OSError.

    The pages of mapped files are left out, because the kernel drops and reloads them at will.
    """
    status = Path(f"/proc/{pid}/status").read_bytes()
    return sum(map(int, re.findall(rb"(?:RssAnon|RssShmem|VmSwap):\s+(\d+)", status))) << 10
