"""`pinfold config`, which prints the effective settings."""

from __future__ import annotations

import re
from typing import Final

import click
from attrs import evolve

from pinfold.cli.common import CliContext, pass_cli
from pinfold.settings.sources import Config

HIDDEN: Final = "***"
_SECRET_NAME: Final = (
    r"[\w.-]*(?:pass(?:word|wd|phrase)?|pwd|secret|token|key|credentials?|auth|sig(?:nature)?)"
)
_SECRETS: Final = (
    re.compile(rf"(?is)^({_SECRET_NAME}=).+"),  # a whole option
    re.compile(rf"(?i)([=?&;\s]{_SECRET_NAME}=)(?:'[^']*'|[^&;\s]+)"),  # in a query or a DSN
    re.compile(r"(?s)(://[^/:@]*:).+(?=@)"),  # in a URL
)


@click.group("config")
def config_command_group() -> None:
    """Inspect the configuration."""


@config_command_group.command("show")
@click.option("--origin", is_flag=True, help="Show where each value was set.")
@pass_cli
def run_config_show_command(cli: CliContext, origin: bool) -> None:
    """Print the effective settings as TOML.

    Passwords in the options of backends are shown as ***. Otherwise, the output can be passed to
    --config.
    """
    values = {
        path: tuple(map(_hide_secrets, value)) if path.endswith("options") else value
        for path, value in cli.config.values.items()
    }
    config = evolve(cli.config, values=values)
    entries = config.list_settings()
    document = [
        {"key": entry.key, "value": entry.value} | ({"origin": entry.origin} if origin else {})
        for entry in entries
    ]
    cli.print_result(document, lambda: _format_config(config, origin))


def _hide_secrets(option: str) -> str:
    for pattern in _SECRETS:
        option = pattern.sub(rf"\1{HIDDEN}", option)
    return option


def _format_config(config: Config, origin: bool) -> list[str]:
    """Format the settings as TOML. With `origin`, add each value's origin as a comment."""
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
