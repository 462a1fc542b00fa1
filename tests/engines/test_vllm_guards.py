"""`PinfoldConnector` never stores incomplete chunks.

`test_newest.py` repeats the fast tests on the newest vLLM.
"""

from types import SimpleNamespace

import pytest

from tests.engines.forked import make_prompt, start_engine
from tests.engines.helpers import SLOW, make_model, require_engine

pytestmark = require_engine("vllm")
PIPELINE = {
    "pipeline_parallel_size": 2,
    "distributed_executor_backend": "mp",
    "environment": {"TORCHDYNAMO_DISABLE": "1"},
}


@pytest.mark.parametrize(
    ("workers", "message"),
    [
        ([("a", 0, 64), ("b", 0, 64)], "run on 2 hosts, .*: a, b; run each engine on one host"),
        ([("a", 0, 64), ("a", 0, 64), ("a", 1, 64), ("b", 1, 64)], "run on 2 hosts"),
        (
            [("a", 0, 64), ("a", 0, 64), ("a", 1, 32), ("a", 1, 32)],
            r"pipeline .* \(stage 0: 64, stage 1: 32\); choose",
        ),
        ([("a", 0, 64), ("a", 1, 64), ("a", 2, 96)], "pipeline .* stage 2: 96"),
    ],
)
def test_multi_host_workers_and_unequal_stages_are_refused(workers, message):
    from pinfold.engines.vllm.guards import Worker, check_workers

    with pytest.raises(ValueError, match=f"^pinfold: .*{message}"):
        check_workers([Worker(*worker) for worker in workers])


def test_equal_pipeline_stages_on_one_host_are_accepted():
    from pinfold.engines.vllm.guards import Worker, check_workers

    check_workers([Worker("a", stage, 64) for stage in (0, 0, 1, 1)])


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


def chunk_options(kinds, options, blocks_per_chunk):
    """Return the chunk size options that the connector passes to vLLM.

    `blocks_per_chunk` is the value that vLLM derives from the user's `options`.
    """
    from pinfold.engines.vllm.connector import _set_chunk_and_pool_sizes

    extra = dict(options)
    config = SimpleNamespace(
        kv_transfer_config=SimpleNamespace(kv_connector_extra_config=extra),
        model_config=SimpleNamespace(max_model_len=1_024),
    )
    offloading = SimpleNamespace(
        groups=[
            SimpleNamespace(group_id=number, tokens_per_block=32) for number in range(len(kinds))
        ],
        cache=SimpleNamespace(blocks_per_chunk=blocks_per_chunk),
        parallel=SimpleNamespace(world_size=1),
        worker_kv_bytes_per_block=1 << 16,
    )
    _set_chunk_and_pool_sizes(
        config, offloading, SimpleNamespace(kv_cache_groups=[make_kv_group(kind) for kind in kinds])
    )
    del extra["cpu_bytes_to_use"]
    return extra


@pytest.mark.parametrize(
    ("options", "blocks"),
    [({}, 1), ({"blocks_per_chunk": 4}, 4), ({"block_size": 128}, 4)],
    ids=str,
)
def test_only_full_attention_has_chunks_of_several_blocks(options, blocks):
    assert chunk_options(["FullAttention"], options, blocks) == (options or {"blocks_per_chunk": 8})
    for kind in ("SlidingWindow", "ChunkedLocalAttention", "RSWA", "Mamba"):
        for kinds in ([kind], ["FullAttention", kind]):
            assert chunk_options(kinds, options, blocks) == {"blocks_per_chunk": 1}, kinds


@SLOW
@pytest.mark.parametrize(("family", "layers", "cached"), [("Llama", 2, 512), ("Gemma2", 4, 576)])
def test_engines_with_equal_pipeline_stages_share_kv(shared, tmp_path, family, layers, cached):
    model = make_model(tmp_path / "model", family=family, num_hidden_layers=layers)
    for expected in (0, cached):
        with start_engine(
            model, shared["endpoint"], {"tenant": shared["tenant"]}, **PIPELINE
        ) as llm:
            llm.warm_up()
            assert llm.check(make_prompt(5)) == expected


@SLOW
def test_engine_with_unequal_pipeline_stages_does_not_start(shared, tmp_path):
    model = make_model(tmp_path / "model", num_hidden_layers=3)
    refusal = pytest.raises(
        AssertionError, match="pinfold: the pipeline stages have unequal KV bytes per block"
    )
    with refusal, start_engine(model, shared["endpoint"], **PIPELINE):
        pass


@SLOW
@pytest.mark.parametrize("options", [{}, {"blocks_per_chunk": 8}, {"block_size": 256}], ids=str)
def test_sliding_window_from_device_hit_is_stored_fully(shared, tmp_path, options):
    model, prompt = make_model(tmp_path / "model", family="Gemma2"), make_prompt(1, 300)
    extra = {"tenant": shared["tenant"]} | options
    with start_engine(model, shared["endpoint"], extra) as first:
        first.ask(prompt, params={"max_offload_tokens": 0})
        assert first.ask(prompt)["cached"] == 288, (
            "the device's hit lacks the blocks before the window"
        )
        assert ("using chunks of 1 block instead of 8" in first.log()) == bool(options)
    with start_engine(model, shared["endpoint"], extra) as second:
        assert second.check(prompt) == 288
