"""The SGLang backend shares only what SGLang would reuse, and refuses a changed SGLang."""

import importlib
import sys
from contextlib import closing
from types import SimpleNamespace

import pytest

from tests.engines.helpers import require_engine
from tests.engines.test_sglang import (  # noqa: F401  fixtures
    KEYS,
    PAGE,
    PAGES,
    build_storage,
    make_mamba_pool,
    storage_factory,
    store_pages,
    stub_imports_fixture,
)

# ruff: noqa: F811  the imported fixture `storage_factory` is an argument of the tests

pytestmark = require_engine("sglang")


def test_server_without_radix_cache_is_refused(storage_factory):
    with pytest.raises(ValueError, match=r"reuses no prefixes.*--disable-radix-cache"):
        storage_factory({"disable_radix_cache": True})
    store_pages(
        storage_factory(resolved={"disable_radix_cache": True, "disaggregation_mode": "decode"})
    )
    assert storage_factory().batch_exists(KEYS) == PAGES


def test_multimodal_model_on_transformers_is_refused(storage_factory, monkeypatch):
    """SGLang turns the radix cache off for it, but leaves `disable_radix_cache` unset."""
    from sglang.srt.configs.model_config import ModelConfig

    # A property overrides the instance's attribute. The real lookup would import every model.
    multimodal = property(lambda _: True, lambda *_: None)
    monkeypatch.setattr(ModelConfig, "is_multimodal", multimodal, raising=False)
    monkeypatch.setattr(ModelConfig, "_resolved_model_arch", "LlamaForCausalLM", raising=False)
    store_pages(storage_factory())
    monkeypatch.setattr(ModelConfig, "_resolved_model_arch", "TransformersMultiModalForCausalLM")
    with pytest.raises(ValueError, match="multimodal model that runs with --model-impl"):
        storage_factory()


def test_only_model_arguments_known_as_neutral_share(storage_factory):
    from sglang.srt.arg_groups.fields.model import Model

    store_pages(storage_factory())
    neutral = {"trust_remote_code": True, "weight_loader_disable_mmap": True, "download_dir": "/a"}
    assert storage_factory(resolved=neutral).batch_exists(KEYS) == PAGES
    changes = {
        "quantize_and_serve": True,
        "training_free_loop": '{"start": 0, "end": 1}',  # this and the following since SGLang 1.0
        "inkling2_loop_num_passes": 3,
        "indexer_kv_cache_dtype": "int8",
    }
    for name in changes.keys() & set(Model.__struct_fields__):
        storage = storage_factory(resolved={name: changes[name]})
        assert storage.batch_exists(KEYS) == 0, name
        store_pages(storage)
        assert storage_factory(resolved={name: changes[name]}).batch_exists(KEYS) == PAGES, name


@pytest.mark.parametrize(
    ("group", "name"),
    [
        ("get_model", "kv_cache_dtype"),
        ("get_model", "weight_cache_mode"),
        ("get_serving", "weight_version"),
        ("get_spec", "speculative_draft_kv_cache_dtype"),
    ],
)
def test_renamed_server_argument_is_refused(storage_factory, monkeypatch, group, name):
    from sglang.srt import runtime_context

    def publish_without_argument(*args, **options):
        publish(*args, **options)
        arguments = vars(getattr(runtime_context, group)())
        del arguments[name], arguments["_fields"][name]

    publish = runtime_context.publish
    monkeypatch.setattr(runtime_context, "publish", publish_without_argument)
    with pytest.raises(RuntimeError, match=f"SGLang is not supported: .* has no {name}"):
        storage_factory()


@pytest.mark.parametrize(
    "path",
    [
        "utils.storage_namespace_seed",
        "hicache_storage.HiCacheStorageConfig.is_storage_writer",
        "hybrid_cache.hybrid_cache_controller.HybridCacheController.should_backup",
    ],
)
def test_renamed_rule_of_sglang_is_refused(storage_factory, monkeypatch, path):
    monkeypatch.delattr(f"sglang.srt.mem_cache.{path}")
    with pytest.raises(RuntimeError, match=f"has no {path.rpartition('.')[2]}"):
        storage_factory()


@pytest.mark.parametrize(
    "path",
    [
        "scheduler.TypeBasedDispatcher",
        "scheduler.Scheduler.init_request_dispatcher",
        "scheduler.ScheduleBatch.prepare_for_extend",
        "io_struct.UpdateWeightsFromIPCReqInput",
        "io_struct.ReleaseMemoryOccupationReqInput",
        "mm_schedule.embedding_cache",
    ],
)
def test_sglang_without_a_hooked_name_is_refused(storage_factory, monkeypatch, path):
    storage_factory()  # imports the modules that use the name
    monkeypatch.delattr(f"sglang.srt.managers.{path}")
    with pytest.raises(RuntimeError, match=f"has no {path.partition('.')[2]}"):
        storage_factory()


def test_request_about_weights_is_an_update_unless_known():
    from pinfold.engines.sglang.hooks import may_change_weights

    for name in ("PluginWeightUpdateReqInput", "PatchWeightsReqInput"):
        assert may_change_weights(type(name, (), {})())


def test_load_that_an_update_overtakes_is_a_miss(storage_factory, monkeypatch):
    import torch

    storage = store_pages(storage_factory())
    load = storage._chunks.load

    def load_during_update(chunks):
        storage.identity.record_update("a test")
        loaded = load(chunks)
        assert all(loaded)
        return loaded

    monkeypatch.setattr(storage._chunks, "load", load_during_update)
    assert not any(storage.batch_get_v1(KEYS, torch.arange(PAGE * PAGES)))


@pytest.mark.parametrize(
    ("version", "is_multimodal", "transport", "warns"),
    [
        ("0.5.23", True, "cuda_ipc", True),
        ("0.5.23", True, "cpu", False),
        ("0.5.23", False, "cuda_ipc", False),
        ("1.0.1", True, "cuda_ipc", False),
    ],
)
def test_server_warns_if_it_trusts_hashes_of_images_that_it_cannot_read(
    storage_factory, monkeypatch, caplog, version, is_multimodal, transport, warns
):
    from sglang.srt.configs.model_config import ModelConfig

    multimodal = property(lambda _: is_multimodal, lambda *_: None)
    monkeypatch.setattr(ModelConfig, "is_multimodal", multimodal, raising=False)
    monkeypatch.setattr(ModelConfig, "_resolved_model_arch", "LlamaForCausalLM", raising=False)
    monkeypatch.setattr("pinfold.engines.sglang.storage.__version__", version)
    storage_factory(resolved={"mm_feature_transport": transport})
    assert ("cannot see the images of requests with mm_hashes" in caplog.text) == warns


def test_clear_outside_a_server_starts_an_empty_private_cache(empty_tenant_options):
    with closing(build_storage(**empty_tenant_options, revision="v1")) as storage:
        for _ in range(2):
            assert store_pages(storage).batch_exists(KEYS) == PAGES
            storage.clear()
            assert storage.batch_exists(KEYS) == 0


@pytest.mark.parametrize(
    ("worker", "missing"),
    [(object(), "tp_worker.model_runner"), (SimpleNamespace(model_runner=object()), "gpu_id")],
    ids=["worker", "runner"],
)
def test_renamed_state_of_the_worker_is_refused(worker, missing):
    from pinfold.engines.sglang.survey import Scheduler, describe_device_formats

    class StartingScheduler(Scheduler):
        def __init__(self):
            self.tp_worker = worker
            describe_device_formats()

    with pytest.raises(RuntimeError, match=f"has no {missing}"):
        StartingScheduler()


def test_decode_offloading_warns_at_start(storage_factory, caplog):
    storage_factory(resolved={"disaggregation_decode_enable_offload_kvcache": True})
    assert "cannot see a prefill server's weight updates" in caplog.text


@pytest.mark.parametrize(
    ("page", "place", "warnings"),
    [(1, {}, 1), (8, {}, 1), (16, {}, 0), (1, {"tp_size": 2, "tp_rank": 1}, 0)],
)
def test_server_warns_once_about_small_pages(storage_factory, caplog, page, place, warnings):
    from pinfold.engines.sglang import storage

    storage._warn_once_about_small_pages.cache_clear()
    for _ in range(2):
        storage_factory(page=page, place=place)
    assert caplog.text.count(f"with a page size of {page}, a hit can take longer") == warnings
    assert caplog.text.count("pass --page-size 64") == warnings


def test_changed_pool_or_backup_rule_is_refused(storage_factory, monkeypatch):
    from sglang.srt.mem_cache.hybrid_cache.hybrid_cache_controller import HybridCacheController

    storage = storage_factory()
    pool = make_mamba_pool()
    del pool.temporal_dtype
    with pytest.raises(RuntimeError, match="MambaPoolHost has no temporal_dtype"):
        storage.register_mem_host_pool_v2(pool, "mamba")
    monkeypatch.setattr(HybridCacheController, "should_backup", lambda self, _: self.writes_all)
    with pytest.raises(RuntimeError, match=r"which ranks store the mamba pool: .*writes_all"):
        storage.register_mem_host_pool_v2(make_mamba_pool(), "mamba")


def test_failed_import_names_the_sglang_version(monkeypatch):
    from sglang.version import __version__

    monkeypatch.delitem(sys.modules, "pinfold.engines.sglang.storage", raising=False)
    monkeypatch.delattr("sglang.srt.mem_cache.hicache_storage.PoolHitPolicy")
    with pytest.raises(ImportError, match=f"cannot use SGLang {__version__}: .*PoolHitPolicy"):
        _ = importlib.import_module("pinfold.engines.sglang").PinfoldStorage
