"""How one request is followed through the processes: what the loops say to a tracer, if there is
one.

The client's loop puts the trace of a call, as `traceparent` writes it, behind the token of the
call's questions, and into its commands. Directory and node tell under it what they have done, and
the client's machine gets its token back without it. So the machines know nothing of traces. A move
has no caller: its trace is made from the id of its copy, by each process for itself.

`pinfold/metrics/traces.py` is the tracer for OpenTelemetry.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Any, Final, Protocol

from pinfold.core import commands, requests
from pinfold.core.evolve import evolve
from pinfold.core.ids import CopyId

BAR: Final = "|"
FOLLOWED: Final = (commands.Locate, requests.Read, requests.Write, requests.EndWrite)
"""An `Await` keeps its token as it is: the directory may have promised an answer under it."""


class Span(Protocol):
    """A call that goes on."""

    trace: str

    def end(self, error: str = "") -> None: ...


class Tracer(Protocol):
    """`begin`: a call of ours, None if nobody traces it. `tell`: something that has just ended."""

    def begin(self, name: str) -> Span | None: ...

    def tell(self, name: str, trace: str, took_us: int) -> None: ...


def with_trace(message: Any, trace: str) -> Any:
    """A question or command of a call that is traced."""
    if isinstance(message, commands.Command):
        return evolve(message, trace=trace)
    return (
        evolve(message, token=f"{message.token}{BAR}{trace}")
        if isinstance(message, FOLLOWED)
        else message
    )


def without_trace(message: Any) -> Any:
    """An answer, as the machine expects it."""
    token, bar, _ = getattr(message, "token", "").partition(BAR)
    return evolve(message, token=token) if bar else message


def trace_of(message: Any) -> str:
    """ "" for what nobody traces."""
    return (
        message.trace
        if isinstance(message, commands.Command)
        else str(getattr(message, "token", "")).partition(BAR)[2]
    )


def trace_of_move(copy: CopyId) -> str:
    digest = blake2b(str(copy).encode(), digest_size=24).hexdigest()
    return f"00-{digest[:32]}-{digest[32:]}-01"
