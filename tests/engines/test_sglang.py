"""pinfold's storage with SGLang's loader, configuration and host memory (`make engines`).

The tests are skipped if SGLang is not installed. They run no whole engine, because that needs GPU
kernels. Kernel modules that SGLang imports but never calls here are stubbed.
"""

from __future__ import annotations

import argparse
import os
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from functools import cache
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any
from unittest.mock import patch

import pytest
from hypothesis import given, settings

from pinfold import connect
from pinfold.core.ids import group_id
from pinfold.engines.foreign_prefixes import POPULAR_LOOKUPS
from tests.engines.helpers import (
    list_run_lengths,
    make_lora,
    make_model,
    read_command_from_docs,
    require_engine,
)
from tests.support import shard_faults
from tests.support.waiting import wait_until

pytestmark = require_engine("sglang")
ABSENT = {"gguf", "sgl_kernel", "torchvision"}
PAGE = 8
PAGES = 8
KEYS = [f"{number:064x}" for number in range(PAGES)]
PLACE = {
    "tp_rank": 0,
    "tp_size": 1,
    "pp_rank": 0,
    "pp_size": 1,
    "attn_cp_rank": 0,
    "attn_cp_size": 1,
    "is_mla_model": False,
}


class Nothing(type):
    """A stub class that has every attribute and does nothing."""

    def __getattr__(cls, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        return Nothing(name, (), {})

    def __call__(cls, *given: Any, **_: Any) -> Any:
        return given[0] if given else cls  # the stub may be used as a decorator


class Stands(ModuleType):
    """A stub module that has every attribute."""

    def __getattr__(self, name: str) -> Any:
        return getattr(Nothing(self.__name__, (), {}), name)


class StubImportHook(MetaPathFinder, Loader):
    """An import hook that provides stubs for the packages in `ABSENT`."""

    def find_spec(self, fullname: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        return (
            ModuleSpec(fullname, self, is_package=True)
            if fullname.partition(".")[0] in ABSENT
            else None
        )

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        return Stands(spec.name)

    def exec_module(self, module: ModuleType) -> None:
        """Do nothing: a stub module has no code."""


def install_import_stubs() -> StubImportHook:
    import transformers.image_utils  # noqa: F401  # must see that torchvision is absent

    finder = StubImportHook()
    sys.meta_path.append(finder)
    needs_torchvision = "sglang.srt.multimodal.exact_gpu_image_preprocess"  # since SGLang 1.0
    sys.modules[needs_torchvision] = Stands(needs_torchvision)
    return finder


@pytest.fixture(scope="module", autouse=True)
def stub_imports_fixture() -> Iterator[None]:
    finder = install_import_stubs()
    from sglang.srt.mem_cache.pool_host import base

    base.HICACHE_HOST_MEMORY_RESERVE_BYTES = 0  # or SGLang requires 10 GiB of free memory
    yield
    sys.meta_path.remove(finder)


def make_host_pool(dtype: Any, layout: str, page: int = PAGE, head_dim: int = 16) -> Any:
    """Return an SGLang host memory pool for a model of three layers."""
    import torch
    from sglang.srt.mem_cache.device_pool_info import KVBufferLayout, KVBuffers, MHABufferInfo
    from sglang.srt.mem_cache.pool_host.mha import MHATokenToKVPoolHost

    layers = tuple(torch.zeros(PAGE * PAGES, 2, head_dim, dtype=dtype) for _ in range(3))
    null_pointers = torch.zeros(3, dtype=torch.uint64)
    buffers = KVBuffers(
        k=layers,
        v=layers,
        k_data_ptrs=null_pointers,
        v_data_ptrs=null_pointers,
        layout=KVBufferLayout.NHD,
    )
    info = MHABufferInfo(
        buffers=buffers,
        page_size=page,
        head_num=2,
        head_dim=head_dim,
        v_head_dim=head_dim,
        dtype=dtype,
        device=torch.device("cpu"),
    )
    return MHATokenToKVPoolHost(
        info,
        2.0,
        0,
        page,
        layout,
        pin_memory=False,
        device_capacity_tokens=PAGE * PAGES,
        start_layer=0,
        end_layer=3,
    )


def make_mamba_pool(width=8):
    import torch
    from sglang.srt.mem_cache.device_pool_info import MambaStateBufferInfo
    from sglang.srt.mem_cache.pool_host.mamba import MambaPoolHost

    info = MambaStateBufferInfo(
        temporal=torch.zeros(2, PAGES, 4, width),
        conv=(torch.zeros(2, PAGES, 8, 4, dtype=torch.bfloat16),),
    )
    return MambaPoolHost(info, 2.0, 0, device_capacity=PAGES, pin_memory=False, layout="page_first")


@cache
def server_arg_parser():
    from sglang.srt.server_args import ServerArgs

    parser = argparse.ArgumentParser()
    ServerArgs.add_cli_args(parser)
    return parser


def build_storage(endpoint, dtype="bfloat16", *, place=None, layout=None, page=PAGE, **changes):
    """Return the storage that SGLang builds from the documented command, with its own host pool."""
    import torch
    from sglang.srt.mem_cache.hicache_storage import HiCacheStorageConfig
    from sglang.srt.mem_cache.hybrid_cache.hybrid_cache_controller import HybridCacheController
    from sglang.srt.mem_cache.storage import StorageBackendFactory

    command = read_command_from_docs("sglang", endpoint)
    assert command[:3] == ["python", "-m", "sglang.launch_server"]
    parsed = server_arg_parser().parse_args(command[3:])
    assert parsed.enable_hierarchical_cache
    extra, *_ = HybridCacheController.parse_storage_backend_extra_config(
        parsed.hicache_storage_backend_extra_config
    )
    config = HiCacheStorageConfig(
        **PLACE,
        enable_storage_metrics=False,
        is_page_first_layout=True,
        model_name="m",
        extra_config=extra | changes,
    )
    vars(config).update(place or {})
    pool = make_host_pool(getattr(torch, dtype), layout or parsed.hicache_mem_layout, page)
    storage = StorageBackendFactory.create_backend(parsed.hicache_storage_backend, config, pool)
    storage.register_mem_pool_host(pool)
    return storage


@pytest.fixture
def storage_factory(empty_tenant_options, model, monkeypatch):
    """A factory of storages built under real server arguments. All serve the same model alias."""
    from sglang.srt import runtime_context
    from sglang.srt.server_args import ServerArgs

    # Make each storage behave as if it were in a new process.
    monkeypatch.setattr("pinfold.engines.sglang.identity._process_start_ns", time.time_ns)  # noqa: TID251

    def make_storage(args=None, resolved=None, envs=None, **options):
        with patch.dict(os.environ, envs or {}):  # also undoes the variables that SGLang sets
            return make_storage_in_environment(args, resolved, options)

    def make_storage_in_environment(args, resolved, options):
        defaults = {
            "model_path": str(model),
            "served_model_name": "alias",
            "device": "cpu",
            "hicache_storage_backend": "dynamic",
        }
        parsed = ServerArgs(**defaults | (args or {}))
        parsed.resolve_once()
        parsed.check_server_args()
        runtime_context.publish(parsed, role="scheduler")
        try:
            if resolved:  # for values that SGLang would refuse without a GPU
                runtime_context.get_context().override("test", **resolved)
            return stack.enter_context(closing(build_storage(**empty_tenant_options | options)))
        finally:
            runtime_context.reset_context()

    with ExitStack() as stack:
        yield make_storage


def store_pages(storage, keys=KEYS):
    import torch

    assert all(
        storage.batch_set_v1(keys, torch.arange(storage.mem_pool_host.page_size * len(keys)))
    )
    return storage


@pytest.mark.parametrize("interface", [1, 0])
def test_second_sglang_server_loads_equal_bytes(storage_factory, empty_tenant_options, interface):
    import torch

    first, second = storage_factory(interface_v1=interface), storage_factory(interface_v1=interface)
    pool = first.mem_pool_host
    target_pool = second.mem_pool_host
    pool.kv_buffer.copy_(torch.rand(pool.kv_buffer.shape))
    if interface:
        store_pages(first, KEYS[:6])
        assert (
            second.batch_get_v1(KEYS, PAGE + torch.arange(PAGE * PAGES)) == [True] * 6 + [False] * 2
        )
    else:
        assert first.set(KEYS[0], pool.get_data_page(0))
        assert first.batch_set(KEYS[1:6], [pool.get_data_page(page * PAGE) for page in range(1, 6)])
        for page, read in enumerate(
            second.batch_get(KEYS[:6], [target_pool.get_dummy_flat_data_page() for _ in range(6)]),
            1,
        ):
            target_pool.set_from_flat_data_page(page * PAGE, read)
        assert second.get(KEYS[6], target_pool.get_dummy_flat_data_page()) is None
    assert (second.batch_exists([*KEYS, KEYS[0]]), second.exists(KEYS[6])) == (6, False)
    assert all(
        torch.equal(target_pool.get_data_page((page + 1) * PAGE), pool.get_data_page(page * PAGE))
        for page in range(6)
    )
    with connect(empty_tenant_options["endpoint"]) as client:
        assert (
            sum(list_run_lengths(client, tenant=empty_tenant_options["tenant"], model="alias")) == 6
        )


def test_sglang_servers_with_different_configs_share_no_pages(storage_factory, tmp_path):
    """Each server misses the pages that all earlier servers stored."""
    changes = [
        {},
        {"dtype": "float16"},
        {"layout": "layer_first"},
        {"page": 4},
        {"tenant": "other"},
        {"revision": "v2"},
        *[
            {"place": {f"{kind}_{field}": 2}}
            for kind in ("tp", "pp", "attn_cp", "dcp")
            for field in ("rank", "size")
        ],
        {"args": {"model_path": str(make_model(tmp_path / "other", 8))}},
        {"args": {"json_model_override_args": '{"rms_norm_eps": 0.1}'}},
        *[{"args": {"load_format": "dummy"}}] * 2,
        *[{"resolved": {"weight_version": "2"}}] * 2,
        *[{"resolved": {"kv_cache_dtype": dtype}} for dtype in ("fp8_e4m3", "fp8_e5m2")],
        {"resolved": {"quantization": "fp8"}},
        {"resolved": {"attention_backend": "fa3"}},
        {"resolved": {"qsa_indexer_dtype": "fp8_e4m3"}},
        {"resolved": {"enable_decoder_swa_bounded_replay": True}},
        {"resolved": {"enable_encoder_swa_bounded_replay": True}},
        *[{"resolved": {"forward_hooks": [{"hook_factory": "steering:make"}]}}] * 2,
        *[{"resolved": {"weight_cache_mode": "client"}}] * 2,
        *[{"resolved": {"modelopt_checkpoint_restore_path": "/saved"}}] * 2,
        *[{"resolved": {"checkpoint_engine_wait_weights_before_ready": True}}] * 2,
        {"resolved": {"speculative_draft_model_path": str(tmp_path / "other")}},
    ]
    for change in changes:
        storage = storage_factory(**change)
        assert storage.batch_exists(KEYS) == 0, change
        store_pages(storage)
    assert (
        storage_factory(
            {"model_path": str(make_model(tmp_path / "copy")), "served_model_name": "b"}
        ).batch_exists(KEYS)
        == PAGES
    )


def test_lora_adapters_are_identified_by_content(storage_factory, tmp_path):
    def start_with_lora(seed):
        return storage_factory({"lora_paths": [f"a={make_lora(tmp_path / 'a', seed)}"]})

    store_pages(start_with_lora(1))
    assert [start_with_lora(seed).batch_exists(KEYS) for seed in (2, 1)] == [0, PAGES]


def test_sglang_pages_are_chained_to_their_prefix(storage_factory, empty_tenant_options):
    import torch
    from sglang.srt.mem_cache.hicache_storage import HiCacheStorageExtraInfo

    storage = store_pages(storage_factory(), KEYS[:2])
    info = HiCacheStorageExtraInfo(prefix_keys=KEYS[:2])
    assert storage.batch_set_v1(KEYS[2:4], torch.arange(2 * PAGE), info) == [True] * 2
    with connect(empty_tenant_options["endpoint"]) as client:
        records = [client.describe(storage._make_key(key)) for key in KEYS[:4]]
        ids = tuple(group_id(storage._make_key(key)) for key in KEYS[:4])
        runs = [(each.spec.parent, each.spec.chunks) for each in records[::2]]
        assert runs == [(None, ids[:2]), (ids[1], ids[2:])]
        assert storage.batch_exists(KEYS[2:], info) == 2
        assert client.describe(storage._make_key(KEYS[0])).access_count > records[0].access_count


def test_sglang_ranks_share_pages_only_if_their_kv_is_identical(storage_factory):
    first = store_pages(storage_factory(place={"is_mla_model": True, "tp_size": 2}))
    second = {"is_mla_model": True, "tp_size": 2, "tp_rank": 1}
    assert storage_factory(place=second).batch_exists(KEYS) == PAGES
    if hasattr(first._config, "is_rank_replicated"):  # since SGLang 1.0
        assert storage_factory(place=second | {"rank_replicated": False}).batch_exists(KEYS) == 0


def update_and_clear(storage, file, revision):
    storage.identity.record_update("an update")
    storage.identity.record_flush()
    name_and_clear(storage, file, revision)


def name_and_clear(storage, file, revision):
    wait_until(
        lambda: file.write_text(revision) and storage.identity.has_new_revision(), "the file is new"
    )
    storage.clear()


def test_servers_share_new_pages_only_after_an_update_with_a_name(storage_factory, tmp_path):
    file = tmp_path / "revision"
    one = storage_factory(revision="", revision_file=str(file))
    other = storage_factory(revision="", revision_file=str(file))
    unnamed = storage_factory()
    update_and_clear(one, file, "v2")
    store_pages(one, KEYS[:3])
    store_pages(unnamed)
    unnamed.clear()
    assert [each.batch_exists(KEYS) for each in (one, unnamed, storage_factory())] == [3, 0, PAGES]
    restarted = storage_factory(revision="", revision_file=str(file))
    assert restarted.batch_exists(KEYS) == PAGES, "these are its checkpoint's"
    name_and_clear(other, file, "v2")
    assert other.batch_exists(KEYS) == 0, "it has had no update"
    for each in (other, restarted):
        update_and_clear(each, file, "v2")
        assert each.batch_exists(KEYS) == 3


def test_name_is_not_used_again_after_another_update(storage_factory, tmp_path, caplog):
    file = tmp_path / "revision"
    server = storage_factory(revision="", revision_file=str(file))
    update_and_clear(server, file, "v1")
    store_pages(server)
    server.clear()
    assert server.batch_exists(KEYS) == 0, "the file may be outdated"
    name_and_clear(server, file, "v1")
    assert server.batch_exists(KEYS) == PAGES
    for revision in ("v1", "v2", "v1"):
        update_and_clear(server, file, revision)
        assert server.batch_exists(KEYS) == 0
    assert "give each version a new name" in caplog.messages[-1]


@pytest.mark.parametrize(
    ("name", "policy", "stored", "restorable"),
    [
        ("mamba", "trailing_pages", KEYS[4:5], [5]),
        ("swa", "trailing_pages", KEYS[3:5], [5]),
        ("draft", "all_pages", KEYS[:2], [1, 2]),
    ],
)
def test_sglang_hybrid_model_pools_round_trip(storage_factory, name, policy, stored, restorable):
    import torch
    from sglang.srt.mem_cache.hicache_storage import PoolHitPolicy, PoolName, PoolTransfer

    first, second = store_pages(storage_factory()), storage_factory()
    source_pool, target_pool = [
        make_mamba_pool() if name == "mamba" else make_host_pool(torch.bfloat16, "page_first")
        for _ in range(2)
    ]
    for storage, pool in ((first, source_pool), (second, target_pool)):
        storage.register_mem_host_pool_v2(storage.mem_pool_host, PoolName.KV)
        storage.register_mem_host_pool_v2(pool, PoolName(name))
    indices = torch.arange(len(stored) * source_pool.page_size)
    starts = indices[:: source_pool.page_size].tolist()
    for index in starts:
        source_pool.set_from_flat_data_page(
            index, source_pool.get_dummy_flat_data_page().random_(1, 100)
        )
    transfers = [
        PoolTransfer(PoolName(name), indices, keys=stored, hit_policy=PoolHitPolicy(policy))
    ]
    assert second.batch_exists_v2(KEYS, transfers).kv_hit_pages == 0
    assert second.batch_get_v2(transfers) == {name: [False] * len(stored)}
    assert (
        first.batch_set_v2(transfers)
        == second.batch_get_v2(transfers)
        == {name: [True] * len(stored)}
    )
    found = second.batch_exists_v2(KEYS, transfers)
    assert (found.kv_hit_pages, found.restorable_prefix_pages) == (restorable[-1], restorable)
    assert all(
        torch.equal(target_pool.get_data_page(index), source_pool.get_data_page(index))
        for index in starts
    )


def test_unreachable_cluster_gives_miss_and_one_warning(
    storage_factory, unreachable_endpoint, caplog
):
    storage = storage_factory(endpoint=unreachable_endpoint, timeout="500ms", interface_v1=0)
    page = storage.mem_pool_host.get_dummy_flat_data_page()
    assert (storage.batch_exists(KEYS), storage.set(KEYS[0], page), storage.get(KEYS[0], page)) == (
        0,
        False,
        None,
    )
    assert caplog.text.count("is unreachable; prompts") == 1
    assert "untested" not in caplog.text


def test_sglang_logs_its_data_path(storage_factory, caplog):
    caplog.set_level("INFO", "pinfold.engines.sglang")
    storage_factory()
    wait_until(lambda: "loads from it use shared memory" in caplog.text, "the path is logged")


def make_page_movers(storage, interface):
    """Return a pool, and functions that store and load its pages through one of the interfaces."""
    import torch
    from sglang.srt.mem_cache.hicache_storage import PoolName, PoolTransfer

    pool = make_mamba_pool() if interface == "v2" else storage.mem_pool_host

    def list_slots(pages):
        return torch.cat([page * pool.page_size + torch.arange(pool.page_size) for page in pages])

    def bind_v1(method):
        return lambda keys, pages: method(keys, list_slots(pages))

    def bind_v2(method):
        return lambda keys, pages: method(
            [PoolTransfer(PoolName.MAMBA, list_slots(pages), keys=keys)]
        )["mamba"]

    def store_copies(keys, pages):
        return [storage.batch_set(keys, [pool.get_data_page(page * PAGE) for page in pages])]

    def load_copies(keys, pages):
        loaded = storage.batch_get(keys, [pool.get_dummy_flat_data_page() for _ in keys])
        for page, content in zip(pages, loaded, strict=True):
            if content is not None:
                pool.set_from_flat_data_page(page * PAGE, content)
        return [content is not None for content in loaded]

    if interface == "v2":
        storage.register_mem_host_pool_v2(pool, PoolName.MAMBA)
        return pool, bind_v2(storage.batch_set_v2), bind_v2(storage.batch_get_v2)
    if interface == "v1":
        return pool, bind_v1(storage.batch_set_v1), bind_v1(storage.batch_get_v1)
    return pool, store_copies, load_copies


def read_pages(pool):
    import torch

    pages = [pool.get_data_page(page * pool.page_size) for page in range(PAGES)]
    return [page.contiguous().view(torch.uint8).numpy().tobytes() for page in pages]


def fill_pages_at_random(pool):
    import torch

    for page in range(PAGES):
        like = pool.get_dummy_flat_data_page()
        content = torch.frombuffer(bytearray(os.urandom(like.nbytes)), dtype=like.dtype)
        pool.set_from_flat_data_page(page * pool.page_size, content)


@pytest.mark.parametrize("interface", ["v1", "v2", "copies"])
def test_sglang_is_told_only_of_pages_that_arrived(interface):
    @settings(max_examples=25)
    @given(shard_faults.draw_faults(PAGES))
    def check(faults):
        keys = [os.urandom(32).hex() for _ in faults]
        present = [page for page, fault in enumerate(faults) if fault != shard_faults.MISSING]
        fill_pages_at_random(pool)
        stored = read_pages(pool)
        if present:
            assert all(store([keys[page] for page in present], present))
        cache.inject(stored, faults)
        fill_pages_at_random(pool)
        reported = load(keys, range(PAGES))
        shard_faults.check_load(faults, reported, stored, read_pages(pool))

    with (
        shard_faults.connect_engines_to_faulty_cache() as cache,
        closing(
            build_storage("tcp://127.0.0.1:1", interface_v1=int(interface != "copies"))
        ) as storage,
    ):
        pool, store, load = make_page_movers(storage, interface)
        check()


def test_popular_prefix_of_another_cell_is_copied_home(two_cells):
    from sglang.srt.mem_cache.hicache_storage import HiCacheStorageExtraInfo

    def start(endpoint, **options):
        return closing(build_storage(endpoint, revision="1", **options))

    with (
        start(two_cells.endpoint, cell="c1") as first,
        start(two_cells.endpoint, cell="c2") as second,
        start("c2=" + two_cells.cells["c2"].endpoint, cell="c2") as only_home,
    ):
        store_pages(first)
        for _ in range(POPULAR_LOOKUPS):
            assert not only_home.batch_exists(KEYS)
            second.batch_exists(["new"], HiCacheStorageExtraInfo(prefix_keys=KEYS))
        wait_until(lambda: only_home.batch_exists(KEYS) == len(KEYS), "the prefix is copied")
