"""The directory's event loop, and its estimate of the hit curve.

This path was the module `loop` in earlier releases, so it exports that module's names.
"""

from pinfold.loops.directory.loop import (
    DIRECTORY_EVENT_TYPES,
    READ_MS_MAX,
    RENEWALS,
    RESTART_PAUSE_MS,
    STABLE_TERM_MS,
    STEP_MS_MAX,
    THROTTLE_WAIT_MS,
    UNSTORED_PAUSE_FACTOR,
    UNSTORED_PAUSE_MS,
    DirectoryLoop,
    Limits,
    ShardIdentity,
    is_exempt_from_shedding,
    would_grow_metadata_store,
)

__all__ = [
    "DIRECTORY_EVENT_TYPES",
    "READ_MS_MAX",
    "RENEWALS",
    "RESTART_PAUSE_MS",
    "STABLE_TERM_MS",
    "STEP_MS_MAX",
    "THROTTLE_WAIT_MS",
    "UNSTORED_PAUSE_FACTOR",
    "UNSTORED_PAUSE_MS",
    "DirectoryLoop",
    "Limits",
    "ShardIdentity",
    "is_exempt_from_shedding",
    "would_grow_metadata_store",
]
