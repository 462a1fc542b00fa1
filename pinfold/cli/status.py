"""Monitoring commands.

- `status` summarizes the cluster once, and `top` continuously.
- `watch` prints changes.
- `explain` shows whether a command would be refused, by which precondition, and for whose holds.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from itertools import islice
from typing import Any

import click

from pinfold.cli.calls import Caller, ready, refused
from pinfold.cli.common import COPY, DURATION, GROUP, HOLD, Given, pass_given, plain, shared
from pinfold.cli.data import group_line, pages
from pinfold.cli.limits import by_cell, limits_line
from pinfold.core import answers, commands, requests
from pinfold.core.client import calls
from pinfold.core.ids import NO_COPY, SLOT_BYTES, CopyId, GroupId, HoldId, NodeName, Peer
from pinfold.loops.client import CallFailed
from pinfold.loops.stats import TENANT
from pinfold.metrics import DIRECTORY, NODE, Flat
from pinfold.metrics.latency import Step, hit_rate, prefix_hit_rate, since, slowest, steps
from pinfold.metrics.summary import Sight, Sights, standing_of
from pinfold.processes.serving import OPEN, ProcessHost, clock_ms
from pinfold.settings.units import about_size, about_time

NODE_MS = 2_000
"""A node that does not respond within this time is left out of the statistics."""

LOOK_MS = 2_000
"""The time after which `top` reports that the directory is not responding, and tries again."""

WATCHED_MAX = 10_000
"""The maximum number of groups that one sample of `watch` compares."""


def _status(caller: Caller, timeout_ms: int = 0) -> answers.StatusReport:
    report: answers.StatusReport = caller.ask(commands.Status(caller.config.client, ""), timeout_ms)
    return report


def figures(caller: Caller, report: answers.StatusReport) -> dict[str, Flat]:
    """Return each process's counters, omitting nodes that do not respond in time.

    Processes are named as in `metrics/endpoint.py`.
    """
    nodes = [line for line in report.nodes if line.alive and not line.store]
    told = caller.all(
        [calls.AskNode(line.address, requests.NodeStat(Peer(""), "")) for line in nodes], NODE_MS
    )
    said = {
        line.node: dict(one.counters)
        for line, one in zip(nodes, told, strict=True)
        if not isinstance(one, CallFailed)
    }
    return {
        DIRECTORY: dict(report.counters),
        **{f"{NODE}/{node}": flat for node, flat in said.items()},
    }


@click.command()
@click.option("--node", default="", help="Query this node instead of the directory.")
@click.option(
    "--during",
    default="0",
    type=DURATION,
    help="Measure hit rate and latency over this interval, not since startup.",
)
@shared
@pass_given
def status(given: Given, node: str, during: int) -> None:
    """Show cluster health, usage, hit rate and latency."""
    with Caller(given) as caller:
        report = _status(caller)
        if not node:
            seen = figures(caller, report)
            if during:
                time.sleep(during / 1_000)
                report = _status(caller)
                seen = since(figures(caller, report), seen)
            gone = steps(seen)
            silent = [
                line.node
                for line in report.nodes
                if line.alive and not line.store and f"{NODE}/{line.node}" not in seen
            ]
            speed: dict[str, object] = {
                "hit_rate": hit_rate(seen),
                "silent": silent,
                "slowest": slowest(gone),
                "steps": gone,
            }
            speed["reserve_bytes"] = {
                line.node: _reserve(line) * SLOT_BYTES for line in report.nodes if not line.store
            }
            speed["prefix_hit_rate"] = usable = prefix_hit_rate(seen)
            lines = [] if usable is None else [f"usable-prefix hit rate {usable:.1%}"]
            speed["unhealthy"] = unhealthy = _unhealthy(report, list(silent))
            lines += [f"unhealthy: {', '.join(unhealthy)}"] if unhealthy else []
            given.data(
                plain(report) | speed,
                lambda: _status_lines(report, lines + _speed_lines(hit_rate(seen), silent, gone)),
            )
            return
        address = next(
            (line.address for line in report.nodes if line.node == node and not line.store), None
        )
        if address is None:
            raise refused("UnknownNode", node)
        found: requests.NodeStatus = caller.call(
            calls.AskNode(address, requests.NodeStat(Peer(""), ""))
        )
    given.data(found, lambda: _node_lines(found))


def _speed_lines(rate: float | None, silent: list[NodeName], found: list[Step]) -> list[str]:
    """Format the hit rate, each step's latency at its slowest process, and the bottleneck."""
    worst = {each.step: each for each in sorted(found, key=lambda each: each.p99_us)}
    lines = [] if rate is None else [f"hit rate {rate:.1%}"]
    lines += [f"{node} is not responding, but its lease has not expired" for node in silent]
    lines += (
        [f"{'step':14} {'slowest at':16} {'P50':>9} {'P90':>9} {'P99':>9} {'P99.9':>9}"]
        if worst
        else []
    )
    for name, each in sorted(worst.items()):
        times = " ".join(
            f"{about_time(us):>9}" for us in (each.p50_us, each.p90_us, each.p99_us, each.p999_us)
        )
        lines.append(f"{name:14} {each.process:16} {times}")
    slow = slowest(found)
    if slow is not None:
        lines.append(f"bottleneck: {slow.step} at {slow.process}; p99 is {about_time(slow.p99_us)}")
    return lines


def _unhealthy(report: answers.StatusReport, silent: list[str]) -> list[str]:
    """Return the names of the nodes, stores and directory that have a problem."""
    names = {*silent, DIRECTORY} if report.trouble else set(silent)
    for line in report.nodes:
        names.update(symptom.subject or line.node for symptom in line.symptoms)
        if not (line.alive and line.ready) or any(fill.short for fill in line.tiers):
            names.add(line.node)
    return sorted(names)


def _status_lines(report: answers.StatusReport, speed: list[str]) -> list[str]:
    lines = [
        (
            f"store {report.store_id}: {report.groups} groups, {report.sessions} sessions, "
            f"{report.holds} holds"
        )
    ]
    for name, cell in getattr(report, "cells", {}).items():
        lines.append(
            f"{name:12} cell      "
            + (f"{cell.groups} groups, {cell.holds} holds" if cell else "not responding")
        )
        lines += [
            f"{'':12} {line}" for line in _failover_lines(dict(cell.counters) if cell else {})
        ]
    lines += (
        ["in-memory metadata: a restart rebuilds it and ends all sessions"]
        if report.medium == "memory"
        else []
    )
    lines += [f"no new groups: {report.trouble}"] if report.trouble else []
    counters = dict(report.counters)
    lines += [] if hasattr(report, "cells") else _failover_lines(counters)
    lines += [OPEN] if counters.get("process.without_keys") else []
    for line in report.nodes:
        standing = (
            "store"
            if line.store
            else standing_of(line.alive, line.ready, line.draining, bool(line.symptoms))
        )
        tiers = " ".join(
            f"{fill.tier.name} {_room(fill.used + fill.overhead, fill.capacity)}"
            for fill in line.tiers
        )
        fill = f"{_room(line.used, line.capacity)} in {line.copies} copies"
        kept = _reserve(line)
        tiers += f" ({about_size(kept * SLOT_BYTES)} reserve)" if kept > 0 else ""
        lines.append(f"{line.node:12} {standing:9} {fill}  {tiers}  {line.address}".rstrip())
        lacking = [
            (fill.tier.name, about_size(fill.short * SLOT_BYTES))
            for fill in line.tiers
            if fill.short
        ]
        lines += [
            f"{'':12} short     the {tier} disk is {size} short of its configured capacity"
            for tier, size in lacking
        ]
        lines += [f"{'':12} stuck     {guard}" for guard in line.stuck]
        lines += [f"{'':12} symptom   {symptom.detail}" for symptom in line.symptoms]
    for tenant in [
        name.removeprefix(f"{TENANT}used.")
        for name in counters
        if name.startswith(f"{TENANT}used.")
    ]:
        used, quota = (
            about_size(counters[f"{TENANT}{what}.{tenant}"]) for what in ("used", "room")
        )
        lines.append(f"{tenant:12} tenant    {used}/{quota}")
    lines += [limits_line(*each) for each in by_cell(report)]
    return lines + speed + [f"{name} {value}" for name, value in report.counters if "/" not in name]


def _failover_lines(counters: Flat) -> list[str]:
    leaders, lags, size = (
        {
            name.removeprefix(prefix): value
            for name, value in counters.items()
            if name.startswith(prefix)
        }
        for prefix in ("etcd.leader.", "etcd.lag_ms.", "etcd.bytes.")
    )
    lines = [f"leader       {name}{'' if lags else ', no standby'}" for name in leaders]
    lines += [f"standby      {name}, lag {about_time(1_000 * ms)}" for name, ms in lags.items()]
    if size:
        warning = (
            ": near its quota, where writes stop" if size["used"] > 0.8 * size["quota"] else ""
        )
        lines.append(
            f"etcd         {about_size(size['used'])}/{about_size(size['quota'])}{warning}"
        )
    return lines


def _reserve(line: answers.NodeLine) -> int:
    return max(0, sum(fill.capacity for fill in line.tiers) - line.capacity)


def _room(used: int, capacity: int) -> str:
    return f"{about_size(used * SLOT_BYTES)}/{about_size(capacity * SLOT_BYTES)}"


def _node_lines(found: requests.NodeStatus) -> list[str]:
    lines = [
        f"{found.node} boot {found.boot} incarnation {found.incarnation}, {found.copies} copies"
    ]
    for fill in found.tiers:
        quarantined = about_size(fill.quarantined * SLOT_BYTES)
        lines.append(
            f"{fill.tier.name:12} {_room(fill.used, fill.capacity)}, {quarantined} quarantined"
        )
    lines += [f"guard {guard}" for guard in found.guards]
    return lines + [f"job {job}" for job in found.jobs]


@click.command()
@click.option(
    "--interval", default="1s", show_default=True, type=DURATION, help="Sampling interval."
)
@click.option(
    "--looks",
    default=0,
    type=click.IntRange(min=0),
    help="With --json: stop after this many samples.",
)
@shared
@pass_given
def top(given: Given, interval: int, looks: int) -> None:
    """Show a live dashboard in the terminal.

    Displays tier usage, hit rate, holds, migrations, latency, refusals and the hottest chains.
    With --json, prints one line per sample.
    """
    if not given.as_json and not sys.stdout.isatty():
        raise click.UsageError("top needs a terminal; pass --json to print one line per sample")
    sights = Sights()
    with Caller(given) as caller:

        def look() -> Sight:
            report = _status(caller, LOOK_MS)
            return sights.look(report, figures(caller, report), time.monotonic())

        if given.as_json:
            with ProcessHost() as ending:
                told = 0
                while not ending.asked() and (not looks or told < looks):
                    given.data(look())
                    told += 1
                    ending.look(ready(ending.fds, max(interval, 100) if told != looks else 0))
            return
        from pinfold.cli.top import Top

        Top(look, max(interval, 100) / 1_000).run()


@click.command()
@click.argument("groups", nargs=-1, type=GROUP, metavar="[GROUP...]")
@click.option("--node", default="", help="Only groups with a copy at this node or store.")
@click.option(
    "--interval", default="500ms", show_default=True, type=DURATION, help="Sampling interval."
)
@click.option(
    "--for",
    "length",
    default="0",
    type=DURATION,
    help="How long to watch.  [default: until Ctrl-C]",
)
@click.option(
    "--changes", default=0, type=click.IntRange(min=0), help="Stop after this many changes."
)
@shared
@pass_given
def watch(
    given: Given, groups: tuple[GroupId, ...], node: str, interval: int, length: int, changes: int
) -> None:
    """Print changes to groups and nodes.

    Prints the current state first, then polls. Changes that revert between two samples are not
    shown.
    """
    seen: dict[Any, Any] = {}
    told = 0
    until = clock_ms() + (length or 2**40)
    with Caller(given) as caller, ProcessHost() as ending:
        while not ending.asked() and clock_ms() < until:
            now = _look(caller, frozenset(groups), node)
            for key in [*now, *(key for key in seen if key not in now)]:
                if seen.get(key) == now.get(key):
                    continue
                given.data(_change(key, now.get(key)), _change_lines(key, now.get(key)))
                told += 1
                if changes and told >= changes:
                    return
            seen = now
            again = clock_ms() + max(interval, 10)
            while not ending.asked() and clock_ms() < again:
                if clock_ms() >= until:
                    return
                ending.look(ready(ending.fds, max(0, min(again, until) - clock_ms())))


def _look(caller: Caller, wanted: frozenset[GroupId], node: str) -> dict[Any, Any]:
    found: dict[Any, Any] = {}
    if not wanted:
        for line in _status(caller).nodes:
            if not line.store:
                found[line.node] = (
                    line.alive,
                    line.ready,
                    line.draining,
                    line.incarnation,
                    line.address,
                )
    for group in islice(pages(caller, 0, node=NodeName(node)), WATCHED_MAX):
        if not wanted or group.group in wanted:
            found[group.group] = group
    return found


def _change(key: Any, value: Any) -> dict[str, Any]:
    if isinstance(key, bytes):
        return {"group": plain(key), "is": plain(value) if value is not None else "gone"}
    if value is None:
        return {"node": key, "is": "gone"}
    return {
        "node": key,
        "is": dict(
            zip(("alive", "ready", "draining", "incarnation", "address"), plain(value), strict=True)
        ),
    }


def _change_lines(key: Any, value: Any) -> Callable[[], list[str]]:
    def lines() -> list[str]:
        if isinstance(key, bytes):
            return [group_line(value) if value is not None else f"{key.hex()}  gone"]
        if value is None:
            return [f"node {key}  gone"]
        alive, ready, draining, incarnation, address = value
        standing = standing_of(alive, ready, draining)
        return [f"node {key}  {standing}  incarnation {incarnation}  {address}"]

    return lines


@click.group()
def explain() -> None:
    """Explain whether a command would be refused.

    A dry run that shows each precondition, its result, and any holds that block the command.
    """


def _explain(given: Given, session: str, body: commands.Body) -> None:
    with Caller(given, session=session) as caller:
        if session:
            # Commands on holds are evaluated in the hold's session, so resume that session first.
            caller.do(commands.ReleaseRequest(""))
        found: answers.Explained = caller.ask(
            commands.Explain(caller.config.client, "", session_of(caller), body)
        )
    verdict = (
        f"refused: {found.refusal}" if found.refusal is not None else "it would be accepted now"
    )
    given.data(found, lambda: [verdict, *found.steps])


def session_of(caller: Caller) -> Any:
    """Return the ID of the session that a command would run in, or 0 if none is open yet."""
    return caller.machine.state.session.id


SESSION = click.option(
    "--session", default="", metavar="NAME", help="Evaluate the command in this named session."
)


def _explains(name: str, make: Callable[..., commands.Body], *arguments: Any) -> None:
    @shared
    @pass_given
    def explained(given: Given, /, session: str, **values: Any) -> None:
        _explain(given, session, make(**values))

    explained = SESSION(explained)
    for argument in reversed(arguments):
        explained = argument(explained)
    explained.__doc__ = f"Dry-run `pinfold {name}`."
    explain.command(name)(explained)


_GROUP = click.argument("group", type=GROUP)
_TARGET = click.argument("target", metavar="NODE|STORE")
_EPOCH = click.option(
    "--expected-epoch", default=0, help="Refuse if the group has changed since this epoch."
)


def _move(group: GroupId, target: str, allow_pinned: bool, expected_epoch: int) -> commands.Body:
    return commands.Move(group, NodeName(target), allow_pinned, expected_epoch)


def _pin(group: GroupId, copy_id: CopyId | None) -> commands.Body:
    return commands.Pin(group, copy_id or NO_COPY)


def _replicate(group: GroupId, target: str) -> commands.Body:
    return commands.Replicate(group, NodeName(target))


def _evict(group: GroupId, expected_epoch: int, defer: bool) -> commands.Body:
    return commands.Evict(group, expected_epoch, defer)


def _unpin(hold: HoldId) -> commands.Body:
    return commands.Unpin(hold)


def _unref(hold: HoldId) -> commands.Body:
    return commands.Unref(hold)


_explains(
    "move",
    _move,
    _GROUP,
    _TARGET,
    click.option("--allow-pinned", is_flag=True, help="As for `pinfold move`."),
    _EPOCH,
)
_explains("replicate", _replicate, _GROUP, _TARGET)
_explains(
    "evict",
    _evict,
    _GROUP,
    _EPOCH,
    click.option("--defer", is_flag=True, help="As for `pinfold evict`."),
)
_explains(
    "pin",
    _pin,
    _GROUP,
    click.option("--copy", "copy_id", default=None, type=COPY, help="As for `pinfold pin`."),
)
_explains("ref", commands.Ref, _GROUP)
_explains("unpin", _unpin, click.argument("hold", type=HOLD))
_explains("unref", _unref, click.argument("hold", type=HOLD))

COMMANDS = (status, top, watch, explain)
