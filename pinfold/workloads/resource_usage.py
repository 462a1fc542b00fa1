"""Memory and open files of a workload's processes, read from /proc, and a check for leaks."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from statistics import median
from typing import Final

from attrs import define

PAGE_BYTES: Final = os.sysconf("SC_PAGE_SIZE")
GROWTH_FACTOR_MAX: Final = 1.1
MEMORY_SLACK: Final = 16 << 20
FILES_SLACK: Final = 16
"""The absolute growth that is tolerated in addition to `GROWTH_FACTOR_MAX`.

It allows for caches that are still warming up, and for new connections from restarted peers.
"""


@define(frozen=True)
class Usage:
    """One process's resident memory and number of open file descriptors."""

    memory_bytes: int
    files: int


def read_process_resource_usage(pids: Mapping[str, int]) -> dict[str, Usage]:
    """Return each process's usage by name, omitting processes that no longer exist."""
    by_name = {}
    for name, pid in pids.items():
        with suppress(OSError):
            resident = int(Path(f"/proc/{pid}/statm").read_text(encoding="ascii").split()[1])
            by_name[name] = Usage(resident * PAGE_BYTES, len(os.listdir(f"/proc/{pid}/fd")))
    return by_name


@define(frozen=True)
class ResourceUsageGrowth:
    """A process's median memory and open files in the second and in the last quarter of a run.

    A restarted process counts as the same process.
    """

    before: Usage
    after: Usage

    @property
    def description(self) -> str:
        before, after = (
            f"{each.memory_bytes / 1e6:.0f} MB and {each.files} files"
            for each in (self.before, self.after)
        )
        return f"{before} in the second quarter, {after} in the last"

    @property
    def is_within_limits(self) -> bool:
        memory = (
            self.after.memory_bytes <= GROWTH_FACTOR_MAX * self.before.memory_bytes + MEMORY_SLACK
        )
        return memory and self.after.files <= GROWTH_FACTOR_MAX * self.before.files + FILES_SLACK


def compute_usage_growth(samples: Sequence[Mapping[str, Usage]]) -> dict[str, ResourceUsageGrowth]:
    """Return the usage growth of each process that ran in both the second and the last quarter.

    The first quarter is ignored because caches are still filling.
    """
    quarter = len(samples) // 4
    before, after = samples[quarter : 2 * quarter], samples[len(samples) - quarter :]
    names = sorted(
        {name for sample in before for name in sample}
        & {name for sample in after for name in sample}
    )
    return {
        name: ResourceUsageGrowth(_median_usage(name, before), _median_usage(name, after))
        for name in names
    }


def _median_usage(name: str, samples: Sequence[Mapping[str, Usage]]) -> Usage:
    usages = [each[name] for each in samples if name in each]
    return Usage(
        int(median(each.memory_bytes for each in usages)),
        int(median(each.files for each in usages)),
    )
