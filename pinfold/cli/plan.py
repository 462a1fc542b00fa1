"""`pinfold plan`: size a cluster from a request trace."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click
from attrs import asdict

from pinfold.cli.common import SIZE, CliContext, pass_cli
from pinfold.cli.trace_options import (
    POSITIVE,
    TraceOptions,
    add_trace_options,
    check_chunks,
    show_progress,
)
from pinfold.cli.workloads import RUN_OPTION, check_report_folder
from pinfold.core.directory.policy.policies import ADAPTIVE, POLICIES
from pinfold.settings.policies import FUNCTION_FORM, load_eviction_policy
from pinfold.workloads.plan.capacity import CapacityPlan, ChunkedTrace, make_capacity_plan
from pinfold.workloads.plan.engine_caches import PREFIX, ROUTINGS, STICKY, Engines
from pinfold.workloads.plan.sessions import Sessions, find_sessions


@click.command("plan")
@click.argument("trace")
@add_trace_options
@click.option("--engines", type=click.IntRange(1, 4_096), metavar="N", help="Number of engines.")
@click.option("--engine-cache", type=SIZE, help="Size of each engine's own prefix cache.")
@click.option(
    "--routing",
    type=click.Choice(ROUTINGS),
    help="How requests reach the engines. By default sticky, or prefix without sessions.",
)
@click.option(
    "--capacity",
    type=SIZE,
    multiple=True,
    help="Cluster capacity; repeatable. By default, up to the working set.",
)
@click.option(
    "--policy",
    metavar="POLICY",
    multiple=True,
    help=f"Eviction policy: {', '.join(POLICIES)} or {FUNCTION_FORM}; repeatable. By default "
    f"{ADAPTIVE}, lru and lfu.",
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
    /,
    trace: str,
    engines: int | None,
    engine_cache: int | None,
    routing: str | None,
    capacity: tuple[int, ...],
    policy: tuple[str, ...],
    run: int,
    requests: int | None,
    report: Path | None,
    **values: Any,
) -> None:
    """Estimate the prefill that pinfold would save.

    TRACE is a JSON Lines file of requests (Chat Completions, Messages or Responses), prompts,
    ShareGPT conversations or block hashes (Mooncake, Qwen or Dynamo). No cluster is needed.
    """
    check_report_folder(report)
    if (engines is None) != (engine_cache is None) or (routing and not engines):
        raise click.UsageError("to model the engines, pass both --engines and --engine-cache")
    for name in policy:
        load_eviction_policy(name, "--policy")  # before the trace, which takes long to read
    chunked = TraceOptions.take_from(values).load_trace(trace, requests)
    check_chunks(trace, chunked, capacity)
    sessions = find_sessions(chunked.requests, chunked.summary.session_fields, engines or 1)
    fleet = None
    if engines and engine_cache is not None:
        fleet = Engines(engines, engine_cache, _choose_routing(routing, chunked, sessions))
    policies = policy or (ADAPTIVE, "lru", "lfu")
    with show_progress("Simulating") as progress:
        result = make_capacity_plan(chunked, sessions, policies, capacity, run, fleet, progress)
    cli.print_result(asdict(result), lambda: _format_plan(result))
    if report is not None:
        report.write_text(result.to_html(), encoding="utf-8")
        click.echo(f"report: {report}", err=True)


def _choose_routing(routing: str | None, trace: ChunkedTrace, sessions: Sessions) -> str:
    if routing == STICKY and not trace.summary.session_fields:
        raise click.BadParameter(
            f"sticky needs the field session_id, which the trace lacks: use {PREFIX}",
            param_hint="--routing",
        )
    return routing or (STICKY if sessions.found else PREFIX)


def _format_plan(plan: CapacityPlan) -> list[str]:
    lines = plan.format_summary()
    for table in plan.list_tables():
        rows = plan.format_table(table)
        widths = [max(10, len(heading)) for heading in rows[0]]
        lines += ["", table.title]
        lines += [" ".join(map(str.rjust, row, widths)) for row in rows]
    return lines


COMMANDS = (run_plan_command,)
