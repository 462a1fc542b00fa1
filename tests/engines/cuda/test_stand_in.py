"""Contexts, device memory and hits with the CUDA builds of PyTorch and vLLM."""

import json
import re
import socket
import subprocess
import sys

import pytest

from pinfold import Tier
from tests.engines.cuda.forked import NEEDS_STAND_IN, run_scenario
from tests.engines.cuda.rehearsal import rehearse
from tests.engines.helpers import ROOT, SLOW, make_kv_transfer_config

pytestmark = NEEDS_STAND_IN
SHAPE = {
    "architectures": ["LlamaForCausalLM"],
    "model_type": "llama",
    "hidden_size": 256,
    "intermediate_size": 512,
    "num_hidden_layers": 4,
    "num_attention_heads": 32,
    "num_key_value_heads": 32,
    "head_dim": 128,
    "vocab_size": 1_000,
    "max_position_embeddings": 4_096,
}
SLIDING = {"architectures": ["Gemma2ForCausalLM"], "model_type": "gemma2", "sliding_window": 256}
MLA = {
    "architectures": ["DeepseekV2ForCausalLM"],
    "model_type": "deepseek_v2",
    "first_k_dense_replace": 4,
    "q_lora_rank": None,
    "num_experts_per_tok": 2,
}
CHECKSUM_BYTES = 48 << 20
LLAMA_8B_KV = {"num_hidden_layers": 32, "num_attention_heads": 8, "num_key_value_heads": 8}


def serve_prompt_twice(folder, shape, **options):
    (folder / "config.json").write_text(json.dumps(SHAPE | shape))
    return run_scenario("serve_prompt_twice", folder, **options)


@pytest.mark.parametrize("ranks", [1, 2])
@pytest.mark.parametrize(
    ("shape", "dtype"),
    [({}, "auto"), ({}, "fp8"), (SLIDING, "auto"), (MLA, "auto")],
    ids=["dense", "fp8", "sliding_window", "mla"],
)
def test_each_rank_hits_with_one_context_and_little_device_memory(
    tmp_path, empty_tenant_options, shape, dtype, ranks
):
    """The reference is the same engine without pinfold, which fills vLLM's memory budget.

    Loads through host memory take no device memory, but the checksum of the weights does.
    """
    options = {"tensor_parallel_size": ranks, "kv_cache_dtype": dtype}
    transfer = make_kv_transfer_config(**empty_tenant_options)
    result, log = serve_prompt_twice(tmp_path, shape, kv_transfer_config=transfer, **options)
    assert log.count("pinfold: the self-test passed") == ranks
    assert "cannot pin" not in log
    assert result["is_extensible"], "vLLM has fallen back from its default start"
    assert result["cached"] == [0, 512]
    assert result["contexts"] == [[rank] for rank in range(ranks)]
    # With one rank, the scheduler runs in the worker's process.
    assert result["scheduler_contexts"] == ([0] if ranks == 1 else [])

    reference, _ = serve_prompt_twice(tmp_path, shape, **options)
    assert reference["cached"] == [0, 0]
    assert reference["blocks"] == result["blocks"]
    for peak, reference_peak in zip(result["peak_bytes"], reference["peak_bytes"], strict=True):
        assert peak <= reference_peak + CHECKSUM_BYTES


@pytest.mark.parametrize(("shape", "ranks"), [({}, 2), (SLIDING, 1), (MLA, 1)])
def test_each_rank_loads_straight_to_its_own_device(tmp_path, empty_tenant_options, shape, ranks):
    transfer = make_kv_transfer_config(**empty_tenant_options)
    options = {"kv_transfer_config": transfer, "tensor_parallel_size": ranks}
    result, log = serve_prompt_twice(tmp_path, shape, has_device_path=True, **options)
    assert result["cached"] == [0, 512]
    assert log.count("go straight to the device") == ranks
    assert "through host memory" not in log
    assert result["contexts"] == [[rank] for rank in range(ranks)]


def test_engine_hits_with_a_kv_cache_of_fixed_size(tmp_path, empty_tenant_options):
    """vLLM then creates the connector before its warm-up, instead of after it."""
    transfer = make_kv_transfer_config(**empty_tenant_options)
    result, _ = serve_prompt_twice(
        tmp_path, {}, kv_transfer_config=transfer, enable_extensible_kv_cache=False
    )
    assert result["cached"] == [0, 512]


def test_chunk_takes_at_most_four_copies_launches_and_waits(tmp_path, cluster):
    transfer = make_kv_transfer_config(cluster.endpoint)
    result, log = serve_prompt_twice(tmp_path, LLAMA_8B_KV, kv_transfer_config=transfer)
    assert f"chunks of {32 << 20} bytes" in log
    assert "upload kernel" not in log
    assert result["cached"] == [0, 512]
    per_chunk = {work: count / 2 for work, count in result["operations"].items()}
    print("CUDA operations per chunk:", per_chunk)
    assert all(1 <= count <= 4 for count in per_chunk.values())


def test_small_blocks_are_uploaded_by_the_kernel_of_vllm(tmp_path, empty_tenant_options):
    """A shard has 8 KiB of each block and layer, and no two of these ranges are adjacent."""
    transfer = make_kv_transfer_config(**empty_tenant_options, shards=8)
    shape = LLAMA_8B_KV | {"num_hidden_layers": 4}
    result, log = serve_prompt_twice(
        tmp_path, shape, kv_transfer_config=transfer, tensor_parallel_size=2, block_size=16
    )
    assert result["cached"] == [0, 512]
    assert result["contexts"] == [[0], [1]]
    loads = log.rpartition("the self-test passed")[2]
    for rank in range(2):
        sizes = re.findall(rf"upload kernel on cuda:{rank}: (\d+) bytes", loads)
        assert sum(map(int, sizes)) >= 4 << 20, "a rank has 2 MiB of each of the two chunks"


def test_engine_hits_with_one_warning_if_pinning_fails(tmp_path, empty_tenant_options):
    transfer = make_kv_transfer_config(**empty_tenant_options, shards=32)
    result, log = serve_prompt_twice(
        tmp_path, {}, kv_transfer_config=transfer, can_pin=False, block_size=16
    )
    assert log.count("pinfold: cannot pin") == 1
    assert "upload kernel" not in log, "a kernel cannot read pageable memory"
    assert result["cached"] == [0, 512]


@pytest.mark.parametrize("can_pin", [True, False])
@pytest.mark.parametrize("tier", [Tier.HBM, Tier.DRAM], ids=["hbm", "dram"])
def test_cache_on_second_device_opens_no_other_context(tier, can_pin):
    contexts, log = run_scenario("use_cache_on_second_device", tier, can_pin)
    assert contexts == [1]
    assert log.count("pinfold: cannot pin") == (0 if can_pin else 1)


def test_embedded_pool_on_second_device_opens_no_other_context():
    assert run_scenario("use_pool_on_second_device")[0] == [1]


def test_device_tests_of_make_gpu_pass(tmp_path):
    parts = rehearse(tmp_path, "tests")
    assert parts["tests"]["stand-in"]["passed"] > 100


@SLOW
def test_make_gpu_compares_with_offloading(tmp_path):
    parts = rehearse(tmp_path, "hits", "documents", "engines", "--engines=offloading,pinfold")
    assert parts["hits"]["pinfold 1024"]["to_offloading"] > 0
    assert parts["documents"]["pinfold 1-token"]["loaded"] > 0
    assert parts["engines"]["pinfold 1-token"]["to_offloading"] > 0


@SLOW
def test_example_hits_and_reports_no_private_data():
    from huggingface_hub import snapshot_download

    model = snapshot_download(
        "HuggingFaceTB/SmolLM2-135M-Instruct", allow_patterns=["*.json", "*.txt", "*.safetensors"]
    )
    command = [sys.executable, "examples/vllm_shared_cache", "--device=cuda", f"--model={model}"]
    command += ["--tokens=512", "--rounds=1", "--", "--enforce-eager", "--hf-token", "secret"]
    report = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=True).stdout
    assert re.search(r"^pinfold +[.\d]+ s +512$", report, re.MULTILINE)
    cpu_times_s = re.findall(r" s +([.\d]+) s$", report, re.MULTILINE)
    assert [float(each) > 0 for each in cpu_times_s] == [True] * 3
    assert "vllm 0.36" in report
    assert not re.search(rf"/\w+/|secret|\b{re.escape(socket.gethostname())}\b", report)
