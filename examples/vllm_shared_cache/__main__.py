"""Two vLLM engines that reuse each other's prefill through pinfold.

    python examples/vllm_shared_cache    # on a CPU, with a small model
    python examples/vllm_shared_cache --device cuda --model meta-llama/Llama-3.1-8B-Instruct

Starts a cluster and two `vllm serve`, sends both the same prompts, and prints the time to first
token and the number of cached tokens. Needs vLLM and `pip install 'PATH/TO/CLONE[server]'` in one
environment (docs/engines/vllm.md).
"""

from __future__ import annotations

import argparse
import json
import os
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

import pinfold
from pinfold.processes.cluster import ClusterOptions, LocalCluster

START_S = 600.0
STORE_TIMEOUT_S = 60.0
"""The longest wait for the engines to finish storing their chunks."""
CPU_ENVIRONMENT = {"VLLM_CPU_KVCACHE_SPACE": "1", "VLLM_CPU_OMP_THREADS_BIND": "nobind"}
"""On a CPU, each engine gets 1 GiB of KV cache and is not bound to cores."""
LOCAL_ONLY = {"VLLM_NO_USAGE_STATS": "1", "VLLM_HOST_IP": "127.0.0.1", "GLOO_SOCKET_IFNAME": "lo"}
CPU_FLAGS = ["--enforce-eager", "--dtype", "float32"]
"""vLLM flags for a CPU: skip compilation, which would take longer than the whole demo, and use
float32, because many CPUs lack bfloat16.
"""
DEFAULT_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"


def make_kv_transfer_config(endpoint: str) -> dict[str, Any]:
    """Return the value for `--kv-transfer-config`."""
    return {
        "kv_connector": "PinfoldConnector",
        "kv_connector_module_path": "pinfold.engines.vllm",
        "kv_role": "kv_both",
        "kv_connector_extra_config": {"endpoint": endpoint},
    }


class Engine:
    """One `vllm serve`."""

    def __init__(self, name: str, port: int) -> None:
        self.name = name
        self.port = port

    def complete_prompt(self, prompt: str, tokens: int = 1) -> tuple[float, int, str]:
        """Return the seconds to the first token, the cached prompt tokens and the completion."""
        request = {
            "prompt": prompt,
            "max_tokens": tokens,
            "temperature": 0,
            "stream": True,
            "stream_options": {"include_usage": True},
        }
        with closing(HTTPConnection("127.0.0.1", self.port, timeout=START_S)) as connection:
            started = time.perf_counter()
            connection.request(
                "POST", "/v1/completions", json.dumps(request), {"Content-Type": "application/json"}
            )
            response = connection.getresponse()
            if response.status != 200:
                raise SystemExit(f"{self.name}: {response.read().decode()}")
            first_token_s, text, cached = 0.0, "", 0
            for line in response:
                if not line.startswith(b"data: {"):
                    continue
                first_token_s = first_token_s or time.perf_counter() - started
                event = json.loads(line[6:])
                text += "".join(choice["text"] for choice in event["choices"])
                cached = ((event.get("usage") or {}).get("prompt_tokens_details") or {}).get(
                    "cached_tokens"
                ) or cached
        return first_token_s, cached, text

    def is_healthy(self) -> bool:
        """Return whether the engine's health endpoint responds with 200."""
        with closing(HTTPConnection("127.0.0.1", self.port, timeout=5)) as connection:
            try:
                connection.request("GET", "/health")
                return connection.getresponse().status == 200
            except OSError:
                return False


@contextmanager
def run_vllm_server(
    name: str, model: str, config: dict[str, Any], device: str, gpu: int, folder: Path
) -> Iterator[Engine]:
    """Start `vllm serve`, yield it once it is healthy, and stop it afterward."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    config = config | {"engine_id": os.urandom(16).hex()}
    command = [
        str(Path(sys.executable).with_name("vllm")),
        "serve",
        model,
        "--host",
        "127.0.0.1",
        "--port",
        str(port),
        "--max-model-len",
        "2048",
        "--enable-prompt-tokens-details",
        "--kv-transfer-config",
        json.dumps(config),
        *(CPU_FLAGS if device == "cpu" else []),
    ]
    environment = os.environ | LOCAL_ONLY
    environment |= CPU_ENVIRONMENT if device == "cpu" else {"CUDA_VISIBLE_DEVICES": str(gpu)}
    log = folder / f"{name}.log"
    with (
        log.open("wb") as output,
        subprocess.Popen(command, env=environment, stdout=output, stderr=output) as process,
    ):
        try:
            engine, deadline = Engine(name, port), time.monotonic() + START_S
            while not engine.is_healthy():
                if process.poll() is not None or time.monotonic() > deadline:
                    raise SystemExit(
                        f"{name} did not start:\n" + "\n".join(log.read_text().splitlines()[-20:])
                    )
                time.sleep(0.5)
            yield engine
        finally:
            process.terminate()
            process.wait()
            # vLLM can exit without removing its shared-memory pool.
            for pool in Path("/dev/shm").glob(f"vllm_offload_{config['engine_id']}*"):
                pool.unlink(missing_ok=True)


def make_prompt(number: int, words: int) -> str:
    """Return a prompt that differs for each `number`, so that it is not cached yet."""
    return " ".join(
        f"Item {number}.{item} costs {(item * 7919 + number * 104729) % 997} coins."
        for item in range(words // 6)
    )


def wait_until_chunks_stored(cache: pinfold.Connection) -> int:
    """Wait until the number of chunks in pinfold stops changing, and return it."""
    previous, deadline = -1, time.monotonic() + STORE_TIMEOUT_S
    while time.monotonic() < deadline:
        count = cache.status().groups
        if count == previous:
            return count
        previous = count
        time.sleep(1)
    return previous


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--model", default=DEFAULT_MODEL)
    parser.add_argument("--device", choices=("cpu", "cuda"), default="cpu")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()

    def log_progress(message: str) -> None:
        """Print a progress message to stderr."""
        print(message, file=sys.stderr, flush=True)

    samples: dict[str, list[tuple[float, int]]] = {
        "computed": [],
        "its own cache": [],
        "pinfold": [],
    }
    with ExitStack() as stack:
        folder = Path(stack.enter_context(TemporaryDirectory(prefix="pinfold-")))
        cluster = stack.enter_context(
            LocalCluster(ClusterOptions(("n1", "n2"), folder / "cluster"))
        )
        cache = stack.enter_context(pinfold.connect(cluster.endpoint))
        log_progress(f"pinfold is at {cluster.endpoint}; starting two engines")
        config = make_kv_transfer_config(cluster.endpoint)
        first_engine, second_engine = [
            stack.enter_context(run_vllm_server(name, args.model, config, args.device, gpu, folder))
            for gpu, name in enumerate(("one", "other"))
        ]
        for engine in (first_engine, second_engine):
            engine.complete_prompt("Hello")
        for number in range(args.rounds):
            text = make_prompt(number, 400)
            samples["computed"].append(first_engine.complete_prompt(text)[:2])
            samples["its own cache"].append(first_engine.complete_prompt(text)[:2])
            log_progress(f"round {number + 1}: {wait_until_chunks_stored(cache)} chunks in pinfold")
            samples["pinfold"].append(second_engine.complete_prompt(text)[:2])
        is_same_output = (
            first_engine.complete_prompt(text, 16)[2] == second_engine.complete_prompt(text, 16)[2]
        )
    table = {
        name: {
            "first_token_s": median(s for s, _ in times),
            "cached_tokens": median(c for _, c in times),
        }
        for name, times in samples.items()
    }
    if args.json:
        print(json.dumps({"table": table, "same_answer": is_same_output}))
        return
    print(f"{'KV of the prompt':20} {'first token':>12} {'tokens from a cache':>20}")
    for name, row in table.items():
        print(f"{name:20} {row['first_token_s']:10.2f} s {row['cached_tokens']:20.0f}")
    print("the same answer" if is_same_output else "ANSWERS DIFFER")


if __name__ == "__main__":
    main()
