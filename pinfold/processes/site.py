"""The settings that a server of a site derives from its cell list and from this host."""

from __future__ import annotations

import re
import socket
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from pinfold.loops.roles import ANY_NODE
from pinfold.settings.addresses import PORT_MAX, is_reachable_from_other_hosts
from pinfold.settings.cells import Cells
from pinfold.settings.keys import key_file_path
from pinfold.settings.site import map_nodes_to_cells
from pinfold.settings.sources import Config, ConfigError
from pinfold.transport.keys import DIRECTORY, strip_public_key

WILDCARDS = ("*", "0.0.0.0", "[::]")
STREAM_PORT = 7402


def _split_address(address: str) -> tuple[str, str]:
    host, _, port = strip_public_key(address).removeprefix("tcp://").rpartition(":")
    return host, port


def _find_source_address(address: str, *, local_only: bool = False) -> str:
    """Return this host's IP address on the route to `address`, or "". Sends no packet."""
    host, port = _split_address(address)
    with suppress(OSError, UnicodeError):
        for family, kind, _, _, target in socket.getaddrinfo(
            host.strip("[]"), port, type=socket.SOCK_DGRAM
        ):
            with suppress(OSError), socket.socket(family, kind) as probe:
                if local_only:
                    probe.bind((target[0], 0))
                probe.connect(target)
                source = probe.getsockname()[0]
                return f"[{source}]" if ":" in source else str(source)
    return ""


def is_on_this_host(address: str) -> bool:
    return bool(_find_source_address(address, local_only=True))


def is_on_another_host(address: str) -> bool:
    """Return whether `address` is known to be remote. An unresolvable name is not."""
    return bool(_find_source_address(address)) and not is_on_this_host(address)


def choose_stream_port(bind: str, cells: Cells) -> int:
    """Return the stream port of a new site, or 0 for free ports on loopback."""
    directories = [each for addresses in cells.values() for each in addresses]
    if not bind.startswith("tcp://"):
        return 0
    main_port = int(_split_address(bind)[1])
    if not main_port and not any(map(is_reachable_from_other_hosts, directories)):
        return 0
    taken = {_split_address(each)[1] for each in directories}
    ports = range(main_port + 1 if main_port else STREAM_PORT, PORT_MAX + 1)
    return next((port for port in ports if str(port) not in taken), 0)


def _find_own_host(directories: Sequence[str]) -> str:
    """Return the IP address or name at which a cell's other hosts reach this one, or ""."""
    name = loopback = ""
    for address in directories:
        source = _find_source_address(address)
        if not source:
            continue
        if is_reachable_from_other_hosts(f"tcp://{source}:0"):
            return source
        loopback = loopback or source
        if is_reachable_from_other_hosts(address):
            # Debian maps a host's own name to 127.0.1.1. Other hosts resolve it properly.
            name, _ = _split_address(address)
    return name or loopback


def _choose_bind(address: str) -> str:
    """Return the listen address for an advertised one.

    A name gets a wildcard, because it may resolve to loopback on its own host.
    """
    host, port = _split_address(address)
    source = _find_source_address(address, local_only=True)
    if not port.isdigit() or host == "localhost" or (source and re.match(r"\[|[\d.]+$", host)):
        return strip_public_key(address)
    return f"{'[::]' if '[' in host + source else ''}:{port}"


def derive_directory_settings(config: Config, cells: Cells) -> tuple[str, dict[str, str]]:
    """Find this directory in the cell list, and return its cell and its default settings."""
    site = config.settings.site
    directory = config.settings.directory
    owners = {strip_public_key(each): name for name in cells for each in cells[name]}
    is_bound = config.origins["directory.bind"] != "default"
    given = strip_public_key(directory.advertise) or (directory.bind if is_bound else "")
    host, port = _split_address(given)
    defaults = {"keys.file": str(key_file_path(Path(site.folder), DIRECTORY))}
    if given in owners:
        found = [given]
    elif given and host not in WILDCARDS and site.cell:
        return site.cell, defaults  # a standby that is not listed
    else:
        found = [
            address
            for address, name in owners.items()
            if site.cell in ("", name)
            and port in ("", _split_address(address)[1])
            and is_on_this_host(address)
        ]
    if len(found) != 1:
        raise ConfigError(
            f"{len(found)} addresses in the cell list match this directory: pass --advertise with "
            f"one of {', '.join(found or owners)}"
        )
    address = found[0]
    cell = owners[found[0]]
    if site.cell not in ("", cell):
        raise ConfigError(f"the cell list has {address} in cell {cell}, not in {site.cell}")
    return cell, defaults | {
        "directory.bind": _choose_bind(address),
        "directory.advertise": address,
    }


def derive_node_settings(config: Config, cells: Cells) -> tuple[str, dict[str, str]]:
    """Return this node's cell and its default settings."""
    site = config.settings.site
    node = config.settings.node
    cell = map_nodes_to_cells(site.nodes).get(node.name) or site.cell
    if site.cell not in ("", cell):
        raise ConfigError(f"site.nodes has {node.name} in cell {cell}, not in {site.cell}")
    if cell not in cells:
        raise ConfigError(f"node {node.name} has no cell: pass --cell {' or '.join(cells)}")
    own, shared = (
        key_file_path(Path(site.folder), role) for role in (f"node:{node.name}", ANY_NODE)
    )
    key = shared if shared.exists() and not own.exists() else own
    defaults = {"keys.file": str(key), "node.data": f"pinfold-data/{cell}/nodes/{node.name}"}
    host, port = _split_address(node.bind)
    if node.advertise:
        return cell, defaults | {"node.bind": _choose_bind(node.advertise)}
    if config.origins["node.bind"] == "default" or host in WILDCARDS:
        own_host = _find_own_host(cells[cell])
        if not own_host:
            raise ConfigError(f"no route to the directories of cell {cell}: pass --advertise")
        defaults["node.advertise"] = f"tcp://{own_host}:{port}"
        defaults["node.bind"] = _choose_bind(defaults["node.advertise"])
    return cell, defaults
