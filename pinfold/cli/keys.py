"""`pinfold keys`: commands that manage access keys and the allowlist.

They work on files (and on etcd, if configured), so they need no running cluster.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from pinfold.cli.common import ETCD, NODES, Given, pass_given, sets, shared
from pinfold.core.errors import Refusal, RefusalError
from pinfold.loops.roles import check_role
from pinfold.settings import etcd
from pinfold.settings.keys import (
    KeyFileError,
    editing,
    file_of,
    list_of,
    make_key,
    make_keys,
    read_key,
    read_list,
    write_whole,
)
from pinfold.settings.sources import CONFIG_NAME, dump
from pinfold.transport.keys import DIRECTORY, raw_of

LIST = sets("keys.list", "--list", metavar="FILE")


def _role(_context: click.Context, parameter: click.Parameter, role: str) -> str:
    try:
        return check_role(role)
    except ValueError as error:
        raise click.BadParameter(str(error), param=parameter) from None


ROLE = click.option(
    "--role",
    required=True,
    callback=_role,
    metavar="ROLE",
    help="directory, node:NAME, client:TENANT or admin.",
)


class _TakesKey(click.Command):
    """A command that accepts a public key as an argument.

    One key in 64 starts with a hyphen. A leading space keeps click from parsing it as an option.
    """

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        return super().parse_args(
            ctx, [f" {word}" if re.fullmatch(r"-[\w-]{42}", word) else word for word in args]
        )


@click.group()
def keys() -> None:
    """Manage access keys for authentication.

    The directory applies changes to its allowlist immediately.
    """


@keys.command()
@click.argument("folder", type=click.Path(path_type=Path))
@ROLE
@click.option("--name", default="", help="Key file name.  [default: derived from the role]")
@shared
@pass_given
def new(given: Given, folder: Path, role: str, name: str) -> None:
    """Create an access key in FOLDER.

    Adds it to the allowlist in that folder, unless it is a directory's key.
    """
    file = make_key(folder, role, name)
    public = read_key(file).pair.public
    document = {"file": str(file), "role": role, "key": public}
    hint = f"its address is tcp://HOST:PORT#{public}" if role == DIRECTORY else f"{public} {role}"
    given.data(document, lambda: [str(file), hint])


@keys.command()
@click.argument("folder", type=click.Path(path_type=Path))
@NODES
@ETCD
@shared
@pass_given
def cluster(given: Given, folder: Path, nodes: tuple[str, ...]) -> None:
    """Create all access keys for a cluster.

    Writes to FOLDER a key for each process, an admin key, and a pinfold.toml with the directory's
    address (--endpoints). Existing files are kept.
    """
    make_keys(folder, nodes)
    file, public, values = (
        folder / CONFIG_NAME,
        read_key(file_of(folder, DIRECTORY)).pair.public,
        given.config.values,
    )
    if not file.exists():
        addresses = {
            path: [f"{each}#{public}" for each in values[path]]
            for path in ("client.endpoints", "node.directories")
        }
        if values["etcd.endpoints"]:  # the addresses are a leader and its standbys
            first, *others = addresses["client.endpoints"]
            addresses |= {"node.directories": [first], "node.standbys": others}
        write_whole(file, dump(given.config.given | addresses))
    elif given.flags:
        given.say_aside(f"{file} exists and was kept; edit it to change settings")
    given.data(
        {"config": str(file), "key": public},
        lambda: [str(file), f"the directory's key is {public}"],
    )


@keys.command(cls=_TakesKey)
@click.argument("public", metavar="KEY")
@ROLE
@LIST
@ETCD
@shared
@pass_given
def add(given: Given, public: str, role: str) -> None:
    """Add a public key to the allowlist."""
    try:
        raw_of(public := public.strip())
        if role == DIRECTORY:
            raise ValueError(
                "a directory's key is part of its endpoint and does not belong on the allowlist"
            )
    except ValueError as error:
        raise KeyFileError(str(error)) from None
    _change(given, lambda roles: roles | {public: role})
    _tell(given, {public: role})


@keys.command(cls=_TakesKey)
@click.argument("who", metavar="KEY|ROLE")
@LIST
@ETCD
@shared
@pass_given
def remove(given: Given, who: str) -> None:
    """Revoke a key, or all keys of a role.

    Their connections are closed within a second.
    """
    gone: dict[str, str] = {}

    def revoke(roles: dict[str, str]) -> dict[str, str]:
        gone.update({key: role for key, role in roles.items() if who.strip() in (key, role)})
        return {key: role for key, role in roles.items() if key not in gone}

    where = _change(given, revoke)
    if not gone:
        raise RefusalError(Refusal("UnknownKey", f"{who} is not on the allowlist {where}"))
    _tell(given, gone)


@keys.command("list")
@LIST
@ETCD
@shared
@pass_given
def list_(given: Given) -> None:
    """Print the allowlist."""
    in_etcd = etcd.allowlist(given.config.settings)
    _tell(given, in_etcd.roles if in_etcd else read_list(list_of(given.config.settings.keys)))


def _change(given: Given, change: Callable[[dict[str, str]], dict[str, str]]) -> str:
    """Apply `change` to the allowlist file, and to the allowlist in etcd if there is one.

    Return the allowlist's location, for use in messages.
    """
    own, in_etcd = given.config.settings.keys, etcd.allowlist(given.config.settings)
    if in_etcd:
        in_etcd.update(change)
    if not in_etcd or ((own.list or own.file) and os.access(list_of(own), os.W_OK)):
        file = list_of(own)
        if change(before := read_list(file)) != before:
            with editing(file) as roles:
                changed = change(roles)
                roles.clear()
                roles.update(changed)
    return "in etcd" if in_etcd else str(list_of(own))


def _tell(given: Given, roles: dict[str, str]) -> None:
    document: list[dict[str, Any]] = [{"key": key, "role": role} for key, role in roles.items()]
    given.data(document, lambda: [f"{key} {role}" for key, role in roles.items()])


COMMANDS = (keys,)
