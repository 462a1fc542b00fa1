"""The options with which `plan` and `replay` read a trace and divide it into chunks."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final, Self

import click
from attrs import fields_dict, frozen

from pinfold.cli.common import SIZE, F
from pinfold.settings.units import format_rounded_size
from pinfold.workloads.model_size import PRESETS, find_token_bytes
from pinfold.workloads.plan import ChunkedTrace
from pinfold.workloads.prompts import CHARS_PER_TOKEN, PromptHasher
from pinfold.workloads.trace import NO_TIME, TraceRequest, read_trace, sort_by_timestamp
from pinfold.workloads.trace_file import Progress, TraceError

CHUNK_TOKENS: Final = 256
POSITIVE: Final = click.IntRange(1, 2**40)
_PROGRESS_STEPS: Final = 1_000


def _parse_model(_: click.Context, parameter: click.Parameter, model: str | None) -> int | None:
    try:
        return None if model is None else find_token_bytes(model)
    except ValueError as error:
        raise click.BadParameter(str(error), param=parameter) from None


MODEL_OPTION = click.option(
    "--model",
    "model_token_bytes",
    callback=_parse_model,
    metavar="8b|70b|PATH",
    help="Take the KV size per token from a preset, or from a config.json or its folder.",
)


def add_trace_options(command: F) -> F:
    for flag, kind, metavar, text in (
        (
            "--chars-per-token",
            float,
            "N",
            f"The estimate for text without --tokenizer.  [default: {CHARS_PER_TOKEN:g}]",
        ),
        ("--tokenizer", str, "PATH|NAME", "The Hugging Face tokenizer for a log of text."),
        (
            "--chunk-tokens",
            POSITIVE,
            "N",
            f"Tokens per chunk: {CHUNK_TOKENS}, rounded up to whole blocks.",
        ),
        ("--block-tokens", POSITIVE, "N", "Tokens per hash in the trace. Inferred by default."),
        ("--token-bytes", SIZE, None, "KV size per token, such as 160KiB.  [default: that of 8b]"),
    ):
        command = click.option(flag, type=kind, metavar=metavar, help=text)(command)
    return MODEL_OPTION(command)


@contextmanager
def show_progress(label: str) -> Iterator[Progress]:
    """Show a progress bar if stderr is a terminal."""
    if not sys.stderr.isatty():
        yield lambda _: None
        return
    with click.progressbar(length=_PROGRESS_STEPS, label=label, file=sys.stderr) as bar:
        yield lambda fraction: bar.update(int(fraction * _PROGRESS_STEPS) - bar.pos)


@frozen
class TraceOptions:
    """The values of these options. None means not given."""

    token_bytes: int | None
    block_tokens: int | None
    chunk_tokens: int | None
    tokenizer: str | None
    chars_per_token: float | None

    @classmethod
    def take_from(cls, values: dict[str, Any]) -> Self:
        """Remove these options from a command's values, and check them."""
        if values["token_bytes"] == 0:
            raise click.BadParameter("must be positive", param_hint="--token-bytes")
        if values["chars_per_token"] is not None:
            if values["tokenizer"]:
                raise click.UsageError("pass either --tokenizer or --chars-per-token")
            if not 0.1 <= values["chars_per_token"] <= 100:
                raise click.BadParameter("must be from 0.1 to 100", param_hint="--chars-per-token")
        of_model = values.pop("model_token_bytes")
        values["token_bytes"] = values["token_bytes"] or of_model
        return cls(**{name: values.pop(name) for name in fields_dict(cls)})

    def to_arguments(self) -> list[str]:
        """Return the options that were given, as a command line."""
        arguments = []
        for name in fields_dict(type(self)):
            if (value := getattr(self, name)) is not None:
                unit = "B" if name == "token_bytes" else ""
                arguments += ["--" + name.replace("_", "-"), f"{value}{unit}"]
        return arguments

    def load_trace(self, file: str, limit: int | None) -> ChunkedTrace:
        """Read the first `limit` requests. Call `check_chunks` before using their chunks."""
        hasher = PromptHasher(self.tokenizer or "", self.chars_per_token or CHARS_PER_TOKEN)
        with show_progress("Reading") as progress:
            requests = list(read_trace(file, limit, self.block_tokens or 0, hasher, progress))
        block = requests[0].block_tokens or 1
        return ChunkedTrace(
            sort_by_timestamp(requests),
            self.chunk_tokens or -(-CHUNK_TOKENS // block) * block,
            self.token_bytes or PRESETS["8b"],
            list(_list_assumptions(requests, hasher)),
        )


def check_chunks(file: str, trace: ChunkedTrace, capacities: Sequence[int]) -> None:
    """Refuse a trace that has no chunk, or a capacity in bytes that holds none."""
    chunk = trace.chunk_tokens
    if not trace.block_tokens:
        raise TraceError(
            file, 0, "cannot infer the tokens per hash from input_length: pass --block-tokens"
        )
    if chunk % trace.block_tokens:
        raise click.BadParameter(
            f"{chunk} is not a multiple of the trace's {trace.block_tokens}-token blocks",
            param_hint="--chunk-tokens",
        )
    if any(size < trace.chunk_bytes for size in capacities):
        raise click.BadParameter(
            f"must hold at least one chunk ({format_rounded_size(trace.chunk_bytes)})",
            param_hint="--capacity",
        )
    if all(request.tokens < chunk for request in trace.requests):
        raise TraceError(
            file, 0, f"no prompt fills a chunk of {chunk} tokens: lower --chunk-tokens"
        )


def _list_assumptions(requests: Sequence[TraceRequest], hasher: PromptHasher) -> Iterator[str]:
    if hasher.has_estimated:
        yield (
            f"Tokens are an estimate, at {hasher.chars_per_token:g} characters each. Pass "
            "--tokenizer to count them."
        )
    if any(request.delay_ms is not None for request in requests):
        yield "Each delay counts from the arrival of the session's previous turn."
    elif untimed := sum(request.timestamp_ms == NO_TIME for request in requests):
        yield f"{untimed:,} requests have no timestamp, and keep their order in the file."
    if (namespaces := len({request.namespace for request in requests})) > 1:
        yield f"{namespaces:,} models, adapters or salts share no prefixes, and have one KV size."
    turns = [each for each in requests if each.session is not None and each.hash_ids]
    beginnings = {(turn.session, turn.hash_ids[0]) for turn in turns}
    if len({turn.session for turn in turns}) < len(turns) == len(beginnings):
        yield (
            "No two turns of a session share a prefix. If the lines have only each turn's new "
            "input, the result is too low: log whole prompts."
        )
