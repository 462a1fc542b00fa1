"""Memory and open files of a workload's processes, read from /proc, and a check for leaks."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from statistics import median
from typing import Final

from attrs import define

from pinfold.workloads import plot

PAGE_BYTES: Final = os.sysconf("SC_PAGE_SIZE")
SHARE_MAX: Final = 1.1
MEMORY_SLACK: Final = 16 << 20
FILES_SLACK: Final = 16
"""Growth allowed beyond 10%, for caches that warm up and connections of restarted peers."""


@define(frozen=True)
class Usage:
    """One process's resident memory and number of open file descriptors."""

    memory_bytes: int
    files: int


def usage(pids: Mapping[str, int]) -> dict[str, Usage]:
    """Return each process's usage by name, omitting processes that no longer exist."""
    found = {}
    for name, pid in pids.items():
        with suppress(OSError):
            resident = int(Path(f"/proc/{pid}/statm").read_text(encoding="ascii").split()[1])
            found[name] = Usage(resident * PAGE_BYTES, len(os.listdir(f"/proc/{pid}/fd")))
    return found


@define(frozen=True)
class Growth:
    """A process's median usage in the second and the last quarter of a run, across restarts."""

    before: Usage
    after: Usage

    @property
    def told(self) -> str:
        before, after = (
            f"{one.memory_bytes / 1e6:.0f} MB and {one.files} files"
            for one in (self.before, self.after)
        )
        return f"{before} in the second quarter, {after} in the last"

    @property
    def flat(self) -> bool:
        memory = self.after.memory_bytes <= SHARE_MAX * self.before.memory_bytes + MEMORY_SLACK
        return memory and self.after.files <= SHARE_MAX * self.before.files + FILES_SLACK


def growth(samples: Sequence[Mapping[str, Usage]]) -> dict[str, Growth]:
    """Return the usage growth of each process that ran in both the second and the last quarter.

    The first quarter is ignored because caches are still filling.
    """
    quarter = len(samples) // 4
    before, after = samples[quarter : 2 * quarter], samples[len(samples) - quarter :]
    names = sorted(
        {name for one in before for name in one} & {name for one in after for name in one}
    )
    return {name: Growth(_middle(name, before), _middle(name, after)) for name in names}


def _middle(name: str, samples: Sequence[Mapping[str, Usage]]) -> Usage:
    found = [one[name] for one in samples if name in one]
    return Usage(
        int(median(one.memory_bytes for one in found)), int(median(one.files for one in found))
    )


def usage_charts(
    samples: Sequence[tuple[int, Mapping[str, Usage]]], marks: Sequence[plot.Mark]
) -> list[str]:
    """Render charts of memory and open files by requests done, or none if there are no samples."""
    names = sorted({name for _, found in samples for name in found})
    figures: dict[str, Callable[[Usage], float]] = {
        "Memory by process, MB": lambda one: one.memory_bytes / 1e6,
        "Open files by process": lambda one: one.files,
    }
    charts = []
    for title, figure in figures.items() if names else ():
        lines = [
            plot.Series(name, [(at, figure(found[name])) for at, found in samples if name in found])
            for name in names
        ]
        top = max(y for line in lines for _, y in line.points)
        charts.append(plot.line_chart(title, lines, "requests done", top, marks=marks))
    return charts
