"""`demo`, `replay` and `soak`: commands that run a workload on a cluster and audit the result."""

from __future__ import annotations

import re
import shlex
import signal
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import click
from attrs import evolve

from pinfold.cli.common import CliContext, F, pass_cli
from pinfold.cli.trace_options import (
    MODEL_OPTION,
    TraceOptions,
    add_trace_options,
    check_chunks,
    load_model,
)
from pinfold.core.directory.policy.policies import ADAPTIVE, POLICIES
from pinfold.core.directory.state import DirectoryConfig
from pinfold.core.runs import RECOMMENDED_RUN
from pinfold.settings.units import format_rounded_size, parse_size_bytes

if TYPE_CHECKING:
    from pinfold.workloads.demo import WorkloadOptions, WorkloadRun
    from pinfold.workloads.report import Report
    from pinfold.workloads.traces.reader import TraceRequest

REQUESTS: Final = 900
"""How many requests the built-in generator makes by default."""

REQUESTS_MIN: Final = 20

UNBOUNDED: Final = "unbounded"

CLIENTS_OPTION = click.option(
    "--clients",
    type=click.IntRange(1, 16),
    default=3,
    show_default=True,
    help="Number of client processes.",
)
RUN_OPTION = click.option(
    "--run",
    type=click.IntRange(1, 4_096),
    default=RECOMMENDED_RUN,
    show_default=True,
    metavar="N",
    help="Store up to N consecutive chunks as one group, as the engine adapters do.",
)
KEEP_OPTION = click.option("--keep", is_flag=True, help="Keep the cluster's data folder.")
REPORT_OPTION = click.option(
    "--report",
    type=click.Path(dir_okay=False, path_type=Path),
    metavar="FILE",
    help="Write an HTML report with plots to this file.",
)


def _validate_capacity(
    _context: click.Context, parameter: click.Parameter, text: str | None
) -> str | None:
    if text is not None and text != UNBOUNDED and re.fullmatch(r"\d+blocks", text) is None:
        try:
            parse_size_bytes(text)
        except ValueError:
            message = f"takes {UNBOUNDED}, blocks such as 1500blocks, or a size such as 64MiB"
            raise click.BadParameter(message, param=parameter) from None
    return text


def parse_capacity_blocks(text: str | None, block_bytes: int, default: int | None) -> int | None:
    """Convert a `--capacity` value to a number of blocks, or None if it is unbounded."""
    if text is None:
        return default
    if text == UNBOUNDED:
        return None
    if text.endswith("blocks"):
        return int(text.removesuffix("blocks"))
    return parse_size_bytes(text) // block_bytes


def _is_given(option: str) -> bool:
    source = click.get_current_context().get_parameter_source(option)
    return source is not click.core.ParameterSource.DEFAULT


def _size_blocks_for_model(values: dict[str, Any], token_bytes: int) -> None:
    """Give a block the payload of 16 tokens. An explicit --block-bytes takes precedence."""
    if not _is_given("block_bytes"):
        values["block_bytes"] = 16 * token_bytes


def _add_workload_options(command: F) -> F:
    command = RUN_OPTION(REPORT_OPTION(command))
    for flag, kind, default, metavar, text in (
        ("--block-bytes", click.IntRange(1, 1 << 26), 4_096, "N", "Block size."),
        ("--group-blocks", click.IntRange(1, 256), 4, "N", "Consecutive blocks in a chunk."),
        (
            "--requests",
            click.IntRange(1, 1_000_000),
            None,
            "N",
            f"Number of requests.  [default: the whole trace, or {REQUESTS} generated]",
        ),
        (
            "--trace",
            None,
            "",
            "FILE",
            "A trace or request log, instead of the built-in generator.",
        ),
        (
            "--seed",
            click.IntRange(0, 2**62),
            0,
            "N",
            "Random seed for the workload, migrations and faults.",
        ),
    ):
        shown = isinstance(default, int)
        command = click.option(
            flag, type=kind, default=default, metavar=metavar, help=text, show_default=shown
        )(command)
    return command


def check_report_folder(report: Path | None) -> None:
    if report is not None and not report.absolute().parent.is_dir():
        raise click.BadParameter(
            f"there is no folder {report.absolute().parent}", param_hint="--report"
        )


def _print_stderr(message: str) -> None:
    click.echo(message, err=True)


def _print_report(cli: CliContext, report: Report, html_file: Path | None) -> int:
    """Print a workload's result, write the HTML report if requested, and return the exit code."""
    cli.print_result(report.to_json(), lambda: _format_report(report))
    if cli.as_json:
        for line in _format_problems(report):
            _print_stderr(line)
    if html_file is not None:
        report.write_html(html_file)
        _print_stderr(f"report: {html_file}")
    return 0 if report.ok else 1


def _format_report(report: Report) -> list[str]:
    """Format a short summary of a report. `--json` prints all statistics."""
    tally = report.tally
    rows = {
        "workload": (
            f"{tally.requests:,} requests, {tally.blocks:,} blocks in {report.seconds:.1f} s "
            f"({report.to_json()['ops_per_s']:,.0f} operations/s)"
        ),
        "cache": (
            f"{tally.hit_rate:.1%} hit rate, {report.evictions:,} evictions, {report.demotions:,} "
            "demotions"
        ),
        "migrations": f"{report.moves_committed:,} completed, {report.moves_aborted:,} aborted",
        "clients": (
            f"{tally.retries:,} retries, {tally.stale_routes:,} stale routes, {tally.degraded:,} "
            "degraded requests"
        ),
        "faults": f"{len(report.faults)} injected",
        **{
            f"  {name}": f"recovered in {seconds:.2f} s"
            for name, seconds in report.recovery_s.items()
        },
        "data": (
            f"{format_rounded_size(tally.bytes_verified)} verified, {tally.wrong_bytes} wrong bytes"
        ),
        "audit": (
            f"{report.violations} violations, {report.leaked_holds} leaked holds, "
            f"{report.orphan_copies} orphaned copies"
        ),
    }
    lines = [f"{name:16} {text}" for name, text in rows.items()]
    lines += [f"{count:<16} {description}" for description, count in report.losses.items()]
    lines += [
        f"{name:16} {growth.description}"
        for name, growth in report.growth.items()
        if report.job == "soak"
    ]
    return [*lines, *_format_problems(report), "passed" if report.ok else "FAILED"]


def _format_problems(report: Report) -> list[str]:
    return [
        f"PROBLEM          {problem}" + (f" ({count} times)" if count > 1 else "")
        for problem, count in Counter(report.problems).items()
    ]


@click.command("demo")
@CLIENTS_OPTION
@KEEP_OPTION
@MODEL_OPTION
@_add_workload_options
@pass_cli
def run_demo_command(cli: CliContext, /, report: Path | None, **values: Any) -> int:
    """Run a demo cluster with injected faults.

    Clients verify every byte during migrations, three process kills and a pause. Memory holds a
    third of the trace's working set. Exits with 1 on any invariant violation, corrupt read, leaked
    hold or orphaned copy.
    """
    from pinfold.workloads.demo import WorkloadOptions, WorkloadRun

    check_report_folder(report)
    if model := values.pop("model"):
        _size_blocks_for_model(values, load_model(model).typical_token_bytes)
    options = WorkloadOptions("demo", **_default_requests(values))
    return _run_workload(
        cli, WorkloadRun(options, _print_stderr), _build_repro_command(options), report
    )


def _default_requests(values: dict[str, Any]) -> dict[str, Any]:
    return values if values["requests"] or values["trace"] else values | {"requests": REQUESTS}


def _build_repro_command(
    options: WorkloadOptions, *extra_args: str, is_chunked: bool = False
) -> list[str]:
    """Return the command line that reproduces a run."""
    command = ["pinfold", options.job, "--seed", str(options.seed)]
    if options.trace:
        command += ["--trace", options.trace]
    if options.requests is not None:
        command += ["--requests", str(options.requests)]
    command += ["--clients", str(options.clients)]
    if not is_chunked:
        command += ["--group-blocks", str(options.group_blocks)]
        command += ["--block-bytes", str(options.block_bytes)]
    if options.run != RECOMMENDED_RUN:
        command += ["--run", str(options.run)]
    return [*command, *extra_args]


def _run_workload(
    cli: CliContext, workload: WorkloadRun, command: list[str], html_file: Path | None
) -> int:
    """Run a workload, and return the exit code. If it fails, print the `command` that repeats it.

    SIGTERM acts like Ctrl-C: the workload stops its processes and removes its folder.
    """
    if workload.options.faults and len(workload.requests) < REQUESTS_MIN:
        raise click.UsageError(
            f"a demo needs at least {REQUESTS_MIN} requests to space out its faults"
        )
    previous_handler = signal.signal(signal.SIGTERM, signal.default_int_handler)
    has_failed = True
    try:
        report = workload.run()
        has_failed = not report.ok
        return _print_report(cli, report, html_file)
    except KeyboardInterrupt:
        has_failed = False
        raise
    finally:
        signal.signal(signal.SIGTERM, previous_handler)
        if has_failed:
            _print_stderr(f"REPRODUCE: {shlex.join(command)}")


@click.command("replay")
@click.option(
    "--embedded", is_flag=True, help="Run in one process with one client, for exact hit counts."
)
@click.option("--no-bytes", is_flag=True, help="With --embedded: omit payloads.")
@click.option(
    "--capacity",
    callback=_validate_capacity,
    metavar="SIZE|unbounded",
    help="Total node capacity: 64GiB, 1500blocks or unbounded.",
)
@click.option(
    "--policy",
    type=click.Choice(sorted(POLICIES)),
    default=ADAPTIVE,
    show_default=True,
    help="Eviction policy.",
)
@CLIENTS_OPTION
@add_trace_options
@_add_workload_options
@pass_cli
def run_replay_command(
    cli: CliContext,
    /,
    report: Path | None,
    capacity: str | None,
    no_bytes: bool,
    embedded: bool,
    **values: Any,
) -> int:
    """Replay a request trace without faults.

    A trace has the same chunks and capacity as in `plan`, with small payloads. With --group-blocks
    or --block-bytes, its hashes are stored as they are instead. By default the nodes hold a third
    of the working set, and a shared store adds half of their capacity.
    """
    check_report_folder(report)
    if no_bytes and not embedded:
        raise click.UsageError("--no-bytes requires --embedded")
    trace_options = TraceOptions.take_from(values)
    values = _default_requests(values)
    replay = _prepare_replay(trace_options, capacity, values)
    if embedded:
        return _print_report(cli, _replay_embedded(replay, not no_bytes, values), report)
    from pinfold.workloads.demo import WorkloadOptions, WorkloadRun

    options = WorkloadOptions(
        "replay",
        capacity=replay.capacity,
        faults=False,
        tiered=not (replay.is_chunked and capacity),
        **values,
    )
    extra_args = ["--policy", options.policy, *trace_options.to_arguments()]
    if capacity:
        extra_args += ["--capacity", capacity]
    return _run_workload(
        cli,
        WorkloadRun(options, _print_stderr, replay.requests),
        _build_repro_command(options, *extra_args, is_chunked=replay.is_chunked),
        report,
    )


class _Replay(NamedTuple):
    """The requests to replay, and the capacity as in `WorkloadOptions`."""

    requests: list[TraceRequest]
    capacity: int | None
    is_chunked: bool = False


def _prepare_replay(options: TraceOptions, capacity: str | None, values: dict[str, Any]) -> _Replay:
    """Load the requests, and set the block size and the group size in `values`."""
    from pinfold.workloads.workers import load_requests

    def count_blocks(block_bytes: int, hashes_per_block: int = 1) -> int | None:
        blocks = parse_capacity_blocks(capacity, block_bytes, 0)
        if blocks and str(capacity).endswith("blocks"):
            blocks //= hashes_per_block
        if capacity and blocks == 0:
            raise click.BadParameter("must hold at least one chunk", param_hint="--capacity")
        return blocks

    file = values["trace"]
    if not file:
        sizeless = evolve(options, model=None, kv_cache_dtype=None, mtp=False, token_bytes=None)
        if unused := sizeless.to_arguments():
            raise click.UsageError(f"{unused[0]} requires --trace")
        if options.has_kv_size:
            _size_blocks_for_model(values, options.load_layout().typical_token_bytes)
        requests = load_requests("", values["seed"], values["requests"])
        return _Replay(requests, count_blocks(values["block_bytes"]))
    keeps_hashes = _is_given("group_blocks") or _is_given("block_bytes")
    if keeps_hashes and options.chunk_tokens:
        raise click.UsageError("--chunk-tokens excludes --group-blocks and --block-bytes")
    trace = options.load_trace(file, values["requests"])
    for note in trace.notes:
        _print_stderr(note)
    counts_tokens = options.has_kv_size or options.chunk_tokens
    if not counts_tokens and (keeps_hashes or not trace.block_tokens):
        return _Replay(trace.requests, count_blocks(values["block_bytes"]))
    check_chunks(file, trace, ())
    if keeps_hashes:
        return _Replay(trace.requests, count_blocks(trace.block_tokens * trace.token_bytes))
    _print_stderr(
        f"Each block stands for a chunk of {trace.chunk_tokens} tokens, and takes "
        f"{format_rounded_size(trace.chunk_bytes)} of --capacity."
    )
    values["group_blocks"] = 1
    chunks = count_blocks(trace.chunk_bytes, trace.chunk_tokens // trace.block_tokens)
    return _Replay(trace.split_requests(), chunks, is_chunked=True)


def _replay_embedded(replay: _Replay, with_bytes: bool, values: dict[str, Any]) -> Report:
    from pinfold.workloads.embedded import EmbeddedOptions, EmbeddedRun
    from pinfold.workloads.workers import count_distinct_blocks

    group_blocks = values["group_blocks"]
    block_bytes = values["block_bytes"]
    requests = replay.requests
    slots = replay.capacity
    if slots == 0:
        slots = max(group_blocks, count_distinct_blocks(requests) // 3)
    defaults = DirectoryConfig()
    workload = EmbeddedOptions(
        group_blocks,
        slots,
        values["policy"],
        defaults.high,
        defaults.low,
        with_bytes=with_bytes,
        block_bytes=block_bytes,
        run=values["run"],
    )
    last_decile = -1

    def print_progress(done: int) -> None:
        nonlocal last_decile
        if done * 10 // len(requests) > last_decile:
            last_decile = done * 10 // len(requests)
            _print_stderr(f"{done} of {len(requests)} requests")

    report = EmbeddedRun(workload, requests, print_progress).run()
    report.seed = values["seed"]
    return report


@click.command("soak")
@click.option(
    "--minutes",
    type=click.FloatRange(0.1, 100_000),
    default=20,
    show_default=True,
    help="Duration in minutes.",
)
@click.option(
    "--seed",
    type=click.IntRange(0, 2**62),
    default=0,
    show_default=True,
    help="Random seed for the faults and workload.",
)
@CLIENTS_OPTION
@click.option(
    "--faults",
    metavar="KINDS",
    help=(
        "Inject these faults under a paced load and check service: all, or a comma-separated "
        "list of kill, pause, partition, one-way, latency, bandwidth, slow-dns, and slow-, hung- "
        "or full- with disk or store. Each runs at least once."
    ),
)
@click.option(
    "--bucket",
    metavar="URL",
    help="With --faults, keep the shared store in a new prefix under s3://BUCKET/PREFIX.",
)
@KEEP_OPTION
@REPORT_OPTION
@pass_cli
def run_soak_command(
    cli: CliContext,
    minutes: float,
    seed: int,
    clients: int,
    faults: str | None,
    bucket: str | None,
    keep: bool,
    report: Path | None,
) -> int:
    """Run a soak test with continuous faults.

    Runs the demo workload with default settings while injecting kills, pauses and full disks. Exits
    with 1 on a corrupt read, an unexplained lost write, an unexpected process exit, a memory or
    file descriptor leak, or an inconsistent client history.
    """
    from pinfold.workloads.demo import WorkloadOptions
    from pinfold.workloads.soak.run import SoakRun

    check_report_folder(report)
    options = WorkloadOptions(
        "soak", seed, "", REQUESTS, clients, group_blocks=8, minutes=minutes, keep=keep
    )
    command = ["pinfold", "soak", "--minutes", f"{minutes:g}", "--seed", str(seed)]
    if bucket is not None:
        if faults is None or not bucket.startswith("s3://"):
            raise click.UsageError("--bucket takes s3://BUCKET/PREFIX, and needs --faults")
        command += ["--bucket", bucket := bucket.rstrip("/")]
    if faults is None:
        return _run_workload(
            cli,
            SoakRun(options, _print_stderr),
            [*command, "--clients", str(clients)],
            report,
        )
    from pinfold.workloads.soak.fault_soak import FaultSoak, parse_fault_kinds

    if _is_given("clients"):
        raise click.UsageError(
            "--clients cannot be combined with --faults, whose load uses one connection"
        )
    try:
        kinds = parse_fault_kinds(faults)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--faults") from None
    return _run_workload(
        cli,
        FaultSoak(options, _print_stderr, kinds, bucket or ""),
        [*command, "--faults", ",".join(kinds)],
        report,
    )


COMMANDS = (run_demo_command, run_replay_command, run_soak_command)
