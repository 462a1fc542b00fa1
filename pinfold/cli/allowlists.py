"""Changes to the allowlist, which reach every cell or fail."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

import click
from attrs import evolve

from pinfold.backends.base import StoreForeign
from pinfold.cli.common import CliContext
from pinfold.core.errors import WorldError
from pinfold.loops.roles import ADMIN, VERSION_COUNTER, make_version_counter
from pinfold.processes.site import is_on_this_host
from pinfold.settings import Settings, etcd
from pinfold.settings.dedicated import describe_excluded_tenants
from pinfold.settings.keys import (
    ALLOWLIST_NAME,
    KeyFileError,
    allowlist_path,
    edit_allowlist,
    key_file_path,
    load_client_key,
    read_allowlist_to_edit,
    read_key,
    read_revoked_keys,
)
from pinfold.settings.site import CELLS_NAME
from pinfold.settings.site_identity import check_etcd_site
from pinfold.settings.sources import CONFIG_NAME, ConfigError, load
from pinfold.system.clock import monotonic
from pinfold.transport.keys import hash_roles

CONFIRM_MS: Final = 2_000
Roles = dict[str, str]


def is_site_folder(folder: Path) -> bool:
    file = folder / CONFIG_NAME
    return os.access(file, os.R_OK) and bool(load(file=file).settings.site.folder)


def select_whole_site(cli: CliContext) -> CliContext:
    """Use a site's own cell list, because --endpoints may omit cells."""
    folder = cli.config.settings.site.folder
    flags = {"client.endpoints": f"@{folder}/{CELLS_NAME}"} if folder else {}
    return evolve(cli, flags={**cli.flags, **flags}, config=None)


def list_etcd_settings(cli: CliContext) -> dict[str, Settings]:
    """Return the settings of each cell if they select its etcd prefix, else the only settings."""
    settings = cli.config.settings
    if not settings.etcd.endpoints:
        return {}
    cells = {name: cli.load_config(name).settings for name in cli.list_cells()}
    is_per_cell = len({each.etcd.prefix for each in cells.values()}) > 1
    return cells if is_per_cell else {"": settings}


def warn_about_excluded_tenants(cli: CliContext, folder: Path | None, roles: Iterable[str]) -> None:
    """Warn, even with --json, if `node.tenant` keeps a tenant of `roles` out of DRAM.

    The configuration next to the keys in `folder` takes precedence over that of `cli`.
    """
    with suppress(ConfigError):  # a warning must not fail the command
        file = folder / CONFIG_NAME if folder else None
        config = load(file=file) if file and file.exists() else cli.config
        if warning := describe_excluded_tenants(config.settings, roles):
            _print_warning(cli, warning)


def warn_about_revoked_key_files(cli: CliContext, folder: Path, roles: Iterable[str]) -> None:
    """Warn, even with --json, of each role whose key file in `folder` has a revoked key."""
    revoked = read_revoked_keys(folder / ALLOWLIST_NAME)
    for role in roles:
        file = key_file_path(folder, role)
        with suppress(KeyFileError):  # a warning must not fail the command
            if read_key(file).pair.public in revoked:
                remedy = "delete it, and repeat this command for a new one"
                _print_warning(cli, f"the key in {file} is revoked: {remedy}")


def _print_warning(cli: CliContext, warning: str) -> None:
    as_json = json.dumps({"warning": warning})
    click.echo(as_json if cli.as_json else f"pinfold: warning: {warning}", err=True)


def publish_new_keys(cli: CliContext, files: Iterable[Path]) -> None:
    added = {key.pair.public: key.role for key in map(read_key, files)}
    try:
        update_allowlists(cli, lambda roles: roles | added)
    except StoreForeign:
        raise
    except WorldError as error:
        commands = [f"`pinfold keys add {key} --role {role}`" for key, role in added.items()]
        raise WorldError(f"{error}. The key files exist: use {', '.join(commands)}") from None


def update_allowlists(
    cli: CliContext, change: Callable[[Roles], Roles], revoked: Mapping[str, str] = {}
) -> None:
    """Apply the idempotent `change` to the allowlist file, and to each allowlist in etcd.

    Each list also records the keys in `revoked`, whose removal `revocation.py` confirms. Raises
    WorldError if a cell may lack the change.
    """
    cli = select_whole_site(cli)
    keys = cli.config.settings.keys
    targets = list_etcd_settings(cli)
    is_site = bool(cli.config.settings.site.folder) or len(targets) > 1
    roles: Roles | None = None
    failures = _check_site_owns_stores(targets) if is_site else {}
    if (keys.list or keys.file) and os.access(allowlist_path(keys), os.W_OK):
        roles = _update_file(allowlist_path(keys), change, revoked)
    in_etcd = False
    for cell, settings in targets.items():
        if (cell or settings.site.cell) in failures:
            continue
        try:
            seed = roles if is_site else None
            if (stored := update_etcd_allowlist(settings, change, seed, revoked)) is not None:
                in_etcd = True
                if len(targets) <= 1:
                    roles = stored
            elif is_site:
                failures[cell] = "it has no allowlist in etcd yet"
        except WorldError as error:
            if not is_site:
                raise
            failures[cell or settings.site.cell] = str(error)
    if roles is None and not (in_etcd or failures):
        roles = _update_file(allowlist_path(keys), change, revoked)
    if len(targets) <= 1 and roles is not None and (is_site or not cli.cell) and not revoked:
        cells = cli.list_cells()
        if len(cells) > 1:
            for cell, addresses in cells.items():
                if problem := _find_other_allowlist(cli.config.settings, addresses, roles):
                    failures[cell] = problem
    if failures:
        problems = "; ".join(f"cell {cell}: {problem}" for cell, problem in failures.items())
        raise WorldError(f"the change has not reached every cell, so repeat it ({problems})")


def _check_site_owns_stores(targets: dict[str, Settings]) -> dict[str, str]:
    """Raise StoreForeign before any cell is changed. Return the errors of unreachable stores."""
    failures = {}
    for cell, settings in targets.items():
        try:
            with closing(etcd.connect_etcd(settings)) as client:
                check_etcd_site(settings, client)
        except StoreForeign:
            raise
        except WorldError as error:
            failures[cell or settings.site.cell] = str(error)
    return failures


def _update_file(file: Path, change: Callable[[Roles], Roles], revoked: Mapping[str, str]) -> Roles:
    roles = read_allowlist_to_edit(file)
    if change(roles) != roles or revoked.keys() - read_revoked_keys(file).keys():
        with edit_allowlist(file, revoked) as roles:
            changed = change(roles)
            roles.clear()
            roles.update(changed)
    return roles


def update_etcd_allowlist(
    settings: Settings,
    change: Callable[[Roles], Roles],
    seed: Roles | None,
    revoked: Mapping[str, str] = {},
) -> Roles | None:
    """Change the allowlist in etcd, and return it, or None if there is none.

    A missing allowlist is created from `seed` if given, because the cell's first directory may have
    an outdated file.
    """
    from pinfold.backends.metadata.etcd_allowlist import SharedAllowlist

    with closing(etcd.connect_etcd(settings)) as client:
        check_etcd_site(settings, client, claim=bool(seed))
        shared = SharedAllowlist(client)
        shared.revoke(revoked)
        shared.update(lambda roles: change(roles) if shared.revision else seed or roles)
        return shared.roles if shared.revision else None


def _find_other_allowlist(settings: Settings, addresses: tuple[str, ...], roles: Roles) -> str:
    """Return why a cell's directory is not known to use `roles`, or "" if it does."""
    from pinfold.processes import probe

    admin = key_file_path(Path(settings.keys.list or settings.keys.file).parent, ADMIN)
    deadline = monotonic() + CONFIRM_MS / 1_000
    reported = None
    # A stopped directory of this site and host will read the file that was just changed.
    if settings.site.folder and all(
        is_on_this_host(each) and probe.describe_connect_failure(each) for each in addresses
    ):
        return ""
    while monotonic() < deadline:
        with suppress(WorldError):
            key = load_client_key(admin if admin.exists() else settings.keys.file)
            report = probe.fetch_status(",".join(addresses), CONFIRM_MS, key)
            reported = dict(report.counters).get(VERSION_COUNTER, 0)
            if reported == make_version_counter(hash_roles(roles)):
                return ""
        time.sleep(0.1)
    if reported is None:
        return "its directory does not answer the admin key"
    return (
        "its directory has another allowlist; copy the file there, or change it with --cell, and "
        "revoke here what was revoked there"
    )
