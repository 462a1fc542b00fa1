"""`pinfold migrate`: converts the data of the first release."""

from __future__ import annotations

from pathlib import Path

import click

from pinfold.cli.common import CliContext, pass_cli


@click.command("migrate")
@click.option(
    "--data",
    required=True,
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="The folder of `pinfold up`, a directory, a node or a shared store.",
)
@pass_cli
def run_migrate_command(cli: CliContext, data: Path) -> None:
    """Convert data of the first release, offline.

    Converts all metadata of record format 2 and all block files of format 1 in the folder. Stop the
    cluster first. It needs as much free disk space as the data takes, and leaves the original
    intact if it fails. Later formats need no command.
    """
    from pinfold.cli import first_release

    files, stores = first_release.migrate(data)
    cli.print_result(
        {"block_files": files, "stores": stores},
        lambda: [f"converted {files} block files and {stores} metadata stores"],
    )


COMMANDS = (run_migrate_command,)
