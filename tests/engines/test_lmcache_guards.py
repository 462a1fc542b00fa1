"""What LMCache's keys contain, and the adapter's refusal of a changed LMCache."""

import importlib
import re
import sys
from dataclasses import dataclass
from importlib import metadata

import pytest

from tests.engines.helpers import require_engine

pytestmark = require_engine("lmcache")


def test_failed_import_names_the_lmcache_version(monkeypatch):
    """LMCache 0.5.6 lacks this class."""
    for module in "pinfold.engines.lmcache", "pinfold.engines.lmcache.adapter":
        monkeypatch.delitem(sys.modules, module, raising=False)
    monkeypatch.delattr("lmcache.v1.distributed.api.MemoryTags")
    version = re.escape(metadata.version("lmcache"))
    with pytest.raises(ImportError, match=f"cannot use LMCache {version}: .*MemoryTags"):
        importlib.import_module("pinfold.engines.lmcache")


def test_new_field_of_lmcaches_key_is_refused(monkeypatch, unreachable_endpoint):
    from lmcache.v1.distributed import api

    from pinfold.engines.lmcache import PinfoldL2Adapter

    @dataclass(frozen=True)
    class IdentityWithLora(api.ObjectKeyIdentity):
        lora_name: str = ""

    monkeypatch.setattr(api, "ObjectKeyIdentity", IdentityWithLora)
    with pytest.raises(RuntimeError, match=r"LMCache 0.* its keys also contain lora_name"):
        PinfoldL2Adapter({"endpoint": unreachable_endpoint})


@pytest.mark.parametrize(
    "path",
    [
        "api.ObjectKey.cache_salt",
        "l2_adapters.base.L2AdapterInterface._notify_keys_accessed",
        "storage_manager.StorageManager.clear",
    ],
)
def test_renamed_name_of_lmcache_is_refused(monkeypatch, unreachable_endpoint, path):
    from pinfold.engines.lmcache import PinfoldL2Adapter

    monkeypatch.delattr(f"lmcache.v1.distributed.{path}")
    with pytest.raises(RuntimeError, match=f"has no {path.rpartition('.')[2]}"):
        PinfoldL2Adapter({"endpoint": unreachable_endpoint})


@pytest.mark.parametrize(
    ("owner", "names"),
    [
        ("StorageManager", "_store_controllers"),
        ("StoreController", "_status_in_flight_count"),
        ("BaseL1Manager", "_lock, _objects, _staging"),
    ],
)
def test_renamed_state_of_a_clear_is_refused(monkeypatch, unreachable_endpoint, owner, names):
    from pinfold.engines.lmcache import PinfoldL2Adapter, clears

    monkeypatch.setattr(getattr(clears, owner), "__init__", lambda _: None)
    with pytest.raises(RuntimeError, match=f"{owner} has no {names};"):
        PinfoldL2Adapter({"endpoint": unreachable_endpoint})


def test_lmcache_hashes_the_inputs_that_the_docs_list():
    """`PinfoldLMCacheConnector` adds the inputs that LMCache leaves out."""
    import torch
    from lmcache.integration.vllm.lmcache_mp_metadata import LMCacheMPRequestTracker
    from vllm import SamplingParams
    from vllm.lora.request import LoRARequest
    from vllm.multimodal.inputs import MultiModalFeatureSpec, PlaceholderRange
    from vllm.v1.request import Request

    def read_hashed_inputs(tokens=(5,) * 8, **inputs):
        request = Request("id", tokens and list(tokens), SamplingParams(), None, **inputs)
        tracker = LMCacheMPRequestTracker(request)
        return list(tracker.get_token_ids()), tracker.cache_salt, tracker.request_configs

    def read_with_image(name):
        image = MultiModalFeatureSpec(None, "image", name, PlaceholderRange(2, 4))
        return read_hashed_inputs(mm_features=[image])

    assert read_with_image("a") == read_with_image("a") != read_with_image("b")
    assert read_hashed_inputs(cache_salt="salt") != read_hashed_inputs()
    assert read_hashed_inputs(lora_request=LoRARequest("a", 1, "/a")) == read_hashed_inputs()
    first, second = (read_hashed_inputs(None, prompt_embeds=torch.rand(8, 4)) for _ in range(2))
    assert first == second
