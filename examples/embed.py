"""Embed the core in your own engine, without files, sockets, threads or any library but attrs.

    python examples/embed.py

The engine provides four small ports: a metadata store, a transport, storage I/O and a clock.
`pinfold.core.driver.Driver` runs the state machines on top of them. Here the store and the block
data are dicts, the transport is a queue, and the clock is an integer. The state machines are the
same ones that a real cluster runs.
"""

from __future__ import annotations

import zlib
from collections import deque
from typing import Any

from pinfold.core import answers, commands, effects, events, requests
from pinfold.core.directory import Directory, invariants
from pinfold.core.directory.state import DirectoryConfig
from pinfold.core.driver import Driver, Outcome
from pinfold.core.ids import (
    CopyId,
    Key,
    Layout,
    NodeName,
    Peer,
    SessionId,
    Tier,
    group_id,
    manifest_hash,
)
from pinfold.core.node import Node
from pinfold.core.node.state import NodeConfig, TierRoom

DIRECTORY, ENGINE = Peer("directory/0"), Peer("engine")


class DictStore:
    """The metadata store port, whose `commit` must be atomic.

    This dict is lost in a crash. Use a durable store to survive one.
    """

    def __init__(self) -> None:
        self.tables: dict[str, dict[Any, Any]] = {name: {} for name in effects.TABLES}

    def commit(self, writes: Any) -> Outcome:
        for table, key, record in writes:
            if record is None:
                self.tables[table].pop(key, None)
            else:
                self.tables[table][key] = record
        return Outcome.DONE

    def load(self) -> dict[str, dict[Any, Any]]:
        return {name: dict(rows) for name, rows in self.tables.items()}


class DictStorage:
    """The storage I/O port: runs a node's operations on a dict and queues their completions."""

    def __init__(self) -> None:
        self.blocks: dict[tuple[CopyId, Tier, int], bytes] = {}
        self.done: deque[Any] = deque()

    def submit(self, operation: Any) -> None:
        if isinstance(operation, effects.CloneInstance | effects.ListStore):
            raise TypeError(
                "this engine has one tier and no shared stores, so it does not support "
                f"{type(operation).__name__}"
            )
        copy, tier = operation.instance.copy, operation.instance.tier
        if isinstance(operation, effects.StoreBlocks):
            for block, data in zip(operation.blocks, operation.data, strict=True):
                self.blocks[copy, tier, block] = bytes(data)
            self.done.append(events.BlocksStored(operation.job, copy))
        elif isinstance(operation, effects.VerifyInstance):
            stored = [self.blocks[copy, tier, block] for block in range(operation.spec.key.blocks)]
            manifest = manifest_hash(
                operation.spec.checksum,
                operation.spec.sizes,
                tuple(zlib.crc32(data) for data in stored),
            )
            self.done.append(events.InstanceVerified(operation.job, copy, manifest))
        elif isinstance(operation, effects.LoadBlocks):
            loaded = tuple(self.blocks[copy, tier, block] for block in operation.blocks)
            self.done.append(
                events.BlocksLoaded(
                    operation.job, copy, tuple(zlib.crc32(data) for data in loaded), loaded
                )
            )
        elif isinstance(operation, effects.ReleaseInstance):
            for block_key in [
                block_key for block_key in self.blocks if block_key[:2] == (copy, tier)
            ]:
                del self.blocks[block_key]
            self.done.append(events.InstanceReleased(operation.job, copy))


class Engine:
    """A directory and two nodes, driven by the single event loop in `run`."""

    def __init__(self) -> None:
        self.now = 0
        self.messages: deque[tuple[str, Any]] = deque()
        self.inbox: list[Any] = []
        self.sequence = 0
        self.store = DictStore()
        directory = Directory(DirectoryConfig(check_all_every=1), Directory.blank("embedded"))
        self.directory = directory
        self.drivers: dict[str, Driver] = {
            DIRECTORY: Driver(directory, store=self.store, wire=self)
        }
        self.bytes: dict[str, DictStorage] = {}
        self.drivers[DIRECTORY].hold(directory.start(self.now))
        for name in ("n1", "n2"):
            config = NodeConfig(
                NodeName(name), Peer(f"node/{name}"), (DIRECTORY,), (TierRoom(Tier.DRAM, 64),)
            )
            memory = self.bytes[f"node/{name}"] = DictStorage()
            self.drivers[f"node/{name}"] = Driver(
                Node(config, boot=f"{name}-1"), wire=self, bytework=memory
            )
            self.drivers[f"node/{name}"].handle(events.Tick(), self.now)
        self.run()

    def send(self, target: str, message: Any) -> None:
        """Queue a message for `target`. This method is the transport port."""
        self.messages.append((target, message))

    def run(self) -> None:
        """Deliver messages, I/O completions and timer ticks until none is pending."""
        while True:
            for driver in self.drivers.values():
                driver.flush()
            if self.messages:
                target, message = self.messages.popleft()
                if target == ENGINE:
                    self.inbox.append(message)
                else:
                    self.drivers[target].handle(message, self.now)
                continue
            finished = [
                (name, memory.done.popleft()) for name, memory in self.bytes.items() if memory.done
            ]
            for name, completion in finished:
                self.drivers[name].handle(completion, self.now)
            due = [
                driver
                for driver in self.drivers.values()
                if driver.alarm is not None and driver.alarm <= self.now
            ]
            for driver in due:
                driver.handle(events.Tick(), self.now)
            if (
                not finished
                and not self.messages
                and not any(driver.holding for driver in self.drivers.values())
            ):
                return

    def send_and_wait(self, target: str, message: Any) -> Any:
        """Send one message, run the cluster until it is idle, and return the response."""
        self.inbox.clear()
        self.send(target, message)
        self.run()
        response = self.inbox[-1]
        return getattr(response, "answer", response)

    def run_command(self, session: SessionId, body: Any) -> Any:
        """Send `body` to the directory as the session's next command, and return the response."""
        self.sequence += 1
        return self.send_and_wait(
            DIRECTORY, commands.Command(ENGINE, session, self.sequence, self.sequence, body)
        )


def main() -> None:
    engine = Engine()
    session = engine.send_and_wait(DIRECTORY, commands.OpenSession(ENGINE, "engine-token")).session
    key = Key("tenant", "model", "r1", Layout(), prefix="the quick brown fox", blocks=2)
    blocks = (b"k-and-v0", b"k-and-v1")
    checksums = tuple(zlib.crc32(block) for block in blocks)

    created = engine.run_command(
        session, commands.Create(commands.Spec(group_id(key), key, (8, 8)))
    )
    print(f"created {created.copy} at {created.node}; pinned by {created.hold}")
    engine.send_and_wait(
        created.address, requests.Write(ENGINE, "w", created.copy, (0, 1), checksums, blocks)
    )
    sealed = engine.send_and_wait(
        created.address,
        requests.EndWrite(ENGINE, "e", created.copy, manifest_hash("crc32", (8, 8), checksums)),
    )
    print(f"sealed {sealed.copy}: {engine.directory.state.groups[created.group].state.name}")

    refused = engine.run_command(session, commands.Evict(created.group))
    print(f"evict: {refused.refusal}")
    engine.run_command(session, commands.Unpin(created.hold))
    moved = engine.run_command(session, commands.Move(created.group, NodeName("n2")))
    pinned = engine.run_command(session, commands.Pin(created.group))
    read = engine.send_and_wait(
        pinned.route.address, requests.Read(ENGINE, "r", pinned.route.copy, (0, 1))
    )
    assert isinstance(read, requests.Blocks)
    assert read.data == blocks
    print(
        f"moved as {moved.move}; read {b''.join(read.data)!r} from {pinned.route.node} at epoch "
        f"{pinned.route.epoch}"
    )
    engine.run_command(session, commands.Unpin(pinned.hold))

    closed = engine.send_and_wait(DIRECTORY, commands.CloseSession(ENGINE, "bye", session))
    assert isinstance(closed, answers.SessionClosed)
    invariants.check_all(engine.directory.state, engine.directory.config)
    restored = Directory.load(engine.store.load())
    assert restored.groups == engine.directory.state.groups, "the store is missing records"
    print(
        f"{len(restored.groups)} group in the store, {len(restored.holds)} holds: every invariant "
        "holds"
    )


if __name__ == "__main__":
    main()
