"""The KV size of each layer type, against sums by hand."""

from contextlib import suppress
from pathlib import Path

import pytest

from pinfold.cli.root import run
from pinfold.workloads.plan.model_size import count_prompt_bytes, load_kv_layout

LLAMA = {
    "num_hidden_layers": 32,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "hidden_size": 4096,
}
LAYER = 2 * 8 * 128 * 2
FOUR = LLAMA | {"num_hidden_layers": 4}
LATENT = {"num_hidden_layers": 4, "kv_lora_rank": 512, "qk_rope_head_dim": 64}
SPARSE = LATENT | {"index_head_dim": 128}
WINDOWS = FOUR | {
    "layer_types": ["sliding_attention"] * 3 + ["full_attention"],
    "sliding_window": 1024,
}
DELTA_NET = FOUR | {
    "full_attention_interval": 4,
    "linear_num_key_heads": 16,
    "linear_num_value_heads": 32,
    "linear_key_head_dim": 128,
    "linear_value_head_dim": 128,
    "linear_conv_kernel_dim": 4,
    "mamba_ssm_dtype": "float32",
}
DELTA_NET_STATE = 32 * 128 * 128 * 4 + (16 + 16 + 32) * 128 * 3 * 2
MAMBA = FOUR | {
    "model_type": "nemotron_h",
    "hybrid_override_pattern": "ME*-",
    "mamba_num_heads": 64,
    "mamba_head_dim": 64,
    "ssm_state_size": 128,
    "n_groups": 8,
    "conv_kernel": 4,
}
KDA = {"kda_layers": [1, 2, 3], "num_heads": 8, "head_dim": 128, "short_conv_kernel_size": 4}
BLOCKS = [{"attention": {"n_heads_in_group": 8}}, {"attention": {"no_op": True}}] * 2
M3 = {"sparse_attention_freq": [0, 1, 1, 1], "sparse_index_dim": 128}
FP8 = {"quantization_config": {"kv_cache_scheme": {"num_bits": 8}}}


@pytest.mark.parametrize(
    ("config", "size"),
    [
        (LLAMA, 131_072),
        ({"text_config": LLAMA | {"head_dim": 64}, "dtype": "bfloat16"}, 65_536),
        (LLAMA | {"sliding_window": 4096, "use_sliding_window": False}, 131_072),
        (LLAMA | {"sliding_window": 4096, "max_position_embeddings": 4096}, 131_072),
        ({"num_hidden_layers": 61, "kv_lora_rank": 512, "qk_rope_head_dim": 64}, 70_272),
        ({"n_layer": 12, "n_head": 12, "n_embd": 768, "torch_dtype": "float32"}, 73_728),
        (FOUR | FP8, 2 * LAYER),
        (FOUR | {"attn_type_list": [1] * 4}, 4 * LAYER),
        (FOUR | {"layer_types": ["chunked_attention"] * 5, "attention_chunk_size": 64}, 4 * LAYER),
        (FOUR | {"block_configs": BLOCKS}, LAYER),
        (FOUR | {"num_kv_shared_layers": 1}, 3 * LAYER),
        (FOUR | {"sparse_attention_config": M3}, 4 * LAYER + 3 * 256),
        (SPARSE, 4 * (1152 + 132)),
        (SPARSE | FP8, 4 * (656 + 132)),
        (SPARSE | {"indexer_types": ["full", "shared", "shared", "full"]}, 4 * 1152 + 2 * 132),
        (SPARSE | {"index_topk_freq": 4, "index_skip_topk_offset": 3}, 4 * 1152 + 3 * 132),
    ],
)
def test_kv_size_comes_from_the_config(save, config, size):
    assert count_prompt_bytes(save(config), 5_000) == 4_864 * size


@pytest.mark.parametrize(
    ("config", "size"),
    [
        (WINDOWS, (4_864 + 3 * 1_024) * LAYER),
        (WINDOWS | {"sliding_window": 128}, (4_992 + 3 * 128) * LAYER),
        (WINDOWS | {"sliding_window": 8_192}, 4 * 4_864 * LAYER),
        (WINDOWS | {"swa_num_key_value_heads": 16}, (4_864 + 6 * 1_024) * LAYER),
        (WINDOWS | {"global_head_dim": 256}, (2 * 4_864 + 3 * 1_024) * LAYER),
        (WINDOWS | {"per_layer_config": {"03": {"head_dim": 256}}}, (9_728 + 3_072) * LAYER),
        (FOUR | {"sliding_window": 512}, 4 * 512 * LAYER),
        (FOUR | {"sliding_window": 512, "max_window_layers": 1}, (4_864 + 3 * 512) * LAYER),
        (FOUR | {"sliding_window": 512, "model_type": "gemma2"}, 2 * (4_864 + 512) * LAYER),
        # A chunk has as many tokens as take the space of one layer's state: 576, 576 and 512.
        (DELTA_NET, 4_608 * LAYER + 3 * DELTA_NET_STATE),
        (MAMBA, 4_608 * LAYER + 64 * 64 * 128 * 4 + (4_096 + 2_048) * 3 * 2),
        (LATENT | {"linear_attn_config": KDA}, 4_608 * 1152 + 3 * 1_024 * (128 * 4 + 9 * 2)),
    ],
)
def test_prompt_stores_one_window_or_state(save, query, config, size):
    model = save(config, name="config.json")
    assert count_prompt_bytes(model, 5_000) == size
    assert count_prompt_bytes(str(Path(model).parent), 5_000) == size
    plan = query("plan", save({"prompt": list(range(5_000))}), "--model", model, "--policy=lru")
    assert plan["working_set_bytes"] == pytest.approx(size, rel=0.005)
    assert "each prompt is assumed to store" in " ".join(plan["notes"])


@pytest.mark.parametrize(
    "types",
    [
        {"compress_ratios": [128, 128, 128, 4, 128, 4, 128, 0]},
        {"layer_types": ["heavily_compressed_attention"] * 5 + ["compressed_sparse_attention"] * 2},
    ],
)
def test_compressed_attention_stores_whole_packed_blocks(save, types):
    """vLLM 0.36 stores 19 blocks for the chunks of this model, and 58 for the prompt's end."""
    config = {"num_hidden_layers": 7, "head_dim": 512, "qk_rope_head_dim": 64} | types
    config |= {"index_head_dim": 128, "sliding_window": 128}
    assert count_prompt_bytes(save(config), 5_000) == pytest.approx(77 * 100_800, rel=0.001)


def test_turns_share_their_windows_but_not_their_states(save, query):
    log = save(*({"prompt": list(range(tokens))} for tokens in (4_608, 4_608, 5_184)))
    for config, size in (
        (WINDOWS, (5_120 + 3 * (1_024 + 512)) * LAYER),
        (DELTA_NET, 5_184 * LAYER + 2 * 3 * DELTA_NET_STATE),
    ):
        plan = query("plan", log, "--model", save(config, name="config.json"), "--policy=lru")
        assert plan["working_set_bytes"] == pytest.approx(size, rel=0.005)


def test_options_change_the_value_type_and_add_draft_layers(save, query):
    model = save(FOUR | {"num_nextn_predict_layers": 1}, name="config.json")
    log = save({"prompt": list(range(512))})
    for flags, size in (
        (["--model", model], 4 * LAYER),
        (["--model", model, "--mtp"], 5 * LAYER),
        (["--model", model, "--kv-cache-dtype=fp8"], 2 * LAYER),
        (["--kv-cache-dtype=fp8"], 16 * LAYER),
    ):
        assert query("plan", log, *flags)["token_bytes"] == size


@pytest.mark.parametrize(
    ("change", "name"),
    [
        ({"layer_types": ["full_attention", "ring_attention"] * 2}, "'ring_attention'"),
        ({"hybrid_override_pattern": "*X**"}, "'X'"),
        ({"compress_ratios": [0, 4, 2, 4]}, "'2'"),
        ({"layer_types": ["linear_attention"] * 4}, "linear_attention"),
        ({"layer_types": ["linear_attention"]}, "layer_types"),
        ({"layer_types": ["sliding_attention"] * 4}, "sliding_window"),
        ({"layer_types": ["moe"] * 4}, "no layer with a KV cache"),
        ({"mamba_d_state": 16}, "mamba_d_state"),
        ({"attn_layer_period": 8}, "attn_layer_period"),
        ({"local_window_size": 8}, "local_window_size"),
        ({"index_head_dim": 128}, "index_head_dim"),
        ({"cross_attention_layers": [1]}, "cross_attention_layers"),
        ({"hidden_size": "8"}, "hidden_size"),
        ({"num_hidden_layers": 10**9}, "limit"),
    ],
)
def test_unknown_layout_is_refused_by_name(save, capsys, change, name):
    assert run(["plan", "unread.jsonl", "--model", save(FOUR | change)]) == 2
    assert name in capsys.readouterr().err


@pytest.mark.parametrize("value", [0, -1, 1.5, True, "x", [], [None], [[]] * 4, {"1": 1}])
def test_any_wrong_field_gives_a_size_or_a_value_error(save, value):
    extras = {"block_configs": BLOCKS, "sparse_attention_config": M3, "per_layer_config": {}}
    for config in (WINDOWS, DELTA_NET, MAMBA, SPARSE | {"linear_attn_config": KDA}, FOUR | extras):
        for name in config:
            with suppress(ValueError):
                assert load_kv_layout(save(config | {name: value})).typical_token_bytes > 0
