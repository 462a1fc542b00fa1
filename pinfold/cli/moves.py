"""Placement commands: `move`, `evict`, `replicate` and `drain`.

Each command can wait for its operation to complete.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable

import click

from pinfold.cli.calls import Caller, refused
from pinfold.cli.common import COPY, DURATION, GROUP, Given, pass_given, shared
from pinfold.cli.data import described
from pinfold.client.loop import CallFailed
from pinfold.core import answers, commands
from pinfold.core.ids import CopyId, GroupId, NodeName, Role
from pinfold.processes.serving import clock_ms

WAIT = click.option(
    "--wait/--no-wait",
    default=True,
    show_default=True,
    help="Wait for completion, up to --timeout.",
)
EPOCH = click.option(
    "--expected-epoch", default=0, help="Refuse if the group has changed since this epoch."
)
PROGRESS_MS = 10_000
LOOK_MS = 100
"""The polling interval. A replica must be polled, because no event announces its completion."""


@click.command()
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
    help="Migrate even if pinned. The source is freed once unpinned.",
)
@click.option(
    "--deadline",
    default="0",
    type=DURATION,
    help="Abort after this long.  [default: directory.move]",
)
@EPOCH
@WAIT
@shared
@pass_given
def move(
    given: Given,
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
    with Caller(given) as caller:
        if cancelled is not None:
            ended: answers.MoveCancelled = caller.do(commands.CancelMove(group, cancelled))
            given.data(ended, lambda: [f"{ended.move} cancelled"])
            return
        body = commands.Move(group, NodeName(target or ""), allow_pinned, expected_epoch, deadline)
        accepted: answers.MoveAccepted = caller.do(body)
        outcome = "done" if accepted.done else "moving"
        if wait and not accepted.done:
            outcome = _settled(caller, accepted)
    document = {"move": accepted.move, "group": group, "target": target, "outcome": outcome}
    given.data(document, lambda: [str(accepted.move)])
    if wait and outcome == "moving":
        given.say_aside(f"timed out waiting for the copy to {target}; the migration continues")
    if outcome not in ("done", "moving"):
        raise refused(
            "Cancelled", f"the move to {target} was aborted: {outcome}; see the node logs"
        )


def _settled(caller: Caller, accepted: answers.MoveAccepted) -> str:
    """Wait for a move, and return `done`, `moving` on timeout, or the reason why it failed."""
    query = commands.Await(caller.config.client, "", "settled", accepted.group, accepted.move)
    awaited: answers.Awaited = caller.ask(query)
    if awaited.outcome == "timeout":
        return "moving"
    if awaited.outcome == "gone":
        return "the group is gone"
    record = described(caller, accepted.group)
    for copy in record.copies:
        if copy.copy == accepted.move and copy.role is Role.AUTHORITATIVE:
            return "done"
    return record.reason.name.lower() if record.reason else "the source has it"


@click.command()
@click.argument("group", required=False, type=GROUP)
@click.option(
    "--tenant", default="", help="Purge all groups of this tenant. Only --timeout limits the wait."
)
@click.option("--model", default="", help="With --tenant: purge only this model.")
@click.option(
    "--revision",
    help="With --tenant: purge only this model revision. NAME also matches NAME#VARIANT.",
)
@click.option(
    "--defer",
    is_flag=True,
    help="If the group is held or being written, refuse new holds and evict it afterwards.",
)
@EPOCH
@WAIT
@shared
@pass_given
def evict(
    given: Given,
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
    if revision == "":  # an unset shell variable must not purge every revision
        raise click.UsageError("--revision must not be empty")
    if group is None:
        _purge(given, tenant, model, revision or "", wait)
        return
    with Caller(given) as caller:
        accepted: answers.EvictAccepted = caller.do(commands.Evict(group, expected_epoch, defer))
        outcome = "waiting" if accepted.waiting else "evicting"
        if wait:
            awaited: answers.Awaited = caller.ask(
                commands.Await(caller.config.client, "", "gone", group)
            )
            outcome = "gone" if awaited.outcome == "gone" else outcome
    for cell in caller.silent_cells:
        given.say_aside(
            f"cell {cell} is not responding and may still have the group; repeat the eviction "
            "when it is back"
        )
    if wait and outcome != "gone":
        given.say_aside(
            "timed out waiting for holds and writes to end, and for nodes to free the group; the "
            "eviction continues"
        )
    skipped = {"skipped_cells": caller.silent_cells} if caller.silent_cells else {}
    given.data(
        {"group": group, "outcome": outcome, "epoch": accepted.epoch, **skipped},
        lambda: [f"{group.hex()} {outcome}"],
    )


def _until_done(
    given: Given, caller: Caller, query: commands.Await, progress: Callable[[answers.Awaited], str]
) -> str:
    """Wait for a purge or drain, print its progress, and return its outcome.

    Only the --timeout flag limits the whole wait; the `client.timeout` setting limits each call.
    """
    step = min(caller.config.timeout_ms, PROGRESS_MS)
    until = (
        clock_ms() + caller.config.timeout_ms
        if given.config.origins["client.timeout"] == "--timeout"
        else sys.maxsize
    )
    while True:
        try:
            awaited: answers.Awaited = caller.ask(query, step)
            if awaited.outcome != "timeout":
                return awaited.outcome
            sentence = progress(awaited)
        except CallFailed as failed:
            if (
                failed.refusal.reason != "DeadlineReached"
                or until == sys.maxsize
                or clock_ms() >= until
            ):
                raise
            sentence = "waiting for the directory"
        if (left := until - clock_ms()) < PROGRESS_MS // 10:
            raise refused("NodeNotReady", sentence)
        given.say_aside(sentence)
        step = min(step, left)


def _purge(given: Given, tenant: str, model: str, revision: str, wait: bool) -> None:
    outcome = "evicting"
    with Caller(given) as caller:
        accepted: answers.PurgeAccepted = caller.do(commands.Purge(tenant, model, revision))
        query = commands.Await(caller.config.client, "", "purged", node=NodeName(accepted.purge))
        if wait:
            outcome = _until_done(
                given,
                caller,
                query,
                lambda last: f"the purge continues and waits for {last.waiting_for}",
            )
    document = {"tenant": tenant, "model": model, "revision": revision, "outcome": outcome}
    given.data(document, lambda: [f"{tenant} {model}{revision and '@'}{revision} {outcome}"])


@click.command()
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
@click.option(
    "--deadline",
    default="0",
    type=DURATION,
    help="Abort after this long.  [default: directory.move]",
)
@WAIT
@shared
@pass_given
def replicate(
    given: Given,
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
    with Caller(given) as caller:
        if dropped is not None:
            caller.do(commands.DropReplica(group, dropped))
            given.data({"group": group, "dropped": dropped}, lambda: [f"{dropped} dropped"])
            return
        accepted: answers.ReplicaAccepted = caller.do(
            commands.Replicate(group, NodeName(target or ""), deadline)
        )
        outcome = _made(caller, group, accepted.copy) if wait else "copying"
    given.data(
        {"copy": accepted.copy, "group": group, "target": target, "outcome": outcome},
        lambda: [str(accepted.copy)],
    )
    if wait and outcome == "copying":
        given.say_aside(f"timed out waiting for the copy to {target}; the replication continues")
    if outcome == "failed":
        raise refused("TierFailed", f"replication to {target} was aborted")


def _made(caller: Caller, group: GroupId, copy_id: CopyId) -> str:
    """Poll a new replica, and return `done`, `failed`, or `copying` on timeout."""
    until = clock_ms() + caller.config.timeout_ms
    while True:
        for copy in described(caller, group).copies:
            if copy.copy == copy_id:
                break
        else:
            return "failed"
        if copy.role in (Role.REPLICA, Role.AUTHORITATIVE):
            return "done"
        if copy.role is not Role.INCOMING:
            return "failed"
        if clock_ms() >= until:
            return "copying"
        time.sleep(LOOK_MS / 1_000)


@click.command()
@click.argument("node", required=False, default="")
@click.option("--off", is_flag=True, help="Return the node to service.")
@click.option(
    "--wait/--no-wait",
    default=False,
    help="Wait until the node is empty (with --off: registered). Fails after --timeout.",
)
@shared
@pass_given
def drain(given: Given, node: str, off: bool, wait: bool) -> None:
    """Move all groups off a node.

    No new groups are placed on a draining node. The default node is node.name.
    """
    name = NodeName(node or given.config.settings.node.name)
    if not name:
        raise click.UsageError("no node given: pass its name, or set node.name")
    outcome = "used again" if off else "draining"
    with Caller(given) as caller:
        accepted = _drain(
            caller,
            commands.Drain(name, not off),
            clock_ms() + caller.config.timeout_ms if off and wait else 0,
        )

        def progress(_last: answers.Awaited) -> str:
            report: answers.StatusReport = caller.ask(commands.Status(caller.config.client, ""))
            return (
                f"{name} is still draining: "
                f"{sum(line.copies for line in report.nodes if line.node == name)} copies are left"
            )

        if wait and not off:
            outcome = _until_done(
                given,
                caller,
                commands.Await(caller.config.client, "", "drained", node=name),
                progress,
            )
    document = {"node": name, "outcome": outcome, "copies": accepted.copies}
    given.data(document, lambda: [f"{name} {outcome}, {accepted.copies} copies at the start"])


def _drain(caller: Caller, body: commands.Drain, until: int) -> answers.DrainAccepted:
    """Send a drain command, retrying until `deadline_ms` if the node has not registered yet.

    A deadline of 0 disables the retries.
    """
    while True:
        try:
            accepted: answers.DrainAccepted = caller.do(body)
            return accepted
        except CallFailed as failed:
            if failed.refusal.reason != "UnknownNode" or not until:
                raise
            if clock_ms() >= until:
                raise refused(
                    "UnknownNode",
                    f"timed out waiting for {body.node} to register; check its node.advertise",
                ) from None
            time.sleep(LOOK_MS / 1_000)


COMMANDS = (move, evict, replicate, drain)
