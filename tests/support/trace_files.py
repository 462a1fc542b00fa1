"""Write request traces for tests."""

from pinfold.workloads.trace import format_trace_line


def write_trace(path, requests):
    """Write a trace and return the number of requests."""
    lines = [format_trace_line(request) for request in requests]
    path.write_text("".join(lines), encoding="utf-8")
    return len(lines)
