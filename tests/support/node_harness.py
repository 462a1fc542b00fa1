"""A test harness for the node state machine, in which the test completes storage I/O in any order.

Blocks are real but small, and are stored in a dictionary. Memory tiers key a block by tier and
slot, so reusing a slot during a read returns wrong bytes, as it would in real memory. File tiers
key a block by tier, store name, copy ID and block number.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from typing import Any, TypeVar

from pinfold.core import events, orders, reports, requests
from pinfold.core.commands import Spec
from pinfold.core.effects import (
    CloneInstance,
    Instance,
    ListStore,
    LoadBlocks,
    Ready,
    ReleaseInstance,
    StoreBlocks,
    Transfer,
    VerifyInstance,
)
from pinfold.core.ids import (
    CopyId,
    Key,
    Layout,
    NodeName,
    Peer,
    Reason,
    Runs,
    Tier,
    group_id,
    manifest_hash,
)
from pinfold.core.node import Node
from pinfold.core.node.invariants import check_fencing_tokens_monotonic, check_node
from pinfold.core.node.state import NodeConfig, TierRoom, get_tier_usage

BLOCK = 16
LAYOUT = Layout()
DIRECTORY = Peer("directory/0")
WRITER = Peer("client/w")
READER = Peer("client/r")
STORE = NodeName("s1")
N2 = NodeName("n2")
NODE2 = Peer("node/n2")
C9 = CopyId(0, 9, 0)
T = TypeVar("T")


def make_copy_id(revision: int, shard: int = 0) -> CopyId:
    return CopyId(shard, revision, 0)


def make_spec(name: str, blocks: int = 2) -> Spec:
    key = Key("t", "m", "1", LAYOUT, name, blocks)
    return Spec(group_id(key), key, (BLOCK,) * blocks)


def block_content(name: str, block: int) -> bytes:
    return f"{name}/{block}".encode().ljust(BLOCK, b".")


def checksums_of(name: str, blocks: int = 2) -> tuple[int, ...]:
    return tuple(zlib.crc32(block_content(name, block)) for block in range(blocks))


def manifest_of(name: str, blocks: int = 2) -> bytes:
    return manifest_hash("crc32", (BLOCK,) * blocks, checksums_of(name, blocks))


def make_config(dram: int = 8, ssd: int = 8, **more: Any) -> NodeConfig:
    """Return the configuration of a node with a DRAM tier and an SSD tier.

    The DRAM watermarks are 75% and 50%.
    """
    values: dict[str, Any] = {
        "name": NodeName("n1"),
        "address": Peer("node/n1"),
        "directories": (DIRECTORY,),
        "tiers": (
            TierRoom(Tier.DRAM, dram, high_percent=75, low_percent=50),
            TierRoom(Tier.SSD, ssd, slab=False),
        ),
        "stores": (STORE,),
        "group_slots": 4,
        **more,
    }
    return NodeConfig(**values)


def slot_numbers(runs: Runs) -> list[int]:
    """Expand `(first slot, count)` ranges into a list of slot numbers."""
    return [first + i for first, count in runs for i in range(count)]


class NodeHarness:
    """A node with a virtual clock and fake storage.

    `step` checks all invariants, and that the node persists no records.
    """

    def __init__(self, config: NodeConfig | None = None, boot: str = "b1") -> None:
        self.node = Node(config or make_config(), boot)
        self.now = 0
        self.term = 1
        self.incarnation = 1
        self.order_number = 0
        self.bytes: dict[tuple[Any, ...], bytes] = {}
        self.objects: dict[CopyId, tuple[Spec, bytes]] = {}
        self.operations: dict[int, Transfer] = {}
        self.sent: list[tuple[Peer, Any]] = []
        self.replies: list[tuple[Peer, Any]] = []
        self.ready = Ready()

    def step(self, event: Any) -> Ready:
        before = self.node.state.copy()
        ready = self.node.step(event, self.now)
        check_node(self.node.state, self.node.config)
        check_fencing_tokens_monotonic(before, self.node.state)
        assert ready.persist == ()
        self.sent += [(send.target, send.message) for send in ready.send]
        self.replies += [(reply.target, reply.message) for reply in ready.reply]
        for operation in ready.transfer:
            assert operation.job not in self.operations
            self.operations[operation.job] = operation
        self.ready = ready
        return ready

    def tick(self, after_ms: int = 0) -> Ready:
        self.now += after_ms
        return self.step(events.Tick())

    def expect_no_change(self, event: Any) -> Ready:
        before = self.node.state.copy()
        ready = self.step(event)
        assert self.node.state == before
        assert not ready.transfer
        assert not ready.send
        return ready

    def expect_refusal(self, event: Any, reason: str, guard: str = "") -> requests.NodeRefused:
        """Assert that the request is refused for `reason` and changes nothing.

        If `guard` is not "", it must be the name of the failed check.
        """
        self.expect_no_change(event)
        answer = self.replies[-1][1]
        assert isinstance(answer, requests.NodeRefused)
        assert answer.refusal.reason == reason
        assert guard in ("", answer.refusal.check)
        assert answer.token == event.token
        return answer

    def register(self) -> None:
        self.tick()
        node = self.node
        self.step(
            orders.Registered(0, self.term, node.config.name, node.boot, self.incarnation, 10_000)
        )

    def send_order(self, body: Any) -> Ready:
        self.order_number += 1
        return self.step(orders.Order(0, self.term, self.incarnation, self.order_number, body))

    def items_reported_to_directory(self) -> list[Any]:
        return [
            fact
            for _, message in self.sent
            if isinstance(message, reports.Report)
            for fact in message.facts
        ]

    def sent_messages(self, kind: type[T]) -> list[T]:
        return [message for _, message in self.sent if isinstance(message, kind)]

    def sent_responses(self, kind: type[T]) -> list[T]:
        return [message for _, message in self.replies if isinstance(message, kind)]

    def oldest_operation(self, kind: type[T]) -> T:
        """Return the oldest pending storage operation of `kind`."""
        found = [operation for operation in self.operations.values() if isinstance(operation, kind)]
        assert found, f"no {kind.__name__} is pending"
        return found[0]

    def pending_operations(self, kind: type[T]) -> list[T]:
        return [operation for operation in self.operations.values() if isinstance(operation, kind)]

    def storage_keys(self, instance: Instance, blocks: int) -> list[tuple[Any, ...]]:
        if instance.slots:
            return [(instance.tier, slot) for slot in slot_numbers(instance.slots)]
        return [(instance.tier, instance.place, instance.copy, block) for block in range(blocks)]

    def stored_blocks(self, instance: Instance, spec: Spec) -> list[bytes]:
        return [self.bytes.get(key, b"") for key in self.storage_keys(instance, len(spec.sizes))]

    def stored_manifest(self, instance: Instance, spec: Spec) -> bytes:
        return manifest_hash(
            spec.checksum,
            spec.sizes,
            tuple(zlib.crc32(data) for data in self.stored_blocks(instance, spec)),
        )

    def complete_io(self, operation: Any) -> Ready:
        """Perform a pending storage operation, and deliver its completion to the node."""
        del self.operations[operation.job]
        return self.step(self.perform_io(operation))

    def perform_io(self, operation: Any) -> Any:
        if isinstance(operation, StoreBlocks):
            keys = self.storage_keys(operation.instance, len(operation.spec.sizes))
            for block, data in zip(operation.blocks, operation.data, strict=True):
                self.bytes[keys[block]] = bytes(data)
            return events.BlocksStored(operation.job, operation.instance.copy)
        if isinstance(operation, VerifyInstance):
            found = self.stored_manifest(operation.instance, operation.spec)
            return events.InstanceVerified(operation.job, operation.instance.copy, found)
        if isinstance(operation, LoadBlocks):
            stored = self.stored_blocks(operation.instance, operation.spec)
            data = tuple(stored[block] for block in operation.blocks)
            return events.BlocksLoaded(
                operation.job, operation.instance.copy, tuple(zlib.crc32(d) for d in data), data
            )
        if isinstance(operation, CloneInstance):
            return self.perform_copy_between_tiers(operation)
        if isinstance(operation, ListStore):
            names = sorted(
                {
                    key[2]
                    for key in self.bytes
                    if key[0] is Tier.REMOTE_SSD and key[1] == operation.store
                }
            )
            entries = [
                self.make_inventory_entry_for_store_object(copy)
                for copy in operation.sought
                if copy in names
            ]
            return events.StoreListed(operation.job, operation.store, tuple(names), tuple(entries))
        assert isinstance(operation, ReleaseInstance)
        for key in list(self.bytes):
            if key in self.storage_keys(operation.instance, 64):
                del self.bytes[key]
        return events.InstanceReleased(operation.job, operation.instance.copy)

    def make_inventory_entry_for_store_object(self, copy: CopyId) -> reports.InventoryEntry:
        """Return the inventory entry that describes an object in the shared store."""
        spec, manifest = self.objects[copy]
        return reports.InventoryEntry(
            copy, reports.Condition.VERIFIED, manifest, Tier.REMOTE_SSD, len(spec.sizes), spec
        )

    def perform_copy_between_tiers(self, operation: CloneInstance) -> Any:
        stored = self.stored_blocks(operation.source, operation.spec)
        found = self.stored_manifest(operation.source, operation.spec)
        if found != operation.manifest:
            reason = Reason.CORRUPT if any(stored) else Reason.LOST
            return events.WorkFailed(operation.job, operation.target.copy, reason)
        for key, data in zip(self.storage_keys(operation.target, len(stored)), stored, strict=True):
            self.bytes[key] = data
        self.objects[operation.target.copy] = (operation.spec, found)
        return events.InstanceCloned(operation.job, operation.target.copy, found)

    def fail_io(self, operation: Any, reason: Reason = Reason.FAILED) -> Ready:
        del self.operations[operation.job]
        instance = (
            operation.target
            if isinstance(operation, CloneInstance)
            else getattr(operation, "instance", None)
        )
        copy = instance.copy if instance is not None else make_copy_id(0)
        return self.step(events.WorkFailed(operation.job, copy, reason, "by the test"))

    def complete_all_io(self) -> None:
        while self.operations:
            self.complete_io(next(iter(self.operations.values())))

    def corrupt_blocks(self, instance: Instance) -> None:
        """Overwrite the stored blocks of `instance` with garbage."""
        for key in self.storage_keys(instance, 64):
            if key in self.bytes:
                self.bytes[key] = b"damaged"

    def reserve(self, copy: CopyId, name: str, blocks: int = 2, tier: Tier = Tier.DRAM) -> None:
        self.send_order(orders.Reserve(copy, make_spec(name, blocks), tier, WRITER))

    def put(self, copy: CopyId, name: str, blocks: int = 2, tier: Tier = Tier.DRAM) -> None:
        """Reserve, write and seal a copy. Storage operations of other copies stay pending."""
        self.reserve(copy, name, blocks, tier)
        self.step_and_complete_io(make_write(copy, name, range(blocks)))
        self.step_and_complete_io(
            requests.EndWrite(WRITER, f"end {copy}", copy, manifest_of(name, blocks))
        )
        assert reports.Sealed(copy, manifest_of(name, blocks)) in self.items_reported_to_directory()

    def step_and_complete_io(self, event: Any) -> None:
        """Deliver an event, and complete the storage operations that it starts.

        `CloneInstance` operations, which copy data between tiers, stay pending.
        """
        for operation in self.step(event).transfer:
            if not isinstance(operation, CloneInstance):
                self.complete_io(operation)

    def read(self, copy: CopyId, *blocks: int) -> requests.Blocks:
        self.step_and_complete_io(make_read(copy, *blocks))
        answer = self.replies[-1][1]
        assert isinstance(answer, requests.Blocks), answer
        return answer

    def usage_by_tier(self) -> tuple[reports.TierFill, ...]:
        return get_tier_usage(self.node.state)

    def used_slots(self, tier: Tier = Tier.DRAM) -> int:
        return self.node.state.slots[tier].used


def make_write(copy: CopyId, name: str, blocks: Any = (0, 1), token: str = "") -> requests.Write:
    numbers = tuple(blocks)
    data = tuple(block_content(name, block) for block in numbers)
    checksums = tuple(zlib.crc32(buffer) for buffer in data)
    return requests.Write(
        WRITER, token or f"write {copy} {numbers}", copy, numbers, checksums, data
    )


def make_read(copy: CopyId, *blocks: int, token: str = "read") -> requests.Read:
    return requests.Read(READER, token, copy, blocks or (0, 1))


def make_fetch(name: str, copy: CopyId, blocks: int = 2, deadline_ms: int = 5_000) -> orders.Fetch:
    """Build an order to fetch `copy` from copy `C9` on node n2."""
    return orders.Fetch(
        copy,
        make_spec(name, blocks),
        manifest_of(name, blocks),
        C9,
        N2,
        NODE2,
        Tier.DRAM,
        deadline_ms,
    )


def iter_tier_instances_of_copy(harness: NodeHarness, copy: CopyId) -> Iterator[Instance]:
    for place in harness.node.state.copies[copy].places:
        yield place.instance
