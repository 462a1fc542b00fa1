"""An example shared store on Redis, which needs `appendonly yes` and `appendfsync always`.

With this module installed, set `stores.NAME.backend` to `redis_tier:open_tier`, and
`stores.NAME.options` to `url=redis://HOST:PORT/DB`. The database must hold no other data.
"""

from pathlib import Path
from typing import Any

import redis

from pinfold.backends.tier import TierFull
from pinfold.backends.tiers.blobs import BlobTier


class RedisBlobs:
    def __init__(self, url: str) -> None:
        self.redis: Any = redis.Redis.from_url(url, socket_timeout=30)

    def put(self, key: str, value: bytes) -> None:
        try:
            self.redis.set(key, value)
        except redis.OutOfMemoryError as error:
            raise TierFull(str(error)) from error

    def get(self, key: str) -> Any:
        return self.redis.get(key)

    def get_range(self, key: str, start: int, length: int) -> Any:
        return self.redis.getrange(key, start, start + length - 1)

    def delete(self, key: str) -> None:
        self.redis.delete(key)

    def keys(self) -> Any:
        return self.redis.scan_iter(count=1_000)

    def close(self) -> None:
        self.redis.close()


def open_tier(_folder: Path, url: str) -> BlobTier:
    return BlobTier(RedisBlobs(url))
