"""What the reader found in a trace, and guessed. It holds no text or identifier from the trace."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from attrs import Factory, define

from pinfold.workloads.traces.formats import SHAREGPT

TOKEN_ERROR_MAX: Final = 0.2
"""A larger difference from the stated prompt tokens gets a warning."""


@define
class TraceSummary:
    """Counts over the lines that were read."""

    formats: dict[str, int] = Factory(dict)
    """The number of requests in each format."""
    session_fields: list[str] = Factory(list)
    unreadable_lines: int = 0
    first_unreadable_line: int = 0
    ignored_rows: int = 0
    """Rows that are not model calls."""
    stated_tokens: int = 0
    """The prompt tokens that lines state."""
    counted_tokens: int = 0
    """The reader's count for the same lines."""
    differing_tokens: int = 0
    """The sum of each line's difference between the two, so that errors do not cancel out."""
    missing_fields: dict[str, int] = Factory(dict)
    """The number of a gateway's rows without each field for the model or the outcome."""

    def add_missing_fields(self, names: Iterable[str]) -> None:
        for name in names:
            self.missing_fields[name] = self.missing_fields.get(name, 0) + 1

    def add_request(self, trace_format: str, session_field: str) -> None:
        self.formats[trace_format] = self.formats.get(trace_format, 0) + 1
        if session_field and session_field not in self.session_fields:
            self.session_fields.append(session_field)

    def add_unreadable_line(self, number: int) -> None:
        self.unreadable_lines += 1
        self.first_unreadable_line = min(self.first_unreadable_line or number, number)

    def compare_tokens(self, stated: int, counted: int) -> None:
        self.stated_tokens += stated
        self.counted_tokens += counted
        self.differing_tokens += abs(stated - counted)

    def list_notes(self) -> Iterator[str]:
        formats = ", ".join(f"{count:,} as {name}" for name, count in self.formats.items())
        yield (
            f"Requests read: {formats}. Unreadable lines skipped: {self.unreadable_lines:,}. "
            f"Rows that are not successful model calls: {self.ignored_rows:,}."
        )
        if self.unreadable_lines:
            yield (
                "Warning: the result omits the unreadable lines, which would also fill the caches. "
                f"The first is line {self.first_unreadable_line}."
            )
        for name, count in self.missing_fields.items():
            repeats = "equal prompts to different models" if name == "model" else "retries"
            yield f"Warning: {count:,} exported rows have no {name}, so {repeats} count as hits."
        if SHAREGPT in self.formats:
            yield (
                "Each reply in a conversation counts as a request, without a pause after it. "
                "Interleaved conversations would hit less in the engines' own caches."
            )
        if not self.stated_tokens:
            return
        comparison = (
            f"lines state {self.stated_tokens:,} prompt tokens, and {self.counted_tokens:,} were "
            "counted for them"
        )
        error = self.differing_tokens / self.stated_tokens
        if error <= TOKEN_ERROR_MAX:
            yield f"The {comparison}."
        else:
            yield (
                f"Warning: the {comparison}; line by line, they differ by {error:.0%}. The sizes "
                "and the saving are unreliable. Check that the log has whole prompts with their "
                "tools, and pass the model's --tokenizer."
            )
