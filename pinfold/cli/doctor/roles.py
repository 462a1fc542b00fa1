"""The roles of this host, which `doctor` infers from its access keys."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Final

from attrs import define, field

from pinfold.loops.roles import ADMIN, CLIENT, NODE
from pinfold.settings.keys import KeyFileError, read_key
from pinfold.settings.site import SITE_ORIGIN, map_nodes_to_cells
from pinfold.settings.sources import Config
from pinfold.transport.keys import DIRECTORY

KINDS: Final = (ADMIN, CLIENT, NODE, DIRECTORY)
"""The kinds of keys, by how much they may query."""


@define(frozen=True)
class HostRoles:
    """`key` is the file to query the cluster with. `node_cells` is empty if they are unknown."""

    key: str
    kinds: tuple[str, ...] = KINDS
    node_cells: tuple[str, ...] = ()
    client_keys: dict[str, str] = field(factory=dict)
    """The key file of each tenant, as far as this host has them."""


def read_role(file: str | Path) -> str:
    """Return the role of a key file, or "" if it is unusable."""
    with suppress(KeyFileError):
        return read_key(Path(file).expanduser()).role
    return ""


def infer_host_roles(config: Config) -> HostRoles:
    """Return the roles of the configured key or, in a site, of all keys next to the admin key."""
    site = config.settings.site
    file = Path(config.settings.keys.file).expanduser()
    roles = {str(file): (role := read_role(file))}
    is_absent = config.origins["keys.file"] == SITE_ORIGIN and not file.exists()
    if is_absent or (role == ADMIN and (site.folder or site.cell)):
        roles |= {str(each): read_role(each) for each in sorted(file.parent.glob("*.key"))}
    elif role == ADMIN:
        return HostRoles(str(file))
    files = {role.partition(":")[0]: each for each, role in reversed(roles.items())}
    if not (kinds := tuple([kind for kind in KINDS if kind in files])):
        # The query reports what is wrong with the key.
        return HostRoles(list(roles)[-1] if is_absent else config.settings.keys.file)
    members = map_nodes_to_cells(site.nodes)
    cells = [cell for name, cell in members.items() if cell and f"{NODE}:{name}" in roles.values()]
    client_keys = {
        role.removeprefix(f"{CLIENT}:"): each
        for each, role in roles.items()
        if role.startswith(f"{CLIENT}:")
    }
    return HostRoles(files[kinds[0]], kinds, () if ADMIN in kinds else tuple(cells), client_keys)
