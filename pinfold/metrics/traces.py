"""The OpenTelemetry tracer. This is the only module that imports OpenTelemetry.

Tracing is enabled only if the process has already loaded OpenTelemetry and chosen an exporter,
through `opentelemetry-instrument pinfold node ...` or the engine's own setup.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from pinfold.system.clock import wall_time_ns

if TYPE_CHECKING:
    from pinfold.loops.traces import Span, Tracer


def make_tracer() -> Tracer | None:
    """Return an OpenTelemetry tracer, or None if this process has not loaded OpenTelemetry."""
    if "opentelemetry.trace" not in sys.modules:
        return None
    from opentelemetry import trace
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    otel_tracer = trace.get_tracer("pinfold")
    propagator = TraceContextTextMapPropagator()

    class CallSpan:
        """The span of a pinfold call, as a child of the caller's current span."""

        def __init__(self, name: str) -> None:
            self._span = otel_tracer.start_span(f"pinfold {name}")
            headers: dict[str, str] = {}
            propagator.inject(headers, trace.set_span_in_context(self._span))
            self.trace = headers.get("traceparent", "")

        def end(self, error: str = "") -> None:
            if error:
                self._span.set_status(trace.StatusCode.ERROR, error)
            self._span.end()

    class OtelTracer:
        def start_span(self, name: str) -> Span | None:
            return CallSpan(name) if trace.get_current_span().get_span_context().is_valid else None

        def record_span(self, name: str, trace: str, took_us: int) -> None:
            now = wall_time_ns()
            parent = propagator.extract({"traceparent": trace})
            otel_tracer.start_span(f"pinfold {name}", parent, start_time=now - 1_000 * took_us).end(
                now
            )

    return OtelTracer()
