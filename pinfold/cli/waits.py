"""How a command waits for an operation that the directory has accepted."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from pinfold.cli.calls import CliConnection, make_refusal
from pinfold.cli.common import (
    CliContext,
)
from pinfold.core import answers, commands
from pinfold.core.client.calls import Failed
from pinfold.core.errors import Refusal
from pinfold.core.waits import WaitOutcome
from pinfold.loops.client.future import CallFailed
from pinfold.system.clock import monotonic_ms

NO_RESPONSE = ("DeadlineReached", "Unreachable", "BreakerOpen")
PROGRESS_MS = 10_000
SILENCE_MS = 60_000
"""How long a wait without --timeout tolerates a silent directory. Most failovers end sooner."""
POLL_MS = 100
"""The pause before a command repeats a request to the directory."""


def make_unfinished_error(message: str) -> CallFailed:
    """Return the error for an operation that was accepted, but whose end was not seen."""
    error = CallFailed(Failed(Refusal("DeadlineReached"), definite=False))
    error.add_note(message)
    return error


def print_result_and_raise(
    cli: CliContext, document: object, lines: list[str], failure: CallFailed | None
) -> None:
    """Print an operation's result, and then raise its `failure`, if it has one."""
    try:
        cli.print_result(document, lambda: lines)
    finally:  # a closed stdout would otherwise end the command with success
        if failure is not None:
            raise failure


@contextmanager
def explain_lost_contact(operation: str) -> Iterator[None]:
    """Wrap the wait for an accepted operation. A failed query would report "no effect"."""
    try:
        yield
    except CallFailed as failed:
        if failed.refusal.reason not in NO_RESPONSE:
            raise
        raise make_unfinished_error(
            f"the {operation} was accepted, but the directory did not report its outcome in time"
        ) from failed


def compute_wait_deadline_ms(cli: CliContext, conn: CliConnection) -> int:
    has_flag = cli.config.origins["client.timeout"] == "--timeout"
    return monotonic_ms() + conn.config.timeout_ms if has_flag else sys.maxsize


def pause_before_retry(failed: CallFailed, deadline_ms: int, answered_ms: int) -> None:
    """Raise `failed`, unless the directory is silent and the wait for it may continue."""
    if deadline_ms == sys.maxsize:
        deadline_ms = answered_ms + SILENCE_MS
    if failed.refusal.reason not in NO_RESPONSE or monotonic_ms() >= deadline_ms:
        raise failed
    time.sleep(POLL_MS / 1_000)


def wait_with_progress(
    cli: CliContext,
    conn: CliConnection,
    query: commands.Await,
    format_progress: Callable[[answers.Awaited], str],
    *,
    reports_time_left: bool = False,
) -> answers.Awaited:
    """Wait for a purge or drain, print its progress, and return its result.

    The total wait is unlimited unless the --timeout flag was given. A `client.timeout` from the
    configuration limits only each individual call.
    """
    step_ms = min(conn.config.timeout_ms, PROGRESS_MS)
    deadline_ms = compute_wait_deadline_ms(cli, conn)
    answered_ms = monotonic_ms()
    while True:
        if reports_time_left and deadline_ms != sys.maxsize:
            query.left_ms = max(1, deadline_ms - monotonic_ms())
        try:
            awaited: answers.Awaited = conn.send_query(query, step_ms)
            if awaited.outcome != WaitOutcome.TIMEOUT:
                return awaited
            answered_ms = monotonic_ms()
            message = format_progress(awaited)
            is_reported = True
        except CallFailed as failed:
            pause_before_retry(failed, deadline_ms, answered_ms)
            message = "waiting for the directory"
            # The other failures take no time, so they would flood the output.
            is_reported = failed.refusal.reason == "DeadlineReached"
        if (remaining_ms := deadline_ms - monotonic_ms()) < PROGRESS_MS // 10:
            raise make_refusal("NodeNotReady", message)
        if is_reported:
            cli.print_progress(message)
        step_ms = min(step_ms, remaining_ms)
