"""A run's figures and failures. Each is printed and saved at once, so a timeout loses none."""

from __future__ import annotations

import json
import sys
import traceback
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

Figures = dict[str, Any]


class CheckError(Exception):
    """A step cannot go on. The message says why, so it needs no traceback."""


class Report:
    """Appends to files in `folder`, so that each process of a run can have its own object."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._text = folder / "report.txt"
        self._records = folder / "records.jsonl"

    def clear(self) -> None:
        self._folder.mkdir(parents=True, exist_ok=True)
        self._text.write_text("")
        self._records.write_text("")

    def write_line(self, line: str) -> None:
        sys.stdout.write(f"{line}\n")  # in one call, because several threads report
        sys.stdout.flush()
        _append_line(self._text, line)

    def add(self, part: str, subject: str, figures: Mapping[str, Any]) -> None:
        """Record figures. Lists, such as all samples, are saved but not printed."""
        record = {"part": part, "subject": subject, "figures": figures}
        _append_line(self._records, json.dumps(record))
        cells = [
            f"{name}={_format_value(value)}"
            for name, value in figures.items()
            if not isinstance(value, list)
        ]
        self.write_line(" ".join([f"{part} {subject}:", *cells]))

    def fail(self, problem: str, details: str = "") -> None:
        _append_line(self._records, json.dumps({"problem": problem}))
        self.write_line(f"FAILED {problem}\n{details}".rstrip())

    def require(self, condition: object, problem: str) -> None:
        if not condition:
            self.fail(problem)

    @contextmanager
    def step(self, name: str) -> Iterator[None]:
        """Record an exception as a failure, and go on after the block."""
        try:
            yield
        except CheckError as error:
            problem, _, details = str(error).partition("\n")
            self.fail(f"{name}: {problem}", details)
        except Exception as error:  # noqa: BLE001  # the other steps still have results
            self.fail(f"{name}: {error!r:.300}", traceback.format_exc(limit=-4))

    def finish(self, caveat: str) -> int:
        """Write `figures.json`, print the verdict, and return the exit code."""
        parts: dict[str, dict[str, Figures]] = {}
        problems = []
        for record in map(json.loads, self._records.read_text().splitlines()):
            if "problem" in record:
                problems.append(record["problem"])
            else:
                parts.setdefault(record["part"], {})[record["subject"]] = record["figures"]
        summary = {"caveat": caveat, "problems": problems, "parts": parts}
        (self._folder / "figures.json").write_text(json.dumps(summary, indent=1))
        self._records.unlink()
        if caveat:
            self.write_line(caveat)
        self.write_line("\n  ".join(["FAILED:", *problems]) if problems else "PASSED")
        return 1 if problems else 0


def _append_line(file: Path, line: str) -> None:
    with file.open("a") as output:
        output.write(f"{line}\n")


def _format_value(value: Any) -> str:
    if not isinstance(value, float):
        return str(value)
    return f"{value:.0f}" if value >= 100 else f"{value:.3g}"
