"""Chunk sizes, and the configurations that use vLLM's staging pool.

`test_newest.py` repeats the fast tests on the newest vLLM.
"""

from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.engines.forked import make_prompt, start_engine
from tests.engines.helpers import (
    SLOW,
    make_kv_transfer_config,
    make_model,
    make_tier_config,
    require_engine,
)
from tests.engines.patches import split_small_staging_pools

pytestmark = require_engine("vllm")
PIPELINE = {"pipeline_parallel_size": 2, "distributed_executor_backend": "mp"}
POOL = {"eviction_policy": "lru"}
"""An option that selects the staging pool."""


@pytest.mark.parametrize(
    ("workers", "message"),
    [
        ([("a", 0, 64), ("b", 0, 64)], "run on 2 hosts, .*: a, b; remove the options"),
        ([("a", 0, 64), ("a", 0, 64), ("a", 1, 64), ("b", 1, 64)], "run on 2 hosts"),
        (
            [("a", 0, 64), ("a", 0, 64), ("a", 1, 32), ("a", 1, 32)],
            r"pipeline .* \(stage 0: 64, stage 1: 32\); choose",
        ),
        ([("a", 0, 64), ("a", 1, 64), ("a", 2, 96)], "pipeline .* stage 2: 96"),
    ],
)
def test_multi_host_workers_and_unequal_stages_are_refused(workers, message):
    from pinfold.engines.vllm.guards import Worker, check_workers_share_staging_pool

    with pytest.raises(ValueError, match=f"^pinfold: .*{message}"):
        check_workers_share_staging_pool([Worker(*worker) for worker in workers])


def test_equal_pipeline_stages_on_one_host_are_accepted():
    from pinfold.engines.vllm.guards import Worker, check_workers_share_staging_pool

    check_workers_share_staging_pool([Worker("a", stage, 64) for stage in (0, 0, 1, 1)])


def make_kv_group(kind):
    """Return a real KV cache group of the installed vLLM, with blocks of 32 tokens."""
    import torch
    from vllm.v1 import kv_cache_interface as interface
    from vllm.v1.core import single_type_kv_cache_manager as managers

    if hasattr(interface, "KVCacheGroup"):
        return interface.KVCacheGroup(
            {}, SimpleNamespace(manager_cls=getattr(managers, f"{kind}Manager")), 32
        )
    attention = {"num_kv_heads": 2, "head_size": 64, "dtype": torch.float32}
    fields = {
        "FullAttention": attention,
        "SlidingWindow": attention | {"sliding_window": 128},
        "ChunkedLocalAttention": attention | {"attention_chunk_size": 128},
        "RSWA": attention | {"rswa_window": 128},
        "Mamba": {"shapes": ((4, 4),), "dtypes": (torch.float32,)},
    }
    spec = getattr(interface, f"{kind}Spec")(block_size=32, **fields[kind])
    if kind == "FullAttention":  # a worker's representation of layers with different sizes
        spec = interface.UniformTypeKVCacheSpecs(block_size=32, kv_cache_specs={"layer": spec})
    return interface.KVCacheGroupSpec(["layer"], spec)


def compute_chunk_size_config_for_vllm(kv_group_kinds, options, uses_pool, window=None):
    """Return the chunk size options that the connector passes to vLLM."""
    from pinfold.engines.vllm.config import set_chunk_size

    extra = dict(options)
    set_chunk_size(
        extra, [make_kv_group(kind) for kind in kv_group_kinds], 32, window, uses_pool=uses_pool
    )
    return extra


@pytest.mark.parametrize("uses_pool", [False, True])
@pytest.mark.parametrize("options", [{}, {"blocks_per_chunk": 4}, {"block_size": 128}], ids=str)
def test_chunk_size_is_one_block_for_models_with_partial_chunks(options, uses_pool):
    several_blocks = options or {"blocks_per_chunk": 8}
    assert (
        compute_chunk_size_config_for_vllm(["FullAttention"], options, uses_pool) == several_blocks
    )
    for kind in ("SlidingWindow", "ChunkedLocalAttention", "RSWA", "Mamba"):
        expected = {"blocks_per_chunk": 1} if uses_pool or kind == "Mamba" else several_blocks
        for kinds in ([kind], ["FullAttention", kind]):
            assert compute_chunk_size_config_for_vllm(kinds, options, uses_pool) == expected, kinds


@pytest.mark.parametrize("options", [{}, {"blocks_per_chunk": 8}, {"block_size": 256}], ids=str)
@pytest.mark.parametrize(("window", "blocks"), [(16, 1), (128, 4), (150, 4)])
def test_chunks_are_no_longer_than_the_sliding_window(options, window, blocks):
    kinds = ["FullAttention", "SlidingWindow"]
    assert compute_chunk_size_config_for_vllm(kinds, options, False, window) == {
        "blocks_per_chunk": blocks
    }


@pytest.mark.parametrize("path", ["workers", "staging pool", "secondary tier"])
@pytest.mark.parametrize(
    "family", ["Llama", pytest.param("Gemma2", marks=SLOW), pytest.param("Qwen3Next", marks=SLOW)]
)
def test_each_transfer_path_restores_a_prompt(empty_tenant_options, tmp_path, family, path):
    model = make_model(tmp_path / "model", family=family)
    if path == "secondary tier":
        tier = {"type": "PinfoldTier", "module_path": "pinfold.engines.vllm"}
        config = make_tier_config(**tier, **empty_tenant_options)
    else:
        extra = POOL if path == "staging pool" else {}
        config = make_kv_transfer_config(**empty_tenant_options, **extra)
    config["engine_id"] = empty_tenant_options["tenant"]
    dtype = "bfloat16" if family == "Qwen3Next" else "float32"
    patches = [split_small_staging_pools]
    prompt = make_prompt(5, 650)  # Qwen3Next has chunks of 96 or 160 tokens, depending on the CPU
    with start_engine(model, "", kv_transfer_config=config, dtype=dtype, patches=patches) as llm:
        assert not list(Path("/dev/shm").glob(f"*{config['engine_id']}*")), "a kill would leak it"
        assert llm.ask(prompt)["cached"] == 0
        assert llm.reset("connector")  # which empties the pool too
        llm.settle()
        whole_chunk_tokens = len(prompt) - len(prompt) % llm.chunk_tokens()
        assert llm.check(prompt) == whole_chunk_tokens >= 512


@SLOW
@pytest.mark.parametrize(("family", "layers", "cached"), [("Llama", 2, 512), ("Gemma2", 4, 576)])
def test_staging_pool_serves_equal_pipeline_stages(
    empty_tenant_options, tmp_path, family, layers, cached
):
    model = make_model(tmp_path / "model", family=family, num_hidden_layers=layers)
    extra = POOL | {"tenant": empty_tenant_options["tenant"]}
    for expected in (0, cached):
        with start_engine(model, empty_tenant_options["endpoint"], extra, **PIPELINE) as llm:
            assert llm.check(make_prompt(5)) == expected


@SLOW
def test_staging_pool_refuses_unequal_pipeline_stages(empty_tenant_options, tmp_path):
    model = make_model(tmp_path / "model", num_hidden_layers=3)
    refusal = pytest.raises(
        AssertionError, match="pinfold: the pipeline stages have unequal KV bytes per block"
    )
    with refusal, start_engine(model, empty_tenant_options["endpoint"], POOL, **PIPELINE):
        pass


@SLOW
def test_secondary_tier_serves_tensor_parallel_workers_on_one_host(cluster, model):
    config = make_tier_config(
        type="PinfoldTier",
        module_path="pinfold.engines.vllm",
        endpoint=cluster.endpoint,
        revision="1",
    )
    config["kv_connector_extra_config"]["blocks_per_chunk"] = 8
    layout = {"tensor_parallel_size": 2, "distributed_executor_backend": "mp"}
    for expected in (0, 512):
        with start_engine(model, "", kv_transfer_config=config, **layout) as llm:
            assert llm.check(make_prompt(5)) == expected


@SLOW
@pytest.mark.parametrize(
    ("options", "cached"),
    [
        ({}, 0),
        (POOL, 288),
        (POOL | {"blocks_per_chunk": 8}, 288),
        (POOL | {"block_size": 256}, 288),
    ],
    ids=str,
)
def test_partly_filled_sliding_window_chunk_is_not_stored(
    empty_tenant_options, tmp_path, options, cached
):
    """A hit on the device lacks the blocks before the sliding window."""
    model = make_model(tmp_path / "model", family="Gemma2")
    prompt = make_prompt(1, 300)
    extra = {"tenant": empty_tenant_options["tenant"]} | options
    with start_engine(model, empty_tenant_options["endpoint"], extra) as first:
        first.ask(prompt, params={"max_offload_tokens": 0})
        assert first.ask(prompt)["cached"] == 288
        assert ("setting blocks_per_chunk to 1" in first.read_log()) == (len(options) > 1)
    with start_engine(model, empty_tenant_options["endpoint"], extra) as second:
        assert second.check(prompt) == cached
