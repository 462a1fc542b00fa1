"""What a peer may say, by the role of its key. Everybody may say everything where there are no
keys.

    directory        orders and notices to nodes (they know it by its address)
    node:NAME        reports in its own name, and drains itself; reads at other nodes
    client:TENANT    all that a connection offers, with the groups of its tenant
    admin            all that a connection offers

The wire has proved whose key is in a peer's name (`transport/keys.py`). A directory's machine hears
for which tenant a client speaks, and answers by that (`events.ForTenant`). A node knows a copy's
tenant from the order that made it.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, Final

from pinfold.core import commands, events, reports, requests
from pinfold.core.errors import Refusal
from pinfold.core.evolve import evolve
from pinfold.core.ids import CopyId, NodeName
from pinfold.transport.keys import Guests

ADMIN: Final = "admin"
NODE: Final = "node"
CLIENT: Final = "client"
ROLE: Final = re.compile(r"directory|admin|(node|client):[A-Za-z0-9_.-]{1,128}")
"""A tenant's name stands before those of its sessions, apart from them by a slash."""

REPORTS: Final = (reports.Register, reports.Heartbeat, reports.Inventory, reports.Report)
OF_COPIES: Final = (requests.Write, requests.EndWrite, requests.AbortWrite, requests.Read)
"""What a client asks of a node for a copy."""

FORBIDDEN: Final = Refusal("Forbidden", check="role")
NOT_THERE: Final = Refusal("StaleCopy", check="copy_known")
"""What a node says of a copy that it does not have."""


def check_role(role: str) -> str:
    """The role, if it is one. Raises ValueError."""
    kind, colon, name = role.partition(":")
    role = kind.strip().lower() + colon + name.strip()
    if ROLE.fullmatch(role) is None:
        raise ValueError(
            f"invalid role {role!r}: use directory, node:NAME, client:TENANT or admin (names: "
            "letters, digits, - _ .)"
        )
    return role


def _drains(message: Any, node: NodeName) -> bool:
    """Whether this belongs to what `pinfold drain` says of a node."""
    if isinstance(message, commands.Command):
        return isinstance(message.body, commands.Cancel) or message.body in (
            commands.Drain(node),
            commands.Drain(node, on=False),
        )
    if isinstance(message, commands.Await):
        return message.want == "drained" and message.node == node
    return isinstance(message, commands.SessionCall) and not getattr(message, "name", "")


class Roles:
    """See the module. A loop without them has no keys."""

    def __init__(self, guests: Guests) -> None:
        self._guests = guests

    def _of(self, source: str) -> tuple[str, str]:
        kind, _, name = self._guests.role_of(source).partition(":")
        return kind, name

    def at_directory(self, source: str, message: Any) -> Any:
        """The message as the directory's machine is to hear it; None: it is not for this peer to
        say.
        """
        kind, name = self._of(source)
        if isinstance(message, REPORTS):
            return message if (kind, name) == (NODE, message.node) else None
        if kind == CLIENT:
            return events.ForTenant(name, message)
        return (
            message
            if kind == ADMIN or (kind == NODE and _drains(message, NodeName(name)))
            else None
        )

    def at_node(self, source: str, message: Any, tenant_of: Callable[[CopyId], str | None]) -> Any:
        """What a node is to hear of a request, or the refusal that answers it.

        `tenant_of` a copy: None if there is none.
        """
        kind, name = self._of(source)
        if kind == ADMIN or (kind == NODE and isinstance(message, requests.Read)):
            return message
        if kind != CLIENT:
            return FORBIDDEN
        if isinstance(message, requests.HaveRead):
            return evolve(
                message, reads=tuple([read for read in message.reads if tenant_of(read[0]) == name])
            )
        if isinstance(message, OF_COPIES):
            return message if tenant_of(message.copy) in (None, name) else NOT_THERE
        return message if isinstance(message, requests.NodeStat) else FORBIDDEN

    def may_map(self, source: str, tenant: str) -> bool:
        """Whether a process may read all memory of a node by itself, where only groups of `tenant`
        come into it ("": of all).
        """
        return self._of(source) in ((ADMIN, ""), (CLIENT, tenant))

    def tenant_of(self, source: str) -> str:
        """The tenant of a client's key; "" for other roles."""
        kind, name = self._of(source)
        return name if kind == CLIENT else ""

    def sessions_of(self, source: str) -> str:
        """How the names of the sessions begin of which it may know."""
        kind, name = self._of(source)
        return "" if kind == ADMIN else f"{name}/"

    def sees_all(self, source: str) -> bool:
        """Whether it may know what others do; else it is told sums."""
        return self._of(source)[0] == ADMIN
