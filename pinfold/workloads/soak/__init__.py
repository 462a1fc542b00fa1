"""The soak tests (`pinfold soak`), with their checks for data loss and availability.

This path was the module `run` in earlier releases, so it exports that module's names.
"""

from pinfold.workloads.soak.run import (
    ALLOWED_LOSSES,
    EXTRA_HISTORY_FILES,
    FAULT_GAP_REQUESTS,
    FILE_LIMIT_BYTES,
    FULL_DISK_FRACTION,
    FULL_DISK_S,
    HISTORY_HEADER,
    LEAK_CHECK_MINUTES_MIN,
    LOSS_NODE_KILLED,
    LOSS_NODE_STOPPED,
    PAUSE_S,
    SETTINGS,
    SoakFaultInjector,
    SoakRun,
    find_groups_at_risk,
    largest_file_size,
    scan_disk_copies,
)

__all__ = [
    "ALLOWED_LOSSES",
    "EXTRA_HISTORY_FILES",
    "FAULT_GAP_REQUESTS",
    "FILE_LIMIT_BYTES",
    "FULL_DISK_FRACTION",
    "FULL_DISK_S",
    "HISTORY_HEADER",
    "LEAK_CHECK_MINUTES_MIN",
    "LOSS_NODE_KILLED",
    "LOSS_NODE_STOPPED",
    "PAUSE_S",
    "SETTINGS",
    "SoakFaultInjector",
    "SoakRun",
    "find_groups_at_risk",
    "largest_file_size",
    "scan_disk_copies",
]
