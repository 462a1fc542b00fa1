"""The function that the playground's editor calls: `pinfold check`, for the code in the editor."""

from __future__ import annotations

import io
import json
import linecache
import logging
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from pathlib import Path
from typing import Any, Final

from pinfold.system.clock import perf_counter
from pinfold.verify.machine_states import BadMachine
from pinfold.verify.machine_triggers import is_machine
from pinfold.verify.machines import check_loaded_module, load_module

FILE: Final = "lock.py"
OUTPUT_CHARACTERS_MAX: Final = 20_000
"""A `print` in a step runs for every state, which could fill the browser's memory."""
PROGRESS_INTERVAL_S: Final = 0.1

Report = Callable[[str], object]
"""Receives JSON with one key: "states" (found so far), "stdout" or "stderr"."""


class _ReportedStream(io.TextIOBase):
    """Sends text to the page at once, so that it is seen even if the code never returns."""

    def __init__(self, stream: str, report: Report) -> None:
        self._stream = stream
        self._report = report
        self._written = 0

    def write(self, text: str) -> int:
        space = OUTPUT_CHARACTERS_MAX - self._written
        self._written += len(text)
        if space >= 0:
            shown = text if len(text) <= space else f"{text[:space]}\n[further output is omitted]\n"
            self._report(json.dumps({self._stream: shown}))
        return len(text)


def check_source(source: str, report: Report) -> str:
    """Check the machine that `source` defines, as a file in the current folder, and return JSON.

    `command` is the equivalent command, or "" if the code does not load. `outcome` is that of the
    result, or "ERROR". `text` is the transcript, or the error with its place in the code.
    `what` is the transcript's verdict.
    """
    Path(FILE).write_text(source, encoding="utf-8")
    linecache.cache.pop(FILE, None)  # an edit may keep the file's size and time
    command = ""
    with (
        redirect_stdout(_ReportedStream("stdout", report)),
        redirect_stderr(_ReportedStream("stderr", report)),
        _restore_logging(),
    ):
        try:
            names = load_module(FILE)
            name = _choose_name(names)
            command = f"pinfold check {FILE}:{name}"
            result = check_loaded_module(FILE, names, name, on_progress=_throttle_progress(report))
        except BadMachine as error:
            text = f"pinfold: {error}{_format_cause(error.__cause__)}"
            return json.dumps({"command": command, "outcome": "ERROR", "text": text})
    verdict = {"outcome": result.outcome, "what": result.what, "text": str(result)}
    return json.dumps({"command": command, **verdict})


@contextmanager
def _restore_logging() -> Iterator[None]:
    """Remove the handlers that a check adds, which would keep writing to that check's streams."""

    def list_handlers() -> list[tuple[logging.Logger, logging.Handler]]:
        loggers = [logging.root, *logging.root.manager.loggerDict.values()]
        return [
            (logger, handler)
            for logger in loggers
            if isinstance(logger, logging.Logger)
            for handler in logger.handlers
        ]

    earlier = list_handlers()
    level = logging.root.level
    try:
        yield
    finally:
        logging.root.setLevel(level)
        for logger, handler in list_handlers():
            # A library that the code has imported may have silenced itself.
            if (logger, handler) not in earlier and not isinstance(handler, logging.NullHandler):
                logger.removeHandler(handler)


def _choose_name(names: dict[str, Any]) -> str:
    """Return the variable that the command line would have to name."""
    machines = [name for name, value in names.items() if is_machine(value)]
    if "machine" in machines:
        return "machine"
    if "successors" in names:
        options = names.get("check_options")
        has_several = isinstance(options, dict) and "initial_states" in options
        return "successors" if has_several else "initial"
    if len(machines) == 1:
        return machines[0]
    return "initial" if "initial" in names and "machine" not in names else "machine"


def _throttle_progress(report: Report) -> Callable[[int], None]:
    due = 0.0

    def report_states(states: int) -> None:
        nonlocal due
        if perf_counter() >= due:
            due = perf_counter() + PROGRESS_INTERVAL_S
            report(json.dumps({"states": states}))

    return report_states


def _format_cause(cause: BaseException | None) -> str:
    """Return the traceback of an error in the editor's code, without the checker's frames."""
    if cause is None:
        return ""
    summary = traceback.TracebackException.from_exception(cause)
    summary.stack[:] = [frame for frame in summary.stack if frame.filename == FILE]
    return "\n\n" + "".join(summary.format(chain=False)).rstrip()
