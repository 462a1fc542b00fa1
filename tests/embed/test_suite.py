"""`EmbeddingSuite` passes correct hosts, and fails each kind of wrong one."""

from __future__ import annotations

import asyncio
import pickle
import sqlite3
import subprocess
import sys
import weakref
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from pinfold.core.driver import Driver
from pinfold.embed import DictStore, DirectoryEndpoint, NodeEndpoint, serve
from pinfold.testing import CommitFault, EmbeddingSuite
from tests.support.embed_hosts import ROOT, AsyncHost, HookedStore


def run_suite(host: Any, **options: Any) -> None:
    asyncio.run(EmbeddingSuite(host.start, host.kill, host.connect, **options).run())


class WriteBehindHost(AsyncHost):
    """Its store returns at once, and the host crashes if the real write fails later."""

    def make_directory(self) -> Any:
        loop = asyncio.get_running_loop()
        queue = self.queue = asyncio.Queue()
        host = self

        class Store(DictStore):
            def write(self, rows: Any) -> None:
                loop.call_soon_threadsafe(queue.put_nowait, rows)

        async def write_later(directory: Any) -> None:
            with suppress(OSError):
                while (rows := await queue.get()) is not None:
                    await asyncio.to_thread(host.store.write, rows)
            directory._stop()

        directory = DirectoryEndpoint(Store(self.store))
        self.tasks["writer"] = asyncio.create_task(write_later(directory))
        return directory

    async def kill(self, name):
        await super().kill(name)
        if name == "directory":
            # If a kill lost writes too, timing would decide which violation the suite finds first.
            self.queue.put_nowait(None)
            await self.tasks["writer"]


class EarlySendHost(AsyncHost):
    """Its driver sends a step's messages, and then commits."""

    def make_directory(self) -> Any:
        loop = asyncio.get_running_loop()
        directory = super().make_directory()

        def deliver(address: str, data: bytes) -> None:
            with suppress(OSError):
                self.send(address, data)

        def commit(writes: Any) -> None:
            while directory._mailbox.outbox:
                loop.call_soon_threadsafe(deliver, *directory._mailbox.outbox.pop(0))
            Driver._commit_writes(directory.driver, writes)

        def flush() -> None:
            steps, directory.driver._buffered = directory.driver._buffered, []
            for ready in steps:
                directory.driver._emit_outputs(ready.send, ready.transfer, ready.reply)
            commit([write for ready in steps for write in ready.persist])

        directory._start()
        directory.driver.flush = flush
        return directory


class SwallowingHost(AsyncHost):
    """Its store ignores a failed write."""

    class Store(HookedStore):
        def write(self, rows: Any) -> None:
            with suppress(OSError):
                super().write(rows)

    def __init__(self) -> None:
        super().__init__()
        self.store = self.Store()


class CarryOnHost(AsyncHost):
    """It drops the outputs of a failed commit, but keeps the state machine."""

    def make_directory(self) -> Any:
        directory = super().make_directory()

        def flush() -> None:
            with suppress(OSError):
                Driver.flush(directory.driver)
            directory.driver._is_ahead = False

        directory._start()
        directory.driver.flush = flush
        return directory


@pytest.mark.parametrize("host", [WriteBehindHost, EarlySendHost, SwallowingHost, CarryOnHost])
def test_suite_fails_host_that_acknowledges_an_unstored_pin(host: Any) -> None:
    with pytest.raises(AssertionError, match="DUR-1: a pin was acknowledged"):
        run_suite(host())


class ForgetfulHost(AsyncHost):
    """Its store is empty after each restart."""

    def make_directory(self) -> Any:
        self.store.clear()
        return super().make_directory()


class NoDeleteHost(AsyncHost):
    """Its store ignores deletions."""

    class Store(HookedStore):
        def write(self, rows: Any) -> None:
            super().write({key: value for key, value in rows.items() if value is not None})

    def __init__(self) -> None:
        super().__init__()
        self.store = self.Store()


class OneBehindHost(AsyncHost):
    """Its store commits each write when the next one arrives."""

    def make_directory(self) -> Any:
        store = self.store
        pending = [{}]

        class Store(DictStore):
            def write(self, rows: Any) -> None:
                store.write(pending.pop())
                pending.append(rows)
                super().write(rows)

        return DirectoryEndpoint(Store(store))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("host", "message"),
    [
        (ForgetfulHost, "a pin was lost"),
        # Stale records may stop the directory.
        (NoDeleteHost, "(?s)came back|no recovery.*deletions"),
        (OneBehindHost, "does `store.write` commit"),
    ],
)
def test_suite_fails_store_that_loses_writes(host: Any, message: str) -> None:
    host = host()
    host.connect = partial(host.connect, timeout_ms=2_000)
    with pytest.raises(AssertionError, match=message):
        run_suite(host, timeout_ms=5_000)


class TruncatingHost(AsyncHost):
    def send(self, address, data):
        super().send(address, data[:65_536])


@pytest.mark.slow
@pytest.mark.parametrize("receiver", ["w1", "w2", "client"])
def test_suite_fails_host_that_drops_messages_above_4_mib(receiver):
    class LimitedHost(AsyncHost):
        def send(self, address, data):
            if len(data) <= 4 << 20 or not address.startswith(receiver):
                super().send(address, data)

    host = LimitedHost()
    host.connect = partial(host.connect, timeout_ms=3_000)
    with pytest.raises(AssertionError, match=r"(?s)over 8,388,608 bytes.*Check duty 1:"):
        run_suite(host, timeout_ms=5_000)


class WaitingHost(AsyncHost):
    """Its `send` waits until the peer runs."""

    async def send(self, address, data):
        while address not in self.endpoints or self.endpoints[address].stopped:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        super().send(address, data)


class RaisingHost(AsyncHost):
    def send(self, address, data):
        if address in self.endpoints and self.endpoints[address].stopped:
            raise RuntimeError(address)
        super().send(address, data)


class SqliteHost(AsyncHost):
    """A correct host, whose store serializes its rows."""

    class Store(HookedStore):
        def __init__(self):
            self.db = sqlite3.connect(":memory:", check_same_thread=False)
            # An unclosed connection warns when it is collected, which fails some later test.
            weakref.finalize(self, self.db.close)
            self.db.execute("CREATE TABLE records (key BLOB PRIMARY KEY, value BLOB)")

        def items(self):
            return self.db.execute("SELECT * FROM records WHERE value NOT NULL").fetchall()

        def write(self, rows):
            self.before_write()
            self.commit(list(rows.items()))

        def commit(self, rows):
            with self.db:
                self.db.executemany("REPLACE INTO records VALUES (?, ?)", rows)

    def __init__(self):
        super().__init__()
        self.store = self.Store()


class RowByRowHost(SqliteHost):
    class Store(SqliteHost.Store):
        def commit(self, rows):
            for row in sorted(rows, key=lambda row: row[0]):
                super().commit([row])


class DeleteFirstHost(SqliteHost):
    class Store(SqliteHost.Store):
        def commit(self, rows):
            super().commit([(key, None) for key, _ in rows])
            super().commit(rows)


class RowByRowInMemoryHost(SqliteHost):
    class Store(HookedStore):
        def write(self, rows):
            for key, value in rows.items():
                super().write({key: value})


class NoReplacementHost(AsyncHost):
    """It never starts a second endpoint of a node."""

    async def start(self, name, fault=None):
        if name == "directory" or name not in self.endpoints:
            await super().start(name, fault)


class TwoDirectoriesHost(AsyncHost):
    """It leaves the old directory running, unless that has failed."""

    async def kill(self, name):
        if name != "directory":
            await super().kill(name)

    def launch(self, endpoint):
        self.endpoints[endpoint.address] = endpoint
        task = self.tasks[endpoint.address] = asyncio.create_task(serve(endpoint, self.send))
        task.add_done_callback(lambda done: done.cancelled() or done.exception())
        return endpoint


class BackupHost(AsyncHost):
    """It restarts the directory from a copy of the store that is three commits old."""

    class Store(HookedStore):
        backups = ()

        def write(self, rows):
            super().write(rows)
            self.backups = (*self.backups[-3:], dict(self))

    def __init__(self):
        super().__init__()
        self.store = self.Store()

    def make_directory(self):
        if self.store.backups:
            self.store.clear()
            self.store.update(self.store.backups[0])
        return super().make_directory()


class SharedPoolHost(AsyncHost):
    def __init__(self):
        super().__init__()
        self.pool = bytearray(self.pool_bytes)

    async def start(self, name, fault=None):
        if name == "directory":
            await super().start(name, fault)
        else:
            self.launch(NodeEndpoint(name, self.pool))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("host", "duty"),
    [
        (TruncatingHost, 1),
        (WaitingHost, 2),
        (RaisingHost, 2),
        (RowByRowHost, 3),
        (DeleteFirstHost, 3),
        (RowByRowInMemoryHost, 3),
        (NoReplacementHost, 4),
        (TwoDirectoriesHost, 5),
        (BackupHost, 6),
        (SharedPoolHost, 7),
    ],
)
def test_suite_names_the_duty_that_a_host_breaks(host, duty):
    host = host()
    host.connect = partial(host.connect, timeout_ms=3_000)
    with pytest.raises(AssertionError, match=f"Check duty {duty}:") as raised:
        run_suite(host, timeout_ms=12_000)
    if duty != 6:  # a store that loses writes has the same symptoms
        assert str(raised.value).count("Check duty") == 1


@pytest.mark.slow
def test_suite_passes_host_with_an_atomic_store(caplog):
    run_suite(SqliteHost())
    assert "injected failure in the middle of a commit" in caplog.text


def test_suite_fails_host_that_returns_a_flipped_bit() -> None:
    async def get(client: Any, key: Any) -> list[bytes]:
        *blocks, last = (await client.get_cache(key)).data
        return [*blocks, last[:-1] + bytes([last[-1] ^ 1])]

    with pytest.raises(AssertionError, match="BYTES-1"):
        run_suite(AsyncHost(), get=get)


@pytest.mark.slow
def test_suite_fails_host_whose_reads_share_a_buffer() -> None:
    buffer = bytearray(1 << 20)

    async def get(client: Any, key: Any) -> Any:
        return (await client.get_into(key, buffer)).data

    with pytest.raises(AssertionError, match="BYTES-1"):
        run_suite(AsyncHost(), get=get, durable=False)


def test_suite_fails_host_that_does_not_restart() -> None:
    async def restart(name: str, fault: CommitFault) -> None:
        return None

    host = AsyncHost()
    connect = partial(host.connect, timeout_ms=500)
    suite = EmbeddingSuite(host.start, host.kill, connect, restart, durable=False, timeout_ms=1_000)
    with pytest.raises(AssertionError, match="LIVE-1"):
        asyncio.run(suite.run())


@pytest.mark.slow
def test_final_audit_finds_a_leaked_hold() -> None:
    async def get(client: Any, key: Any) -> Any:
        await client.ref(key)
        return (await client.get_cache(key)).data

    with pytest.raises(AssertionError, match="leaked holds"):
        run_suite(AsyncHost(), get=get, durable=False, timeout_ms=15_000)


@pytest.mark.slow
def test_suite_passes_host_without_a_store() -> None:
    host = AsyncHost()
    host.store = None
    run_suite(host, durable=False)


@pytest.mark.slow
def test_suite_passes_host_that_restarts_its_directory_by_itself() -> None:
    class SupervisingHost(AsyncHost):
        def launch(self, endpoint: Any) -> Any:
            def restart_if_failed(task: asyncio.Task[None]) -> None:
                if not task.cancelled() and task.exception() and self.tasks["directory"] is task:
                    self.launch(self.make_directory())

            super().launch(endpoint)
            self.tasks[endpoint.address].add_done_callback(restart_if_failed)
            return endpoint

    run_suite(SupervisingHost())


DIRECTORY_PROCESS = """
import asyncio, sys, tempfile
from embed import DirectoryEndpoint, Host, SqliteStore, run_endpoint
from pinfold.testing import CommitFault, EmbeddingSuite

class ProcessHost(Host):
    async def start(self, name, fault):
        if name != "directory":
            return await super().start(name)
        self.directory = await asyncio.create_subprocess_exec(
            sys.executable, __file__, self.folder, fault.folder
        )

    async def kill(self, name):
        if name != "directory":
            return await super().kill(name)
        if self.directory.returncode is None:
            self.directory.kill()
        await self.directory.wait()

if __name__ == "__main__" and sys.argv[1:]:
    store = SqliteStore(f"{sys.argv[1]}/meta.db", CommitFault(sys.argv[2]))
    asyncio.run(run_endpoint(DirectoryEndpoint(store), sys.argv[1]))
elif __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        host = ProcessHost(folder)
        asyncio.run(EmbeddingSuite(host.start, host.kill, host.connect).run())
"""


@pytest.mark.slow
@pytest.mark.processes
def test_suite_passes_host_with_a_process_for_each_server(tmp_path: Path) -> None:
    (tmp_path / "embed.py").write_text((ROOT / "examples" / "embed.py").read_text())
    (tmp_path / "host.py").write_text(DIRECTORY_PROCESS)
    command = [sys.executable, tmp_path / "host.py"]
    run = subprocess.run(command, capture_output=True, text=True, timeout=280, check=False)
    assert run.returncode == 0, run.stderr
    assert "injected commit failure" in run.stderr


def test_commit_fault_can_be_pickled() -> None:
    assert pickle.loads(pickle.dumps(CommitFault("a"))) == CommitFault("a")  # noqa: S301
