"""Sliding windows and recurrent states keep their hits in a cache that evicts."""

import pytest

from pinfold import LocalCache
from tests.engines.helpers import require_engine
from tests.engines.lookup_log import record_lookups
from tests.engines.test_sglang import (  # noqa: F401  fixtures
    make_host_pool,
    make_mamba_pool,
    storage_factory,
    store_pages,
    stub_imports_fixture,
)
from tests.support.engine_cluster import make_engines_connect_to_cache

# ruff: noqa: F811  the imported fixture `storage_factory` is an argument of the tests

pytestmark = require_engine("sglang")
WINDOW_PAGES = {"swa": 2, "mamba": 1}
TURN_PAGES = 2


class HybridServer:
    """The storage calls of a server whose own caches are empty."""

    def __init__(self, storage, pool_name):
        import torch

        self.storage = storage
        self._name = pool_name
        # A turn's window is 128 KiB, which is much larger than its pages, as in real models.
        if pool_name == "mamba":
            self._pool = make_mamba_pool(width=4_000)
        else:
            self._pool = make_host_pool(torch.bfloat16, "page_first", head_dim=336)
        storage.register_mem_host_pool_v2(self._pool, pool_name)

    def _make_transfers(self, pages):
        import torch
        from sglang.srt.mem_cache.hicache_storage import PoolHitPolicy, PoolName, PoolTransfer

        window = pages[-WINDOW_PAGES[self._name] :]
        indices = torch.arange(len(window) * self._pool.page_size)
        policy = PoolHitPolicy.TRAILING_PAGES
        return [PoolTransfer(PoolName(self._name), indices, keys=window, hit_policy=policy)]

    def look_up(self, pages, own_pages=0):
        """Return the pages that hit, behind those that the server has itself."""
        from sglang.srt.mem_cache.hicache_storage import HiCacheStorageExtraInfo

        info = HiCacheStorageExtraInfo(prefix_keys=pages[:own_pages])
        found = self.storage.batch_exists_v2(pages[own_pages:], self._make_transfers(pages), info)
        return found.kv_hit_pages

    def serve_turn(self, conversation, turn):
        """Look up a prompt, store its new pages and its window, and return the turns that hit."""
        pages = make_pages(conversation, turn + 1)
        hit_pages = self.look_up(pages)
        assert all(self.storage.batch_set_v2(self._make_transfers(pages))[self._name])
        store_pages(self.storage, pages[-TURN_PAGES:])
        return hit_pages // TURN_PAGES


def make_pages(conversation, turns):
    return [f"{conversation}-{page}" for page in range(turns * TURN_PAGES)]


@pytest.fixture
def cache(monkeypatch):
    with LocalCache("4MiB") as cache:
        make_engines_connect_to_cache(cache, monkeypatch)
        yield cache


@pytest.fixture(params=WINDOW_PAGES)
def server(request, cache, storage_factory):
    return HybridServer(storage_factory(), request.param)


def test_conversations_hit_while_their_last_windows_fit(server):
    """The cache holds about 28 windows, and the conversations store 72."""
    for turn in range(12):
        assert [server.serve_turn(name, turn) for name in "abcdef"] == [turn] * 6
    assert server.look_up(make_pages("a", 1)) == 0, "the first window was never evicted"


@pytest.mark.parametrize("own_pages", [0, TURN_PAGES])
def test_window_of_a_popular_prefix_is_renewed(server, own_pages):
    server.serve_turn("document", 0)
    document = make_pages("document", 1)
    for number in range(60):
        server.look_up(document + make_pages(f"question {number}", 1), own_pages)
        server.serve_turn(number, 0)
    assert server.look_up(document) == TURN_PAGES
    assert server.look_up(make_pages(0, 1)) == 0, "nothing was evicted"


def test_request_reports_one_chain_and_one_window(server):
    for turn in range(3):
        server.serve_turn("a", turn)
    with record_lookups() as lookups:
        assert server.look_up(make_pages("a", 4), own_pages=2) == 4
    chain, window = [lookup for lookup in lookups if lookup.touch]
    assert (len(chain.groups), chain.chain, chain.needs_window) == (8, True, True)
    assert not window.chain
