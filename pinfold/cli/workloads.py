"""`demo`, `replay` and `soak`: commands that run a workload on a cluster and audit the result."""

from __future__ import annotations

import re
import shlex
import signal
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from types import FrameType, TracebackType
from typing import TYPE_CHECKING, Final, Self

import click

from pinfold.cli.common import F, Given, pass_given, shared
from pinfold.core.directory.policy.policies import ADAPTIVE, POLICIES
from pinfold.core.directory.state import DirectoryConfig
from pinfold.settings.units import about_size, parse_size_bytes

if TYPE_CHECKING:
    from pinfold.workloads.demo import JobOptions, JobRun
    from pinfold.workloads.report import Report

REQUESTS: Final = 900
"""How many requests the built-in generator makes by default."""

REQUESTS_MIN: Final = 20

UNBOUNDED: Final = "unbounded"


class _Judged:
    """A context manager that prints the command to reproduce a run, unless `passed` is set."""

    def __init__(self, command: list[str]) -> None:
        self.command = command
        self.passed = False

    def __enter__(self) -> Self:
        self._before = signal.signal(signal.SIGTERM, _interrupt)
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        signal.signal(signal.SIGTERM, self._before)
        if not self.passed and not isinstance(error, KeyboardInterrupt):
            click.echo(f"REPRODUCE: {shlex.join(self.command)}", err=True)


def _interrupt(_number: int, _frame: FrameType | None) -> None:
    """Handle SIGTERM like Ctrl-C: the workload stops its processes and removes its folder."""
    raise KeyboardInterrupt


def _capacity(_context: click.Context, parameter: click.Parameter, text: str | None) -> str | None:
    if text is not None and text != UNBOUNDED and re.fullmatch(r"\d+blocks", text) is None:
        try:
            parse_size_bytes(text)
        except ValueError:
            what = f"takes {UNBOUNDED}, blocks such as 1500blocks, or a size such as 64MiB"
            raise click.BadParameter(what, param=parameter) from None
    return text


def slots_of(text: str | None, block_bytes: int, default: int | None) -> int | None:
    """Convert a `--capacity` value to a number of blocks, or None if it is unbounded."""
    if text is None:
        return default
    if text == UNBOUNDED:
        return None
    if text.endswith("blocks"):
        return int(text.removesuffix("blocks"))
    return parse_size_bytes(text) // block_bytes


MODELS: Final = {"8b": 2 * 2**20, "70b": 5 * 2**20}
"""KV bytes per 16 tokens: K and V for 32 or 80 layers, 8 heads, head size 128, 2-byte values."""


def _of_model(context: click.Context, _: click.Parameter, model: str | None) -> None:
    """Default the block size to the model's. An explicit --block-bytes takes precedence."""
    if model is not None:
        context.default_map = {**(context.default_map or {}), "block_bytes": MODELS[model]}


def _job_options(command: F) -> F:
    file = click.Path(dir_okay=False, path_type=Path)
    for flag, kind, default, metavar, text in (
        ("--report", file, None, "FILE", "Write an HTML report with plots to this file."),
        ("--block-bytes", click.IntRange(1, 1 << 26), 4_096, "N", "Block size."),
        ("--group-blocks", click.IntRange(1, 256), 4, "N", "Consecutive blocks in a group."),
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
            "A trace in the Mooncake format, instead of the built-in generator.",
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
    sizes = click.Choice(tuple(MODELS))
    model = click.option(
        "--model",
        type=sizes,
        callback=_of_model,
        expose_value=False,
        is_eager=True,
        help="Size blocks to hold 16 tokens of this model.",
    )
    return model(command)


def check_report(report: Path | None) -> None:
    if report is not None and not report.absolute().parent.is_dir():
        raise click.BadParameter(
            f"there is no folder {report.absolute().parent}", param_hint="--report"
        )


def _say(sentence: str) -> None:
    click.echo(sentence, err=True)


def _conclude(given: Given, report: Report, page: Path | None) -> int:
    """Print a workload's result, write the HTML report if requested, and return the exit code."""
    given.data(report.to_json(), lambda: _lines(report))
    if given.as_json:
        for line in _problems(report):
            _say(line)
    if page is not None:
        report.write_html(page)
        _say(f"report: {page}")
    return 0 if report.ok else 1


def _lines(report: Report) -> list[str]:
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
        "data": f"{about_size(tally.bytes_verified)} verified, {tally.wrong_bytes} wrong bytes",
        "audit": (
            f"{report.violations} violations, {report.leaked_holds} leaked holds, "
            f"{report.orphan_copies} orphaned copies"
        ),
    }
    lines = [f"{name:16} {text}" for name, text in rows.items()]
    lines += [f"{count:<16} {what}" for what, count in report.losses.items()]
    lines += [
        f"{name:16} {one.told}" for name, one in report.growth.items() if report.job == "soak"
    ]
    return [*lines, *_problems(report), "passed" if report.ok else "FAILED"]


def _problems(report: Report) -> list[str]:
    return [
        f"PROBLEM          {problem}" + (f" ({count} times)" if count > 1 else "")
        for problem, count in Counter(report.problems).items()
    ]


@click.command()
@click.option(
    "--clients",
    type=click.IntRange(1, 16),
    default=3,
    show_default=True,
    help="Number of client processes.",
)
@click.option("--keep", is_flag=True, help="Keep the cluster's data folder.")
@_job_options
@shared
@pass_given
def demo(
    given: Given,
    seed: int,
    trace: str,
    requests: int | None,
    group_blocks: int,
    block_bytes: int,
    report: Path | None,
    clients: int,
    keep: bool,
) -> int:
    """Run a demo cluster with injected faults.

    Clients verify every byte during migrations, three process kills and a pause. Memory holds a
    third of the trace's working set. Exits with 1 on any invariant violation, corrupt read, leaked
    hold or orphaned copy.
    """
    from pinfold.workloads.demo import JobOptions, JobRun

    check_report(report)
    count = requests if requests is not None or trace else REQUESTS
    options = JobOptions("demo", seed, trace, count, clients, group_blocks, block_bytes, keep=keep)
    return _run(given, lambda: JobRun(options, _say), _again(options), report)


def _again(options: JobOptions, *more: str) -> list[str]:
    """Return the command line that reproduces a run."""
    command = ["pinfold", options.job, "--seed", str(options.seed)]
    if options.trace:
        command += ["--trace", options.trace]
    if options.requests is not None:
        command += ["--requests", str(options.requests)]
    for name in ("clients", "group_blocks", "block_bytes"):
        command += ["--" + name.replace("_", "-"), str(getattr(options, name))]
    return [*command, *more]


def _run(given: Given, make: Callable[[], JobRun], command: list[str], page: Path | None) -> int:
    """Create and run a workload, and return the exit code. Creating it rejects an invalid trace."""
    job = make()
    if job.options.faults and len(job.requests) < REQUESTS_MIN:
        raise click.UsageError(
            f"a demo needs at least {REQUESTS_MIN} requests to space out its faults"
        )
    with _Judged(command) as judged:
        report = job.run()
        judged.passed = report.ok
        return _conclude(given, report, page)


@click.command()
@click.option(
    "--embedded", is_flag=True, help="Run in one process with one client, for exact hit counts."
)
@click.option("--no-bytes", is_flag=True, help="With --embedded: omit payloads.")
@click.option(
    "--capacity",
    callback=_capacity,
    metavar="SIZE|unbounded",
    help="Total node capacity: 64MiB, 1500blocks or unbounded.",
)
@click.option(
    "--policy",
    type=click.Choice(sorted(POLICIES)),
    default=ADAPTIVE,
    show_default=True,
    help="Eviction policy.",
)
@click.option(
    "--clients",
    type=click.IntRange(1, 16),
    default=3,
    show_default=True,
    help="Number of client processes.",
)
@_job_options
@shared
@pass_given
def replay(
    given: Given,
    seed: int,
    trace: str,
    requests: int | None,
    group_blocks: int,
    block_bytes: int,
    report: Path | None,
    clients: int,
    policy: str,
    capacity: str | None,
    no_bytes: bool,
    embedded: bool,
) -> int:
    """Replay a request trace without faults.

    By default the nodes hold a third of the trace's working set, and a shared store adds half of
    their capacity.
    """
    check_report(report)
    if no_bytes and not embedded:
        raise click.UsageError("--no-bytes requires --embedded")
    count = requests if requests is not None or trace else REQUESTS
    if embedded:
        return _embedded(
            given,
            (seed, trace, count),
            (group_blocks, block_bytes, policy, capacity, not no_bytes),
            report,
        )
    from pinfold.workloads.demo import JobOptions, JobRun

    options = JobOptions(
        "replay",
        seed,
        trace,
        count,
        clients,
        group_blocks,
        block_bytes,
        slots_of(capacity, block_bytes, 0),
        policy,
        faults=False,
    )
    more = ("--policy", policy, *(("--capacity", capacity) if capacity else ()))
    return _run(given, lambda: JobRun(options, _say), _again(options, *more), report)


def _embedded(
    given: Given,
    source: tuple[int, str, int | None],
    shape: tuple[int, int, str, str | None, bool],
    page: Path | None,
) -> int:
    from pinfold.workloads.embedded import EmbeddedJob, EmbeddedRun
    from pinfold.workloads.workers import distinct_blocks, load_requests

    (seed, trace, count), (group_blocks, block_bytes, policy, capacity, with_bytes) = source, shape
    requests = load_requests(trace, seed, count)
    slots = slots_of(capacity, block_bytes, max(group_blocks, distinct_blocks(requests) // 3))
    shipped = DirectoryConfig()
    job = EmbeddedJob(
        group_blocks,
        slots,
        policy,
        shipped.high,
        shipped.low,
        with_bytes=with_bytes,
        block_bytes=block_bytes,
    )
    said = -1

    def progress(done: int) -> None:
        nonlocal said
        if done * 10 // len(requests) > said:
            said = done * 10 // len(requests)
            _say(f"{done} of {len(requests)} requests")

    found = EmbeddedRun(job, requests, progress).run()
    found.seed = seed
    return _conclude(given, found, page)


@click.command()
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
@click.option(
    "--clients",
    type=click.IntRange(1, 16),
    default=3,
    show_default=True,
    help="Number of client processes.",
)
@click.option(
    "--faults",
    metavar="KINDS",
    help=(
        "Inject these faults under a paced load and check service: all, or a comma-separated "
        "list of kill, pause, partition, one-way, latency, bandwidth, slow-dns, and slow-, hung- "
        "or full- with disk or store. Each runs at least once."
    ),
)
@click.option("--keep", is_flag=True, help="Keep the cluster's data folder.")
@click.option(
    "--report",
    type=click.Path(dir_okay=False, path_type=Path),
    metavar="FILE",
    help="Write an HTML report with plots to this file.",
)
@shared
@pass_given
def soak(
    given: Given,
    minutes: float,
    seed: int,
    clients: int,
    faults: str | None,
    keep: bool,
    report: Path | None,
) -> int:
    """Run a soak test with continuous faults.

    Runs the demo workload with default settings while injecting kills, pauses and full disks. Exits
    with 1 on a corrupt read, an unexplained lost write, an unexpected process exit, a memory or
    file descriptor leak, or an inconsistent client history.
    """
    from pinfold.workloads.demo import JobOptions
    from pinfold.workloads.soak import SoakRun

    check_report(report)
    options = JobOptions(
        "soak", seed, "", REQUESTS, clients, group_blocks=8, minutes=minutes, keep=keep
    )
    again = ["pinfold", "soak", "--minutes", f"{minutes:g}", "--seed", str(seed)]
    if faults is None:
        return _run(
            given, lambda: SoakRun(options, _say), [*again, "--clients", str(clients)], report
        )
    from pinfold.workloads.fault_soak import FaultSoak, parse_kinds

    if (
        click.get_current_context().get_parameter_source("clients")
        is not click.core.ParameterSource.DEFAULT
    ):
        raise click.UsageError(
            "--clients cannot be combined with --faults, whose load uses one connection"
        )
    try:
        kinds = parse_kinds(faults)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--faults") from None
    return _run(
        given,
        lambda: FaultSoak(options, _say, kinds),
        [*again, "--faults", ",".join(kinds)],
        report,
    )


COMMANDS = (demo, replay, soak)
