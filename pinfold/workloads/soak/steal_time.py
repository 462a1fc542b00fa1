"""Steal time: how long a virtual machine was ready to run, while its hypervisor ran others."""

from __future__ import annotations

from pathlib import Path
from typing import Final, NamedTuple

PROC_STAT: Final = Path("/proc/stat")


class CpuTicks(NamedTuple):
    """Clock ticks of all CPUs since the host's boot."""

    busy: int
    stolen: int


def read_cpu_ticks() -> CpuTicks:
    try:
        columns = PROC_STAT.read_text(encoding="ascii").split()[1:9]
    except OSError:  # a sandbox may hide the file
        return CpuTicks(0, 0)
    user, nice, system, _idle, _iowait, irq, softirq, steal = map(int, columns)
    return CpuTicks(user + nice + system + irq + softirq, steal)


def measure_stolen_share(since: CpuTicks) -> float:
    """Return the share of the CPU time that the host has asked for, and not received.

    Idle time is left out, so that the result does not depend on the number of unused CPUs.
    """
    now = read_cpu_ticks()
    stolen = now.stolen - since.stolen
    busy = now.busy - since.busy
    return stolen / max(1, busy + stolen)
