"""Data commands: `put` and `get` transfer groups; `stat`, `ls` and `locate` inspect them."""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from hashlib import blake2b
from pathlib import Path
from typing import Any, BinaryIO

import click

from pinfold.backends.checksums import CHECKSUM_NAMES, compute_checksums, get_checksum_function
from pinfold.backends.tier import TierRefused
from pinfold.cli.calls import CliConnection, make_refusal
from pinfold.cli.common import (
    DURATION,
    GROUP,
    SIZE,
    CliContext,
    pass_cli,
    strip_byte_order_mark,
    to_json_value,
)
from pinfold.cli.node_names import resolve_node_name
from pinfold.client.calls import verify_checksums
from pinfold.core import answers, commands
from pinfold.core.client import calls
from pinfold.core.commands import Spec
from pinfold.core.ids import (
    COPIES_MAX,
    GroupId,
    Key,
    Layout,
    MovePolicy,
    NodeName,
    State,
    Tier,
    group_id,
)
from pinfold.settings.units import format_count, format_rounded_size


def _parse_range(context: click.Context, parameter: click.Parameter, text: str) -> tuple[int, int]:
    first, colon, last = text.partition(":")
    if not colon or not first.isdigit() or not last.isdigit() or int(first) > int(last):
        raise click.BadParameter(f"takes FIRST:LAST, not {text!r}", context, parameter)
    return int(first), int(last)


RANGE_OPTION_ARGS = {
    "default": "0:0",
    "callback": _parse_range,
    "metavar": "FIRST:LAST",
    "show_default": True,
}


@click.command("put")
@click.argument("source", default="-", type=click.File("rb"), metavar="[FILE]")
@click.option("--tenant", default="default", show_default=True, help="Tenant that owns the data.")
@click.option("--model", default="bytes", show_default=True, help="Model that produced the data.")
@click.option(
    "--model-revision",
    default="0",
    type=strip_byte_order_mark,
    metavar="TEXT",
    show_default=True,
    help="Model revision.",
)
@click.option(
    "--prefix", default="", help="Hash of the whole prefix.  [default: a hash of the input so far]"
)
@click.option("--layers", help="Layer range.", **RANGE_OPTION_ARGS)  # type: ignore[arg-type]
@click.option("--heads", help="Head range.", **RANGE_OPTION_ARGS)  # type: ignore[arg-type]
@click.option("--tokens", help="Token range.", **RANGE_OPTION_ARGS)  # type: ignore[arg-type]
@click.option("--dtype", default="uint8", show_default=True, help="Element type of the data.")
@click.option(
    "--checksum",
    default="xxh3",
    show_default=True,
    type=click.Choice(CHECKSUM_NAMES),
    help="Block checksum algorithm.",
)
@click.option(
    "--block-bytes",
    type=SIZE,
    help="Size of a block; the last may be smaller.  [default: blocks.bytes]",
)
@click.option(
    "--group-blocks",
    default=8,
    show_default=True,
    type=click.IntRange(1, 4096),
    help="Blocks per group.",
)
@click.option("--node", default="", help="Preferred node. By default the directory chooses.")
@click.option(
    "--tier",
    default="dram",
    show_default=True,
    type=click.Choice(("dram", "ssd")),
    help="Preferred tier.",
)
@click.option(
    "--copies",
    default=1,
    type=click.IntRange(1, COPIES_MAX),
    help="Wait until this many nodes hold each group.",
)
@click.option("--request", default="", help="Request ID to label the groups with.")
@click.option(
    "--priority",
    default=0,
    help="Higher values delay eviction under the `adaptive` and `cost` policies.",
)
@click.option(
    "--recompute-cost", default=0, help="Higher values delay eviction under the `cost` policy."
)
@click.option(
    "--ttl",
    default="0",
    type=DURATION,
    help="Idle time after which it expires (policies `adaptive` and `ttl`).",
)
@pass_cli
def run_put_command(cli: CliContext, /, source: BinaryIO, **options: Any) -> None:
    """Store a file or stdin as block groups.

    Prints the ID of each group, in order.
    """
    settings = cli.config.settings
    group_blocks = options.pop("group_blocks")
    block_bytes = options.pop("block_bytes") or settings.blocks.bytes
    results: list[dict[str, Any]] = []
    try:
        get_checksum_function(options["checksum"])
    except TierRefused as error:
        raise click.UsageError(str(error)) from None
    sizes: deque[tuple[int, ...]] = deque()

    def make_put_ops(node: NodeName) -> Iterator[calls.PutGroup]:
        for spec, blocks in _split_into_groups(source, block_bytes, group_blocks, options):
            sizes.append(spec.sizes)
            yield calls.PutGroup(
                spec,
                compute_checksums(spec.checksum, blocks),
                tuple(blocks),
                node,
                Tier[options["tier"].upper()],
                options["request"],
                copies=options["copies"],
            )

    with CliConnection(cli) as conn:
        node = resolve_node_name(cli, conn, options["node"])
        for stored in conn.call_pipelined(make_put_ops(node)):
            entry = {"group": stored.group, "copy": stored.copy, "created": stored.created}
            results.append(entry | {"blocks": len(sizes[0]), "bytes": sum(sizes.popleft())})
            if not cli.as_json:
                click.echo(stored.group.hex())
    if not results:
        raise click.UsageError("there is nothing to put: the input is empty")
    _print_totals(cli, results)


def _print_totals(cli: CliContext, results: list[dict[str, Any]]) -> None:
    total = sum(entry["bytes"] for entry in results)
    noun = "group" if len(results) == 1 else "groups"
    cli.print_progress(f"{len(results)} {noun}, {format_rounded_size(total)}")
    if cli.as_json:
        cli.print_result({"groups": results, "bytes": total})


def _split_into_groups(
    source: BinaryIO, block_bytes: int, group_blocks: int, options: dict[str, Any]
) -> Iterator[tuple[Spec, list[bytes]]]:
    """Split the input into groups, and yield each group's spec and blocks.

    A group's prefix hashes all input up to the group's end, so equal keys imply equal bytes. With
    `--prefix`, the user is responsible for that property.
    """
    chain = b""
    root = ""
    parent = None
    index = 0
    while True:
        blocks = []
        for _ in range(group_blocks):
            block = _read_full_block(source, block_bytes)
            if block:
                blocks.append(block)
            if len(block) < block_bytes:
                break
        if not blocks:
            return
        chain = blake2b(chain + b"".join(blocks), digest_size=16).digest()
        prefix = chain.hex()
        if options["prefix"]:
            prefix = options["prefix"] + (f"/{index}" if index else "")
        root = root or prefix
        key = Key(
            options["tenant"],
            options["model"],
            options["model_revision"],
            Layout(options["dtype"]),
            prefix,
            len(blocks),
            options["layers"],
            options["heads"],
            options["tokens"],
            root,
        )
        group = group_id(key)
        yield (
            Spec(
                group,
                key,
                tuple(map(len, blocks)),
                (),
                options["request"],
                "",
                parent,
                options["priority"],
                options["recompute_cost"],
                options["ttl"],
                options["checksum"],
            ),
            blocks,
        )
        parent = group
        index += 1
        if len(blocks[-1]) < block_bytes:
            return


def _read_full_block(source: BinaryIO, size: int) -> bytes:
    """Read `size` bytes, or fewer at the end of the input. A single read of a pipe may be short."""
    parts = []
    remaining = size
    while remaining:
        part = source.read(remaining)
        if not part:
            break
        parts.append(part)
        remaining -= len(part)
    return b"".join(parts)


@click.command("get")
@click.argument("groups", nargs=-1, required=True, type=GROUP, metavar="GROUP...")
@click.option(
    "--output",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Output file, created atomically.",
)
@click.option(
    "--policy",
    default="source",
    show_default=True,
    help="What to do if a group is migrating.",
    type=click.Choice([each.name.lower() for each in MovePolicy]),
)
@click.option("--near", default="", help="Preferred node to read from.")
@pass_cli
def run_get_command(
    cli: CliContext, groups: tuple[GroupId, ...], output: Path | None, policy: str, near: str
) -> None:
    """Read groups to stdout or a file.

    Concatenates the groups in order and verifies every block's checksum.
    """
    if cli.as_json and output is None:
        raise click.UsageError("data and JSON can't both go to stdout: pass --output FILE")
    partial = output.with_name(f".{output.name}.part") if output is not None else None
    results: list[dict[str, Any]] = []
    try:
        with CliConnection(cli) as conn, _open_output(partial) as target:
            preferred = resolve_node_name(cli, conn, near)
            ops = [calls.GetGroup(group, MovePolicy[policy.upper()], preferred) for group in groups]
            for group, result in zip(
                groups, map(verify_checksums, conn.call_pipelined(ops)), strict=True
            ):
                for block in result.data:
                    target.write(block)
                size = sum(memoryview(block).nbytes for block in result.data)
                results.append(
                    {
                        "group": group,
                        "copy": result.route.copy,
                        "node": result.route.node,
                        "tier": result.tier,
                        "bytes": size,
                    }
                )
        if partial is not None and output is not None:
            partial.rename(output)
    except BaseException:
        if partial is not None:
            with suppress(OSError):
                partial.unlink()
        raise
    _print_totals(cli, results)


@contextmanager
def _open_output(path: Path | None) -> Iterator[BinaryIO]:
    """Open the output file, or yield stdout and leave it open. A bad path is a usage error."""
    try:
        output = nullcontext(sys.stdout.buffer) if path is None else path.open("wb")
    except OSError as error:
        raise click.UsageError(f"cannot write {path}: {error.strerror}") from None
    with output as file:
        try:
            yield file
        finally:
            file.flush()


def describe_group(conn: CliConnection, group: GroupId) -> answers.Described:
    """Return a group's record from the directory. Raises CallFailed (UnknownGroup)."""
    answer: answers.Described = conn.send_query(commands.Describe(conn.config.client, "", group))
    return answer


@click.command("stat")
@click.argument("group", type=GROUP)
@pass_cli
def run_stat_command(cli: CliContext, group: GroupId) -> None:
    """Show a group's state, copies and holds."""
    with CliConnection(cli) as conn:
        record = describe_group(conn, group)
    cli.print_result(
        {"group": group} | to_json_value(record), lambda: _format_record(group, record)
    )


def _format_record(group: GroupId, record: answers.Described) -> list[str]:
    key = record.spec.key
    reason = f" ({record.reason.name.lower()})" if record.reason else ""
    leaving = " leaving" if record.leaving else ""
    lines = [
        f"group    {group.hex()}",
        (
            f"key      {key.tenant} {key.model}@{key.model_revision} prefix {key.prefix} tokens "
            f"{key.tokens[0]}:{key.tokens[1]}"
        ),
        (
            f"size     {record.spec.size_bytes} bytes, "
            f"{format_count(len(record.spec.sizes), 'block')} of "
            f"{key.layout.dtype}, {record.spec.checksum}"
        ),
        (
            f"state    {record.state.name}{reason}{leaving} epoch {record.epoch} version "
            f"{record.version}"
        ),
        f"used     {record.access_count} times",
    ]
    if record.spec.members:
        run = f"{record.spec.group.hex()}, {format_count(len(record.spec.members), 'chunk')}"
        lines.insert(1, f"run      {run}; the lines below describe the whole run")
    for copy in record.copies:
        absent = " absent" if copy.absent else ""
        lines.append(
            f"copy     {copy.copy} {copy.role.name}{absent} at {copy.node} {copy.tier.name} with "
            f"{format_count(copy.pins, 'pin')}"
        )
    for hold in record.holds:
        on_copy = f" on {hold.copy}" if hold.kind == 0 else ""
        session = f" of session {hold.session_name}" if hold.session_name else ""
        lines.append(
            f"hold     {hold.hold} "
            f"{hold.kind.name}{on_copy}{session}{f' for {hold.request}' if hold.request else ''}"
        )
    return lines


def iter_groups(conn: CliConnection, limit: int, **filters: Any) -> Iterator[answers.GroupLine]:
    """Yield up to `limit` groups (0 for all) in ID order, fetching one page at a time."""
    after = GroupId(b"")
    remaining = limit or sys.maxsize
    while remaining > 0:
        query = commands.ListGroups(conn.config.client, "", after, min(remaining, 500), **filters)
        page: answers.Listed = conn.send_query(query)
        yield from page.groups[:remaining]
        remaining -= len(page.groups)
        if not page.more:
            return
        after = page.last


@click.command("ls")
@click.option("--tenant", default="", help="Filter by tenant.")
@click.option("--model", default="", help="Filter by model.")
@click.option(
    "--revision",
    default="",
    type=strip_byte_order_mark,
    metavar="TEXT",
    help="Filter by model revision. NAME also matches NAME#VARIANT.",
)
@click.option("--node", default="", help="Filter by node or shared store.")
@click.option("--request", default="", help="Filter by request ID.")
@click.option("--block", default="", help="Filter by block ID.")
@click.option(
    "--limit", default=0, type=click.IntRange(min=0), help="Maximum number of groups; 0 for all."
)
@pass_cli
def run_ls_command(cli: CliContext, /, limit: int, **filters: Any) -> None:
    """List groups in ID order."""
    with CliConnection(cli) as conn:
        filters["node"] = resolve_node_name(cli, conn, filters["node"])
        groups = list(iter_groups(conn, limit, **filters))
    cli.print_result({"groups": groups}, lambda: [format_group_line(line) for line in groups])


def format_group_line(line: answers.GroupLine) -> str:
    """Format one group as a line of `pinfold ls`."""
    location = f"{line.node or '-'}/{line.tier.name if line.node else '-'}"
    holds = f"pins {line.pins} refs {line.refs}"
    details = (
        f"{line.size_bytes:>10} B  epoch {line.epoch}  {holds}  {line.tenant} {line.model} "
        f"{line.model_revision}"
    ).rstrip() + (f"  run of {line.chunks}" if line.chunks > 1 else "")
    return f"{line.group.hex()}  {line.state.name:13}  {location:16}  {details}"


@click.command("locate")
@click.argument("groups", nargs=-1, required=True, type=GROUP, metavar="GROUP...")
@click.option(
    "--each", is_flag=True, help="Locate every group, not just the longest readable prefix."
)
@click.option("--near", default="", help="Preferred node to read from.")
@pass_cli
def run_locate_command(cli: CliContext, groups: tuple[GroupId, ...], each: bool, near: str) -> None:
    """Show where groups can be read.

    Exits with 6 if the first group (with --each, any group) is not readable.
    """
    with CliConnection(cli) as conn:
        preferred = resolve_node_name(cli, conn, near)
        query = commands.Locate(conn.config.client, "", groups, not each, False, preferred)
        located: answers.Located = conn.send_query(query)
    missing = [
        {"group": entry.group, "state": "" if entry.state < 0 else State(entry.state).name}
        for entry in located.missing
    ]
    cli.print_result(
        {"routes": located.routes, "missing": missing},
        lambda: [_format_route(route) for route in located.routes],
    )
    if located.missing and (each or not located.routes):
        first = located.missing[0]
        if first.state < 0:
            raise make_refusal("UnknownGroup", f"{first.group.hex()} is not known")
        name = first.group.hex()
        raise make_refusal(
            "Unreadable",
            f"{name} is {State(first.state).name} and has no readable copy: see `pinfold stat "
            f"{name}`",
        )


def _format_route(route: answers.Route) -> str:
    moving = "  moving" if route.moving else ""
    location = f"{route.node}/{route.tier.name}"
    return (
        f"{route.group.hex()}  {route.copy}  {location:16}  {route.size_bytes:>10} B  "
        f"{route.address or 'a store'}{moving}"
    )


COMMANDS = (run_put_command, run_get_command, run_stat_command, run_ls_command, run_locate_command)
