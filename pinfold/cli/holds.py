"""`pin`, `unpin`, `ref` and `unref`: commands that take and release holds in a session.

With `--session NAME`, the session outlives the command. Each command that names the session renews
its lease, and unreleased holds end when the lease expires. Without a name, a hold lasts as long as
the command, which waits for Ctrl-C.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import click

from pinfold.cli.calls import Caller, ready
from pinfold.cli.common import COPY, DURATION, GROUP, HOLD, F, Given, pass_given, shared
from pinfold.core import answers, commands
from pinfold.core.client import calls
from pinfold.core.ids import NO_COPY, CopyId, GroupId, HoldId, MovePolicy, NodeName
from pinfold.processes.serving import ProcessHost
from pinfold.settings.units import show_duration

SESSION = click.option(
    "--session",
    default="",
    metavar="NAME",
    help="Named session that keeps the hold between commands.",
)
LEASE = click.option(
    "--lease",
    default="0",
    type=DURATION,
    metavar="DURATION",
    help="The session's lease.  [default: 10m with a name, else client.lease]",
)

LOOK_MS = 200
"""The interval at which a waiting command checks that it still has its hold."""


def _taking(command: F) -> F:
    request = click.option("--request", default="", help="Request ID to label the hold with.")
    return SESSION(LEASE(request(command)))


@click.command()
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
@_taking
@shared
@pass_given
def pin(
    given: Given,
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
    _hold(given, session, lease, body, commands.Unpin)


@click.command()
@click.argument("group", type=GROUP)
@_taking
@shared
@pass_given
def ref(given: Given, group: GroupId, session: str, lease: int, request: str) -> None:
    """Protect a group from eviction.

    The group can still migrate. Prints the hold ID.
    """
    _hold(given, session, lease, commands.Ref(group, request), commands.Unref)


def _hold(
    given: Given, session: str, lease_ms: int, body: Any, release: Callable[[HoldId], Any]
) -> None:
    if session:
        with Caller(given, session=session, lease_ms=lease_ms) as caller:
            taken = caller.do(body)
            _tell(given, caller, taken, session)
        return
    # Enter `ProcessHost` last, so that its signal handlers replace the connection's.
    with Caller(given, lease_ms=lease_ms) as caller, ProcessHost() as ending:
        taken = caller.do(body)
        _tell(given, caller, taken, "")
        given.say_aside("held until Ctrl-C")
        while not ending.reason:
            ending.look(ready(ending.fds, LOOK_MS))
            if taken.hold not in caller.collect(lambda state: tuple(state.holds)):
                # Releasing the lost hold raises a refusal that explains why it ended.
                caller.do(release(taken.hold))
        caller.do(release(taken.hold), 1_000)


def _tell(
    given: Given, caller: Caller, taken: answers.Pinned | answers.Referred, session: str
) -> None:
    lease_ms = max(caller.collect(lambda state: (state.session.lease_ms,)))
    document = {"hold": taken.hold, "group": taken.group, "session": session, "lease_ms": lease_ms}
    if isinstance(taken, answers.Pinned):
        document |= {"copy": taken.route.copy, "node": taken.route.node, "tier": taken.route.tier}
    given.data(document, lambda: [str(taken.hold)])
    if session:
        given.say_aside(
            f"held by session {session} for {show_duration(lease_ms)} after its last command"
        )


def _release(
    given: Given, session: str, hold: HoldId | None, everything: bool, body: Callable[[HoldId], Any]
) -> None:
    if (hold is None) == (not everything):
        raise click.UsageError(
            "pass one hold ID, or --all to close the session and release all its holds"
        )
    if session.startswith("client/"):  # how `top` shows the owner of an unnamed session
        raise click.UsageError(
            f"{session} is a process (HOST:PID), not a session: stop it, and its holds expire "
            "with its lease"
        )
    with Caller(given, session=session) as caller:
        if hold is not None:
            released: answers.Released = caller.do(body(hold))
            given.data(
                {"hold": released.hold, "group": released.group}, lambda: [released.group.hex()]
            )
            return
        # The first command joins the session, so send one that releases nothing.
        caller.do(commands.ReleaseRequest(""))
        closed: answers.SessionClosed = caller.call(calls.CloseSessionOp(everything=True))
    given.data({"session": session, "released": closed.released}, lambda: [str(closed.released)])


def _releasing(command: F) -> F:
    session = click.option(
        "--session", required=True, metavar="NAME", help="Named session that owns the hold."
    )
    everything = click.option(
        "--all", "everything", is_flag=True, help="Release all pins and refs of the session."
    )
    return click.argument("hold", required=False, type=HOLD)(session(everything(command)))


@click.command()
@_releasing
@shared
@pass_given
def unpin(given: Given, hold: HoldId | None, session: str, everything: bool) -> None:
    """Release a pin of a named session."""
    _release(given, session, hold, everything, commands.Unpin)


@click.command()
@_releasing
@shared
@pass_given
def unref(given: Given, hold: HoldId | None, session: str, everything: bool) -> None:
    """Release a ref of a named session."""
    _release(given, session, hold, everything, commands.Unref)


COMMANDS = (pin, unpin, ref, unref)
