"""Which of vLLM's settings split the cache. `test_newest.py` repeats this for each version."""

import dataclasses
import os
from contextlib import ExitStack
from unittest.mock import patch

import pytest

from tests.engines.helpers import make_engine_config, require_engine

pytestmark = require_engine("vllm")
RECURRENT = {"layers.0": {"spec": "MambaSpec", "backend": "GDN_ATTN"}}
PLAIN = {"layers.0": {"spec": "FullAttentionSpec", "backend": "CPU_ATTN", "num_kv_heads": 2}}
NGRAM = {"method": "ngram", "num_speculative_tokens": 1, "prompt_lookup_max": 2}


@pytest.fixture(scope="module")
def config(model):
    return make_engine_config(model, speculative_config=NGRAM)


def describe(config, changes=None, layers=PLAIN, ranks=1):
    """Return the identity's settings and layers, with variables and `section.field`s changed."""
    from pinfold.engines.vllm.model import describe_settings_and_layers
    from pinfold.engines.vllm.settings import read_changed_settings
    from pinfold.engines.vllm.survey import Survey

    with ExitStack() as stack:
        for name, value in (changes or {}).items():
            section, _, field = name.rpartition(".")
            if section:
                stack.enter_context(patch.dict(vars(getattr(config, section)), {field: value}))
            else:
                stack.enter_context(patch.dict(os.environ, {name: value}))
        surveys = [Survey(read_changed_settings(config), layers, [1])] * ranks
        return describe_settings_and_layers(config, {"layout": {}}, surveys)


def test_every_setting_is_classified():
    from vllm import config, envs

    from pinfold.engines.vllm.settings import SETTINGS

    sections = {
        "attention_config": config.AttentionConfig,
        "cache_config": config.CacheConfig,
        "load_config": config.LoadConfig,
        "lora_config": config.LoRAConfig,
        "mamba_config": config.MambaConfig,
        "model_config": config.ModelConfig,
        "multimodal_config": config.MultiModalConfig,
        "parallel_config": config.ParallelConfig,
        "speculative_config": config.SpeculativeConfig,
        "vllm_config": config.VllmConfig,
    }
    names = [f"envs.{variable}" for variable in envs.environment_variables]
    for section, kind in sections.items():
        names += [f"{section}.{field.name}" for field in dataclasses.fields(kind)]
    assert SETTINGS.list_unclassified(names) == []


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"VLLM_SERVICE_HOST": "10.0.0.1", "VLLM_PORT": "tcp://10.0.0.1:8000"},
        {"VLLM_API_KEY": "key", "VLLM_CACHE_ROOT": "/other", "CUDA_VISIBLE_DEVICES": "3"},
        {"VLLM_BATCH_INVARIANT": "0", "VLLM_FLOAT32_MATMUL_PRECISION": "highest"},
        {"VLLM_SSM_CONV_STATE_LAYOUT": "DS"},
        {"speculative_config.num_speculative_tokens": 3},
        {"cache_config.gpu_memory_utilization": 0.5, "cache_config.num_gpu_blocks": 7},
        {"parallel_config.data_parallel_size": 8, "parallel_config.data_parallel_rank": 5},
        {"parallel_config.all2all_backend": "deepep_low_latency", "model_config.seed": 1},
    ],
    ids=str,
)
def test_plain_model_gets_no_new_part_from_neutral_settings(config, changes):
    assert describe(config, changes) == {}


@pytest.mark.parametrize(
    ("name", "value", "layers", "common"),
    [
        ("VLLM_SSM_CONV_STATE_LAYOUT", "DS", RECURRENT, {}),
        ("speculative_config.num_speculative_tokens", 3, RECURRENT, {}),
        ("VLLM_ROCM_SHUFFLE_KV_CACHE_LAYOUT", "1", PLAIN, {}),
        ("VLLM_BATCH_INVARIANT", "1", PLAIN, {}),
        ("attention_config.use_prefill_query_quantization", True, PLAIN, {}),
        ("parallel_config.worker_cls", "other.Worker", PLAIN, {}),
        (
            "parallel_config.cp_kv_cache_interleave_size",
            16,
            PLAIN,
            {"parallel_config.decode_context_parallel_size": 2},
        ),
    ],
)
def test_relevant_setting_is_named_in_the_identity(config, name, value, layers, common):
    changed = describe(config, common | {name: value}, layers)
    assert changed != describe(config, common, layers)
    assert name in str(changed["settings"])


def test_explicit_default_layout_of_a_state_shares(config):
    explicit = describe(config, {"VLLM_SSM_CONV_STATE_LAYOUT": "SD"}, RECURRENT)
    assert explicit == describe(config, {}, RECURRENT)


def test_layers_count_unless_they_are_plain(config):
    other_backend = {"layers.0": PLAIN["layers.0"] | {"backend": "TRITON_ATTN"}}
    assert describe(config, layers=RECURRENT)["layers"]
    assert describe(config, {"parallel_config.decode_context_parallel_size": 2})["layers"]
    assert describe(config, {"speculative_config.method": "mtp"})["layers"]
    other_type = {"layers.0": PLAIN["layers.0"] | {"dtype": "torch.float64"}}
    assert describe(config, layers=other_type)["layers"]
    one_rank = describe(config, layers=other_backend)
    assert one_rank["layers"]
    other_backend["layers.0"]["num_kv_heads"] = 1
    assert describe(config, layers=other_backend, ranks=2) == one_rank, "as with the option shards"


def test_settings_of_a_newer_vllm_count_and_stay_secret(config, monkeypatch):
    from vllm import envs

    monkeypatch.setitem(envs.environment_variables, "VLLM_NEW", lambda: os.getenv("VLLM_NEW"))
    newer = dataclasses.make_dataclass("MambaConfig", [("new_field", str, "default")])
    monkeypatch.setitem(vars(config), "mamba_config", newer())
    assert describe(config) == {}
    for name in ("VLLM_NEW", "mamba_config.new_field"):
        one, other = (describe(config, {name: value}) for value in ("secret 1", "secret 2"))
        assert one != other
        assert name in str(one)
        assert "secret" not in str(one)
