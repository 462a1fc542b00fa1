"""The chunk sizes and the systems that the comparisons with Redis and Mooncake share."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median

from benchmarks.engine_load import (
    HOST,
    HOST_KEYS,
    KIB,
    MIB,
    MOONCAKE,
    REDIS,
    REDIS_PY,
    REDIS_PY_TLS,
    REDIS_TLS,
    REDIS_ZERO_COPY,
    REDIS_ZERO_COPY_TLS,
    TCP,
    TCP_KEYS,
)

SIZES = {256 * KIB: "256 KiB", 2 * MIB: "2 MiB", 16 * MIB: "16 MiB"}
SYSTEMS = {
    REDIS_PY: "Redis, redis-py",
    HOST: "pinfold, same host",
    HOST_KEYS: "pinfold, same host, keys",
    REDIS_ZERO_COPY: "Redis, zero-copy client",
    TCP: "pinfold, remote",
    REDIS_PY_TLS: "Redis, redis-py, TLS",
    TCP_KEYS: "pinfold, remote, keys",
    REDIS_ZERO_COPY_TLS: "Redis, zero-copy client, TLS",
    MOONCAKE: "Mooncake Store",
}
PATHS = {HOST_KEYS: "Same host", TCP: "Plain TCP", TCP_KEYS: "Encrypted TCP"}
"""The data paths that the performance page shows."""


def choose_redis(system: str) -> Sequence[str]:
    """Return the Redis baselines that encrypt if and only if `system` does."""
    return REDIS_TLS if system == TCP_KEYS else REDIS


def choose_mooncake(system: str) -> Sequence[str]:
    """Like `choose_redis`. Mooncake does not encrypt."""
    return () if system == TCP_KEYS else (MOONCAKE,)


def compare_rates(ours: Sequence[float], *baselines: Sequence[float]) -> float:
    """Return the median of each round's rate, relative to that round's fastest baseline."""
    return median(rate / max(others) for rate, *others in zip(ours, *baselines, strict=True))
