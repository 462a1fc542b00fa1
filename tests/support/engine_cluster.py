"""An in-process cluster that several engine adapters share in a test."""

from __future__ import annotations

from typing import Any

import pytest

from pinfold import CallFailed
from pinfold.core.client.calls import Failed
from pinfold.core.errors import Refusal
from pinfold.embed.local import LocalCache
from pinfold.engines import chunks


class SharedConnection:
    """One engine's connection to a `LocalCache` that several engines share."""

    def __init__(self, cache: LocalCache) -> None:
        self._cache = cache

    def __getattr__(self, name: str) -> Any:
        return getattr(self._cache, name)

    def close(self) -> None:
        """Do nothing, because other engines still use the cache."""


def make_engines_connect_to_cache(cache: LocalCache, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make all later engine connections use `cache`."""
    monkeypatch.setattr(chunks, "connect", lambda *_, **__: SharedConnection(cache))


def raise_deadline_reached(*_args: object, **_options: object) -> None:
    raise CallFailed(Failed(Refusal("DeadlineReached"), definite=True))
