"""`pinfold remove-cell`: delete a cell's data, and take the cell out of its site."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from itertools import islice
from pathlib import Path
from typing import Final

import click
from attrs import define, evolve, field

from pinfold.backends.base import StoreMissing
from pinfold.backends.metadata.lmdb_folder import CELL_NAME
from pinfold.backends.tiers.fence import FENCE_PREFIX
from pinfold.backends.tiers.files import MARK_NAME
from pinfold.backends.tiers.filetier import parse_file_name
from pinfold.backends.tiers.shared import SharedStore
from pinfold.cli.allowlists import select_whole_site, update_etcd_allowlist
from pinfold.cli.backups import connect_etcd_unless_directory_runs, open_local_store
from pinfold.cli.calls import CliConnection, make_refusal
from pinfold.cli.common import CliContext, pass_cli, setting_option
from pinfold.cli.moves import make_incomplete_purge_error, wait_for_purge
from pinfold.cli.revocation import confirm_revocation, read_key_lists, revoke_keys
from pinfold.cli.site import collect_site_settings
from pinfold.cli.waits import print_result_and_raise
from pinfold.core import answers, commands
from pinfold.core.ids import GroupId, NodeName
from pinfold.core.reports import Leftover
from pinfold.loops.roles import NODE, select_keys
from pinfold.settings import Settings, etcd
from pinfold.settings.cells import Cells, format_cells
from pinfold.settings.editing import format_edited_file
from pinfold.settings.keys import key_file_path, write_atomically
from pinfold.settings.site import CELL_PATTERN, CELLS_NAME, map_nodes_to_cells
from pinfold.settings.sources import CONFIG_NAME, ConfigError, load
from pinfold.settings.stores import open_shared_store

BATCH: Final = 1_000
ETCD_PREFIXES: Final = (b"c/", b"j/", b"r/", b"x/", b"k/")


@define
class _Remains:
    """What the deletion of a cell's data leaves to the operator."""

    steps: list[str]
    skipped_disks: list[str] = field(factory=list)
    leftovers: list[Leftover] = field(factory=list)


@click.command("remove-cell")
@click.argument("name")
@setting_option(
    "directory.cluster",
    "--cluster",
    metavar="ID",
    help="For a stopped cell whose metadata is out of reach: its cluster ID.",
)
@pass_cli
def run_remove_cell_command(cli: CliContext, name: str) -> None:
    """Remove a cell and delete its data.

    Purges a running cell's nodes and shared stores. For a stopped cell, deletes its part of the
    shared stores and of etcd. Then removes the cell from the site's files, and revokes its nodes'
    keys. It is safe to interrupt and repeat.
    """
    cli = select_whole_site(evolve(cli, cell="", config=None))
    name = name.strip().lower()
    cells = cli.list_cells()
    if not (others := {each: cells[each] for each in cells if each != name}):
        raise ConfigError("a site needs at least one other cell: add it first")
    if not CELL_PATTERN.fullmatch(name):
        raise _make_unknown_cell_error(cells, name)
    flags = {**cli.flags, "site.cell": name}
    cell = evolve(cli, flags=flags, cell=name if name in cells else "", config=None)
    settings = cell.config.settings
    other = cli.load_config(next(iter(others))).settings
    if _list_locations(settings) & _list_locations(other):
        raise ConfigError("each cell needs its own stores: put {cell} into etcd.prefix and paths")
    if settings.site.folder:
        # This may fail, so try it before the first change. The file can change during the purge.
        _format_file_without_nodes(Path(settings.site.folder), name)
    from pinfold.processes.probe import describe_connect_failure

    if is_running := not all(map(describe_connect_failure, cells.get(name, ()))):
        remains = _purge_running_cell(cell)
    else:
        remains = _Remains(["delete the data folders on the cell's hosts"])
        if not _delete_stopped_cell(settings, remains) and name not in cells:
            raise _make_unknown_cell_error(cells, name)
    if settings.site.folder and name in cells:
        write_atomically(Path(settings.site.folder, CELLS_NAME), format_cells(others))
        remains.steps.append(f"copy {CELLS_NAME} and {CONFIG_NAME} to the other hosts")
    if is_running and settings.etcd.endpoints:
        # Later revocations no longer reach this cell.
        update_etcd_allowlist(settings, lambda _: {}, None)
    if settings.site.folder:
        _remove_nodes(cli, Path(settings.site.folder), name)
    try:
        _report_removal(cli, name, remains)
    finally:  # data that remains must not hide a key that still works
        if settings.site.folder:
            _confirm_removed_nodes(cli)


def _report_removal(cli: CliContext, name: str, remains: _Remains) -> None:
    print_result_and_raise(
        cli,
        {"cell": name, "outcome": "removed", "next": remains.steps, "leftovers": remains.leftovers},
        [
            f"cell {name} removed",
            *(f"{each.store}: {each.detail}" for each in remains.leftovers),
            *(f"next: {step}" for step in remains.steps),
        ],
        make_incomplete_purge_error(remains.skipped_disks, remains.leftovers),
    )


def _confirm_removed_nodes(cli: CliContext) -> None:
    """Confirm the revocation of every node that has no key left.

    In a repeated command, the site's files no longer say which of them were the cell's.
    """
    lists = read_key_lists(cli).values()
    revoked = {key: role for each in lists for key, role in each.revoked.items()}
    in_use = {role for each in lists for key, role in each.roles.items() if key not in revoked}
    for role in sorted(set(revoked.values()) - in_use):
        if role.startswith(f"{NODE}:"):
            confirm_revocation(cli, role, select_keys(revoked, role))


def _make_unknown_cell_error(cells: Cells, name: str) -> ConfigError:
    return ConfigError(f"unknown cell {name[:80]!r}: the cell list has {', '.join(cells)}")


def _list_locations(settings: Settings) -> set[Path | str]:
    prefixes = [settings.etcd.prefix] if settings.etcd.endpoints else []
    return {*prefixes, *(store.path for store in settings.stores.values())}


def _purge_running_cell(cli: CliContext) -> _Remains:
    """Stop new puts, and purge every tenant."""
    with CliConnection(cli) as conn:
        nodes = [line for line in conn.fetch_status().nodes if not line.store]
        if not any(line.alive for line in nodes):
            raise make_refusal(
                "NodeNotReady", "the cell has no live node: start one, or stop its directories"
            )
        for line in nodes:
            conn.send_command(commands.Drain(line.node))
        # Any purge also erases freed memory and unrecorded objects, so an empty cell needs one.
        tenants = _list_some_tenants(conn) or {"default"}
        skipped = set[str]()
        leftovers = list[Leftover]()
        while tenants:
            for purge in [conn.send_command(commands.Purge(each, "")) for each in tenants]:
                result = wait_for_purge(cli, conn, purge)
                skipped.update(result.skipped_disks)
                leftovers += [each for each in result.leftovers if each not in leftovers]
            tenants = _list_some_tenants(conn)
    running = {line.node for line in nodes if line.alive}
    down = skipped.union(line.node for line in nodes) - running
    steps = [
        *(f"erase the disk of {node}, which is down" for node in sorted(down)),
        *(f"erase the disk of {node}, which runs without it" for node in sorted(skipped & running)),
        "stop the cell's servers, and repeat this command before you reuse the cell's name",
    ]
    return _Remains(steps, sorted(skipped), leftovers)


def _list_some_tenants(conn: CliConnection) -> set[str]:
    page = answers.Listed((), more=True, last=GroupId(b""))
    while page.more and not page.groups:
        page = conn.send_query(commands.ListGroups(conn.config.client, "", page.last))
    return {line.tenant for line in page.groups}


def _delete_stopped_cell(settings: Settings, remains: _Remains) -> bool:
    """Delete a cell's objects, then its keys in etcd. Return whether the cell has left a trace."""
    cluster = settings.directory.cluster
    has_nodes = settings.site.cell in map_nodes_to_cells(settings.site.nodes).values()
    if not settings.etcd.endpoints:
        data = settings.directory.data
        with suppress(StoreMissing, FileNotFoundError), open_local_store(settings) as local:
            if (data / CELL_NAME).read_text("utf-8", "replace").strip() == settings.site.cell:
                cluster = cluster or local.identity.store_id
        return _delete_objects(settings, cluster, remains) or bool(cluster) or has_nodes
    from pinfold.backends.metadata.etcd_client import prefix_range_end

    with closing(connect_etcd_unless_directory_runs(settings)) as remote:
        with (
            suppress(StoreMissing),
            etcd.open_etcd_store(settings, remote, create=False, copied=True) as store,
        ):
            cluster = cluster or store.identity.store_id
        had_objects = _delete_objects(settings, cluster, remains)
        remote.run_transaction(
            [], [remote.make_delete(each, prefix_range_end(each)) for each in ETCD_PREFIXES]
        )
    return had_objects or bool(cluster) or has_nodes


def _delete_objects(settings: Settings, cluster: str, remains: _Remains) -> bool:
    """Empty the shared stores if their marks name `cluster`. Return whether any was marked."""
    marked = dict[NodeName, SharedStore]()
    for name, store in settings.stores.items():
        if isinstance(store.path, Path) and store.path.parent.is_dir() and not store.path.exists():
            continue
        if store.backend:
            raise ConfigError(
                f"{store.path} has the custom backend {store.backend}: delete its objects and "
                "this folder, and repeat the command"
            )
        shared = open_shared_store(store.path)
        owner = shared.check(30).partition(" ")[0]
        if owner and owner != cluster:
            raise ConfigError(
                f"{store.path} belongs to cluster {owner}, which may be another site's. If the "
                f"file DATA/ssd/mark on the cell's nodes has this ID, pass --cluster {owner}"
            )
        if owner:
            marked[NodeName(name)] = shared
        elif any(map(parse_file_name, shared._files.walk())):
            raise ConfigError(f"{store.path} has objects but no ownership marker: empty it first")
    with ThreadPoolExecutor(32) as threads:
        for name, shared in marked.items():
            files = shared._files
            with closing(files.walk()) as listing:
                names = (n for n in listing if parse_file_name(n) or n.startswith(FENCE_PREFIX))
                while batch := list(islice(names, BATCH)):
                    list(threads.map(files.remove, batch))
            remains.leftovers += shared.sweep(name, has_writers=False).leftovers
            files.remove(MARK_NAME)  # last, so that a repeated command can still check the owner
    return bool(marked)


def _format_file_without_nodes(folder: Path, cell: str) -> str:
    """Return a site's configuration without a cell's nodes, or "" if it names none."""
    file = folder / CONFIG_NAME
    values = collect_site_settings(load(file=file), str(file))
    members = map_nodes_to_cells(values["site.nodes"])
    if cell not in members.values():
        return ""
    values["site.nodes"] = [
        f"{home}/{node}".lstrip("/") for node, home in members.items() if home != cell
    ]
    return format_edited_file(file, values)


def _remove_nodes(cli: CliContext, folder: Path, cell: str) -> None:
    """Revoke the keys of a cell's nodes, and remove the nodes from the site's files."""
    if not (edited_text := _format_file_without_nodes(folder, cell)):
        return
    file = folder / CONFIG_NAME
    members = map_nodes_to_cells(load(file=file).settings.site.nodes)
    for role in [f"{NODE}:{node}" for node, home in members.items() if home == cell]:
        revoke_keys(cli, role)
        key_file_path(folder, role).unlink(missing_ok=True)
    write_atomically(file, edited_text)


COMMANDS = (run_remove_cell_command,)
