"""A block manager that survives a worker crash and a directory restart."""

import asyncio
import tempfile

from plumbing import Rpc, SqliteStore

from pinfold.embed import ClientEndpoint, DirectoryEndpoint, Key, Layout, NodeEndpoint, serve


class BlockManager:
    def __init__(self, folder):
        self.folder = folder
        self.rpc = Rpc(folder)
        self.tasks = {}

    def launch(self, endpoint):
        async def run():
            async with self.rpc.listen(endpoint.address, endpoint.receive):
                await serve(endpoint, self.rpc.send)

        self.tasks[endpoint.address] = asyncio.create_task(run())
        return endpoint

    async def start(self, name, before_write=lambda: None):
        if name == "directory":
            self.launch(DirectoryEndpoint(SqliteStore(f"{self.folder}/meta.db", before_write)))
        else:
            self.launch(NodeEndpoint(name, bytearray(64 << 20)))

    async def kill(self, name):
        self.tasks[name].cancel()
        await asyncio.gather(self.tasks[name], return_exceptions=True)

    async def connect(self):
        return self.launch(ClientEndpoint())


async def main(manager):
    for name in ("directory", "w1", "w2"):
        await manager.start(name)
    async with await manager.connect() as cache:
        await cache.wait_for_nodes("w1", "w2")
        key = Key("team", "model", "r1", Layout(), "prompt", blocks=2)
        blocks = [b"k" * (2 << 20), b"v" * (2 << 20)]
        await cache.put_cache(key, blocks, node="w1")
        moved = await cache.bring_chain([key], "w2", move=True)
        assert not any(isinstance(each, Exception) for each in moved), moved
        pinned = await cache.pin_cache(key)
        for name in ("w1", "directory"):
            await manager.kill(name)
            await manager.start(name)
        await cache.wait_for_nodes("w1", "w2")
        assert list((await cache.get_cache(key)).data) == blocks
        await cache.unpin_cache(pinned.hold)
        await cache.evict_cache(key)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        asyncio.run(main(BlockManager(folder)))
