"""`pin`, `unpin`, `ref` and `unref`: commands that take and release holds in a session.

With `--session NAME`, the session outlives the command. Each command that names the session renews
its lease, and unreleased holds end when the lease expires. Without a name, a hold lasts as long as
the command, which waits for Ctrl-C.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import click

from pinfold.cli.calls import CliConnection
from pinfold.cli.common import (
    COPY,
    DURATION,
    GROUP,
    HOLD,
    CliContext,
    F,
    pass_cli,
)
from pinfold.cli.node_names import resolve_node_name
from pinfold.core import answers, commands
from pinfold.core.client import calls
from pinfold.core.evolve import evolve
from pinfold.core.ids import NO_COPY, CopyId, GroupId, HoldId, MovePolicy, NodeName
from pinfold.processes.serving import ProcessHost
from pinfold.settings.units import format_duration

SESSION_OPTION = click.option(
    "--session",
    default="",
    metavar="NAME",
    help="Named session that keeps the hold between commands.",
)
LEASE_OPTION = click.option(
    "--lease",
    default="0",
    type=DURATION,
    metavar="DURATION",
    help="The session's lease.  [default: 10m with a name, else client.lease]",
)

POLL_MS = 200
"""How often a waiting `pinfold pin` or `pinfold ref` checks that its hold still exists."""


def _add_hold_options(command: F) -> F:
    request = click.option("--request", default="", help="Request ID to label the hold with.")
    return SESSION_OPTION(LEASE_OPTION(request(command)))


@click.command("pin")
@click.argument("group", type=GROUP)
@click.option(
    "--copy", "copy_id", default=None, type=COPY, help="Copy to pin.  [default: any readable copy]"
)
@click.option(
    "--policy",
    default="source",
    show_default=True,
    help="What to do if the group is migrating.",
    type=click.Choice([each.name.lower() for each in MovePolicy]),
)
@click.option("--near", default="", help="Preferred node to read from.")
@_add_hold_options
@pass_cli
def run_pin_command(
    cli: CliContext,
    group: GroupId,
    copy_id: CopyId | None,
    policy: str,
    near: str,
    session: str,
    lease: int,
    request: str,
) -> None:
    """Protect a copy from eviction and migration.

    Prints the hold ID. Only `move --allow-pinned` migrates a pinned group.
    """
    body = commands.Pin(
        group, copy_id or NO_COPY, MovePolicy[policy.upper()], request, NodeName(near)
    )
    _take_pin_or_ref(cli, session, lease, body, commands.Unpin)


@click.command("ref")
@click.argument("group", type=GROUP)
@_add_hold_options
@pass_cli
def run_ref_command(
    cli: CliContext, group: GroupId, session: str, lease: int, request: str
) -> None:
    """Protect a group from eviction.

    The group can still migrate. Prints the hold ID.
    """
    _take_pin_or_ref(cli, session, lease, commands.Ref(group, request), commands.Unref)


def _take_pin_or_ref(
    cli: CliContext, session: str, lease_ms: int, body: Any, make_release: Callable[[HoldId], Any]
) -> None:
    def take_hold(conn: CliConnection) -> Any:
        if isinstance(body, commands.Pin):
            return conn.send_command(evolve(body, near=resolve_node_name(cli, conn, body.near)))
        return conn.send_command(body)

    if session:
        with CliConnection(cli, session=session, lease_ms=lease_ms) as conn:
            granted = take_hold(conn)
            _print_hold(cli, conn, granted, session)
        return
    # Enter `ProcessHost` last, so that its signal handlers replace the connection's.
    with CliConnection(cli, lease_ms=lease_ms) as conn, ProcessHost() as host:
        granted = take_hold(conn)
        _print_hold(cli, conn, granted, "")
        cli.print_progress("held until Ctrl-C")
        while not host.stop_reason:
            host.wait(POLL_MS)
            if granted.hold not in conn.collect(lambda state: tuple(state.holds)):
                # The hold has been lost. Try to release it anyway, because the directory's refusal
                # explains to the user why the hold ended.
                conn.send_command(make_release(granted.hold))
        conn.send_command(make_release(granted.hold), 1_000)


def _print_hold(
    cli: CliContext, conn: CliConnection, granted: answers.Pinned | answers.Referred, session: str
) -> None:
    lease_ms = max(conn.collect(lambda state: (state.session.lease_ms,)))
    document = {
        "hold": granted.hold,
        "group": granted.group,
        "session": session,
        "lease_ms": lease_ms,
    }
    if isinstance(granted, answers.Pinned):
        document |= {
            "copy": granted.route.copy,
            "node": granted.route.node,
            "tier": granted.route.tier,
        }
    cli.print_result(document, lambda: [str(granted.hold)])
    if session:
        cli.print_progress(
            f"held by session {session} for {format_duration(lease_ms)} after its last command"
        )


def _release_holds(
    cli: CliContext,
    session: str,
    hold: HoldId | None,
    everything: bool,
    make_release: Callable[[HoldId], Any],
) -> None:
    if (hold is None) == (not everything):
        raise click.UsageError(
            "pass one hold ID, or --all to close the session and release all its holds"
        )
    # `pinfold top` lists an unnamed session under its client's identity, which a user may mistake
    # for a session name.
    if session.startswith("client/"):
        raise click.UsageError(
            f"{session} is a process (HOST:PID), not a session: stop it, and its holds expire "
            "with its lease"
        )
    with CliConnection(cli, session=session) as conn:
        if hold is not None:
            released: answers.Released = conn.send_command(make_release(hold))
            cli.print_result(
                {"hold": released.hold, "group": released.group}, lambda: [released.group.hex()]
            )
            return
        # The client joins the named session only when it sends its first command. Send a command
        # that has no effect, so that there is a session to close.
        conn.send_command(commands.ReleaseRequest(""))
        closed: answers.SessionClosed = conn.call(calls.CloseSessionOp(everything=True))
    cli.print_result(
        {"session": session, "released": closed.released}, lambda: [str(closed.released)]
    )


def _add_release_options(command: F) -> F:
    session = click.option(
        "--session", required=True, metavar="NAME", help="Named session that owns the hold."
    )
    everything = click.option(
        "--all", "everything", is_flag=True, help="Release all pins and refs of the session."
    )
    return click.argument("hold", required=False, type=HOLD)(session(everything(command)))


@click.command("unpin")
@_add_release_options
@pass_cli
def run_unpin_command(cli: CliContext, hold: HoldId | None, session: str, everything: bool) -> None:
    """Release a pin of a named session."""
    _release_holds(cli, session, hold, everything, commands.Unpin)


@click.command("unref")
@_add_release_options
@pass_cli
def run_unref_command(cli: CliContext, hold: HoldId | None, session: str, everything: bool) -> None:
    """Release a ref of a named session."""
    _release_holds(cli, session, hold, everything, commands.Unref)


COMMANDS = (run_pin_command, run_unpin_command, run_ref_command, run_unref_command)
