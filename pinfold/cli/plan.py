"""`pinfold plan`: size a cluster from a request trace."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import click
from attrs import asdict

from pinfold.cli.common import SIZE, CliContext, pass_cli
from pinfold.cli.workloads import MODELS, RUN_OPTION, check_report_folder
from pinfold.core.directory.policy.policies import ADAPTIVE, POLICIES
from pinfold.settings.units import format_rounded_size
from pinfold.workloads.plan import make_capacity_plan, make_chunk_chain
from pinfold.workloads.trace import TraceError, read_trace, sort_by_timestamp

CHUNK_TOKENS: Final = 256
POSITIVE: Final = click.IntRange(1, 2**40)


@click.command("plan")
@click.argument("trace")
@click.option(
    "--model",
    type=click.Choice(tuple(MODELS)),
    default="8b",
    show_default=True,
    help="Sets the KV bytes per token.",
)
@click.option(
    "--token-bytes", type=SIZE, help="KV size per token of any other model, such as 160KiB."
)
@click.option(
    "--capacity",
    type=SIZE,
    multiple=True,
    help="Cluster capacity; repeatable. By default, up to the working set.",
)
@click.option(
    "--policy",
    type=click.Choice(sorted(POLICIES)),
    multiple=True,
    help=f"Repeatable. By default {ADAPTIVE}, lru and lfu.",
)
@click.option(
    "--block-tokens",
    type=POSITIVE,
    metavar="N",
    help="Tokens per hash in the trace. Inferred by default.",
)
@click.option(
    "--chunk-tokens",
    type=POSITIVE,
    metavar="N",
    help=f"Tokens per chunk: {CHUNK_TOKENS}, rounded up to whole blocks.",
)
@RUN_OPTION
@click.option("--requests", type=POSITIVE, metavar="N", help="Read only the first N requests.")
@click.option(
    "--report",
    type=click.Path(dir_okay=False, path_type=Path),
    metavar="FILE",
    help="Write an HTML page with a plot.",
)
@pass_cli
def run_plan_command(
    cli: CliContext,
    trace: str,
    model: str,
    token_bytes: int | None,
    capacity: tuple[int, ...],
    policy: tuple[str, ...],
    block_tokens: int | None,
    chunk_tokens: int | None,
    run: int,
    requests: int | None,
    report: Path | None,
) -> None:
    """Estimate a trace's hit rate by capacity and policy.

    TRACE is a JSON Lines file with the block hashes of each prompt (hash_ids). No cluster is
    needed.
    """
    check_report_folder(report)
    if token_bytes == 0:
        raise click.BadParameter("must be positive", param_hint="--token-bytes")
    token_bytes = token_bytes or MODELS[model] // 16
    trace_requests = sort_by_timestamp(read_trace(trace, requests, block_tokens or 0))
    block = trace_requests[0].block_tokens
    if not block:
        raise TraceError(
            trace, 0, "cannot infer the tokens per hash from input_length: pass --block-tokens"
        )
    chunk = chunk_tokens or -(-CHUNK_TOKENS // block) * block
    if chunk % block:
        raise click.BadParameter(
            f"{chunk} is not a multiple of the trace's {block}-token blocks",
            param_hint="--chunk-tokens",
        )
    if any(size < chunk * token_bytes for size in capacity):
        raise click.BadParameter(
            f"must hold at least one chunk ({format_rounded_size(chunk * token_bytes)})",
            param_hint="--capacity",
        )
    chains = [make_chunk_chain(request, chunk) for request in trace_requests]
    if not any(chains):
        raise TraceError(
            trace, 0, f"no prompt fills a chunk of {chunk} tokens: lower --chunk-tokens"
        )
    result = make_capacity_plan(
        chains, chunk, token_bytes, policy or (ADAPTIVE, "lru", "lfu"), capacity, run
    )
    table = [" ".join(f"{cell:>10}" for cell in row) for row in result.format_table()]
    cli.print_result(asdict(result), lambda: [*result.format_summary(), "", *table])
    if report is not None:
        report.write_text(result.to_html(), encoding="utf-8")
        click.echo(f"report: {report}", err=True)


COMMANDS = (run_plan_command,)
