"""`pinfold site`: write the settings, cell list and access keys of a whole site."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

import click

from pinfold.cli.allowlists import (
    is_site_folder,
    publish_new_keys,
    warn_about_excluded_tenants,
    warn_about_revoked_key_files,
)
from pinfold.cli.common import ETCD_OPTION, CliContext, pass_cli, setting_option
from pinfold.cli.serve import STORE_OPTION
from pinfold.loops.roles import ADMIN, ANY_NODE, parse_role
from pinfold.processes.site import choose_stream_port
from pinfold.processes.site_limits import (
    LIMITS_NAME,
    fetch_cell_limits,
    merge_limits,
    read_site_limits,
    write_site_limits,
)
from pinfold.settings import etcd
from pinfold.settings.cells import (
    Cells,
    does_endpoint_list_name_cells,
    find_cell,
    format_cells,
    parse_cell_endpoints,
    split_endpoints,
)
from pinfold.settings.dedicated import list_tenants
from pinfold.settings.editing import format_edited_file
from pinfold.settings.keys import (
    ALLOWLIST_NAME,
    key_file_path,
    make_key,
    read_allowlist,
    read_key,
    write_atomically,
)
from pinfold.settings.site import (
    CELL,
    CELLS_NAME,
    SITE_ORIGIN,
    SOCKETS_NAME,
    depends_on_cell,
    map_nodes_to_cells,
)
from pinfold.settings.sources import CONFIG_NAME, Config, ConfigError, format_toml, load
from pinfold.transport.keys import DIRECTORY, strip_public_key

FOLDER_MODE = 0o711


@click.command("site")
@click.argument("folder", type=click.Path(path_type=Path))
@click.option(
    "--nodes",
    default="",
    metavar="CELL/NAME,...",
    help="Nodes with their own key.  [default: all nodes share one]",
)
@click.option("--tenants", default="", metavar="NAME,...", help="Tenants that get a client key.")
@ETCD_OPTION
@STORE_OPTION
@setting_option("node.dram", "--dram", metavar="SIZE")
@setting_option("node.ssd", "--ssd", metavar="SIZE")
@pass_cli
def run_site_command(cli: CliContext, folder: Path, nodes: str, tenants: str) -> None:
    """Configure a site of one or more cells.

    Writes pinfold.toml, the cell list (--endpoints) and the access keys to FOLDER. Run it again to
    add cells, nodes or tenants, to change settings, or to replace a key file that you removed.

    A new site with one tenant dedicates the nodes' DRAM to it, so its engines use shared memory.
    An engine in a container mounts FOLDER/sockets for that.
    """
    file = folder / CONFIG_NAME
    is_new = not file.exists()
    if not is_new and not is_site_folder(folder):
        raise ConfigError(
            f"{file} was not written by `pinfold site`: use another folder, or keep editing "
            "the file (docs/operations/deployment.md#existing-clusters)"
        )
    if cli.cell or cli.flags.keys() & {"site.cell", "keys.file"} or nodes.strip().isdigit():
        raise ConfigError(
            "a site is configured as a whole: omit --cell and --key, and list --nodes as CELL/NAME"
        )
    config = load(cli.flags, {}, cli.file if is_new else file, flag_names=cli.flag_names)
    values = collect_site_settings(config, "" if is_new else str(file))
    try:
        cells = {} if is_new else parse_cell_endpoints([f"@{folder / CELLS_NAME}"])
        previous = dict(cells)
        if is_new or "client.endpoints" in cli.flags:
            cells |= _name_cells(config.settings.client.endpoints)
        entries = [*config.settings.site.nodes, *filter(None, split_endpoints(nodes))]
        members = map_nodes_to_cells(entries)
        if len(members) < len({each.lower() for each in entries}):
            raise ValueError("a node is listed in two cells: use names that are unique in the site")
        roles = [f"node:{name}" for name in members] or [ANY_NODE]
        roles += [f"client:{name}" for name in filter(None, split_endpoints(tenants))]
        roles = list(dict.fromkeys(map(parse_role, [DIRECTORY, ADMIN, *roles])))
        values["site.nodes"] = [
            f"{cell and find_cell(cells, cell)}/{name}".lstrip("/")
            for name, cell in members.items()
        ]
    except ValueError as error:
        raise ConfigError(str(error)) from None
    if config.settings.etcd.endpoints:
        flags = {**cli.flags, "site.cell": next(iter(cells))}
        etcd.check_etcd_settings(load(flags, {}, cli.file if is_new else file).settings)
        etcd.check_etcd_may_hold_allowlist(config.settings)
    elif any(len(set(map(strip_public_key, each))) > 1 for each in cells.values()):
        raise ConfigError("a cell with standbys needs etcd: pass --etcd URL,...")
    edited_text = ""
    if not is_new and format_toml(values) != format_toml(
        collect_site_settings(load(file=file), str(file))
    ):
        edited_text = format_edited_file(file, values)  # may fail, so it precedes the first change
    if previous and cells.keys() - previous:
        _save_limits(cli, folder, previous)
    _create_folder(folder)
    created = [make_key(folder, role) for role in roles if not key_file_path(folder, role).exists()]
    allowed = read_allowlist(folder / ALLOWLIST_NAME).values()
    if is_new and len(names := list_tenants(allowed)) == 1 and config.settings.node.share:
        values.setdefault("node.tenant", names[0])
        values.setdefault("node.socket_folder", SOCKETS_NAME)
    if is_new and (stream_port := choose_stream_port(config.settings.node.bind, cells)):
        values.setdefault("node.stream_port", stream_port)
    public = read_key(key_file_path(folder, DIRECTORY)).pair.public
    for name, addresses in cells.items():
        # Keep a previous key until `keys remove`, because directories may still use it.
        current = [f"{strip_public_key(each)}#{public}" for each in addresses]
        cells[name] = tuple(dict.fromkeys([each for each in addresses if "#" in each] + current))
    write_atomically(folder / CELLS_NAME, format_cells(cells))
    write_atomically(folder / "directory.pub", public)
    if is_new:
        write_atomically(file, format_toml(values))
    elif edited_text:
        write_atomically(file, edited_text)
    warn_about_excluded_tenants(cli, folder, allowed)
    warn_about_revoked_key_files(cli, folder, roles)
    if not is_new and (added := [each for each in created if each.stem != DIRECTORY]):
        publish_new_keys(CliContext(file=str(file)), added)
    document = {"config": str(file), "cells": cells, "key": public, "created": created}
    cli.print_result(document, lambda: list(map(str, [file, folder / CELLS_NAME, *created])))


def _create_folder(folder: Path) -> None:
    """Let other users reach the sockets in a new site's folder. Its key files are private."""
    with suppress(OSError):  # the folder exists, or writing the first key will report the error
        folder.mkdir(FOLDER_MODE, parents=True)
        folder.chmod(FOLDER_MODE)  # the umask may exclude the engines' users


def _save_limits(cli: CliContext, folder: Path, cells: Cells) -> None:
    """Record the limits of the running cells, which a program may have changed, for a new cell."""
    saved = read_site_limits(folder)
    current = fetch_cell_limits(folder, cells)
    if not current:
        cli.print_progress(f"no cell responds, so a new one gets the limits in {LIMITS_NAME}")
    write_site_limits(folder, merge_limits(saved, current))


def _name_cells(endpoints: Iterable[str]) -> Cells:
    is_named = does_endpoint_list_name_cells(endpoints)
    return parse_cell_endpoints(each if is_named else f"c1={each}" for each in endpoints)


def collect_site_settings(config: Config, site_file: str) -> dict[str, Any]:
    """Return the settings to write. Paths that are not from `site_file` become one per cell."""
    values: dict[str, Any] = {
        SITE_ORIGIN: ".",
        "site.nodes": (),
        "etcd.prefix": config.settings.etcd.prefix,
    }
    values |= {
        path: value
        for path, value in config.explicit_values.items()
        if path not in (SITE_ORIGIN, "client.endpoints", "node.directories")
        and config.origins[path] != SITE_ORIGIN
    }
    for path, value in values.items():
        if config.origins[path] in (site_file, site_file and "default"):
            continue
        if isinstance(value, Path) or (value and path.endswith("_file")):
            values[path] = Path(str(value)).expanduser().absolute()
        if path.endswith((".prefix", ".path")) and not depends_on_cell(value):
            values[path] = f"{str(values[path]).rstrip('/')}/{CELL}"
    return values


COMMANDS = (run_site_command,)
