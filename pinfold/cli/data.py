"""Data commands: `put` and `get` transfer groups; `stat`, `ls` and `locate` inspect them."""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from hashlib import blake2b
from pathlib import Path
from typing import Any, BinaryIO

import click

from pinfold.backends.checksums import NAMES, checksum, checksums
from pinfold.backends.tier import TierRefused
from pinfold.cli.calls import Caller, refused
from pinfold.cli.common import DURATION, GROUP, SIZE, Given, pass_given, plain, shared
from pinfold.client.calls import verified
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
from pinfold.settings.units import about_size


def _range(context: click.Context, parameter: click.Parameter, text: str) -> tuple[int, int]:
    first, colon, last = text.partition(":")
    if not colon or not first.isdigit() or not last.isdigit() or int(first) > int(last):
        raise click.BadParameter(f"takes FIRST:LAST, not {text!r}", context, parameter)
    return int(first), int(last)


RANGE = {"default": "0:0", "callback": _range, "metavar": "FIRST:LAST", "show_default": True}


@click.command()
@click.argument("source", default="-", type=click.File("rb"), metavar="[FILE]")
@click.option("--tenant", default="default", show_default=True, help="Tenant that owns the data.")
@click.option("--model", default="bytes", show_default=True, help="Model that produced the data.")
@click.option("--model-revision", default="0", show_default=True, help="Model revision.")
@click.option(
    "--prefix", default="", help="Hash of the whole prefix.  [default: a hash of the input so far]"
)
@click.option("--layers", help="Layer range.", **RANGE)  # type: ignore[arg-type]
@click.option("--heads", help="Head range.", **RANGE)  # type: ignore[arg-type]
@click.option("--tokens", help="Token range.", **RANGE)  # type: ignore[arg-type]
@click.option("--dtype", default="uint8", show_default=True, help="Element type of the data.")
@click.option(
    "--checksum",
    default="xxh3",
    show_default=True,
    type=click.Choice(NAMES),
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
@shared
@pass_given
def put(given: Given, /, source: BinaryIO, **options: Any) -> None:
    """Store a file or stdin as block groups.

    Prints the ID of each group, in order.
    """
    own = given.config.settings
    group_blocks = options.pop("group_blocks")
    block_bytes = options.pop("block_bytes") or own.blocks.bytes
    done: list[dict[str, Any]] = []
    try:
        checksum(options["checksum"])
    except TierRefused as error:
        raise click.UsageError(str(error)) from None
    sizes: deque[tuple[int, ...]] = deque()

    def puts() -> Iterator[calls.PutGroup]:
        for spec, blocks in _groups(source, block_bytes, group_blocks, options):
            sizes.append(spec.sizes)
            yield calls.PutGroup(
                spec,
                checksums(spec.checksum, blocks),
                tuple(blocks),
                NodeName(options["node"]),
                Tier[options["tier"].upper()],
                options["request"],
                copies=options["copies"],
            )

    with Caller(given) as caller:
        for stored in caller.each(puts()):
            line = {"group": stored.group, "copy": stored.copy, "created": stored.created}
            done.append(line | {"blocks": len(sizes[0]), "bytes": sum(sizes.popleft())})
            if not given.as_json:
                click.echo(stored.group.hex())
    if not done:
        raise click.UsageError("there is nothing to put: the input is empty")
    given.say_aside(f"{len(done)} groups, {about_size(sum(line['bytes'] for line in done))}")
    if given.as_json:
        given.data({"groups": done, "bytes": sum(line["bytes"] for line in done)})


def _groups(
    source: BinaryIO, block_bytes: int, group_blocks: int, options: dict[str, Any]
) -> Iterator[tuple[Spec, list[bytes]]]:
    """Split the input into groups, and yield each group's spec and blocks.

    A group's prefix hashes all input up to the group's end, so equal keys imply equal bytes. With
    `--prefix`, the user is responsible for that property.
    """
    chain, root, parent, number = b"", "", None, 0
    while True:
        blocks = []
        for _ in range(group_blocks):
            block = _read_whole(source, block_bytes)
            if block:
                blocks.append(block)
            if len(block) < block_bytes:
                break
        if not blocks:
            return
        chain = blake2b(chain + b"".join(blocks), digest_size=16).digest()
        prefix = chain.hex()
        if options["prefix"]:
            prefix = options["prefix"] + (f"/{number}" if number else "")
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
        parent, number = group, number + 1
        if len(blocks[-1]) < block_bytes:
            return


def _read_whole(source: BinaryIO, size: int) -> bytes:
    """Read `size` bytes, or fewer at the end of the input. A single read of a pipe may be short."""
    parts, left = [], size
    while left:
        part = source.read(left)
        if not part:
            break
        parts.append(part)
        left -= len(part)
    return b"".join(parts)


@click.command()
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
@shared
@pass_given
def get(
    given: Given, groups: tuple[GroupId, ...], output: Path | None, policy: str, near: str
) -> None:
    """Read groups to stdout or a file.

    Concatenates the groups in order and verifies every block's checksum.
    """
    if given.as_json and output is None:
        raise click.UsageError("data and JSON can't both go to stdout: pass --output FILE")
    partial = output.with_name(f".{output.name}.part") if output is not None else None
    done: list[dict[str, Any]] = []
    try:
        with Caller(given) as caller, Opened(partial) as target:
            ops = [
                calls.GetGroup(group, MovePolicy[policy.upper()], NodeName(near))
                for group in groups
            ]
            for group, got in zip(groups, map(verified, caller.each(ops)), strict=True):
                for block in got.data:
                    target.write(block)
                size = sum(memoryview(block).nbytes for block in got.data)
                done.append(
                    {
                        "group": group,
                        "copy": got.route.copy,
                        "node": got.route.node,
                        "tier": got.tier,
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
    total = sum(line["bytes"] for line in done)
    given.say_aside(f"{len(done)} groups, {about_size(total)}")
    if given.as_json:
        given.data({"groups": done, "bytes": total})


class Opened:
    """A context manager for the output file, or for stdout, which is left open.

    A file that cannot be opened is a usage error.
    """

    def __init__(self, path: Path | None) -> None:
        self._path = path

    def __enter__(self) -> Any:
        if self._path is None:
            self._file: Any = sys.stdout.buffer
            return self._file
        try:
            self._file = self._path.open("wb")
        except OSError as error:
            raise click.UsageError(f"cannot write {self._path}: {error.strerror}") from None
        return self._file

    def __exit__(self, *_exception: object) -> None:
        self._file.flush()
        if self._path is not None:
            self._file.close()


def described(caller: Caller, group: GroupId) -> answers.Described:
    """Return a group's record from the directory. Raises CallFailed (UnknownGroup)."""
    answer: answers.Described = caller.ask(commands.Describe(caller.config.client, "", group))
    return answer


@click.command()
@click.argument("group", type=GROUP)
@shared
@pass_given
def stat(given: Given, group: GroupId) -> None:
    """Show a group's state, copies and holds."""
    with Caller(given) as caller:
        record = described(caller, group)
    given.data({"group": group} | plain(record), lambda: _record_lines(group, record))


def _record_lines(group: GroupId, record: answers.Described) -> list[str]:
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
            f"size     {record.spec.size_bytes} bytes, {len(record.spec.sizes)} blocks of "
            f"{key.layout.dtype}, {record.spec.checksum}"
        ),
        (
            f"state    {record.state.name}{reason}{leaving} epoch {record.epoch} version "
            f"{record.version}"
        ),
        f"used     {record.access_count} times",
    ]
    for copy in record.copies:
        absent = " absent" if copy.absent else ""
        lines.append(
            f"copy     {copy.copy} {copy.role.name}{absent} at {copy.node} {copy.tier.name} with "
            f"{copy.pins} pins"
        )
    for hold in record.holds:
        of = f" on {hold.copy}" if hold.kind == 0 else ""
        session = f" of session {hold.session_name}" if hold.session_name else ""
        lines.append(
            f"hold     {hold.hold} "
            f"{hold.kind.name}{of}{session}{f' for {hold.request}' if hold.request else ''}"
        )
    return lines


def pages(caller: Caller, limit: int, **filters: Any) -> Iterator[answers.GroupLine]:
    """Yield up to `limit` groups (0 for all) in ID order, fetching one page at a time."""
    after, left = GroupId(b""), limit or sys.maxsize
    while left > 0:
        query = commands.ListGroups(caller.config.client, "", after, min(left, 500), **filters)
        page: answers.Listed = caller.ask(query)
        yield from page.groups[:left]
        left -= len(page.groups)
        if not page.more:
            return
        after = page.last


@click.command()
@click.option("--tenant", default="", help="Filter by tenant.")
@click.option("--model", default="", help="Filter by model.")
@click.option(
    "--revision", default="", help="Filter by model revision. NAME also matches NAME#VARIANT."
)
@click.option("--node", default="", help="Filter by node or shared store.")
@click.option("--request", default="", help="Filter by request ID.")
@click.option("--block", default="", help="Filter by block ID.")
@click.option(
    "--limit", default=0, type=click.IntRange(min=0), help="Maximum number of groups; 0 for all."
)
@shared
@pass_given
def ls(given: Given, /, limit: int, **filters: Any) -> None:
    """List groups in ID order."""
    with Caller(given) as caller:
        found = list(pages(caller, limit, **filters))
    given.data({"groups": found}, lambda: [group_line(line) for line in found])


def group_line(line: answers.GroupLine) -> str:
    """Format one group as a line of `pinfold ls`."""
    where = f"{line.node or '-'}/{line.tier.name if line.node else '-'}"
    holds = f"pins {line.pins} refs {line.refs}"
    what = (
        f"{line.size_bytes:>10} B  epoch {line.epoch}  {holds}  {line.tenant} {line.model} "
        f"{line.model_revision}"
    ).rstrip()
    return f"{line.group.hex()}  {line.state.name:13}  {where:16}  {what}"


@click.command()
@click.argument("groups", nargs=-1, required=True, type=GROUP, metavar="GROUP...")
@click.option(
    "--each", is_flag=True, help="Locate every group, not just the longest readable prefix."
)
@click.option("--near", default="", help="Preferred node to read from.")
@shared
@pass_given
def locate(given: Given, groups: tuple[GroupId, ...], each: bool, near: str) -> None:
    """Show where groups can be read.

    Exits with 6 if the first group (with --each, any group) is not readable.
    """
    with Caller(given) as caller:
        query = commands.Locate(caller.config.client, "", groups, not each, False, NodeName(near))
        found: answers.Located = caller.ask(query)
    missing = [
        {"group": one.group, "state": "" if one.state < 0 else State(one.state).name}
        for one in found.missing
    ]
    given.data(
        {"routes": found.routes, "missing": missing},
        lambda: [_route_line(route) for route in found.routes],
    )
    if found.missing and (each or not found.routes):
        first = found.missing[0]
        if first.state < 0:
            raise refused("UnknownGroup", f"{first.group.hex()} is not known")
        name = first.group.hex()
        raise refused(
            "Unreadable",
            f"{name} is {State(first.state).name} and has no readable copy: see `pinfold stat "
            f"{name}`",
        )


def _route_line(route: answers.Route) -> str:
    moving = "  moving" if route.moving else ""
    where = f"{route.node}/{route.tier.name}"
    return (
        f"{route.group.hex()}  {route.copy}  {where:16}  {route.size_bytes:>10} B  "
        f"{route.address or 'a store'}{moving}"
    )


COMMANDS = (put, get, stat, ls, locate)
