"""Embed the cache in a program with two worker processes, each with its own NumPy pool.

    python examples/embed.py

The main process runs the directory and a client. It stores a prompt's chunks as a chain, kills a
worker, restarts the directory, and loads the prompt again. docs/embedding.md explains the parts.
"""

import asyncio
import multiprocessing
import sqlite3
import tempfile
from contextlib import closing

import numpy

from pinfold.embed import (
    CallFailed,
    ClientEndpoint,
    DirectoryEndpoint,
    Layout,
    NodeEndpoint,
    chain_keys,
    serve,
)

POOL_BYTES = 64 << 20


class SqliteStore:
    """The directory's key-value store. A test can inject faults through `before_write`."""

    def __init__(self, path, before_write):
        self.before_write = before_write
        self.db = sqlite3.connect(path, check_same_thread=False)
        self.db.execute("CREATE TABLE IF NOT EXISTS records (key BLOB PRIMARY KEY, value BLOB)")

    def items(self):
        return self.db.execute("SELECT key, value FROM records").fetchall()

    def write(self, rows):
        self.before_write()
        with self.db:
            self.db.executemany("DELETE FROM records WHERE key = ?", [(key,) for key in rows])
            kept = [(key, value) for key, value in rows.items() if value is not None]
            self.db.executemany("INSERT INTO records VALUES (?, ?)", kept)


async def run_endpoint(endpoint, folder):
    """Serve an endpoint on a Unix socket in `folder`, with one connection for each message."""

    async def send(address, data):
        _, writer = await asyncio.open_unix_connection(f"{folder}/{address}")
        writer.write(data)
        writer.close()

    async def receive(reader, writer):
        with closing(writer):
            endpoint.receive(await reader.read())

    async with await asyncio.start_unix_server(receive, f"{folder}/{endpoint.address}"):
        await serve(endpoint, send)


def run_worker(name, folder):
    asyncio.run(run_endpoint(NodeEndpoint(name, numpy.zeros(POOL_BYTES, numpy.uint8)), folder))


class Host:
    """Starts and kills the endpoints. Its methods are the hooks of `EmbeddingSuite`."""

    def __init__(self, folder):
        self.folder = folder
        self.tasks = {}
        self.workers = {}

    async def start(self, name, before_write=lambda: None):
        if name == "directory":
            self.launch(DirectoryEndpoint(SqliteStore(f"{self.folder}/meta.db", before_write)))
        else:
            self.workers[name] = multiprocessing.get_context("spawn").Process(
                target=run_worker, args=(name, self.folder), daemon=True
            )
            self.workers[name].start()

    async def kill(self, name):
        if name == "directory":
            self.tasks[name].cancel()
            await asyncio.gather(self.tasks[name], return_exceptions=True)
        else:
            self.workers[name].kill()
            await asyncio.to_thread(self.workers[name].join)

    async def connect(self):
        return self.launch(ClientEndpoint())

    def launch(self, endpoint):
        self.tasks[endpoint.address] = asyncio.create_task(run_endpoint(endpoint, self.folder))
        return endpoint


async def main(host):
    for name in ("directory", "w1", "w2"):
        await host.start(name)
    async with await host.connect() as cache:
        await cache.wait_for_nodes("w1", "w2")
        chain = chain_keys(range(256), ("model", "r1"), Layout("float32", (1 << 18,)), blocks=2)
        chunks = numpy.random.default_rng(0).random((len(chain), 2, 1 << 18), numpy.float32)
        stored = await cache.store_chain(chain, chunks, node="w1")
        assert not any(isinstance(each, CallFailed) for each in stored), stored
        print(f"stored {await cache.find_prefix(chain)} chunks of 2 MiB on w1")

        moved = await cache.bring_chain(chain[:3], "w2", move=True)
        assert not any(isinstance(each, CallFailed) for each in moved), moved
        pinned = await cache.pin_cache(chain[0])
        print("moved 3 chunks to w2, and pinned the first")

        for name in ("w1", "directory"):
            await host.kill(name)
            await host.start(name)
            await cache.wait_for_nodes("w1", "w2")
            print(f"killed and restarted {name}")

        loaded = numpy.zeros_like(chunks)
        count = len(await cache.load_prefix(chain, loaded))
        assert numpy.array_equal(loaded[:count], chunks[:count])
        print(f"loaded {count} chunks; the last one was lost with w1")

        try:
            await cache.evict_cache(chain[0])
        except CallFailed as error:
            print(f"the pin survived: evict was refused with {error.refusal.reason}")
        await cache.unpin_cache(pinned.hold)
        await cache.evict_cache(chain[0])
        print("unpinned and evicted")
    for name in ("w1", "w2", "directory"):
        await host.kill(name)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        asyncio.run(main(Host(folder)))
