"""The options with which `plan` and `replay` read a trace and divide it into chunks."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final, Self

import click
from attrs import evolve, fields_dict, frozen

from pinfold.cli.common import SIZE, F
from pinfold.settings.units import format_rounded_size
from pinfold.workloads.plan.capacity import ChunkedTrace
from pinfold.workloads.plan.model_size import (
    CHUNK_TOKENS,
    KV_CACHE_DTYPES,
    KvLayout,
    load_kv_layout,
)
from pinfold.workloads.traces.files import Progress, TraceError, UnreadableLine
from pinfold.workloads.traces.formats import HASHES
from pinfold.workloads.traces.prompts import CHARS_PER_TOKEN, PromptHasher
from pinfold.workloads.traces.reader import (
    NO_TIME,
    TraceRequest,
    read_trace,
    sort_by_timestamp,
    split_into_chunks,
)
from pinfold.workloads.traces.summary import TraceSummary

DEFAULT_MODEL: Final = "8b"
POSITIVE: Final = click.IntRange(1, 2**40)
_PROGRESS_STEPS: Final = 1_000


def load_model(model: str, kv_cache_dtype: str = "auto", *, mtp: bool = False) -> KvLayout:
    try:
        return load_kv_layout(model, kv_cache_dtype, mtp=mtp)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--model") from None


MODEL_OPTION = click.option(
    "--model",
    metavar="8b|70b|PATH",
    help="Take the KV size from a preset, or from a config.json or its folder.",
)


def add_trace_options(command: F) -> F:
    command = click.option(
        "--skip-unreadable",
        is_flag=True,
        help="Skip and count the lines that cannot be read, instead of stopping.",
    )(command)
    for flag, kind, metavar, text in (
        (
            "--chars-per-token",
            float,
            "N",
            f"UTF-8 bytes per token, without --tokenizer.  [default: {CHARS_PER_TOKEN:g}]",
        ),
        ("--tokenizer", str, "PATH|NAME", "The Hugging Face tokenizer for a log of text."),
        (
            "--chunk-tokens",
            POSITIVE,
            "N",
            f"Tokens per chunk, in whole blocks.  [default: the model's, usually {CHUNK_TOKENS}]",
        ),
        ("--block-tokens", POSITIVE, "N", "Tokens per hash in the trace. Inferred by default."),
        ("--token-bytes", SIZE, None, "KV size per token, such as 160KiB.  [default: that of 8b]"),
    ):
        command = click.option(flag, type=kind, metavar=metavar, help=text)(command)
    command = click.option(
        "--mtp", is_flag=True, help="Include the model's layers for multi-token prediction."
    )(command)
    command = click.option(
        "--kv-cache-dtype",
        type=click.Choice(KV_CACHE_DTYPES),
        help="The engines' KV data type, as in vLLM. By default the model's.",
    )(command)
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

    model: str | None
    kv_cache_dtype: str | None
    mtp: bool
    token_bytes: int | None
    block_tokens: int | None
    chunk_tokens: int | None
    tokenizer: str | None
    chars_per_token: float | None
    skip_unreadable: bool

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
        if values["token_bytes"] and (values["kv_cache_dtype"] or values["mtp"]):
            raise click.UsageError("--token-bytes excludes --kv-cache-dtype and --mtp")
        return cls(**{name: values.pop(name) for name in fields_dict(cls)})

    def to_arguments(self) -> list[str]:
        """Return the options that were given, as a command line."""
        arguments = []
        for name in fields_dict(type(self)):
            flag = "--" + name.replace("_", "-")
            value = getattr(self, name)
            if value is True:
                arguments.append(flag)
            elif value:
                arguments += [flag, f"{value}B" if name == "token_bytes" else str(value)]
        return arguments

    @property
    def has_kv_size(self) -> bool:
        return any((self.model, self.kv_cache_dtype, self.mtp, self.token_bytes))

    def load_layout(self) -> KvLayout:
        """Return the KV layout. --token-bytes takes precedence over --model."""
        dtype = self.kv_cache_dtype or "auto"
        layout = load_model(self.model or DEFAULT_MODEL, dtype, mtp=self.mtp)
        if self.token_bytes:
            return KvLayout(self.token_bytes)
        if not self.model:
            note = f"The KV size is that of the preset {DEFAULT_MODEL}. Pass --model for yours."
            return evolve(layout, notes=(note,))
        return layout

    def load_trace(self, file: str, limit: int | None) -> ChunkedTrace:
        """Read the first `limit` requests. Call `check_chunks` before using their chunks."""
        layout = self.load_layout()
        hasher = PromptHasher(self.tokenizer or "", self.chars_per_token or CHARS_PER_TOKEN)
        summary = TraceSummary()
        with show_progress("Reading") as progress:
            reader = read_trace(
                file,
                limit,
                self.block_tokens or 0,
                hasher,
                progress,
                skip_unreadable=self.skip_unreadable,
                summary=summary,
            )
            try:
                requests = list(reader)
            except UnreadableLine as error:
                problem = f"{error.problem}; --skip-unreadable skips such lines"
                raise TraceError(file, error.line, problem) from None
        block = requests[0].block_tokens
        chunk = self.chunk_tokens or _fit_chunk_to_blocks(layout.chunk_tokens, block or 1)
        token_bytes = layout.token_bytes
        if layout.tails:
            has_chunks = block and chunk % block == 0
            chains = [split_into_chunks(each, chunk).hash_ids for each in requests if has_chunks]
            token_bytes = layout.average_token_bytes(chains, chunk)
        notes = [*_list_assumptions(requests, hasher, summary), *layout.notes]
        return ChunkedTrace(sort_by_timestamp(requests), chunk, token_bytes, notes, summary)


def _fit_chunk_to_blocks(chunk_tokens: int, block_tokens: int) -> int:
    """Round a chunk up to whole blocks, or a recurrent model's long one to the nearest."""
    if chunk_tokens > CHUNK_TOKENS:
        return max(1, round(chunk_tokens / block_tokens)) * block_tokens
    return -(-chunk_tokens // block_tokens) * block_tokens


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


def _list_assumptions(
    requests: Sequence[TraceRequest], hasher: PromptHasher, summary: TraceSummary
) -> Iterator[str]:
    yield from summary.list_notes()
    if requests[0].block_tokens and HASHES in summary.formats:
        yield f"Each hash covers {requests[0].block_tokens:,} tokens."
    if hasher.has_estimated:
        yield (
            f"Tokens are an estimate, at {hasher.chars_per_token:g} UTF-8 bytes each. Pass "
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
