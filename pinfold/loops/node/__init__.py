"""A node's event loop, with its flow control, failure detector, tenant isolation and streams.

This path was the module `loop` in earlier releases, so it exports that module's names.
"""

from pinfold.loops.node.loop import (
    IO_ROUNDS_MAX,
    MESSAGES_MAX,
    READ_COUNT_MAX,
    REQUESTS,
    ROUTINE_EVENTS,
    SILENCE_MS,
    Limits,
    NodeLoop,
    PolledStorageIO,
)

__all__ = [
    "IO_ROUNDS_MAX",
    "MESSAGES_MAX",
    "READ_COUNT_MAX",
    "REQUESTS",
    "ROUTINE_EVENTS",
    "SILENCE_MS",
    "Limits",
    "NodeLoop",
    "PolledStorageIO",
]
