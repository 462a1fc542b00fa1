"""What travels: a message in its envelope, and the few words that wires say to each other.

Small envelopes for one peer travel together, in a *parcel*; the blocks of a large payload follow in
frames of their own:

    parcel    b"PF" version 0x00, then each envelope behind its length (4 bytes, the highest first)
    envelope  the class `Envelope` in MessagePack: [source, store, blocks, groups, number, [tag,
              fields]]
    tag       the message's class name, out of a closed registry
    fields    the message without its payload (`core/plain.py`)

The version stands before everything that could depend on it. MessagePack alone decides what bytes
mean: integers, strings, bytes, lists. No class is named by a peer, nothing in a message can be
executed, and the registry is made from the type `core.events.Message`, so a message that can be
sent can be received.
"""

from __future__ import annotations

from typing import Final, get_args

from attrs import define

from pinfold.core.commands import Command, Query, SessionCall
from pinfold.core.events import Message
from pinfold.core.ids import Peer
from pinfold.core.plain import payload_fields
from pinfold.core.requests import Write

VERSION: Final = 9
"""Rises only for an incompatible change. Peers of one version ignore trailing fields that they do
not know (`plain.added`).
"""
OLDEST_VERSION: Final = 8
"""Servers answer clients of this version in their own format."""

MAGIC: Final = b"PF"
PREFIXES: Final = {version: MAGIC + bytes((version, 0)) for version in (OLDEST_VERSION, VERSION)}
PREFIX: Final = PREFIXES[VERSION]


# ---- what wires say to each other


@define
class Hello:
    """First word of a connection, said again after each reconnection.

    `nonce` comes back in the answer, so that an answer to an earlier greeting is not taken for one
    to this. The version and the store id are those of the envelope.
    """

    identity: str
    nonce: str


@define
class Welcome:
    """You may speak as the identity of the greeting with this nonce.

    `near`: where to go on, on the same machine; after a space, perhaps, the port at which others
    may, without encryption.
    """

    nonce: str
    near: str = ""


@define
class Reject:
    """You may not.

    `reason` is the name of an error: `IdentityTaken`, `WrongStore`, `WrongVersion`, `WrongSource`,
    `WireBusy`, `UnknownKey`.

    `nonce` "" answers a message that came without a greeting.
    """

    nonce: str
    reason: str
    detail: str


@define
class Probe:
    """Nobody answers it. Whether it could be sent tells if a connection still exists."""


@define
class KeysAsked:
    """A node asks its directory who may come, unless that is still what `version` names."""

    version: str


@define
class KeysTold:
    """Who may come: the role of each key."""

    roles: tuple[tuple[str, str], ...]


@define
class RunItem:
    """A write and its block sizes.

    `shared`: the region and offset of each block, or () if the bytes follow on the socket.
    """

    write: Write
    sizes: tuple[int, ...]
    shared: tuple[tuple[int, int], ...] = ()


@define
class WriteRun:
    """See `runs.py`.

    `regions`: all that the node should keep mapped. The descriptors of new ones are attached, in
    order.
    """

    items: tuple[RunItem, ...]
    regions: tuple[int, ...]


Control = Hello | Welcome | Reject | Probe | KeysAsked | KeysTold | WriteRun


@define(eq=False)
class Envelope:
    """One message with what its sender says about itself: its peer name or address, and the id of
    its metadata store, "" when that is not known yet.

    A small payload is in `blocks`. Of a larger one `groups` has the sizes in bytes of the blocks in
    each payload frame that follows, and `number` is the message's on its connection, which those
    frames bear too.
    """

    source: Peer
    store: str
    blocks: tuple[bytes, ...]
    groups: tuple[tuple[int, ...], ...]
    number: int
    message: Message | Control


MESSAGE_TYPES: Final[dict[str, type]] = {kind.__name__: kind for kind in get_args(Message)}
CONTROLS: Final = frozenset(get_args(Control))
TYPES: Final[dict[str, type]] = MESSAGE_TYPES | {kind.__name__: kind for kind in get_args(Control)}
"""The closed registry: type tag to class."""

FROM_CALLERS: Final = frozenset((Command, *get_args(Query), *get_args(SessionCall)))
"""What has values in it that people gave. Their types are looked at before it leaves: the other end
could only be silent.
"""


def _payload_field(kind: type) -> str:
    """The name of the one field that carries buffers, "" for none."""
    names = payload_fields(kind)
    if len(names) > 1:
        raise TypeError(f"{kind.__name__} has {len(names)} payload fields; an envelope carries one")
    return names[0] if names else ""


PAYLOAD_FIELDS: Final[dict[type, str]] = {kind: _payload_field(kind) for kind in TYPES.values()}

if len(TYPES) != len(get_args(Message)) + len(get_args(Control)):
    raise TypeError("two message classes have the same name")
