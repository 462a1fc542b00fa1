"""A supervisor's wait for a server that it has asked to stop, and a node's report to it."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from pinfold.loops.node.stopping import REPORT_MS, UNFLUSHED, StopResult
from pinfold.processes import probe
from pinfold.system.clock import monotonic
from pinfold.system.progress import report_progress
from pinfold.transport.keys import KeyPair

QUERY_MS: Final = 1_000


def wait_while_flushing(
    process: subprocess.Popen[bytes], patience_ms: int, is_flushing: Callable[[], bool]
) -> None:
    """Wait until a process exits, or has shown no sign of a flush for `patience_ms`.

    A node that still responds needs no limit here, because it ends a stalled flush itself.
    """
    deadline_s = monotonic() + patience_ms / 1_000
    while (left_s := deadline_s - monotonic()) > 0:
        with suppress(subprocess.TimeoutExpired):
            process.wait(min(left_s, REPORT_MS / 1_000))
            return
        if is_flushing():
            deadline_s = monotonic() + patience_ms / 1_000
            report_progress()


def fetch_unflushed_count(endpoint: str, key: KeyPair | None) -> int | None:
    """Return the groups that a node has yet to flush, or None if it is silent or not stopping."""
    try:
        status = probe.fetch_node_status(endpoint, QUERY_MS, key)
    except probe.NoAnswer:
        return None
    return dict(status.counters).get(f"process.{UNFLUSHED}")


def get_stop_result_file(ready_file: Path) -> Path:
    return ready_file.with_suffix(".stopped")


def save_stop_result(ready_file: Path, result: StopResult) -> None:
    """Leave a result for the parent. If the disk refuses that too, the exit code remains."""
    with suppress(OSError):
        get_stop_result_file(ready_file).write_text(json.dumps(result), encoding="utf-8")


def load_stop_result(ready_file: Path) -> StopResult | None:
    """Return None unless the node's last process has saved a result."""
    try:
        return StopResult(*json.loads(get_stop_result_file(ready_file).read_bytes()))
    except (OSError, ValueError):
        return None
