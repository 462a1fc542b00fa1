"""Key-value stores for `BlobTier`: one in memory, the guide's on SQLite, and a real Redis."""

import subprocess
from contextlib import suppress

from pinfold.processes.probe import find_free_port
from tests.support.guides import read_program
from tests.support.waiting import wait_until


class DictBlobs:
    """A store that calls `before(method, key)` and `after(method, key)` around each call."""

    def __init__(self, values=None):
        self.values = {} if values is None else values
        self.before = self.after = lambda _method, _key: None
        self.read_bytes = 0

    def put(self, key, value):
        assert type(value) is bytes
        assert len(value) <= 1 << 20
        self.before("put", key)
        self.values[key] = value
        self.after("put", key)

    def get(self, key):
        self.before("get", key)
        value = self.values.get(key)
        self.read_bytes += len(value or b"")
        return value

    def delete(self, key):
        self.before("delete", key)
        self.values.pop(key, None)
        self.after("delete", key)

    def keys(self):
        self.before("keys", "")
        return list(self.values)


class RangedDictBlobs(DictBlobs):
    def get_range(self, key, start, length):
        self.before("get_range", key)
        piece = self.values.get(key, b"")[start : start + length]
        self.read_bytes += len(piece)
        return piece


def load_guide_tier():
    """Return `open_tier` of the guide's SQLite example."""
    names = {}
    exec(read_program("docs/backends.md", "sqlite_tier.py"), names)  # noqa: S102  # trusted code
    return names["open_tier"]


class RedisServer:
    """A Redis on loopback that syncs each write to its append-only file in `folder`."""

    def __init__(self, folder):
        import redis

        self._folder = folder
        self._port = find_free_port()
        self.url = f"redis://127.0.0.1:{self._port}/0"
        self.client = redis.Redis.from_url(self.url)

    def start(self):
        import redis

        def is_ready():
            assert self.process.poll() is None, "Redis has exited"
            with suppress(redis.ConnectionError):  # also while it loads its file
                return self.client.dbsize() >= 0

        flags = f"--port {self._port} --bind 127.0.0.1 --appendonly yes --appendfsync always"
        command = ["redis-server", *flags.split(), "--save", "", "--dir", str(self._folder)]
        self.process = subprocess.Popen(command, stdout=subprocess.DEVNULL)
        wait_until(is_ready, "Redis is up")

    def kill(self):
        self.process.kill()
        self.process.wait()

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, *_):
        self.client.close()
        self.kill()
