"""Helpers for real engines: documented commands, small models, `vllm serve` and upstream tests."""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterable
from contextlib import ExitStack, contextmanager, suppress
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path
from runpy import run_path
from threading import Thread
from typing import Any
from unittest.mock import patch
from urllib.request import Request, urlopen

import pytest

from pinfold.processes.probe import find_free_port
from tests.support.waiting import wait_until

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
PATHS = os.pathsep.join([str(HERE), str(ROOT / "examples" / "vllm_shared_cache"), str(ROOT)])
ON_CPU = {
    "VLLM_CPU_KVCACHE_SPACE": "1",
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    "OMP_NUM_THREADS": "1",
    "HF_HUB_OFFLINE": "1",
    "VLLM_NO_USAGE_STATS": "1",
    "DO_NOT_TRACK": "1",
    "LMCACHE_TRACK_USAGE": "false",
    "VLLM_HOST_IP": "127.0.0.1",
    "SGLANG_HOST_IP": "127.0.0.1",
    "GLOO_SOCKET_IFNAME": "lo",
}
"""Environment for a small model on the CPU, on loopback, without telemetry."""
TUNED_MALLOC = {"MALLOC_MMAP_THRESHOLD_": str(32 << 20), "MALLOC_TRIM_THRESHOLD_": str(1 << 30)}
"""Environment for timed engines. Otherwise glibc adapts these thresholds to earlier allocations,
and the page faults of a prefill differ between engines.
"""
SLOW = pytest.mark.nightly
"""Marks tests that `make engines` runs but CI skips."""
ALWAYS_LOAD = {"recompute_slow_loads": False, "timeout": "60s"}
"""Connector options with which a hit is loaded however slow the host is."""
IMAGES = {"skip_tokenizer_init": False, "skip_mm_profiling": True}
"""vLLM's options for the model of `make_image_model`."""
EMBEDDINGS = {"runner": "pooling", "convert": "embed", "skip_tokenizer_init": False}
"""These need `make_tokenizer` in the model's folder."""
FAMILIES = {
    "Llama": {},
    "Qwen2": {},
    "Gemma2": {"head_dim": 64, "sliding_window": 128, "tie_word_embeddings": True},
    "DeepseekV2": {
        "num_key_value_heads": 4,
        "first_k_dense_replace": 2,
        "q_lora_rank": None,
        "num_experts_per_tok": 2,
        "initializer_range": 0.05,
    },
    "DeepseekV3": {
        "num_key_value_heads": 4,
        "first_k_dense_replace": 3,
        "q_lora_rank": None,
        "num_nextn_predict_layers": 1,
        "initializer_range": 0.05,
    },
    "Qwen3Next": {
        "num_hidden_layers": 4,
        "layer_types": ["linear_attention", "full_attention"] * 2,
        "head_dim": 64,
        "linear_key_head_dim": 64,
        "linear_value_head_dim": 64,
        "linear_num_key_heads": 2,
        "linear_num_value_heads": 4,
        "mlp_only_layers": [0, 2],
        "num_experts": 2,  # all are active, so rounding cannot change the routing
        "num_experts_per_tok": 2,
        "moe_intermediate_size": 64,
        "shared_expert_intermediate_size": 64,
        "initializer_range": 0.1,
    },
}


def require_engine(engine):
    """Return the pytest marks for a module that needs `engine`.

    Under `tests/engines/run`, a missing engine fails instead of skipping.
    """
    missing = find_spec(engine) is None and not os.environ.get("PINFOLD_REQUIRE_ENGINES")
    skip = pytest.mark.skipif(missing, reason=f"{engine} is not installed: run `make engines`")
    return [skip, pytest.mark.filterwarnings("ignore")]


def list_seeds(count, in_ci):
    if chosen := os.environ.get("PINFOLD_SEEDS"):
        return [int(seed) for seed in chosen.split()]
    return [pytest.param(seed, marks=() if seed in in_ci else SLOW) for seed in range(count)]


def read_command_from_docs(engine: str, endpoint: str) -> list[str]:
    """Return the arguments of an engine's documented command, with `endpoint` filled in."""
    page = "vllm.md" if engine == "vllm" else "others.md"
    text = (ROOT / "docs" / "engines" / page).read_text(encoding="utf-8")
    commands = re.findall(r"^```console\n\$ (.*?)^```", text, re.DOTALL | re.MULTILINE)
    alone = [each for each in commands if "MultiConnector" not in each]
    [command] = [each for each in alone if "tcp://HOST:7400" in each and engine in each]
    return shlex.split(command.replace("\\\n", "").replace("tcp://HOST:7400", endpoint))


def list_run_lengths(cache, **selection):
    """Return the number of chunks in each readable group."""
    lines = cache.list_groups(**selection).groups
    return sorted(line.chunks for line in lines if line.state.name == "LOCAL")


def make_model(folder, seed=7, family="Llama", recurrent_gain=1, **overrides):
    """Save a model with random weights, by default of two layers, and return its folder."""
    import torch
    import transformers

    torch.manual_seed(seed)
    shape = {
        "hidden_size": 256,
        "intermediate_size": 512,
        "num_hidden_layers": 2,
        "num_attention_heads": 4,
        "num_key_value_heads": 2,
        "vocab_size": 1_000,
        "max_position_embeddings": 4_096,
        "bos_token_id": 1,
        "eos_token_id": 2,
        "initializer_range": 0.2,
    }
    config = getattr(transformers, f"{family}Config")(**shape | FAMILIES[family] | overrides)
    model = getattr(transformers, f"{family}ForCausalLM")(config).to(torch.float32)
    # With large tied embeddings, the model repeats its last token even if the KV is wrong.
    if family == "Gemma2":
        model.model.embed_tokens.weight.data *= 0.03
    for name, weight in model.named_parameters():
        if "conv1d" in name or "linear_attn.out_proj" in name:
            weight.data *= recurrent_gain
    model.save_pretrained(folder)
    return folder


def make_llama_4(folder):
    """Save a random Llama 4, in which every second layer has an attention temperature."""
    import transformers

    config = transformers.Llama4TextConfig(
        hidden_size=128,
        intermediate_size_mlp=128,
        num_attention_heads=2,
        num_key_value_heads=1,
        head_dim=64,
        vocab_size=1_000,
        num_hidden_layers=4,
        interleave_moe_layer_step=0,
        moe_layers=[],
        no_rope_layer_interval=2,
        floor_scale=128,
        pad_token_id=0,
    )
    transformers.Llama4ForCausalLM(config).save_pretrained(folder)
    return folder


def make_tokenizer(*more_words):
    """Return a tokenizer with the words w0 to w999."""
    import tokenizers
    import transformers

    words = [f"w{number}" for number in range(1_000)] + list(more_words)
    vocabulary = {word: number for number, word in enumerate(words)}
    tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, unk_token="w0"))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    return transformers.PreTrainedTokenizerFast(
        tokenizer_object=tokenizer, bos_token="w1", eos_token="w2"
    )


def make_image_model(folder, seed=7):
    """Save a random BLIP-2, which needs no torchvision. An image becomes 256 tokens: one chunk."""
    import torch
    import transformers

    torch.manual_seed(seed)
    shape = {
        "hidden_size": 256,
        "intermediate_size": 256,
        "num_hidden_layers": 2,
        "num_attention_heads": 4,
        "initializer_range": 0.2,
    }
    llama = {"model_type": "llama", "architectures": ["LlamaForCausalLM"], "vocab_size": 1_001}
    config = transformers.Blip2Config(
        vision_config=shape | {"image_size": 32, "patch_size": 8},
        qformer_config=shape,
        text_config=shape | llama,
        num_query_tokens=256,
        image_token_index=1_000,
        initializer_range=0.2,
    )
    transformers.Blip2ForConditionalGeneration(config).save_pretrained(folder)
    transformers.Blip2Processor(
        transformers.BlipImageProcessor(size={"height": 32, "width": 32}),
        make_tokenizer("<image>"),
        num_query_tokens=256,
    ).save_pretrained(folder)
    return folder


def make_lora(folder, seed):
    """Save a random LoRA adapter for the value projection of `make_model`'s Llama."""
    import torch
    from safetensors.torch import save_file

    torch.manual_seed(seed)
    folder.mkdir(exist_ok=True)
    name = "base_model.model.model.layers.0.self_attn.v_proj.lora_{}.weight"
    weights = {name.format("A"): torch.randn(8, 256), name.format("B"): torch.randn(128, 8) / 8}
    name = name.replace("v_proj", "q_proj")  # SGLang takes no adapter without it
    weights |= {name.format("A"): torch.zeros(8, 256), name.format("B"): torch.zeros(256, 8)}
    save_file(weights, folder / "adapter_model.safetensors")
    (folder / "adapter_config.json").write_text(
        '{"peft_type": "LORA", "r": 8, "lora_alpha": 8, "target_modules": ["q_proj", "v_proj"]}'
    )
    return folder


def make_kv_transfer_config(endpoint: str, **extra: Any) -> dict[str, Any]:
    """Return the `--kv-transfer-config` of the documented command, with `extra` options."""
    *args, config = read_command_from_docs("vllm", endpoint)
    assert args == ["vllm", "serve", "MODEL", "--kv-transfer-config"]
    transfer: dict[str, Any] = json.loads(config)
    transfer["kv_connector_extra_config"] |= extra
    return transfer


def make_engine_config(model, extra=None, endpoint="tcp://127.0.0.1:1", **options):
    """Return vLLM's configuration with the documented connector, without starting an engine."""
    import tests.engines.newest_on_cpu  # noqa: F401

    # isort: split
    from vllm.config import KVTransferConfig
    from vllm.engine.arg_utils import EngineArgs

    transfer = KVTransferConfig(**make_kv_transfer_config(endpoint, **extra or {}))
    arguments = EngineArgs(
        str(model), skip_tokenizer_init=True, kv_transfer_config=transfer, **options
    )
    # The newest vLLM refuses a draft model for the model runner that `newest_on_cpu` selects.
    runner = "vllm.platforms.cpu.CpuPlatform.uses_standalone_cpu_model_runner"
    with patch(runner, lambda _: False, create=True):
        return arguments.create_engine_config()


def make_tier_config(**tier):
    """Return a transfer configuration that has `tier` in `secondary_tiers`."""
    extra = {
        "spec_name": "CpuTiering",
        "spec_module_path": "pinfold.engines.vllm.cpu",
        "cpu_bytes_to_use": 64 << 20,
    }
    extra["secondary_tiers"] = [tier]
    return {
        "kv_connector": "OffloadingConnector",
        "kv_role": "kv_both",
        "kv_connector_extra_config": extra,
    }


def assert_server_cache_flags(url, flags):
    """Compare the flags of the KV cache, which the CPU platform may reset, with the metrics."""
    with urlopen(f"{url}/metrics", timeout=300) as response:
        [labels] = re.findall(
            r"^vllm:cache_config_info{(.*)}", response.read().decode(), re.MULTILINE
        )
    running = dict(re.findall(r'(\w+)="(.*?)"', labels))
    for flag in flags:
        name, _, value = flag.removeprefix("--").removeprefix("no-").partition("=")
        if found := running.get(name.replace("-", "_")):
            asked = value or str(not flag.startswith("--no-"))
            assert found == asked, f"the server runs with {found} despite {flag}"


@contextmanager
def run_vllm_servers(model, endpoint, *flags, count=2, command=None):
    """Start servers, by default with the guide's command. Yield the URL and process of each."""
    program, *args = command or [
        str(model) if arg == "MODEL" else arg for arg in read_command_from_docs("vllm", endpoint)
    ]
    assert program == "vllm"
    if metadata.version("vllm").endswith("+cpu"):
        launcher = [Path(sys.executable).with_name(program)]
    else:
        launcher = [sys.executable, "-m", "tests.engines.newest_on_cpu"]
    command = [
        *launcher,
        *args,
        "--dtype=float32",
        "--enforce-eager",
        "--max-model-len=2048",
        "--max-num-seqs=4",
        "--host=127.0.0.1",
        "--enable-prompt-tokens-details",
        *flags,
    ]

    def is_up(url, process):
        assert process.poll() is None, "the server has exited"
        with suppress(OSError), urlopen(f"{url}/health", timeout=5):
            return True
        return False

    def stop_server(process):
        process.terminate()
        with suppress(subprocess.TimeoutExpired):
            process.wait(30)
        with suppress(ProcessLookupError):  # a killed server's engine process survives it
            os.killpg(process.pid, signal.SIGKILL)

    with ExitStack() as stack:
        servers = []
        for port in [find_free_port() for _ in range(count)]:
            process = stack.enter_context(
                subprocess.Popen([*command, f"--port={port}"], process_group=0)
            )
            stack.callback(stop_server, process)
            servers.append((f"http://127.0.0.1:{port}", process))
        wait_until(
            lambda: all(is_up(*server) for server in servers), "the servers are up", wait_s=900
        )
        for url, _ in servers:
            assert_server_cache_flags(url, flags)
        yield servers


@contextmanager
def run_router(urls, **options):
    """Run `examples/router.py` in front of these engines, and yield its URL."""
    with run_path(str(ROOT / "examples" / "router.py"))["serve"](list(urls), **options) as server:
        thread = Thread(target=server.serve_forever)
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()


def request_completion(url: str, model: Path | str, prompt: list[int] | str, tokens: int) -> Any:
    """Return the server's completion of a prompt, given as text or token IDs."""
    body = {
        "model": str(model),
        "prompt": prompt,
        "max_tokens": tokens,
        "temperature": 0,
        "ignore_eos": True,
        "return_token_ids": True,
    }
    headers = {"Content-Type": "application/json"}
    with urlopen(
        Request(f"{url}/v1/completions", json.dumps(body).encode(), headers), timeout=300
    ) as response:
        return json.load(response)


def run_upstream_tests(
    plugin: str, tests: Path | str, excluded: Iterable[str], endpoint: str, folder: Path = HERE
) -> str:
    """Run an engine's own tests, with `plugin` substituting pinfold's class for the engine's.

    Return the end of pytest's output.
    """
    result = subprocess.run(
        [
            sys.executable,
            "-m",
            "pytest",
            "--noconftest",
            "-q",
            "-W",
            "ignore::DeprecationWarning",
            "-p",
            plugin,
            str(tests),
            "-k",
            f"not {' and not '.join(excluded)}",
        ],
        cwd=folder,
        env={**os.environ, "PYTHONPATH": PATHS, "PINFOLD_ENDPOINT": endpoint},
        timeout=300,
        capture_output=True,
        text=True,
        check=False,
    )
    return result.stdout[-4_000:]
