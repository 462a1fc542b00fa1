"""Write request traces for tests."""

import json

from pinfold.workloads.traces.reader import NO_TIME, TraceRequest


def write_trace(path, requests):
    """Write a trace and return the number of requests."""
    lines = [format_trace_line(request) for request in requests]
    path.write_text("".join(lines), encoding="utf-8")
    return len(lines)


def format_trace_line(request: TraceRequest) -> str:
    """Format a request as a newline-terminated trace line that `read_trace` parses back."""
    return (
        json.dumps(
            {
                "timestamp": None if request.timestamp_ms == NO_TIME else request.timestamp_ms,
                "input_length": request.input_length,
                "output_length": request.output_length,
                "hash_ids": list(request.hash_ids),
            }
        )
        + "\n"
    )
