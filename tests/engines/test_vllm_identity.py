"""Tests of which whole vLLM engines share KV. Every output is compared with an uncached run."""

import shutil
from pathlib import Path

import pytest

from pinfold import connect
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from tests.engines.forked import make_prompt, start_engine
from tests.engines.helpers import SLOW, list_run_lengths, make_lora, make_model, require_engine
from tests.engines.variations import YARN
from tests.support.waiting import wait_until

pytestmark = require_engine("vllm")
PROMPT = make_prompt(5)
ALL = 512
HALF = {"dtype": "bfloat16"}
LORA = {"lora": ("a", 1)}
GEMMA = {"family": "Gemma2"}
MLA = {"family": "DeepseekV2", "compilation_config": {"custom_ops": ["none"]}}
"""With its custom CPU kernels, vLLM disagrees with transformers on this model even without a
cache.
"""
FP8 = pytest.mark.skipif(
    "avx512" not in Path("/proc/cpuinfo").read_text(), reason="vLLM's fp8 KV cache needs AVX-512"
)


def make_cache_sharing_case(name, first_options, changed_options, cached_tokens, *marks):
    """Return a test case: an engine that differs from `first` by `change` must hit `cached`
    tokens.
    """
    return pytest.param(first_options, changed_options, cached_tokens, id=name, marks=marks)


TABLE = [
    make_cache_sharing_case(
        "same weights, other path and alias",
        {},
        {"path": "elsewhere", "served_model_name": "alias"},
        ALL,
    ),
    make_cache_sharing_case("trailing slash", {}, {"path": "model/"}, ALL, SLOW),
    make_cache_sharing_case("other weights, same path", {}, {"weights": 8}, 0),
    make_cache_sharing_case(
        "other weights, revision and alias",
        {},
        {"weights": 8, "revision": "v2", "served_model_name": "v2"},
        0,
        SLOW,
    ),
    make_cache_sharing_case("YaRN", {}, {"hf_overrides": {"rope_parameters": YARN}}, 0),
    make_cache_sharing_case("dummy weights", {}, {"load_format": "dummy"}, 0),
    make_cache_sharing_case("two workers", {}, {"tensor_parallel_size": 2}, 0, SLOW),
    make_cache_sharing_case("two workers in both", {"tensor_parallel_size": 2}, {}, ALL, SLOW),
    make_cache_sharing_case("other LoRA, same name and path", LORA, {"lora": ("a", 2)}, 0),
    make_cache_sharing_case("other LoRA, same name", LORA, {"lora": ("b", 2)}, 0, SLOW),
    make_cache_sharing_case("float16 and bfloat16", HALF, {"dtype": "float16"}, 0, SLOW),
    make_cache_sharing_case(
        "the two fp8",
        {"kv_cache_dtype": "fp8_e4m3", **HALF},
        {"kv_cache_dtype": "fp8_e5m2"},
        0,
        SLOW,
        FP8,
    ),
    make_cache_sharing_case(
        "PYTHONHASHSEED", {}, {"environment": {"PYTHONHASHSEED": "4711"}}, 0, SLOW
    ),
    make_cache_sharing_case("sliding window", GEMMA, {}, 512),  # chunks of 128 tokens
    make_cache_sharing_case("MLA", MLA, {}, ALL, SLOW),
]


@pytest.fixture(scope="module")
def engine_pair_runner(tmp_path_factory):
    """A function that runs the two engines of a test case and returns the second's cached tokens.

    Cases with equal first engines share that engine's run and tenant.
    """
    folder = tmp_path_factory.mktemp("identity")
    tenants = {}

    def run_engine(
        tenant,
        *,
        path="model",
        family="Llama",
        weights=7,
        lora=None,
        **options,
    ):
        shutil.rmtree(folder / path, ignore_errors=True)
        make_model(folder / path, weights, family)
        adapter = lora and make_lora(folder / lora[0], lora[1])
        with start_engine(
            f"{folder}/{path}",
            cluster.endpoint,
            {"tenant": tenant},
            enable_lora=bool(lora),
            **options,
        ) as llm:
            assert (
                llm.read_log().count("pinfold: identity parts:")
                == llm.read_log().count('"PYTHONHASHSEED"')
                == 1
            )
            # The second engine of a case stores nothing, so cases can share a tenant.
            params = {"max_offload_tokens": 0} if tenant in tenants.values() else None
            return llm.check(PROMPT, lora=adapter, params=params)

    def run_engine_pair(first_options, changed_options):
        tenant = tenants.get(str(first_options), f"t{len(tenants)}")
        if str(first_options) not in tenants:
            assert run_engine(tenant, **first_options) == 0
            tenants[str(first_options)] = tenant
        assert sum(list_run_lengths(cache, tenant=tenant, model=str(folder / "model"))) >= 2
        return run_engine(tenant, **first_options | changed_options)

    with (
        LocalCluster(ClusterOptions(("n1", "n2"), folder / "cluster")) as cluster,
        connect(cluster.endpoint) as cache,
    ):
        yield run_engine_pair


@pytest.mark.parametrize(("first", "change", "cached"), TABLE)
def test_only_equivalent_vllm_engines_share_kv(engine_pair_runner, first, change, cached):
    assert engine_pair_runner(first, change) == cached


def test_documented_training_loop_never_loads_stale_kv(cluster, model, tmp_path):
    file = tmp_path / "revision"
    trained = make_model(tmp_path / "trained", 8)
    extra = {"model": "policy", "revision_file": str(file)}
    with (
        start_engine(model, cluster.endpoint, extra) as one,
        start_engine(model, cluster.endpoint, extra) as other,
    ):
        assert (one.check(PROMPT), other.check(PROMPT)) == (0, ALL)
        for llm in (one, other):
            llm.reload_weights(make_model(tmp_path / "step-1", 9), None)
        file.write_text("step-1\n")
        assert one.reset("connector")
        assert other.reset("connector")
        assert (one.check(PROMPT), other.check(PROMPT)) == (0, ALL)
        file.write_text("step-2\n")
        assert one.reload_weights(trained)
        assert (other.check(make_prompt(6)), one.check(make_prompt(6)), one.check(PROMPT)) == (
            0,
            0,
            0,
        ), "other has the old weights"
        other.start_request(make_prompt(7))
        assert not other.reload_weights(trained), "a running request keeps the old KV in the engine"
        other.settle()
        assert one.check(make_prompt(7)) == 0
        assert other.reload_weights(trained)
        with connect(cluster.endpoint) as cache:
            assert cache.list_groups(model="policy", revision="step-1").groups
            cache.purge("default", "policy", revision="step-1")
            wait_until(
                lambda: not cache.list_groups(revision="step-1").groups, "the old version is purged"
            )
        assert other.check(PROMPT) == ALL
        assert other.reload_weights(make_model(tmp_path / "step-3", 10))
        assert other.check(PROMPT) == 0, "these weights have no revision name"
        file.write_text("step-2\n")
        assert other.reset("connector")
        assert other.check(PROMPT) == 0, "that name is taken"


def test_restarted_engine_shares_its_checkpoint_until_it_is_updated(cluster, model, tmp_path):
    file = tmp_path / "revision"
    trained = make_model(tmp_path / "trained", 8)
    extra = {"model": "policy", "revision_file": str(file)}
    with start_engine(model, cluster.endpoint, extra) as llm:
        llm.ask(make_prompt(6))
        file.write_text("step-1")
        assert llm.reload_weights(trained)
        llm.ask(PROMPT)
        llm.ask(make_prompt(7))
        llm.ask(make_prompt(8))
    with start_engine(model, cluster.endpoint, extra) as llm:
        assert (llm.check(PROMPT), llm.check(make_prompt(6))) == (0, ALL)
        file.write_text("step-1")
        assert llm.reset("connector")
        assert llm.check(make_prompt(7)) == 0
        file.write_text("step-1")
        assert llm.reload_weights(model)
        assert llm.check(make_prompt(8)) == 0
        file.write_text("step-1")
        assert llm.reload_weights(trained)
        assert llm.check(PROMPT) == ALL
