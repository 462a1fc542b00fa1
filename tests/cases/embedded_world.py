"""An in-process cluster with real data, for bug cases that need a directory, nodes and clients."""

from __future__ import annotations

import zlib
from typing import Any

from pinfold.backends.tiers.memory_tier import MemoryTier
from pinfold.core import answers as answers
from pinfold.core import commands as commands
from pinfold.core.client import Client
from pinfold.core.client.calls import Call, Do, Done, Failed, GetGroup, GotGroup, PutDone, PutGroup
from pinfold.core.client.state import ClientConfig, audit_client_state
from pinfold.core.directory.state import DirectoryConfig, StoreSpec
from pinfold.core.ids import GroupId, Key, Layout, NodeName, Peer, Tier, group_id
from pinfold.embedded import DIRECTORY, EmbeddedCluster, EmbeddedConfig

BLOCK = 16
LAYOUT = Layout()
STORE = NodeName("s1")


def make_spec(name: str, blocks: int = 2, **options: Any) -> commands.Spec:
    key = Key(options.pop("tenant", "t"), "m", "1", LAYOUT, name, blocks)
    return commands.Spec(group_id(key), key, (BLOCK,) * blocks, **options)


def group_id_of(name: str, blocks: int = 2) -> GroupId:
    return make_spec(name, blocks).group


def block_content(name: str, block: int) -> bytes:
    return f"{name}/{block}".encode().ljust(BLOCK, b".")[:BLOCK]


def make_put(name: str, blocks: int = 2, **options: Any) -> PutGroup:
    data = tuple(block_content(name, block) for block in range(blocks))
    return PutGroup(
        make_spec(name, blocks), tuple(zlib.crc32(buffer) for buffer in data), data, **options
    )


class Cluster(EmbeddedCluster):
    """A cluster with the given nodes and one client, `client/a`.

    Each node has one DRAM tier of `slots` slots, unless `tiers` is given. `stores` is the capacity
    of a shared store in slots; 0 means no store.
    """

    def __init__(self, *nodes: str, slots: int = 16, stores: int = 0, **options: Any) -> None:
        store_specs = (StoreSpec(STORE, stores),) if stores else ()
        defaults = {
            "nodes": nodes or ("n1",),
            "tiers": options.pop("tiers", ((Tier.DRAM, slots),)),
            "group_slots": 4,
            "with_bytes": True,
            "directory": DirectoryConfig(stores=store_specs, **options.pop("directory", {})),
        }
        super().__init__(EmbeddedConfig(**{**defaults, **options.pop("cluster", {})}), **options)
        self.settle()
        self.connect_client("a")

    def connect_client(self, name: str, **options: Any) -> str:
        peer = Peer(f"client/{name}")
        self.add_client(
            ClientConfig(peer, (DIRECTORY,), f"boot-{name}", seed=len(self.members), **options)
        )
        return peer

    def run_command(self, body: Any, client: str = "client/a", timeout_ms: int = 5_000) -> Any:
        """Run one command, and return the directory's response or the refusal's reason."""
        reply = self.call(client, Do(body), timeout_ms)
        return reply.value if isinstance(reply, Done) else reply.refusal.reason

    def put(self, name: str, client: str = "client/a", blocks: int = 2, **options: Any) -> PutDone:
        reply = self.call(client, make_put(name, blocks, **options))
        assert isinstance(reply, Done), reply
        assert isinstance(reply.value, PutDone)
        return reply.value

    def get(
        self, name: str, client: str = "client/a", timeout_ms: int = 5_000, **options: Any
    ) -> str:
        """Read a group and verify its data. Return "" on success, else the failure's reason."""
        return self.verify_read(
            name, self.call(client, GetGroup(group_id_of(name), **options), timeout_ms)
        )

    def verify_read(self, name: str, reply: Done | Failed) -> str:
        """Return a failed read's reason, or verify a successful read's data and return ""."""
        if isinstance(reply, Failed):
            return reply.refusal.reason
        result = reply.value
        assert isinstance(result, GotGroup)
        assert [bytes(block) for block in result.data] == [
            block_content(name, block) for block in result.blocks
        ]
        return ""

    def start_call(self, client: str, call: Any, op: Any, timeout_ms: int = 5_000) -> None:
        """Start a call without delivering any messages."""
        self.tell(client, Call(call, op, timeout_ms))

    def reply_to(self, client: str, call: Any) -> Done | Failed | None:
        """Return the reply to a started call, or None if the call is still pending."""
        found = [message for target, message in self.members[client].replies if target == call]
        assert len(found) <= 1, f"call {call} was answered {len(found)} times"
        return found[0] if found else None

    def used_slots(self, place: str = "n1") -> int:
        """Return the slots that the directory counts as used on a node or store.

        Assert that a node's own count agrees, which is guaranteed only at quiescence.
        """
        if f"node/{place}" in self.members:
            node_count = sum(slots.used for slots in self.node(place).state.slots.values())
            assert node_count == self.state.used.get(NodeName(place), 0), (place, node_count)
        return self.state.used.get(NodeName(place), 0)

    def memory_tier(self, node: str, tier: Tier = Tier.DRAM) -> MemoryTier:
        executor = self.members[f"node/{node}"].bytework
        assert executor is not None
        found = executor._tier_set.tiers[tier]
        assert isinstance(found, MemoryTier)
        return found

    def client_state_machine(self, client: str) -> Client:
        machine = self.members[client].machine
        assert isinstance(machine, Client)
        return machine

    def run_to_quiescence_and_check_consistency(self, ms: int = 3_000) -> None:
        """Advance time, then assert that directory, nodes and clients agree.

        No holds and no operations in flight may remain.
        """
        self.advance(ms)
        self.check()
        assert self.findings() == []
        for member in self.members.values():
            if isinstance(member.machine, Client):
                assert audit_client_state(member.machine.state, member.machine.config) == ()
                assert not member.machine.state.holds


def is_readable(cluster: Cluster, name: str, client: str = "client/a") -> bool:
    """Return whether `Locate` finds a route to the group, which is what `exists` reports."""
    located = cluster.call(client, _make_locate_query(name))
    assert isinstance(located, Done)
    assert isinstance(located.value, answers.Located)
    return bool(located.value.routes)


def _make_locate_query(name: str) -> Any:
    from pinfold.core.client.calls import Ask

    return Ask(commands.Locate(Peer(""), "", (group_id_of(name),), touch=False))
