"""Hosts of `pinfold.embed` for tests: on virtual time, on threads and on asyncio."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from pinfold.client.calls import make_put_request
from pinfold.embed import (
    BlockingClientEndpoint,
    ClientEndpoint,
    DictStore,
    DirectoryEndpoint,
    Key,
    Layout,
    NodeEndpoint,
    ServingThread,
    serve,
)
from tests.support.waiting import wait_until

ROOT = Path(__file__).resolve().parents[2]


def make_key(prefix: object, blocks: int = 1) -> Key:
    return Key("t", "m", "1", Layout(), str(prefix), blocks)


def read_guide_programs() -> dict[str, str]:
    """Return the programs in the embedding guide and in examples/embedding, by file name."""
    text = (ROOT / "docs" / "embedding.md").read_text(encoding="utf-8")
    programs = dict(re.findall(r"```python\n# (\w+\.py)\n(.*?)```", text, re.DOTALL))
    assert len(programs) == text.count("```python")
    files = sorted((ROOT / "examples" / "embedding").glob("*.py"))
    return programs | {file.name: file.read_text(encoding="utf-8") for file in files}


class SteppedHost:
    """A directory, a node `w1` and a client, stepped by hand on virtual time."""

    pool_bytes = 1 << 20

    def __init__(self, store: Any = None) -> None:
        self.now = 0
        self.endpoints = {}
        self.pool = bytearray(self.pool_bytes)
        self.start_directory(store)
        self.add(NodeEndpoint("w1", self.pool, clock_ms=self.clock_ms))
        self.client = self.add(ClientEndpoint("client", clock_ms=self.clock_ms, seed=1))
        self.advance(100)

    def clock_ms(self) -> int:
        return self.now

    def add(self, endpoint: Any) -> Any:
        self.endpoints[endpoint.address] = endpoint
        return endpoint

    def start_directory(self, store: Any) -> None:
        self.directory = self.add(DirectoryEndpoint(store, clock_ms=self.clock_ms))

    def deliver(self, address: str, data: bytes) -> None:
        self.endpoints[address].receive(data)

    def advance(self, ms: int) -> None:
        end = self.now + ms
        while True:
            due = min(self.endpoints.values(), key=lambda endpoint: endpoint.wait_ms)
            if self.now + due.wait_ms > end:
                self.now = end
                return
            self.now += due.wait_ms
            for address, data in due.step():
                self.deliver(address, data)
            self.after_step()

    def after_step(self) -> None:
        return None

    def call(self, op: Any) -> Any:
        future = self.client.submit(op)
        while not future.done():
            self.advance(10)
        return future.result()

    def put(self, key: Key, blocks: list[bytes]) -> Any:
        return self.call(make_put_request(key, blocks).op)


@contextmanager
def start_threads(*pools: Any, **clock: Any) -> Iterator[tuple[Any, ...]]:
    """Yield a blocking client, and the nodes `w1`, `w2`, ... on these pools."""
    cache = BlockingClientEndpoint(**clock)
    nodes = [NodeEndpoint(f"w{number}", pool, **clock) for number, pool in enumerate(pools, 1)]
    endpoints = {each.address: each for each in (DirectoryEndpoint(**clock), *nodes, cache)}
    with ExitStack() as stack:
        for each in endpoints.values():
            stack.enter_context(ServingThread(each, lambda to, data: endpoints[to].receive(data)))
        stack.enter_context(cache)
        if clock:  # it may stand still, and `wait_for_nodes` would then ask only once
            wait_until(
                lambda: sum(line.ready for line in cache.status().nodes) == len(nodes),
                "the nodes are ready",
            )
        cache.wait_for_nodes(*[node.address for node in nodes])
        yield cache, *nodes


class HookedStore(DictStore):
    """A store that calls `before_write` before each write."""

    def before_write(self) -> None:
        return None

    def write(self, rows: Any) -> None:
        self.before_write()
        super().write(rows)


class AsyncHost:
    """A correct host in one event loop, with the hooks of `EmbeddingSuite`."""

    pool_bytes = 16 << 20

    def __init__(self) -> None:
        self.store: Any = HookedStore()
        self.endpoints: dict[str, Any] = {}
        self.tasks: dict[str, asyncio.Task[None]] = {}

    def send(self, address: str, data: bytes) -> None:
        if address not in self.endpoints or self.endpoints[address].stopped:
            raise ConnectionRefusedError(address)
        self.endpoints[address].receive(data)

    def launch(self, endpoint: Any) -> Any:
        self.endpoints[endpoint.address] = endpoint
        self.tasks[endpoint.address] = asyncio.create_task(serve(endpoint, self.send))
        return endpoint

    def make_directory(self) -> Any:
        return DirectoryEndpoint(self.store)

    async def start(self, name: str, fault: Any = None) -> None:
        if name != "directory":
            self.launch(NodeEndpoint(name, bytearray(self.pool_bytes)))
            return
        if fault is not None and self.store is not None:
            self.store.before_write = fault
        self.launch(self.make_directory())

    async def kill(self, name: str) -> None:
        self.tasks[name].cancel()
        await asyncio.gather(self.tasks[name], return_exceptions=True)

    async def connect(self, **settings: Any) -> ClientEndpoint:
        return self.launch(ClientEndpoint(**settings))

    async def __aenter__(self) -> ClientEndpoint:
        """Start the nodes before the directory, and return a client once they have registered."""
        client = await self.connect()
        for name in ("w1", "w2", "directory"):
            await self.start(name)
        await client.wait_for_nodes("w1", "w2")
        return client

    async def __aexit__(self, *_: object) -> None:
        for name in self.tasks:
            await self.kill(name)
