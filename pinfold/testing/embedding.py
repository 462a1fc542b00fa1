"""The conformance suite for a host of `pinfold.embed`."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, nullcontext, suppress
from hashlib import shake_128
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

from attrs import define, field, frozen

from pinfold.core.errors import InvariantViolation
from pinfold.embed import CallFailed, ClientEndpoint, Key, Layout
from pinfold.system.clock import monotonic
from pinfold.verify.history.check import check_history
from pinfold.verify.history.record import Recorder

NODES: Final = ("w1", "w2")
STORE_HINT: Final = "does `store.write` commit all rows and deletions before it returns?"


@frozen
class CommitFault:
    """A function that stalls and raises `OSError` while a file in `folder` tells it to.

    It works in any process of the same host: pickle it, or create another from `folder`.
    """

    folder: str

    def _get_flag(self, name: str) -> Path:
        return Path(self.folder, name)

    def __call__(self) -> None:
        if self._get_flag("fail").exists():
            time.sleep(0.2)  # so that a message that was sent too early gets out
            self._get_flag("failed").touch()
            raise OSError("injected commit failure")


def _make_blocks(key: Key) -> list[bytes]:
    return [shake_128(f"{key.prefix}/{size}".encode()).digest(size) for size in (70_001, 900)]


async def _get_blocks(client: ClientEndpoint, key: Key) -> Sequence[Any]:
    return (await client.get_cache(key)).data


@define
class EmbeddingSuite:
    """Runs a workload with crashes and failed commits on a host. All hooks are asynchronous."""

    start: Callable[[str, CommitFault], Awaitable[object]]
    """Start "directory", "w1" or "w2". The store must call the fault before each real write."""
    kill: Callable[[str], Awaitable[object]]
    """Stop an endpoint abruptly, if it still runs, and wait until it is gone."""
    connect: Callable[[], Awaitable[ClientEndpoint]]
    """Return a new client that is being served."""
    restart: Callable[[str, CommitFault], Awaitable[object]] | None = None
    """Start a killed endpoint on the same store. The default is `start`."""
    get: Callable[[ClientEndpoint, Key], Awaitable[Sequence[Any]]] = _get_blocks
    """Return a group's blocks as the host's callers get them."""
    durable: bool = True
    """Whether the directory has a store. If not, no commit faults are injected."""
    timeout_ms: int = 60_000
    """How long the cluster may take to recover from a fault."""
    _keys: list[Key] = field(factory=list, init=False)

    async def run(self) -> None:
        """Run the suite and kill the endpoints. Raises AssertionError if the host is wrong."""
        with TemporaryDirectory() as folder:
            fault = CommitFault(folder)
            recorder = Recorder()
            clients = []
            try:
                for name in ("directory", *NODES):
                    await self.start(name, fault)
                for _ in range(2):
                    clients.append(client := await self.connect())
                    recorder.start_recording_client(client.address, client.driver)
                for victim in ("directory", *NODES):
                    key = await self._recover(clients[0])
                    if self.durable:
                        async with self._check_store(clients[0]):
                            await self._fail_commits(clients[0], key, fault)
                    is_stored = self.durable and victim == "directory"
                    async with self._check_store(clients[0]) if is_stored else nullcontext():
                        await self._crash_under_load(victim, clients, fault)
                for client in clients:
                    await self._recover(client)
                await self._retry(self._audit, clients[0])
            finally:
                for client in clients:
                    await client.close(timeout_ms=0)
                for name in (*NODES, "directory"):
                    await self.kill(name)
        verdict = check_history(recorder.history())
        if verdict.status != "ok":
            raise AssertionError("\n".join([*verdict.format_lines(), STORE_HINT]))

    async def _retry(self, attempt: Callable[..., Awaitable[Any]], *arguments: Any) -> Any:
        deadline = monotonic() + self.timeout_ms / 1_000
        while True:
            try:
                return await attempt(*arguments)
            except (CallFailed, TimeoutError) as error:
                if monotonic() > deadline:
                    raise InvariantViolation(
                        "LIVE-1", f"no recovery: {error}; {STORE_HINT}"
                    ) from error
            await asyncio.sleep(0.1)

    async def _recover(self, client: ClientEndpoint) -> Key:
        await self._retry(lambda: client.wait_for_nodes(*NODES, timeout_ms=self.timeout_ms))
        key: Key = await self._retry(self._use_new_group, client)
        return key

    @asynccontextmanager
    async def _check_store(self, client: ClientEndpoint) -> AsyncIterator[None]:
        """Check that a pin, an unpin and an eviction survive a restart."""
        kept = await self._recover(client)
        evicted = await self._recover(client)
        await client.evict_cache(evicted)
        await client.unpin_cache((await client.pin_cache(kept)).hold)
        hold = (await client.pin_cache(kept)).hold
        yield
        await self._recover(client)
        problem = "a pin was lost"
        with suppress(CallFailed):
            await client.unpin_cache(hold, timeout_ms=self.timeout_ms)
            problem = "a released pin or an evicted group came back"
            await client.evict_cache(kept, timeout_ms=self.timeout_ms)
            if not await client.find_prefix([evicted]):
                return
        raise InvariantViolation("DUR-1", f"{problem}; {STORE_HINT}")

    async def _restart(self, name: str, fault: CommitFault) -> None:
        await self.kill(name)
        await (self.restart or self.start)(name, fault)

    async def _read(self, client: ClientEndpoint, *keys: Key) -> None:
        """Compare only after all reads, so that a read that overwrites another is noticed."""
        groups = [await self.get(client, key) for key in keys]
        if [list(map(bytes, blocks)) for blocks in groups] != list(map(_make_blocks, keys)):
            raise InvariantViolation("BYTES-1", "a read returned damaged bytes")

    async def _use_new_group(self, client: ClientEndpoint) -> Key:
        number = len(self._keys)
        self._keys.append(key := Key("suite", "model", "1", Layout(), str(number), 2))
        await client.put_cache(key, _make_blocks(key), node=NODES[number % 2])
        hold = (await client.pin_cache(key)).hold
        try:
            await self._read(client, key)
        finally:
            await client.unpin_cache(hold)
        await client.await_settled(key, (await client.move_cache(key, NODES[~number % 2])).move)
        await self._read(client, key)
        return key

    async def _crash_under_load(
        self, victim: str, clients: list[ClientEndpoint], fault: CommitFault
    ) -> None:
        async def work(client: ClientEndpoint, delay_s: float) -> None:
            await asyncio.sleep(delay_s)
            with suppress(CallFailed):
                await client.evict_cache(await self._use_new_group(client))

        load = [work(clients[number % 2], number / 100) for number in range(16)]
        tasks = asyncio.gather(*load, return_exceptions=True)
        await asyncio.sleep(0.1)
        await self._restart(victim, fault)
        for error in filter(None, await tasks):
            raise error

    async def _fail_commits(self, client: ClientEndpoint, key: Key, fault: CommitFault) -> None:
        """Pin a group while every commit fails, and unpin it after a restart."""
        fail = fault._get_flag("fail")
        failed = fault._get_flag("failed")
        failed.unlink(missing_ok=True)
        await self._retry(client.status)  # or the fault may hit the commit of the previous call
        fail.touch()
        pin = asyncio.ensure_future(client.pin_cache(key, timeout_ms=self.timeout_ms))
        while not (failed.exists() or pin.done()):
            await asyncio.wait([pin], timeout=0.05)
        await asyncio.wait([pin], timeout=1.5)  # the client resends the pin meanwhile
        fail.unlink()
        if pin.done() and not pin.exception():
            raise InvariantViolation(
                "DUR-1",
                "a pin was acknowledged while no commit could succeed: the host sends before it "
                "commits, carries on after a failed commit, or does not call the `CommitFault`",
            )
        await asyncio.wait([pin], timeout=0.5)  # a host that carries on may answer only now
        await self._restart("directory", fault)
        with suppress(CallFailed):  # the history check finds a pin that was lost
            await client.unpin_cache((await pin).hold)

    async def _audit(self, client: ClientEndpoint) -> None:
        """Read every group. Raise TimeoutError until the directory and the nodes agree."""
        status = await client.status()
        for line in status.nodes:
            node = await client.stat(line.address)
            if (node.copies, sum(tier.used for tier in node.tiers)) != (line.copies, line.used):
                raise TimeoutError(f"the final audit found {node}, but the directory has {line}")
        if status.holds:
            raise TimeoutError(f"the final audit found {status.holds} leaked holds")
        cached = [key for key in self._keys if await client.find_prefix([key])]
        await self._read(client, *cached)
