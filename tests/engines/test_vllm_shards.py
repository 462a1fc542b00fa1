"""The option `shards`: engines of different tensor-parallel sizes share KV.

`test_newest.py` repeats the fast tests on the newest vLLM.
"""

import pytest

from pinfold import connect
from tests.engines.forked import make_prompt, start_engine
from tests.engines.helpers import (
    SLOW,
    list_run_lengths,
    make_engine_config,
    make_model,
    require_engine,
)
from tests.engines.patches import swap_two_shards
from tests.engines.variations import ENGINE_OPTIONS, LAYOUTS, MODELS

pytestmark = require_engine("vllm")
TP2 = LAYOUTS["tensor parallel"]
PREFILL = {"params": {"do_remote_decode": True}, "tokens": 1}


@pytest.mark.parametrize(
    ("family", "heads", "shards"),
    [
        ("window", 4, 2),
        pytest.param("full", 4, 4, marks=SLOW),
        pytest.param("mla", 4, 1, marks=SLOW),
        pytest.param("full", 2, 2, marks=SLOW),
        pytest.param("full", 1, 1, marks=SLOW, id="both ranks have the only head"),
    ],
)
def test_one_and_two_ranks_share_all_whole_chunks(cluster, tmp_path, family, heads, shards):
    model = make_model(tmp_path / "model", **MODELS[family], num_key_value_heads=heads)
    extra = {"shards": shards}
    options = ENGINE_OPTIONS.get(family, {})
    with (
        start_engine(model, cluster.endpoint, extra, **options) as one,
        start_engine(model, cluster.endpoint, extra, **options | TP2) as two,
        connect(cluster.endpoint) as cache,
    ):
        for seed, (writer, reader) in enumerate([(two, one), (one, two)]):
            computed = writer.ask(make_prompt(seed))
            loaded = reader.ask(make_prompt(seed))
            assert (computed["cached"], loaded["cached"]) == (0, 512)
            assert loaded["tokens"] == computed["tokens"]
            assert loaded["logprobs"] == pytest.approx(computed["logprobs"], abs=0.002)
        if family != "window":  # which has two KV cache groups and smaller chunks
            assert sum(list_run_lengths(cache)) == 2 * 2 * shards
        ticket = two.ask(make_prompt(2), **PREFILL)["params"]
        assert one.check(make_prompt(2), params=ticket) == 512
        assert "ignoring a hand-off" not in one.read_log()


@pytest.mark.parametrize(
    ("shards", "options", "message"),
    [
        (2, {"patches": [swap_two_shards]}, "self-test failed: shard 0 contains other KV heads"),
        pytest.param(1, TP2, "shards is 1, but must be a multiple of 2", marks=SLOW),
    ],
    ids=["wrong split", "fewer shards than ranks"],
)
def test_engine_with_a_wrong_split_does_not_start(
    model, unreachable_endpoint, capsys, shards, options, message
):
    started = start_engine(model, unreachable_endpoint, {"shards": shards}, **options)
    with pytest.raises(AssertionError) as refusal, started:
        pass
    assert message in f"{refusal.value} {capsys.readouterr().out}"


@pytest.mark.parametrize(
    ("layout", "message"),
    [("LBNHC", "the KV cache layout LBNHC"), ("LBHNC", "layers that are packed")],
)
def test_layouts_that_only_gpus_have_are_not_sharded(layout, message):
    from vllm.v1.kv_offload.base import CanonicalKVCacheRef

    from pinfold.engines.vllm.shards import check_layers_can_be_sharded

    packed_page = [CanonicalKVCacheRef(0, 4_096)]
    with pytest.raises(ValueError, match=f"shards does not support {message}"):
        check_layers_can_be_sharded(layout, {"first": None, "second": None}, packed_page)


@SLOW
def test_recurrent_layers_are_not_sharded(unreachable_endpoint, tmp_path):
    model = make_model(tmp_path / "model", **MODELS["recurrent"])
    refusal = pytest.raises(
        AssertionError, match=r"shards does not support the layer .*linear_attn"
    )
    with refusal, start_engine(model, unreachable_endpoint, {"shards": 2}, dtype="bfloat16"):
        pass


@pytest.mark.parametrize(
    ("extra", "options", "message"),
    [
        *[({"shards": bad}, {}, "must be a positive integer") for bad in (0, -2, "2", 2.0, True)],
        ({"shards": 4}, {}, "is 4, but must divide the model's 2 KV heads"),
        ({"shards": 2}, {"family": "DeepseekV2"}, "must be 1 for an MLA model"),
        ({"shards": 2, "eviction_policy": "lru"}, {}, "not support vLLM's staging pool"),
        ({"shards": 2}, LAYOUTS["pipeline"], "not support pipeline parallelism"),
        ({"shards": 2}, {"quantization": "fp8"}, "not support quantization during loading"),
        ({"shards": 2}, {"draft": True}, "not support the draft model"),
    ],
    ids=str,
)
def test_unsafe_uses_of_shards_are_refused(model, tmp_path, extra, options, message):
    from pinfold.engines.vllm import PinfoldConnector

    options = dict(options)
    if family := options.pop("family", None):
        model = make_model(tmp_path / "model", family=family)
    if options.pop("draft", False):
        draft = {"method": "draft_model", "model": str(model), "num_speculative_tokens": 2}
        options["speculative_config"] = draft
    config = make_engine_config(model, extra, **options)
    with pytest.raises(ValueError, match=f"^pinfold: the option shards .*{message}"):
        PinfoldConnector(config, None, None)
