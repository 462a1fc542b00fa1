"""The root command, and the single place where errors become messages and exit codes."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from difflib import get_close_matches
from importlib import import_module
from typing import Any, Final

import click

from pinfold import __version__
from pinfold.cli.common import Given, code_of, reason_of, sentence_of, shared, tell_error
from pinfold.core.errors import InvariantViolation, PinfoldError
from pinfold.processes.serving import stdout_is_gone
from pinfold.transport.base import MisuseError

MODULES: Final = {
    "serve": ("up", "directory", "node"),
    "data": ("put", "get", "stat", "ls", "locate"),
    "holds": ("pin", "unpin", "ref", "unref"),
    "moves": ("move", "evict", "replicate", "drain"),
    "status": ("status", "top", "watch", "explain"),
    "doctor": ("doctor", "config"),
    "backups": ("backup", "restore", "move-metadata"),
    "migrate": ("migrate",),
    "keys": ("keys",),
    "limits": ("limits",),
    "workloads": ("demo", "replay", "soak"),
    "plan": ("plan",),
    "verify": ("check", "simulate", "history"),
    "learn": ("learn",),
}
"""The commands of each module, in the order of its `COMMANDS`. A module is imported only when one
of its commands is needed.
"""

HEADINGS: Final = {
    "serve": "Server",
    "data": "Data",
    "holds": "Pinning",
    "moves": "Placement",
    "status": "Monitoring",
    "doctor": "Administration",
    "backups": "Administration",
    "keys": "Administration",
    "workloads": "Workload",
    "plan": "Workload",
    "migrate": "Administration",
    "limits": "Administration",
    "verify": "Verification",
    "learn": "Verification",
}
"""The section of `pinfold --help` that lists each module's commands."""

HOMES: Final = {command: module for module, commands in MODULES.items() for command in commands}


class Lazy(click.Group):
    """A command group that imports only the module of the requested command."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(HOMES)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command:
        home = HOMES.get(cmd_name := cmd_name.lower())
        if home is None:
            near = (
                ["evict"]
                if cmd_name in ("purge", "delete", "rm")
                else get_close_matches(cmd_name, HOMES, 1)
            )
            hint = f"; did you mean {near[0]!r}?" if near else " (see 'pinfold --help')"
            raise click.UsageError(f"unknown command {cmd_name!r}{hint}", ctx)
        commands: dict[str, click.Command] = {
            each.name or "": each for each in import_module(f".{home}", __package__).COMMANDS
        }
        return commands[cmd_name]

    def sections(self, ctx: click.Context) -> dict[str, list[click.Command]]:
        """Return all commands, grouped by their heading in `pinfold --help`."""
        found: dict[str, list[click.Command]] = {}
        for name, module in HOMES.items():
            found.setdefault(HEADINGS[module], []).append(self.get_command(ctx, name))
        return found

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        width = max(map(len, HOMES))
        for heading, commands in self.sections(ctx).items():
            with formatter.section(f"{heading} Commands"):
                formatter.write_dl(
                    [
                        (f"{each.name:{width}}", each.get_short_help_str(sys.maxsize))
                        for each in commands
                    ]
                )

    def invoke(self, ctx: click.Context) -> Any:
        """Run the command, treating a closed stdout as success. Click would report a failure."""
        try:
            return super().invoke(ctx)
        except BrokenPipeError:
            stdout_is_gone()  # the reader needs no more output
            return 0


@click.group(
    cls=Lazy,
    context_settings={"help_option_names": ["-h", "--help"], "token_normalize_func": str.lower},
)
@click.version_option(__version__, message="%(version)s")
@shared
@click.pass_context
def root(context: click.Context) -> None:
    """pinfold is a distributed KV cache for LLM serving."""
    context.ensure_object(Given)


def run(arguments: Sequence[str] | None = None) -> int:
    """Run one command line, and return its exit code."""
    given = Given()
    try:
        outcome: Any = root.main(
            args=list(arguments) if arguments is not None else None,
            prog_name="pinfold",
            standalone_mode=False,
            obj=given,
        )
        sys.stdout.flush()
    except click.exceptions.Exit as ending:
        return ending.exit_code
    except click.UsageError as error:
        where = (
            f" (see '{error.ctx.command_path} --help')"
            if error.ctx is not None and error.ctx.parent is not None
            else ""
        )
        return tell_error(given, " ".join(error.format_message().split()).rstrip(".") + where, 2)
    except click.ClickException as error:
        return tell_error(given, error.format_message(), error.exit_code)
    except (click.Abort, KeyboardInterrupt):
        return tell_error(given, "interrupted", 1)
    except (InvariantViolation, MisuseError):
        raise  # bugs in pinfold keep their traceback
    except PinfoldError as error:
        return tell_error(given, sentence_of(given, error), code_of(error), reason_of(error))
    except BrokenPipeError:
        stdout_is_gone()
        return 0
    except OSError as error:  # such as a full disk or a permission error
        stdout_is_gone()
        what = (
            f"{error.filename}: {error.strerror}"
            if error.filename
            else str(error.strerror or error)
        )
        return tell_error(given, what, 1, type(error).__name__)
    return outcome if isinstance(outcome, int) else 0
