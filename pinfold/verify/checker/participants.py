"""A world's participants (names, addresses, groups and configurations) and their messages."""

from __future__ import annotations

from itertools import product
from typing import Any, Final

from attrs import define

from pinfold.core.commands import Spec
from pinfold.core.directory.state import DirectoryConfig, StoreSpec
from pinfold.core.effects import Ready, Reply, Send
from pinfold.core.evolve import evolve
from pinfold.core.ids import GroupId, Key, Layout, NodeName, Peer, group_id
from pinfold.core.node.state import NodeConfig, TierRoom
from pinfold.core.runs import make_head_spec, make_run_spec
from pinfold.verify.checker.expressions import Expressions
from pinfold.verify.checker.keys import make_message_key
from pinfold.verify.checker.pool import Pool, compute_key_digest
from pinfold.verify.checker.storage_model import compute_manifest
from pinfold.verify.checker.world_file import BLOCK_BYTES, WorldFile
from pinfold.verify.reference import Reference

NOW: Final = 1
"""The constant time in every world. Clocks do not advance (see `keys.py`)."""

DIRECTORY: Final = Peer("directory/0")
TO_DIRECTORY = 0
TO_NODE = 1
TO_CLIENT = 2

Responses = tuple[tuple[int, int], ...]
"""A step's responses, as `(client index, message ID)`. Clients receive them immediately."""

Outputs = tuple[tuple[int, ...], Responses]
"""A step's outputs: the IDs of the messages put in flight, and the responses to clients."""

NO_OUTPUTS: Final[Outputs] = ((), ())


def outgoing_messages(ready: Ready) -> list[Send | Reply]:
    return [*ready.send, *ready.reply]


@define
class AddressedMessage:
    """A message in flight, with its recipient."""

    kind: int
    index: int
    """The index of the receiving node or client."""
    target: str
    body: Any


class Participants:
    """The nodes, clients, stores and groups of one world by index, and its interned messages."""

    def __init__(self, file: WorldFile) -> None:
        self.file = file
        self.nodes = [declared.name for declared in file.nodes]
        self.clients = [name for name, _ in file.clients]
        self.stores = [name for name, _ in file.stores]
        self.groups = [declared.name for declared in file.groups]
        self.expressions = expressions = Expressions(file)
        self.backup: tuple[dict[str, dict[Any, Any]], Reference | None] = {}, None
        """The directory's durable tables and the reference model in the initial state."""
        self.has_purges = "Purge(" in repr((file.setup, file.clients))
        self.specs: list[Spec] = []
        for declared in file.groups:
            key = Key("t", "m", "1", Layout(), declared.name, declared.blocks)
            key = expressions.override("key", key)
            parent = (
                self.specs[self.groups.index(declared.parent)].group if declared.parent else None
            )
            spec = Spec(group_id(key), key, (BLOCK_BYTES,) * declared.blocks, parent=parent)
            self.specs.append(expressions.override(declared.name, spec))
            expressions.names[declared.name] = spec.group
        expressions.names |= {name: name for name in (*self.nodes, *self.stores)}
        expressions.names |= {"specs": {spec.group: spec for spec in self.specs}}
        self.group_index = {spec.group: index for index, spec in enumerate(self.specs)}
        self.offers: dict[GroupId, dict[bytes, tuple[int, ...]]] = {}
        """The reference model's `offers`, which are the same in every state."""
        for index, spec in enumerate(self.specs):
            for writer in range(len(self.clients) + 1):
                self.offer(spec, self.block_checksums(index, writer))
        if file.runs:
            self._declare_runs()
        self.node_index = {NodeName(name): index for index, name in enumerate(self.nodes)}
        self.messages: Pool[AddressedMessage] = Pool()
        stores = tuple(StoreSpec(NodeName(name), slots) for name, slots in file.stores)
        quotas = (("t", file.quota),) if file.quota else ()
        shipped = DirectoryConfig(stores=stores, spill=file.spill, quotas=quotas)
        self.directory_config: DirectoryConfig = expressions.override(
            "directory",
            shipped if file.shipped else evolve(shipped, backoff_ms=0, high=1000, low=1000),
        )
        self.node_configs = [self._make_node_config(index) for index in range(len(self.nodes))]

    def _declare_runs(self) -> None:
        """Name each writer's run of a group and its child (`g+h@a`), and its head (`g@a`)."""
        pairs = [(self.group_index[s.parent], at) for at, s in enumerate(self.specs) if s.parent]
        for pair, (writer, name) in product(pairs, enumerate([*self.clients, "setup"])):
            chunks = tuple([self.specs[at].group for at in pair])
            manifests = b"".join([self.manifest_for(at, writer) for at in pair])
            run = make_run_spec(self.specs[pair[0]], chunks, manifests)
            for spec in run, make_head_spec(run, 1):
                self.group_index[spec.group] = len(self.specs)
                self.specs.append(spec)
                names = [self.groups[at] for at in pair[: len(spec.members)]]
                self.groups.append(f"{'+'.join(names)}@{name}")

    def _make_node_config(self, index: int) -> NodeConfig:
        declared = self.file.nodes[index]
        tiers = tuple(
            TierRoom(
                tier,
                slots,
                slab=tier.name != "SSD",
                high_percent=declared.high_percent,
                low_percent=declared.low_percent,
            )
            for tier, slots in declared.tiers
        )
        return NodeConfig(
            NodeName(declared.name),
            Peer(f"node/{declared.name}"),
            (DIRECTORY,),
            tiers,
            tuple(NodeName(name) for name in self.stores),
            group_slots=max(len(spec.sizes) for spec in self.specs),
            runs_in_memory=int(self.file.runs),
            fetch_tries_max=self.file.fetch_tries,
        )

    def block_checksums(self, group: int, writer: int) -> tuple[int, ...]:
        """Return the block checksums that a client writes for a group.

        They differ for each writer, because recomputing KV data yields different bytes.
        """
        blocks = len(self.specs[group].sizes)
        return tuple([1_000 * (group + 1) + 100 * (writer + 1) + block for block in range(blocks)])

    def find_spec_of_content(self, checksums: tuple[int, ...]) -> Spec | None:
        """Return the group or run that has all these `block_checksums`, or None.

        A head has the content of its single chunk, so worlds must keep heads out of stores.
        """
        first = self.specs[checksums[0] // 1_000 - 1]
        size = len(first.sizes)
        if len(checksums) <= size:
            return first if len(checksums) == size else None
        manifests = compute_manifest(first, checksums[:size]) + compute_manifest(
            first, checksums[size:]
        )
        return next((spec for spec in self.specs if spec.manifests == manifests), None)

    def offer(self, spec: Spec, checksums: tuple[int, ...]) -> None:
        self.offers.setdefault(spec.group, {})[compute_manifest(spec, checksums)] = checksums

    def manifest_for(self, group: int, writer: int) -> bytes:
        return compute_manifest(self.specs[group], self.block_checksums(group, writer))

    def intern_message(self, target: str, body: Any) -> int:
        """Return the ID of a message to `target`, adding the message to the pool if it is new."""
        body = self.expressions.override("message", body, target=target)
        digest = compute_key_digest(make_message_key(target, body))
        existing = self.messages.find(digest)
        if existing is not None:
            return existing
        kind, _, name = target.partition("/")
        if kind == "directory":
            message = AddressedMessage(TO_DIRECTORY, 0, target, body)
        elif kind == "node":
            message = AddressedMessage(TO_NODE, self.nodes.index(name), target, body)
        else:
            message = AddressedMessage(
                TO_CLIENT, self.clients.index(name) if name in self.clients else -1, target, body
            )
        return self.messages.intern(digest, message)

    def intern_messages_of_steps(self, *readies: Ready) -> Outputs:
        in_flight: list[int] = []
        received: list[tuple[int, int]] = []
        for ready in readies:
            for output in outgoing_messages(ready):
                message_id = self.intern_message(output.target, output.message)
                message = self.messages.items[message_id]
                if message.kind != TO_CLIENT:
                    in_flight.append(message_id)
                elif 0 <= message.index < len(self.clients):
                    received.append((message.index, message_id))
        return tuple(in_flight), tuple(received)
