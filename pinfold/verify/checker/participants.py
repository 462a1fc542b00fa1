"""A world's participants (names, addresses, groups and configurations) and their messages."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from attrs import define

from pinfold.core.commands import Spec
from pinfold.core.directory.state import DirectoryConfig, StoreSpec
from pinfold.core.effects import Ready, Reply, Send
from pinfold.core.evolve import evolve
from pinfold.core.ids import Key, Layout, NodeName, Peer, group_id
from pinfold.core.node.state import NodeConfig, TierRoom
from pinfold.verify.checker.keys import message_key
from pinfold.verify.checker.pool import Pool, digest_of
from pinfold.verify.checker.storage_model import manifest_of
from pinfold.verify.checker.world_file import BLOCK_BYTES, WorldFile

NOW: Final = 1
"""The constant time in every world. Clocks do not advance (see `keys.py`)."""

DIRECTORY: Final = Peer("directory/0")
TO_DIRECTORY, TO_NODE, TO_CLIENT = 0, 1, 2

Heard = tuple[tuple[int, int], ...]
"""`(client index, message ID)` of each response, which its client receives immediately."""

Out = tuple[tuple[int, ...], Heard]
"""A step's outputs: the IDs of the messages put in flight, and the responses to clients."""

SILENCE: Final[Out] = ((), ())


def said(ready: Ready) -> list[Send | Reply]:
    """Return a step's outgoing messages, followed by its replies."""
    return [*ready.send, *ready.reply]


@define
class Message:
    """A message in flight, with its recipient."""

    kind: int
    at: int
    """The index of the receiving node or client."""
    target: str
    body: Any


class Cast:
    """The nodes, clients, stores and groups of one world by index, and its interned messages."""

    def __init__(self, file: WorldFile) -> None:
        self.file = file
        self.nodes = [shape.name for shape in file.nodes]
        self.clients = [name for name, _ in file.clients]
        self.stores = [name for name, _ in file.stores]
        self.groups = [shape.name for shape in file.groups]
        self.specs: list[Spec] = []
        for shape in file.groups:
            key = Key("t", "m", "1", Layout(), shape.name, shape.blocks)
            parent = self.specs[self.groups.index(shape.parent)].group if shape.parent else None
            self.specs.append(
                Spec(group_id(key), key, (BLOCK_BYTES,) * shape.blocks, parent=parent)
            )
        self.group_at = {spec.group: at for at, spec in enumerate(self.specs)}
        self.node_at = {NodeName(name): at for at, name in enumerate(self.nodes)}
        self.messages: Pool[Message] = Pool()
        stores = tuple(StoreSpec(NodeName(name), slots) for name, slots in file.stores)
        quotas = (("t", file.quota),) if file.quota else ()
        shipped = DirectoryConfig(stores=stores, spill=file.spill, quotas=quotas)
        self.directory_config = (
            shipped if file.shipped else evolve(shipped, backoff_ms=0, high=1000, low=1000)
        )
        self.node_configs = [self._node_config(at) for at in range(len(self.nodes))]

    def _node_config(self, at: int) -> NodeConfig:
        shape = self.file.nodes[at]
        rooms = tuple(
            TierRoom(
                tier,
                slots,
                slab=tier.name != "SSD",
                high_percent=shape.high_percent,
                low_percent=shape.low_percent,
            )
            for tier, slots in shape.tiers
        )
        return NodeConfig(
            NodeName(shape.name),
            Peer(f"node/{shape.name}"),
            (DIRECTORY,),
            rooms,
            tuple(NodeName(name) for name in self.stores),
            group_slots=max(group.blocks for group in self.file.groups),
            fetch_tries_max=self.file.fetch_tries,
        )

    def content(self, group: int, writer: int) -> tuple[int, ...]:
        """Return the block checksums that a client writes for a group.

        They differ for each writer, because recomputing KV data yields different bytes.
        """
        blocks = len(self.specs[group].sizes)
        return tuple([1_000 * (group + 1) + 100 * (writer + 1) + block for block in range(blocks)])

    def manifest(self, group: int, writer: int) -> bytes:
        return manifest_of(self.specs[group], self.content(group, writer))

    def post(self, target: str, body: Any) -> int:
        """Return the ID of a message to `target`, adding the message to the pool if it is new."""
        digest = digest_of(message_key(target, body))
        known = self.messages.find(digest)
        if known is not None:
            return known
        kind, _, name = target.partition("/")
        if kind == "directory":
            message = Message(TO_DIRECTORY, 0, target, body)
        elif kind == "node":
            message = Message(TO_NODE, self.nodes.index(name), target, body)
        else:
            message = Message(
                TO_CLIENT, self.clients.index(name) if name in self.clients else -1, target, body
            )
        return self.messages.put(digest, message)

    def let_out(self, ready: Ready) -> Out:
        """Intern the messages and replies of one `Ready`, and return their IDs."""
        return self.let_all_out((ready,))

    def let_all_out(self, readies: Iterable[Ready]) -> Out:
        under_way: list[int] = []
        heard: list[tuple[int, int]] = []
        for ready in readies:
            for one in said(ready):
                number = self.post(one.target, one.message)
                message = self.messages.items[number]
                if message.kind != TO_CLIENT:
                    under_way.append(number)
                elif 0 <= message.at < len(self.clients):
                    heard.append((message.at, number))
        return tuple(under_way), tuple(heard)
