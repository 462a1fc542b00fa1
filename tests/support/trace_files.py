"""Write request traces for tests."""

from pinfold.workloads.trace import to_line


def write_trace(path, requests):
    """Write a trace and return the number of requests."""
    lines = [to_line(request) for request in requests]
    path.write_text("".join(lines), encoding="utf-8")
    return len(lines)
