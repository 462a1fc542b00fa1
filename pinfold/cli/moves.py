"""Placement commands: `move`, `evict`, `replicate`, `drain` and `drain-runs`.

Each command can wait for its operation to complete.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import click

from pinfold.cli.calls import CliConnection, make_refusal
from pinfold.cli.common import (
    COPY,
    DURATION,
    GROUP,
    CliContext,
    pass_cli,
    strip_byte_order_mark,
)
from pinfold.cli.data import describe_group
from pinfold.cli.node_names import find_node_lines, resolve_node_name
from pinfold.cli.problems import abbreviate_names, describe_drain_wait, describe_purge_wait
from pinfold.client.cells.labels import split_node_name
from pinfold.client.loop import CallFailed
from pinfold.core import answers, commands
from pinfold.core.client.calls import Failed
from pinfold.core.errors import Refusal
from pinfold.core.ids import CopyId, GroupId, NodeName, Role
from pinfold.loops.logs import escape_unprintable
from pinfold.system.clock import monotonic_ms

WAIT_OPTION = click.option(
    "--wait/--no-wait",
    default=True,
    show_default=True,
    help="Wait for completion, up to --timeout.",
)
EPOCH_OPTION = click.option(
    "--expected-epoch", default=0, help="Refuse if the group has changed since this epoch."
)
DEADLINE_OPTION = click.option(
    "--deadline",
    default="0",
    type=DURATION,
    help="Abort after this long.  [default: directory.move]",
)

NO_RESPONSE = ("DeadlineReached", "Unreachable", "BreakerOpen")
PROGRESS_MS = 10_000
SILENCE_MS = 60_000
"""How long a wait without --timeout tolerates a silent directory. Most failovers end sooner."""
STALL_POLL_MS = 2_000
DRAIN_PAUSE_S = 0.01
POLL_MS = 100
"""The polling interval, used because the directory sends no event when a replica is complete."""


@contextmanager
def _explain_lost_contact(operation: str) -> Iterator[None]:
    """Wrap the wait for an accepted operation. A failed query would report "no effect"."""
    try:
        yield
    except CallFailed as failed:
        if failed.refusal.reason not in NO_RESPONSE:
            raise
        unknown = CallFailed(Failed(Refusal("DeadlineReached"), definite=False))
        unknown.add_note(
            f"the {operation} was accepted, but the directory did not report its outcome in time"
        )
        raise unknown from failed


@click.command("move")
@click.argument("group", type=GROUP)
@click.argument("target", required=False, metavar="[NODE|STORE]")
@click.option(
    "--cancel",
    "cancelled",
    default=None,
    type=COPY,
    metavar="MOVE",
    help="Cancel this migration and keep the source.",
)
@click.option(
    "--allow-pinned",
    is_flag=True,
    help="Migrate even if pinned. The source is kept until unpinned.",
)
@DEADLINE_OPTION
@EPOCH_OPTION
@WAIT_OPTION
@pass_cli
def run_move_command(
    cli: CliContext,
    group: GroupId,
    target: str | None,
    cancelled: CopyId | None,
    allow_pinned: bool,
    deadline: int,
    expected_epoch: int,
    wait: bool,
) -> None:
    """Migrate a group to a node or shared store.

    Prints the migration ID.
    """
    if (target is None) == (cancelled is None):
        raise click.UsageError("pass a target node or store, or --cancel with a migration ID")
    with CliConnection(cli) as conn:
        if cancelled is not None:
            response: answers.MoveCancelled = conn.send_command(
                commands.CancelMove(group, cancelled)
            )
            cli.print_result(response, lambda: [f"{response.move} cancelled"])
            return
        location = resolve_node_name(cli, conn, target or "")
        body = commands.Move(group, location, allow_pinned, expected_epoch, deadline)
        accepted: answers.MoveAccepted = conn.send_command(body)
        outcome = "done" if accepted.done else "moving"
        if wait and not accepted.done:
            outcome = _wait_for_move(conn, accepted)
    document = {"move": accepted.move, "group": group, "target": target, "outcome": outcome}
    cli.print_result(document, lambda: [str(accepted.move)])
    if wait and outcome == "moving":
        cli.print_progress(f"timed out waiting for the copy to {target}; the migration continues")
    if outcome not in ("done", "moving"):
        raise make_refusal(
            "Cancelled", f"the move to {target} was aborted: {outcome}; see the node logs"
        )


@_explain_lost_contact("migration")
def _wait_for_move(conn: CliConnection, accepted: answers.MoveAccepted) -> str:
    """Wait for a move, and return `done`, `moving` on timeout, or the reason why it failed."""
    query = commands.Await(conn.config.client, "", "settled", accepted.group, accepted.move)
    awaited: answers.Awaited = conn.send_query(query)
    if awaited.outcome == "timeout":
        return "moving"
    if awaited.outcome == "gone":
        return "the group is gone"
    record = describe_group(conn, accepted.group)
    for copy in record.copies:
        if copy.copy == accepted.move and copy.role is Role.AUTHORITATIVE:
            return "done"
    return record.reason.name.lower() if record.reason else "the source has it"


@click.command("evict")
@click.argument("group", required=False, type=GROUP)
@click.option(
    "--tenant", default="", help="Purge all groups of this tenant. Only --timeout limits the wait."
)
@click.option("--model", default="", help="With --tenant: purge only this model.")
@click.option(
    "--revision",
    type=strip_byte_order_mark,
    metavar="TEXT",
    help="With --tenant: purge only this model revision. NAME also matches NAME#VARIANT.",
)
@click.option(
    "--defer",
    is_flag=True,
    help="If the group is held or being written, refuse new holds and evict it afterwards.",
)
@EPOCH_OPTION
@WAIT_OPTION
@pass_cli
def run_evict_command(
    cli: CliContext,
    group: GroupId | None,
    tenant: str,
    model: str,
    defer: bool,
    expected_epoch: int,
    wait: bool,
    revision: str | None,
) -> None:
    """Evict a group, or purge a tenant."""
    if (group is None) is not bool(tenant) or ((model or revision) and not tenant):
        raise click.UsageError(
            "pass either a group, or --tenant with an optional --model and --revision"
        )
    # An empty value may come from an unset shell variable, and must not purge every model revision.
    if revision == "":
        raise click.UsageError("--revision must not be empty")
    if group is None:
        _purge_tenant(cli, tenant, model, revision or "", wait)
        return
    with CliConnection(cli) as conn:
        accepted: answers.EvictAccepted = conn.send_command(
            commands.Evict(group, expected_epoch, defer)
        )
        outcome = "waiting" if accepted.waiting else "evicting"
        if wait:
            with _explain_lost_contact("eviction"):
                awaited: answers.Awaited = conn.send_query(
                    commands.Await(conn.config.client, "", "gone", group)
                )
            outcome = "gone" if awaited.outcome == "gone" else outcome
    for cell in conn.unresponsive_cells:
        cli.print_progress(
            f"cell {cell} is not responding and may still have the group; repeat the eviction "
            "when it is back"
        )
    if wait and outcome != "gone":
        cli.print_progress(
            "timed out waiting for holds and writes to end, and for nodes to free the group; the "
            "eviction continues"
        )
    skipped = {"skipped_cells": conn.unresponsive_cells} if conn.unresponsive_cells else {}
    cli.print_result(
        {"group": group, "outcome": outcome, "epoch": accepted.epoch, **skipped},
        lambda: [f"{group.hex()} {outcome}"],
    )


def _compute_wait_deadline_ms(cli: CliContext, conn: CliConnection) -> int:
    has_flag = cli.config.origins["client.timeout"] == "--timeout"
    return monotonic_ms() + conn.config.timeout_ms if has_flag else sys.maxsize


def _pause_before_retry(failed: CallFailed, deadline_ms: int, answered_ms: int) -> None:
    """Raise `failed`, unless the directory is silent and the wait for it may continue."""
    if deadline_ms == sys.maxsize:
        deadline_ms = answered_ms + SILENCE_MS
    if failed.refusal.reason not in NO_RESPONSE or monotonic_ms() >= deadline_ms:
        raise failed
    time.sleep(POLL_MS / 1_000)


def _wait_with_progress(
    cli: CliContext,
    conn: CliConnection,
    query: commands.Await,
    format_progress: Callable[[answers.Awaited], str],
) -> answers.Awaited:
    """Wait for a purge or drain, print its progress, and return its result.

    The total wait is unlimited unless the --timeout flag was given. A `client.timeout` from the
    configuration limits only each individual call.
    """
    step_ms = min(conn.config.timeout_ms, PROGRESS_MS)
    deadline_ms = _compute_wait_deadline_ms(cli, conn)
    answered_ms = monotonic_ms()
    while True:
        if query.want == "drained" and deadline_ms != sys.maxsize:
            query.left_ms = max(1, deadline_ms - monotonic_ms())
        try:
            awaited: answers.Awaited = conn.send_query(query, step_ms)
            if awaited.outcome != "timeout":
                return awaited
            answered_ms = monotonic_ms()
            message = format_progress(awaited)
            is_reported = True
        except CallFailed as failed:
            _pause_before_retry(failed, deadline_ms, answered_ms)
            message = "waiting for the directory"
            # The other failures take no time, so they would flood the output.
            is_reported = failed.refusal.reason == "DeadlineReached"
        if (remaining_ms := deadline_ms - monotonic_ms()) < PROGRESS_MS // 10:
            raise make_refusal("NodeNotReady", message)
        if is_reported:
            cli.print_progress(message)
        step_ms = min(step_ms, remaining_ms)


@_explain_lost_contact("purge")
def wait_for_purge(
    cli: CliContext, conn: CliConnection, accepted: answers.PurgeAccepted
) -> answers.Awaited:
    query = commands.Await(conn.config.client, "", "purged", node=NodeName(accepted.purge))
    return _wait_with_progress(
        cli, conn, query, lambda last: f"the purge continues and {describe_purge_wait(last)}"
    )


def _purge_tenant(cli: CliContext, tenant: str, model: str, revision: str, wait: bool) -> None:
    outcome = "evicting"
    skipped: tuple[NodeName, ...] = ()
    with CliConnection(cli) as conn:
        accepted: answers.PurgeAccepted = conn.send_command(commands.Purge(tenant, model, revision))
        if wait:
            result = wait_for_purge(cli, conn, accepted)
            outcome = result.outcome
            skipped = result.skipped_disks
    document = {"tenant": tenant, "model": model, "revision": revision, "outcome": outcome}
    summary = f"{tenant} {model}{revision and '@'}{revision} {outcome}"
    if skipped:
        summary += f", except on the disk of {', '.join(skipped)}"
    remedies = [
        f"{node}: start it with its disk and purge again, or stop it, wipe its disk and run "
        f"`pinfold drain {node} --forget`"
        for node in skipped
    ]
    cli.print_result({**document, "skipped_disks": skipped}, lambda: [summary, *remedies])


@click.command("replicate")
@click.argument("group", type=GROUP)
@click.argument("target", required=False, metavar="[NODE|STORE]")
@click.option(
    "--drop",
    "dropped",
    default=None,
    type=COPY,
    metavar="COPY",
    help="Delete this replica instead.",
)
@DEADLINE_OPTION
@WAIT_OPTION
@pass_cli
def run_replicate_command(
    cli: CliContext,
    group: GroupId,
    target: str | None,
    dropped: CopyId | None,
    deadline: int,
    wait: bool,
) -> None:
    """Create a read replica of a group.

    Prints the replica's copy ID.
    """
    if (target is None) == (dropped is None):
        raise click.UsageError("pass a target node or store, or --drop with a copy ID")
    with CliConnection(cli) as conn:
        if dropped is not None:
            conn.send_command(commands.DropReplica(group, dropped))
            cli.print_result({"group": group, "dropped": dropped}, lambda: [f"{dropped} dropped"])
            return
        accepted: answers.ReplicaAccepted = conn.send_command(
            commands.Replicate(group, resolve_node_name(cli, conn, target or ""), deadline)
        )
        outcome = _wait_for_replica(conn, group, accepted.copy) if wait else "copying"
    cli.print_result(
        {"copy": accepted.copy, "group": group, "target": target, "outcome": outcome},
        lambda: [str(accepted.copy)],
    )
    if wait and outcome == "copying":
        cli.print_progress(f"timed out waiting for the copy to {target}; the replication continues")
    if outcome == "failed":
        raise make_refusal("TierFailed", f"replication to {target} was aborted")


@_explain_lost_contact("replication")
def _wait_for_replica(conn: CliConnection, group: GroupId, copy_id: CopyId) -> str:
    """Poll a new replica, and return `done`, `failed`, or `copying` on timeout."""
    deadline_ms = monotonic_ms() + conn.config.timeout_ms
    while True:
        for copy in describe_group(conn, group).copies:
            if copy.copy == copy_id:
                break
        else:
            return "failed"
        if copy.role in (Role.REPLICA, Role.AUTHORITATIVE):
            return "done"
        if copy.role is not Role.INCOMING:
            return "failed"
        if monotonic_ms() >= deadline_ms:
            return "copying"
        time.sleep(POLL_MS / 1_000)


@click.command("drain")
@click.argument("node", required=False, default="")
@click.option("--off", is_flag=True, help="Return the node to service.")
@click.option("--forget", is_flag=True, help="Retire a stopped node for good, and drop its copies.")
@click.option(
    "--wait/--no-wait",
    default=False,
    help="Wait until the node is empty (with --off: registered). Fails after --timeout.",
)
@click.option(
    "--stall",
    default="0",
    type=DURATION,
    help="With --wait: also fail if no copy leaves the node for this long.",
)
@pass_cli
def run_drain_command(
    cli: CliContext, node: str, off: bool, forget: bool, wait: bool, stall: int
) -> None:
    """Move all groups off a node.

    No new groups are placed on a draining node. The default node is node.name. Purges and other
    drains stop waiting for a node that is drained while it is unreachable.

    In a full cell, a drain evicts what does not fit. It first waits for any node that has space and
    may recover, unless --wait has a short --timeout or --stall.
    """
    node = node or cli.config.settings.node.name
    if not node:
        raise click.UsageError("no node given: pass its name, or set node.name")
    if off and forget:
        raise click.UsageError("pass either --off or --forget")
    if stall and (off or forget or not wait):
        raise click.UsageError("--stall needs --wait, without --off or --forget")
    started_ms = monotonic_ms()
    outcome = "used again" if off else "forgotten" if forget else "draining"
    with CliConnection(cli) as conn:
        name = resolve_node_name(cli, conn, node)
        accepted = _request_drain(
            conn,
            commands.Drain(name, not off, forget),
            monotonic_ms() + conn.config.timeout_ms if off and wait else 0,
            min(stall, conn.config.timeout_ms),
        )
        if forget and any(line.draining for line in _fetch_node_lines(conn, name)):
            raise make_refusal("BadRequest", f"{name} was only drained: upgrade the directory")
        if not (off or forget):
            _warn_of_lost_groups(conn, name)
        result = None
        if stall:
            result = _wait_while_drain_advances(cli, conn, name, accepted.copies, started_ms, stall)
        elif wait and not off and not forget:
            result = _wait_for_drain(cli, conn, name)
    outcome = outcome if result is None else result.outcome
    document = {"node": node, "outcome": outcome, "copies": accepted.copies}
    summary = f"{node} {outcome}, {accepted.copies} copies at the start"
    if result is not None and result.evicted_groups >= 0:
        document["evicted_groups"] = result.evicted_groups
        document["is_count_complete"] = result.is_count_complete
        summary += f", {result.evicted_groups} groups evicted"
        if not result.is_count_complete:
            summary += " (incomplete, because the directory has restarted or failed over)"
    cli.print_result(document, lambda: [summary])


def _warn_of_lost_groups(conn: CliConnection, node: NodeName) -> None:
    """Warn on stderr, also with --json, if the node's groups cannot move to another node now."""
    try:
        report = conn.fetch_status()
    except CallFailed:  # a node's key may not use `status`, and the drain has begun in any case
        return
    for line in find_node_lines(report, node):
        if risk := _describe_drain_risk(report, line):
            click.echo(escape_unprintable(f"warning: {line.node} {risk}"), err=True)


def _describe_drain_risk(report: answers.StatusReport, line: answers.NodeLine) -> str:
    if not line.alive:
        risk = "is down, so its copies cannot move: start it, or pass --forget"
        return risk if line.copies else ""
    cell, _ = split_node_name(line.node)
    in_cell = [each for each in report.nodes if split_node_name(each.node)[0] == cell]
    others = [each for each in in_cell if not (each.draining or each.store)]
    if any(each.alive for each in others):
        return ""
    outcome = "the drain evicts the groups that no shared store takes"
    if others:
        names = abbreviate_names([each.node for each in others])
        outcome = f"unless {names} returns within directory.absent_limit, {outcome}"
    return f"was the last node in service: {outcome}"


@_explain_lost_contact("drain")
def _fetch_node_lines(conn: CliConnection, node: NodeName) -> list[answers.NodeLine]:
    return find_node_lines(conn.fetch_status(), node)


@_explain_lost_contact("drain")
def _wait_for_drain(cli: CliContext, conn: CliConnection, node: NodeName) -> answers.Awaited:
    def format_progress(last: answers.Awaited) -> str:
        if last.missing_nodes:
            wait = describe_drain_wait(last.missing_nodes, last.wait_causes)
            return f"{node} is still draining, and {wait}"
        try:
            lines = _fetch_node_lines(conn, node)
        except CallFailed as failed:
            if failed.refusal.reason != "Forbidden":
                raise
            return f"{node} is still draining"  # a node's key may not use `status`
        progress = f"{node} is still draining: {sum(line.copies for line in lines)} copies are left"
        if lines and not any(line.copies for line in lines):
            return f"{node} is still draining: it has yet to report that its files are deleted"
        if all(line.alive for line in lines):
            return progress
        return f"{progress}. It is unreachable: start it, or pass --forget"

    query = commands.Await(conn.config.client, "", "drained", node=node)
    return _wait_with_progress(cli, conn, query, format_progress)


@_explain_lost_contact("drain")
def _wait_while_drain_advances(
    cli: CliContext, conn: CliConnection, node: NodeName, left: int, started_ms: int, stall_ms: int
) -> answers.Awaited:
    """Wait for a drain, until --timeout or until it has made no progress for `stall_ms`."""
    deadline_ms = _compute_wait_deadline_ms(cli, conn)
    stalled_ms = started_ms + stall_ms
    query = commands.Await(conn.config.client, "", "drained", node=node)
    step_ms = min(stall_ms // 2 + 1, STALL_POLL_MS)
    last: answers.Awaited | None = None
    while (left_ms := min(deadline_ms, stalled_ms) - monotonic_ms()) > 0:
        query.left_ms = left_ms
        try:
            awaited: answers.Awaited = conn.send_query(query, step_ms)
            if awaited.outcome != "timeout":
                return awaited
            last = awaited
            copies = _count_copies_left(conn, node, step_ms)
            if copies < left:
                left = copies
                stalled_ms = monotonic_ms() + stall_ms
        except CallFailed as failed:
            if failed.refusal.reason not in NO_RESPONSE:
                raise
            time.sleep(POLL_MS / 1_000)
    message = f"{node} is still draining: {left} copies are left"
    if last is not None and last.missing_nodes:
        message += f". It {describe_drain_wait(last.missing_nodes, last.wait_causes)}"
    raise make_refusal("NodeNotReady", message)


def _count_copies_left(conn: CliConnection, node: NodeName, timeout_ms: int) -> int:
    """Repeat the drain command, whose response has the count. A node's key may not use `status`."""
    return _request_drain(conn, commands.Drain(node), 0, timeout_ms).copies


def _request_drain(
    conn: CliConnection, body: commands.Drain, deadline_ms: int, timeout_ms: int
) -> answers.DrainAccepted:
    """Send a drain command, retrying until `deadline_ms` if the node has not registered yet.

    A deadline of 0 disables the retries.
    """
    while True:
        try:
            accepted: answers.DrainAccepted = conn.send_command(body, timeout_ms)
            return accepted
        except CallFailed as failed:
            if failed.refusal.reason != "UnknownNode" or not deadline_ms:
                raise
            if monotonic_ms() >= deadline_ms:
                raise make_refusal(
                    "UnknownNode",
                    f"timed out waiting for {body.node} to register; check its node.advertise",
                ) from None
            time.sleep(POLL_MS / 1_000)


@click.command("drain-runs")
@click.option("--off", is_flag=True, help="Store runs again.")
@pass_cli
def run_drain_runs_command(cli: CliContext, off: bool) -> None:
    """Evict all runs, before a downgrade to a release without them.

    Single chunks stay. Clients store only single chunks until the directory restarts or fails over.
    Waits for the holds on runs to end, and for returning nodes; only --timeout limits the wait.
    """
    with CliConnection(cli) as conn:
        deadline_ms = _compute_wait_deadline_ms(cli, conn)
        report_ms = monotonic_ms() + PROGRESS_MS
        left = conn.send_command(commands.DrainRuns(not off)).copies
        answered_ms = monotonic_ms()
        while left and not off:
            message = (
                f"{left} runs or returning nodes are left; "
                "held runs are evicted after their release"
            )
            if monotonic_ms() >= deadline_ms:
                raise make_refusal("Pinned", message)
            if monotonic_ms() >= report_ms:
                cli.print_progress(message)
                report_ms += PROGRESS_MS
            time.sleep(DRAIN_PAUSE_S)
            with _explain_lost_contact("drain"):
                try:
                    left = conn.send_command(commands.DrainRuns()).copies
                    answered_ms = monotonic_ms()
                except CallFailed as failed:
                    _pause_before_retry(failed, deadline_ms, answered_ms)
    outcome = "stored again" if off else "drained"
    cli.print_result({"outcome": outcome, "runs": left}, lambda: [f"runs {outcome}"])


COMMANDS = (
    run_move_command,
    run_evict_command,
    run_replicate_command,
    run_drain_command,
    run_drain_runs_command,
)
