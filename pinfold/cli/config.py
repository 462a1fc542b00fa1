"""`pinfold config`, which prints the effective settings."""

from __future__ import annotations

import click

from pinfold.cli.common import CliContext, pass_cli


@click.group("config")
def config_command_group() -> None:
    """Inspect the configuration."""


@config_command_group.command("show")
@click.option("--origin", is_flag=True, help="Show where each value was set.")
@pass_cli
def run_config_show_command(cli: CliContext, origin: bool) -> None:
    """Print the effective settings as TOML.

    The output can be passed to --config.
    """
    entries = cli.config.list_settings()
    document = [
        {"key": entry.key, "value": entry.value} | ({"origin": entry.origin} if origin else {})
        for entry in entries
    ]
    cli.print_result(document, lambda: _format_config(cli, origin))


def _format_config(cli: CliContext, origin: bool) -> list[str]:
    """Format the settings as TOML. With `origin`, add each value's origin as a comment."""
    config = cli.config
    lines = []
    section = ""
    for line in config.to_toml(only_set=False).splitlines():
        if line.startswith("["):
            section = line.strip("[]").replace('"', "")
        name, equals, _ = line.partition(" = ")
        annotated = (
            f"{line:<48} # {config.origins[f'{section}.{name}']}" if origin and equals else line
        )
        lines.append(annotated)
    return lines


COMMANDS = (config_command_group,)
