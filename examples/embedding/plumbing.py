"""An RPC and a store that stand in for your own."""

import asyncio
import sqlite3
from contextlib import asynccontextmanager, closing


class Rpc:
    """One-way messages over Unix sockets, with one connection for each."""

    def __init__(self, folder):
        self.folder = folder

    async def send(self, address, data):
        _, writer = await asyncio.open_unix_connection(f"{self.folder}/{address}")
        writer.write(data)
        writer.close()

    @asynccontextmanager
    async def listen(self, address, on_message):
        async def handle(reader, writer):
            with closing(writer):
                on_message(await reader.read())

        async with await asyncio.start_unix_server(handle, f"{self.folder}/{address}"):
            yield


class SqliteStore:
    def __init__(self, path, before_write):
        self.before_write = before_write
        self.db = sqlite3.connect(path, check_same_thread=False)
        self.db.execute("CREATE TABLE IF NOT EXISTS records (key BLOB PRIMARY KEY, value BLOB)")

    def items(self):
        return self.db.execute("SELECT key, value FROM records").fetchall()

    def write(self, rows):
        self.before_write()  # where the test suite injects faults
        with self.db:
            self.db.executemany("DELETE FROM records WHERE key = ?", [(key,) for key in rows])
            kept = [(key, value) for key, value in rows.items() if value is not None]
            self.db.executemany("INSERT INTO records VALUES (?, ?)", kept)
