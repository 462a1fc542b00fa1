"""The identity has what vLLM's workers run, and not how its flags were spelled."""

import json
import shutil
from functools import partial

import pytest

from tests.engines.forked import make_prompt, start_engine
from tests.engines.helpers import (
    ALWAYS_LOAD,
    SLOW,
    make_engine_config,
    make_llama_4,
    make_model,
    require_engine,
)
from tests.engines.patches import change_config_in_workers, report_device
from tests.engines.test_vllm_identity import FP8
from tests.engines.variations import LAYOUTS, MULTIPROCESS

pytestmark = require_engine("vllm")
PROMPT = make_prompt(5)
ALL = 512
THREADS = {"enable_multithread_load": True, "num_threads": 4}
MISTRAL = "consolidated.safetensors"


def name_config(config):
    from vllm.config import set_current_vllm_config

    from pinfold.engines.vllm.model import build_engine_identity

    with set_current_vllm_config(config):
        names = {"model": "model", "revision": "1", "revision_file": ""}
        return build_engine_identity(config, {"layout": {}}, **names).name


def name_engine(model, **flags):
    return name_config(make_engine_config(model, config_format="hf", **flags))


def copy_model(model, folder, **fields):
    file = shutil.copytree(model, folder / "model") / "config.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | fields))
    return file.parent


@pytest.mark.parametrize(
    ("other_file", "sharing"),
    [
        ("pytorch_model.bin", {"hf", "safetensors", "fastsafetensors", "runai_streamer"}),
        ("old/model.safetensors", {"hf", "safetensors", "fastsafetensors"}),
        (MISTRAL, {"mistral"}),
        (f"old/{MISTRAL}", {"mistral"}),
    ],
)
def test_loaders_share_only_if_they_read_the_default_files(model, tmp_path, other_file, sharing):
    model = copy_model(model, tmp_path)
    (model / "old").mkdir()
    shutil.copy(model / "model.safetensors", model / other_file)
    default = name_engine(model)
    formats = "hf", "safetensors", "fastsafetensors", "runai_streamer", "mistral", "pt"
    assert {each for each in formats if name_engine(model, load_format=each) == default} == sharing
    assert name_engine(model, model_loader_extra_config=THREADS) == default
    assert name_engine(model, model_loader_extra_config={"pattern": "other"}) != default


def test_flags_that_repeat_the_checkpoint_share(model, tmp_path):
    method = {"quant_method": "fp8", "activation_scheme": "dynamic"}
    model = copy_model(model, tmp_path, dtype="bfloat16", quantization_config=method)
    assert name_engine(model, dtype="bfloat16", quantization="fp8") == name_engine(model)
    assert name_engine(model, dtype="float16") != name_engine(model)


@SLOW
@pytest.mark.parametrize(
    ("trained", "backend", "identities"),
    [({}, "vllm", 1), ({"max_trained_positions": 512}, "vllm", 2), ({}, "transformers", 2)],
    ids=str,
)
def test_length_counts_if_it_selects_dynamic_frequencies(tmp_path, trained, backend, identities):
    rope = {"rope_type": "dynamic", "factor": 2.0, "rope_theta": 1e4} | trained
    model = make_model(tmp_path / "model", family="DeepseekV2", rope_parameters=rope)
    names = {name_engine(model, max_model_len=n, model_impl=backend) for n in (1_024, 2_048)}
    assert len(names) == identities


def test_fitted_length_does_not_pass_for_short_longrope(model, tmp_path):
    rope = {"rope_type": "longrope", "original_max_position_embeddings": 1_024, "rope_theta": 1e4}
    rope |= {"short_factor": [1.0] * 32, "long_factor": [4.0] * 32}
    model = copy_model(model, tmp_path, rope_parameters=rope)
    fitted = make_engine_config(model, max_model_len=-1)
    for length, is_shared in [(2_048, True), (1_024, False)]:
        fitted.model_config.max_model_len = length  # as vLLM does after it has built the model
        assert (name_config(fitted) == name_engine(model, max_model_len=length)) == is_shared


@pytest.fixture
def count_hit(cluster):
    """Starts an engine, and returns the cached tokens of a prompt, which it then stores."""

    def run_engine(model, *patches, **flags):
        with start_engine(model, cluster.endpoint, ALWAYS_LOAD, patches=patches, **flags) as llm:
            cached = llm.check(PROMPT)
            assert llm.reset("plain")
            assert llm.ask(PROMPT, tokens=1)["cached"] == ALL
            return cached

    return run_engine


@SLOW
def test_one_rank_in_its_own_process_shares_despite_a_derived_field(cluster, model, tmp_path):
    """The transformers backend writes `--dtype` into the configuration."""
    model = copy_model(model, tmp_path, dtype="bfloat16")
    extra = ALWAYS_LOAD | {"shards": 2}
    overridden = MULTIPROCESS | {"hf_overrides": {"qk_norm": True}}
    for flags, cached in [(MULTIPROCESS, 0), (LAYOUTS["tensor parallel"], ALL), (overridden, 0)]:
        with start_engine(
            model, cluster.endpoint, extra, model_impl="transformers", **flags
        ) as llm:
            assert llm.check(PROMPT) == cached


@SLOW
def test_config_that_a_worker_changes_splits_engines(count_hit, model):
    assert count_hit(model, **MULTIPROCESS) == 0
    assert count_hit(model, change_config_in_workers, **MULTIPROCESS) == 0


@SLOW
def test_llama_4_shares_only_with_an_equal_temperature(count_hit, tmp_path):
    model = make_llama_4(tmp_path / "model")
    run = partial(count_hit, model, kv_cache_memory_bytes=200 << 20, **MULTIPROCESS)
    assert run(max_model_len=65_536) == 0
    turned_on = {"attn_temperature_tuning": True}
    assert run(max_model_len=32_000, override_generation_config=turned_on) == ALL
    assert run(max_model_len=32_000) == 0


@SLOW
@FP8
def test_quantized_kv_is_shared_only_on_equal_devices(count_hit, model):
    run = partial(count_hit, model, dtype="bfloat16", kv_cache_dtype="fp8")
    assert run() == 0
    assert run(partial(report_device, "cpu", "float8_e4m3fnuz")) == 0
    assert run(partial(report_device, "other", "float8_e4m3fn")) == 0
    assert run(partial(report_device, "cpu", "float8_e4m3fn")) == ALL
