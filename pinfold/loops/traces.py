"""Distributed tracing: the tracer interface, and trace propagation between processes.

The client loop appends a call's trace, in `traceparent` format, to the tokens of its queries, and
sets it in its commands. The directory and nodes record their spans under that trace. The client
loop strips it from response tokens, so the state machines are unaware of tracing. A move has no
caller, so each process derives its trace from the ID of the target copy.

`pinfold/metrics/traces.py` implements the tracer for OpenTelemetry.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Any, Final, Protocol

from pinfold.core import commands, requests
from pinfold.core.evolve import evolve
from pinfold.core.ids import CopyId

TRACE_SEPARATOR: Final = "|"
TRACED_REQUESTS: Final = (commands.Locate, requests.Read, requests.Write, requests.EndWrite)
"""Request types that carry their trace context as a suffix of the request token.

`Await` is excluded, because the directory may already have registered the wait under the token
without a suffix, and would respond with that token.
"""


class Span(Protocol):
    """The span of a client call in progress."""

    trace: str

    def end(self, error: str = "") -> None: ...


class Tracer(Protocol):
    """The interface through which the loops record spans.

    `start_span` opens the span of a client call, or returns None if the caller is not traced.
    `record_span` records an operation that has just finished.
    """

    def start_span(self, name: str) -> Span | None: ...

    def record_span(self, name: str, trace: str, took_us: int) -> None: ...


def attach_trace(message: Any, trace: str) -> Any:
    if isinstance(message, commands.Command):
        return evolve(message, trace=trace)
    return (
        evolve(message, token=f"{message.token}{TRACE_SEPARATOR}{trace}")
        if isinstance(message, TRACED_REQUESTS)
        else message
    )


def strip_trace(message: Any) -> Any:
    """Return a response with the trace removed from its token, as the state machine expects."""
    token, separator, _ = getattr(message, "token", "").partition(TRACE_SEPARATOR)
    return evolve(message, token=token) if separator else message


def extract_trace(message: Any) -> str:
    """Return a message's trace, or "" if it is not traced."""
    return (
        message.trace
        if isinstance(message, commands.Command)
        else str(getattr(message, "token", "")).partition(TRACE_SEPARATOR)[2]
    )


def derive_traceparent_for_move(copy: CopyId) -> str:
    digest = blake2b(str(copy).encode(), digest_size=24).hexdigest()
    return f"00-{digest[:32]}-{digest[32:]}-01"
