"""Every host pool of SGLang on one and two ranks, stored by SGLang's own controller."""

from contextlib import ExitStack, closing
from threading import Event
from types import SimpleNamespace
from zlib import crc32

import pytest

from pinfold import connect
from pinfold.core.ids import group_id
from tests.engines.helpers import require_engine
from tests.engines.sglang_host_pools import (
    make_compressed_pool,
    make_indexer_pool,
    make_logical_pool,
    make_mha_pool,
    make_mla_pool,
    make_state_pool,
)
from tests.engines.test_sglang import (
    KEYS,
    PAGE,
    PAGES,
    PLACE,
    make_mamba_pool,
    stub_imports_fixture,  # noqa: F401  a fixture
)

pytestmark = require_engine("sglang")
SHARDED = (make_mha_pool, make_mamba_pool)
"""The pools in which each rank has its own heads."""
V4_PAGES = ["c4_rope", "c128", "c128_rope"] + [
    f"c{ratio}{part}" for ratio in (1, 2, 4) for part in ("", "_indexer", "_indexer_scale")
]
V4_STATES = ["c4_state", "c4_indexer_state", "c128_state"]
LOADED = [
    *[("kv", main, None) for main in (make_mha_pool, make_mla_pool)],
    ("swa", make_mha_pool, make_mha_pool),
    ("swa", make_mla_pool, make_mla_pool),
    ("swa", make_logical_pool, make_compressed_pool),
    ("mamba", make_mha_pool, make_mamba_pool),
    ("mamba", make_mla_pool, make_mamba_pool),
    ("indexer", make_mla_pool, make_indexer_pool),
    ("indexer", make_mha_pool, make_compressed_pool),
    ("draft", make_mha_pool, make_mha_pool),
    ("draft", make_mha_pool, make_mla_pool),
    ("draft", make_mla_pool, make_mla_pool),
    ("draft", make_mla_pool, make_mha_pool),
    ("draft_indexer", make_mla_pool, make_indexer_pool),
    ("draft_swa", make_mla_pool, make_mha_pool),
    ("draft_swa", make_logical_pool, make_compressed_pool),
    *[(f"deepseek_v4_{name}", make_logical_pool, make_compressed_pool) for name in V4_PAGES],
    *[(f"deepseek_v4_{name}", make_logical_pool, make_state_pool) for name in V4_STATES],
    ("ernie55_mla", make_logical_pool, make_compressed_pool),
    ("ernie55_mla_indexer", make_logical_pool, make_compressed_pool),
]
"""A pool's name, the main pool beside which SGLang builds it, and the pool itself."""
REFUSED = ["indexer_scale", "auxiliary_swa"]


class Rank:
    """One rank of a server: its host pools, the backend and SGLang's controller."""

    def __init__(self, options, main, extra, rank=0, size=1):
        from sglang.srt.mem_cache.hicache_storage import HiCacheStorageConfig
        from sglang.srt.mem_cache.hybrid_cache.hybrid_cache_controller import HybridCacheController
        from sglang.srt.mem_cache.pool_host.group import HostPoolGroup, PoolEntry

        from pinfold.engines.sglang import PinfoldStorage

        config = HiCacheStorageConfig(
            **PLACE | {"tp_rank": rank, "tp_size": size, "is_mla_model": main not in SHARDED},
            enable_storage_metrics=False,
            is_page_first_layout=True,
            model_name="m",
            extra_config={"interface_v1": 1, "revision": "r"} | options,
        )
        makers = {"kv": main} | extra
        self.pools = {name: make() for name, make in makers.items()}
        self._seeds = {
            name: crc32(name.encode()) + rank * (make in SHARDED) for name, make in makers.items()
        }
        self.storage = PinfoldStorage(config)
        # The constructor needs a device and process groups.
        self._controller = controller = object.__new__(HybridCacheController)
        is_direct = config.extra_config["interface_v1"]
        vars(controller).update(
            storage_config=config,
            storage_backend=self.storage,
            storage_backend_type="dynamic",
            storage_host_pool=self.pools["kv"],
            mem_pool_host=HostPoolGroup(
                [PoolEntry(*each, None, None) for each in self.pools.items()]
            ),
            page_size=PAGE,
            storage_stop_event=Event(),
            page_set_func=controller._page_set_zero_copy
            if is_direct
            else controller._generic_page_set,
            page_get_func=controller._page_get_zero_copy
            if is_direct
            else controller._generic_page_get,
        )

    def register_pools(self):
        self.storage.register_mem_pool_host(self.pools["kv"])
        for name, pool in self.pools.items():
            self.storage.register_mem_host_pool_v2(pool, name)

    def close(self):
        self.storage.close()

    def _count_slots_per_key(self, name):
        pool = self.pools[name]
        return pool.page_size * getattr(pool, "storage_pages_per_key", 1)

    def make_transfers(self, keys=KEYS, policy="all_pages"):
        import torch
        from sglang.srt.mem_cache.hicache_storage import PoolHitPolicy, PoolTransfer

        return [
            PoolTransfer(
                name,
                torch.arange(len(keys) * self._count_slots_per_key(name)),
                keys=keys,
                hit_policy=PoolHitPolicy(policy),
            )
            for name in self.pools
            if name != "kv"
        ]

    def _make_pages(self):
        """Yield each pool, the first slot of each of its pages, and this rank's content of it."""
        import torch

        for name, pool in self.pools.items():
            generator = torch.Generator().manual_seed(self._seeds[name])
            for number in range(PAGES):
                page = pool.get_dummy_flat_data_page().random_(1, 100, generator=generator)
                yield pool, number * self._count_slots_per_key(name), page

    def store(self, keys=KEYS, prefix=None, policy="all_pages"):
        import torch
        from sglang.srt.mem_cache.hybrid_cache.hybrid_cache_controller import StorageOperation

        for pool, slot, page in self._make_pages():
            pool.set_from_flat_data_page(slot, page)
        transfers = self.make_transfers(keys, policy)
        self._controller._page_backup(
            StorageOperation(torch.arange(len(keys) * PAGE), [], None, keys, prefix, transfers)
        )

    def count_hits(self, policy="all_pages"):
        return self.storage.batch_exists_v2(KEYS, self.make_transfers(policy=policy)).kv_hit_pages

    def check_loaded_bytes(self):
        import torch

        operation = SimpleNamespace(request_id="request", is_terminated=lambda: False)
        assert self._controller.page_get_func(operation, KEYS, torch.arange(PAGES * PAGE)) == PAGES
        loaded = self.storage.batch_get_v2(self.make_transfers())
        assert loaded == {name: [True] * PAGES for name in self.pools if name != "kv"}
        for pool, slot, page in self._make_pages():
            assert torch.equal(pool.get_data_page(slot), page)


@pytest.fixture
def start_server(empty_tenant_options):
    def start_ranks(main, extra, size=1, **options):
        ranks = [
            stack.enter_context(
                closing(Rank(empty_tenant_options | options, main, extra, rank, size))
            )
            for rank in range(size)
        ]
        for rank in ranks:
            rank.register_pools()
        return ranks

    with ExitStack() as stack:
        yield start_ranks


def check_second_server_loads_equal_bytes(start_server, *model, **options):
    first, second = start_server(*model, **options), start_server(*model, **options)
    assert [rank.count_hits() for rank in second] == [0] * len(second)
    for rank in first:
        rank.store()
    for rank in second:
        assert rank.count_hits() == PAGES
        rank.check_loaded_bytes()


def is_before_sglang_1():
    from sglang.version import __version__

    return __version__.startswith("0.")


def test_every_pool_of_sglang_is_classified():
    from sglang.srt.mem_cache.hicache_storage import PoolName

    assert set(map(str, PoolName)) - {name for name, *_ in LOADED} - set(REFUSED) == set()


@pytest.mark.parametrize("size", [1, 2])
@pytest.mark.parametrize(("name", "main", "make"), LOADED)
def test_every_rank_loads_its_bytes_of_a_pool(start_server, name, main, make, size):
    model = main, {name: make} if make else {}, size
    if size > 1 and (main, make) == (make_mla_pool, make_mha_pool) and is_before_sglang_1():
        with pytest.raises(ValueError, match=f"model's {name} pool with several ranks.*1.0.1"):
            start_server(*model)
    else:
        check_second_server_loads_equal_bytes(start_server, *model)


@pytest.mark.parametrize("size", [1, 2])
@pytest.mark.parametrize("name", [*REFUSED, "deepseek_v4_c8"])
def test_unknown_pool_is_refused_by_name(start_server, name, size):
    with pytest.raises(ValueError, match=f"does not support this model's {name} pool;"):
        start_server(make_mla_pool, {name: make_compressed_pool}, size)


def test_heads_that_only_rank_0_stores_are_refused(start_server):
    model = make_mla_pool, {"swa": make_mha_pool}
    with pytest.raises(ValueError, match="swa pool with several ranks"):
        start_server(*model, 2)
    check_second_server_loads_equal_bytes(start_server, *model, 1)


@pytest.mark.parametrize("interface", [1, 0])
def test_deepseek_v4_loads_with_both_interfaces(start_server, interface):
    extra = dict.fromkeys(["swa", "deepseek_v4_c4", "deepseek_v4_c128"], make_compressed_pool)
    extra["deepseek_v4_c4_state"] = make_state_pool
    check_second_server_loads_equal_bytes(
        start_server, make_logical_pool, extra, 2, interface_v1=interface
    )


def test_key_may_span_several_pages_of_an_indexer(start_server):
    if is_before_sglang_1():
        pytest.skip("needs SGLang 1.0")
    extra = {"indexer": lambda: make_indexer_pool(storage_pages_per_key=2)}
    check_second_server_loads_equal_bytes(start_server, make_mla_pool, extra, 2)


def test_block_groups_are_refused_at_start_and_never_hit(start_server, caplog):
    def make_pool_on_npu():
        pool = make_compressed_pool()
        pool.gpu_device = "npu:0"
        return pool

    with pytest.raises(ValueError, match=r"deepseek_v4_c128 pool on an NPU.*BLOCK_GROUPS"):
        start_server(make_logical_pool, {"deepseek_v4_c128": make_pool_on_npu})
    [rank] = start_server(make_logical_pool, {"deepseek_v4_c128": make_compressed_pool})
    rank.store(policy="block_groups")
    assert rank.count_hits() == 0
    rank.store()
    assert (rank.count_hits(), rank.count_hits("block_groups")) == (PAGES, 0)
    assert caplog.text.count("deepseek_v4_c128 pool with the hit policy BLOCK_GROUPS") == 1


@pytest.mark.parametrize("passes_prefix", [True, False])
def test_pool_that_needs_all_pages_is_a_used_chain(
    start_server, empty_tenant_options, passes_prefix
):
    """Otherwise eviction would take an indexer's first pages, which makes all others useless."""
    from sglang.srt.mem_cache.hicache_storage import HiCacheStorageExtraInfo

    [rank] = start_server(make_mla_pool, {"indexer": make_indexer_pool})
    if not passes_prefix:
        rank.count_hits()
    rank.store(KEYS[:4])
    rank.store(KEYS[4:], KEYS[:4] if passes_prefix else None)
    with connect(empty_tenant_options["endpoint"]) as client:

        def describe_pages():
            return [client.describe(rank.storage._make_key(key, "indexer")) for key in KEYS]

        before = describe_pages()
        ids = tuple(group_id(rank.storage._make_key(key, "indexer")) for key in KEYS)
        runs = [(each.spec.parent, each.spec.chunks) for each in (before[0], before[4])]
        assert runs == [(None, ids[:4]), (ids[3], ids[4:])]
        start = 4 * passes_prefix
        info = HiCacheStorageExtraInfo(prefix_keys=KEYS[:start])
        found = rank.storage.batch_exists_v2(KEYS[start:], rank.make_transfers(), info)
        assert found.kv_hit_pages == PAGES - start
        assert describe_pages()[0].access_count > before[0].access_count


@pytest.mark.parametrize(
    ("name", "main", "make", "size", "digest", "suffix"),
    [
        ("swa", make_mha_pool, make_mha_pool, 2, "d6d3a4ee", "f76ac2a9"),
        ("mamba", make_mla_pool, make_mamba_pool, 2, "72a60c55", "bacfe7d3"),
        ("draft", make_mha_pool, make_mla_pool, 2, "d6d3a4ee", "96e0f26c"),
        ("draft", make_mla_pool, make_mla_pool, 2, "72a60c55", "96e0f26c"),
        ("draft", make_mla_pool, make_mha_pool, 1, "72a60c55", "93d7393f"),
    ],
)
def test_keys_of_release_0_4_are_unchanged(start_server, name, main, make, size, digest, suffix):
    """The digests and suffixes were computed by that release."""
    key = start_server(main, {name: make}, size)[-1].storage._make_key("page", name)
    assert (key.model_revision[:10], key.prefix[: len(name) + 14]) == (
        f"r#{digest}",
        f"page.{name}.{suffix}",
    )
