"""`pinfold keys`: commands that manage access keys and the allowlist.

They work on files (and on etcd, if configured), so only a revocation needs a running cluster.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any, cast

import click
from attrs import evolve

from pinfold.cli.allowlists import (
    is_site_folder,
    list_etcd_settings,
    publish_new_keys,
    select_whole_site,
    update_allowlists,
    warn_about_excluded_tenants,
)
from pinfold.cli.common import (
    ETCD_OPTION,
    NODES_OPTION,
    CliContext,
    pass_cli,
    setting_option,
)
from pinfold.cli.revocation import (
    confirm_revocation,
    find_keys_at_directories,
    is_directory_key_in_use,
    read_key_lists,
    revoke_keys,
)
from pinfold.core.errors import Refusal, RefusalError, RefusalReason
from pinfold.loops.roles import parse_role
from pinfold.settings import etcd
from pinfold.settings.cells import Cells, format_cells
from pinfold.settings.keys import (
    KeyFileError,
    allowlist_path,
    key_file_path,
    make_cluster_keys,
    make_key,
    read_allowlist,
    read_key,
    write_atomically,
)
from pinfold.settings.site import CELLS_NAME
from pinfold.settings.sources import CONFIG_NAME, format_toml
from pinfold.transport.keys import DIRECTORY, decode_key

LIST_OPTION = setting_option("keys.list", "--list", metavar="FILE")


def _parse_role(_context: click.Context, parameter: click.Parameter, role: str) -> str:
    try:
        return parse_role(role)
    except ValueError as error:
        raise click.BadParameter(str(error), param=parameter) from None


ROLE_OPTION = click.option(
    "--role",
    required=True,
    callback=_parse_role,
    metavar="ROLE",
    help="directory, node:NAME, node:*, client:TENANT or admin.",
)


class _KeyArgumentCommand(click.Command):
    """A CLI command that accepts a public key as an argument.

    One key in 64 starts with a hyphen, which click would parse as an option. This class prevents
    that by prepending a space to such a key.
    """

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        return super().parse_args(
            ctx, [f" {arg}" if re.fullmatch(r"-[\w-]{42}", arg) else arg for arg in args]
        )


@click.group("keys")
def keys_command_group() -> None:
    """Manage access keys for authentication.

    The directory applies changes to its allowlist immediately.
    """


@keys_command_group.command("new")
@click.argument("folder", type=click.Path(path_type=Path))
@ROLE_OPTION
@click.option("--name", default="", help="Key file name.  [default: derived from the role]")
@pass_cli
def run_keys_new_command(cli: CliContext, folder: Path, role: str, name: str) -> None:
    """Create an access key in FOLDER.

    Adds it to the allowlist in that folder, and in a site's folder to that of every cell, unless it
    is a directory's key.
    """
    file = make_key(folder, role, name)
    public = read_key(file).pair.public
    warn_about_excluded_tenants(cli, folder, [role])
    if role != DIRECTORY and is_site_folder(folder):
        publish_new_keys(evolve(cli, file=str(folder / CONFIG_NAME), config=None), [file])
    document = {"file": str(file), "role": role, "key": public}
    hint = f"its address is tcp://HOST:PORT#{public}" if role == DIRECTORY else f"{public} {role}"
    cli.print_result(document, lambda: [str(file), hint])


@keys_command_group.command("cluster")
@click.argument("folder", type=click.Path(path_type=Path))
@NODES_OPTION
@ETCD_OPTION
@pass_cli
def run_keys_cluster_command(cli: CliContext, folder: Path, nodes: tuple[str, ...]) -> None:
    """Create all access keys for a cluster.

    Writes to FOLDER a key for each process, an admin key, and a pinfold.toml with the directory's
    address (--endpoints). Existing files are kept.
    """
    make_cluster_keys(folder, nodes)
    file = folder / CONFIG_NAME
    public = read_key(key_file_path(folder, DIRECTORY)).pair.public
    values = cli.config.values
    if not file.exists():
        addresses = {
            path: [f"{each}#{public}" for each in values[path]]
            for path in ("client.endpoints", "node.directories")
        }
        # With etcd, the addresses belong to one directory's leader and standbys.
        if values["etcd.endpoints"]:
            first, *others = addresses["client.endpoints"]
            addresses |= {"node.directories": [first], "node.standbys": others}
        write_atomically(file, format_toml(cli.config.explicit_values | addresses))
    elif cli.flags:
        cli.print_progress(f"{file} exists and was kept; edit it to change settings")
    cli.print_result(
        {"config": str(file), "key": public},
        lambda: [str(file), f"the directory's key is {public}"],
    )


@keys_command_group.command("add", cls=_KeyArgumentCommand)
@click.argument("public", metavar="KEY")
@ROLE_OPTION
@LIST_OPTION
@ETCD_OPTION
@pass_cli
def run_keys_add_command(cli: CliContext, public: str, role: str) -> None:
    """Add a public key to the allowlist."""
    try:
        decode_key(public := public.strip())
        if role == DIRECTORY:
            raise ValueError(
                "a directory's key is part of its endpoint and does not belong on the allowlist"
            )
    except ValueError as error:
        raise KeyFileError(str(error)) from None
    if any(public in each.revoked for each in read_key_lists(cli).values()):
        raise KeyFileError(f"{public} is revoked for good: create another key")
    keys = cli.config.settings.keys
    folder = allowlist_path(keys).parent if keys.list or keys.file else None
    warn_about_excluded_tenants(cli, folder, [role])
    update_allowlists(cli, lambda roles: roles | {public: role})
    _print_roles(cli, {public: role})


@keys_command_group.command("remove", cls=_KeyArgumentCommand)
@click.argument("who", metavar="KEY|ROLE")
@LIST_OPTION
@ETCD_OPTION
@pass_cli
def run_keys_remove_command(cli: CliContext, who: str) -> None:
    """Revoke a key, or all keys of a role.

    A revoked key can never be used again. Fails while a running server may still accept the key,
    or has given it its memory; it is safe to repeat. In a site, a previous key of the directories
    is also removed from the cell list.
    """
    who = who.strip()
    if who == DIRECTORY:
        raise KeyFileError("a directory's key is retired by its public key, and not by its role")
    postponed_cells = None
    if kept := _list_cells_without_key(cli, who):
        # The record comes first, so that a repeated command still finds the key.
        revoked = revoke_keys(cli, who, {who: DIRECTORY})
        if is_directory_key_in_use(cli, who):
            postponed_cells = kept  # or no new client could reach that directory
        else:
            _write_cells(cli, kept)
    else:
        revoked = revoke_keys(cli, who)
    if not revoked and (unlisted := find_keys_at_directories(cli, who)):
        revoked = revoke_keys(cli, who, unlisted)
    if not revoked:
        reason = cast(RefusalReason, "UnknownKey")  # no call of a client has this reason
        raise RefusalError(Refusal(reason, f"{who} is not on the allowlist"))
    _print_roles(cli, revoked)
    confirm_revocation(cli, who, revoked)
    if postponed_cells:  # that directory has restarted meanwhile
        _write_cells(cli, postponed_cells)


def _write_cells(cli: CliContext, cells: Cells) -> None:
    write_atomically(Path(cli.config.settings.site.folder, CELLS_NAME), format_cells(cells))


@keys_command_group.command("list")
@LIST_OPTION
@ETCD_OPTION
@pass_cli
def run_keys_list_command(cli: CliContext) -> None:
    """Print the allowlist."""
    lists = {
        cell: in_etcd.roles
        for cell, settings in list_etcd_settings(select_whole_site(cli)).items()
        if (in_etcd := etcd.read_etcd_allowlist(settings))
    } or {"": read_allowlist(allowlist_path(cli.config.settings.keys))}
    merged = {key: role for roles in lists.values() for key, role in roles.items()}
    _print_roles(cli, merged)
    for cell, roles in lists.items():
        for key in merged.keys() - roles:
            cli.print_progress(f"{key} is missing in cell {cell}")


def _list_cells_without_key(cli: CliContext, key: str) -> Cells | None:
    """Return a site's cell list without the addresses that have `key`, or None if none has it."""
    if not cli.config.settings.site.folder:
        return None
    cells = select_whole_site(cli).list_cells()
    kept = {
        name: tuple(each for each in cells[name] if not each.endswith(f"#{key}")) for name in cells
    }
    if kept == cells:
        return None
    if not all(kept.values()):
        raise KeyFileError(f"{key} is the directories' only key: create another one first")
    if any(addresses[-1].endswith(f"#{key}") for addresses in cells.values()):
        raise KeyFileError(f"{key} is the directories' newest key: only an earlier one can retire")
    return kept


def _print_roles(cli: CliContext, roles: dict[str, str]) -> None:
    document: list[dict[str, Any]] = [{"key": key, "role": role} for key, role in roles.items()]
    cli.print_result(document, lambda: [f"{key} {role}" for key, role in roles.items()])


COMMANDS = (keys_command_group,)
