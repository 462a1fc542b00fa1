"""Which peer may send which message to a node. `roles.py` adds the limits of access keys."""

from __future__ import annotations

from typing import Any, Final

from pinfold.core import requests
from pinfold.core.ids import CopyId, Peer
from pinfold.core.node import HANDLERS
from pinfold.core.node.state import NodeState, find_spec

REQUESTS = requests.NodeRequest | requests.HaveRead

READ_COUNT_MAX: Final = 2**24
"""The largest plausible read count that a client reports for one copy.

Larger counts are rejected, because a sum too large to encode would block all heartbeats.
"""


def find_drop_reason(state: NodeState, source: Peer, message: Any) -> str:
    """Return why a message must not reach the state machine, or "" if it may."""
    if type(message) not in HANDLERS:
        return "not a node message"
    if not _is_sender_allowed(state, source, message):
        return "not permitted for this peer"
    if isinstance(message, requests.HaveRead) and not all(
        0 <= count <= READ_COUNT_MAX for _, count in message.reads + message.chunks
    ):
        return "implausible read count"
    return ""


def find_tenant_of_copy(state: NodeState, copy: CopyId) -> str | None:
    spec = find_spec(state, copy)
    return None if spec is None else spec.key.tenant


def _is_sender_allowed(state: NodeState, source: Peer, message: Any) -> bool:
    """Return whether `source` may send this message.

    A client may send only its own requests, and a node only the blocks that it was asked for.
    All other messages must come from the directory.
    """
    if isinstance(message, REQUESTS):
        guard = state.guards.get(message.guard) if type(message) is requests.Let else message
        is_of_stream = getattr(guard, "owner", "").startswith(requests.STREAM_OWNER)
        return message.client == source and not is_of_stream
    if isinstance(message, (requests.Blocks, requests.NodeRefused)):
        copy = state.fetch_tokens.get(message.token)
        return copy is None or state.jobs[copy].source_address == source
    return state.link.peer == source
