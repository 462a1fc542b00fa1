"""The client's event loop, with its futures, batch windows, failure detector and streams.

This path was the module `loop` in earlier releases, so it exports that module's names.
"""

from pinfold.loops.client.loop import (
    CLIENT_MESSAGE_TYPES,
    NODE_RESPONSE_TYPES,
    PROBLEMS_MAX,
    READ_REPORT_MS,
    REPORTED_COPIES_MAX,
    STREAM_LOG,
    CallFailed,
    CallFuture,
    ClientLoop,
    ConnectionEnded,
    LoopWire,
)
from pinfold.loops.client.submitter import make_ops_to_release_result_holds

__all__ = [
    "CLIENT_MESSAGE_TYPES",
    "NODE_RESPONSE_TYPES",
    "PROBLEMS_MAX",
    "READ_REPORT_MS",
    "REPORTED_COPIES_MAX",
    "STREAM_LOG",
    "CallFailed",
    "CallFuture",
    "ClientLoop",
    "ConnectionEnded",
    "LoopWire",
    "make_ops_to_release_result_holds",
]
