"""Compare vLLM's tokens and time to first token with and without pinfold.

    python examples/vllm_shared_cache    # on a CPU, with a small model
    python examples/vllm_shared_cache --device cuda --model Qwen/Qwen3-8B -- --kv-cache-dtype fp8

Starts a cluster and three `vllm serve`, one at a time, and sends each the same prompts, some of
them concurrently. The first engine runs without pinfold, the second stores its KV, and the third
loads it. Prints a report, and exits with 1 if tokens differ, a prompt misses, or those two engines
get different checksums of their weights. Needs vLLM and `pip install 'PATH/TO/CLONE[server]'` in
one environment (docs/engines/vllm.md).
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import re
import socket
import subprocess
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from functools import partial
from http.client import HTTPConnection
from importlib.metadata import version
from math import ceil, inf
from pathlib import Path
from shutil import which
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import pinfold
from pinfold.processes.cluster import ClusterOptions, LocalCluster

START_S = 1_800.0
"""The longest wait for an engine's start, which can include downloading the model."""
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
CHUNK_TOKENS = 256
TAIL_TOKENS = 4
"""The tokens after a prompt's last chunk. They fill no block, so both caches restore the same
prefix, and rounding cannot make their outputs differ.
"""
OUTPUT_TOKENS = 16
REFERENCES = {"computed and stored": "computed", "pinfold": "its own cache"}
"""Each source of KV with pinfold, and the source without pinfold that must give equal tokens."""
CONCURRENT_PROMPTS = range(-8, 0)
PROMPTS_IN_KV_CACHE = 3
"""Fewer than the concurrent ones, so that blocks are reused while pinfold copies them."""
NOISE_FACTOR = 3
LOGPROB_TOLERANCE_MIN = 0.02
"""A batch changes the rounding. Log probabilities may differ by this much, or by `NOISE_FACTOR`
times as much as they do without pinfold.
"""
REPORTED_FLAGS = ("-size", "dtype", "-backend", "quantization", "-utilization")
"""The endings of the vLLM flags whose values are reported. Others could be secrets or paths."""


class Completion(NamedTuple):
    first_token_s: float
    cached_tokens: int
    tokens: list[int]
    logprobs: Sequence[Mapping[str, float]] = ()
    """For each token, the log probabilities of the likeliest ones. Only for concurrent prompts."""


class Usage(NamedTuple):
    """The cost of the concurrent prompts."""

    workers_cpu_s: float
    """That of all processes below the API server: scheduler, workers and transfer processes."""
    elapsed_s: float


class Samples(NamedTuple):
    """Completions by the source of the prompt's KV."""

    single: dict[str, list[Completion]]
    """The first of each list is a warm-up."""
    concurrent: dict[str, list[Completion]]
    usage: dict[str, Usage]
    checksums: list[set[str]]
    """Those of the weights, from each engine with pinfold. Each data-parallel rank logs one."""


def make_kv_transfer_config(endpoint: str) -> dict[str, Any]:
    """Return the value for `--kv-transfer-config`."""
    return {
        "kv_connector": "PinfoldConnector",
        "kv_connector_module_path": "pinfold.engines.vllm",
        "kv_role": "kv_both",
        # This program checks loads, so it also wants those that are slower than recomputing.
        "kv_connector_extra_config": {"endpoint": endpoint, "recompute_slow_loads": False},
    }


def log_progress(message: str) -> None:
    print(message, file=sys.stderr, flush=True)


def read_cpu_s_of_descendants(ancestor: int) -> float:
    children = defaultdict[int, list[int]](list)
    ticks = {}
    for file in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):  # the process has exited
            _state, parent, *fields = file.read_bytes().rpartition(b")")[2].split()
            user, system = fields[9:11]
            children[int(parent)].append(int(file.parent.name))
            ticks[int(file.parent.name)] = int(user) + int(system)

    def count_ticks_below(pid: int) -> int:
        return sum(ticks[child] + count_ticks_below(child) for child in children[pid])

    return count_ticks_below(ancestor) / os.sysconf("SC_CLK_TCK")


class Engine:
    """One `vllm serve`, for prompts of `chunks` whole chunks."""

    def __init__(self, port: int, chunks: int) -> None:
        self.port = port
        self.pid = 0
        self.prompt_tokens = chunks * CHUNK_TOKENS + TAIL_TOKENS

    def complete_prompt(self, number: int, logprobs: int | None = None) -> Completion:
        """Complete the prompt with this number, which shares no prefix with any other."""
        request = {
            "prompt": " ".join(
                f"Item {number}.{item} costs {(item * 7919 + number * 104729) % 997} coins."
                for item in range(self.prompt_tokens // 6)
            ),
            "truncate_prompt_tokens": self.prompt_tokens,
            "max_tokens": OUTPUT_TOKENS,
            "ignore_eos": True,
            "temperature": 0,
            "return_token_ids": True,
            "logprobs": logprobs,
            "return_tokens_as_token_ids": True,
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
                raise SystemExit(f"a request failed: {response.read().decode()}")
            first_token_s = 0.0
            cached = 0
            tokens = []
            top = []
            for line in response:
                if not line.startswith(b"data: {"):
                    continue
                first_token_s = first_token_s or time.perf_counter() - started
                event = json.loads(line[6:])
                if "error" in event:
                    raise SystemExit(f"a request failed: {event['error']}")
                for choice in event["choices"]:
                    tokens += choice["token_ids"]
                    top += (choice.get("logprobs") or {}).get("top_logprobs", [])
                details = (event.get("usage") or {}).get("prompt_tokens_details") or {}
                cached = details.get("cached_tokens") or cached
        return Completion(first_token_s, cached, tokens, top)

    def complete_concurrent_prompts(
        self, threads: int = len(CONCURRENT_PROMPTS)
    ) -> list[Completion]:
        with ThreadPoolExecutor(threads) as clients:
            return list(clients.map(partial(self.complete_prompt, logprobs=5), CONCURRENT_PROMPTS))

    def make_small_cache_flags(self) -> list[str]:
        """Return the flags that give another engine a KV cache for `PROMPTS_IN_KV_CACHE`."""
        with closing(HTTPConnection("127.0.0.1", self.port, timeout=START_S)) as connection:
            connection.request("GET", "/metrics")
            metrics = connection.getresponse().read().decode()
        blocks = re.search(r'num_gpu_blocks="(\d+)"', metrics)
        prompts = re.search(r'kv_cache_max_concurrency="([\d.]+)"', metrics)
        if not (blocks and prompts) or float(prompts[1]) <= PROMPTS_IN_KV_CACHE:
            return []
        wanted = ceil(PROMPTS_IN_KV_CACHE * int(blocks[1]) / float(prompts[1]))
        return [f"--num-gpu-blocks-override={wanted + 1}"]  # vLLM reserves one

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
    args: argparse.Namespace, log: Path, endpoint: str = "", flags: Sequence[str] = ()
) -> Iterator[Engine]:
    """Start `vllm serve`, with pinfold unless `endpoint` is "". Yield it once it is healthy."""
    log_progress(f"starting an engine {'with' if endpoint else 'without'} pinfold; log: {log}")
    with socket.create_server(("127.0.0.1", 0)) as free:
        engine = Engine(free.getsockname()[1], args.tokens // CHUNK_TOKENS)
    command = [sys.executable, "-m", "vllm.entrypoints.cli.main", "serve", args.model]
    command += ["--host=127.0.0.1", f"--port={engine.port}", "--enable-prompt-tokens-details"]
    command += [f"--max-model-len={engine.prompt_tokens + OUTPUT_TOKENS}"]
    if endpoint:
        command += ["--kv-transfer-config", json.dumps(make_kv_transfer_config(endpoint))]
    command += [*(CPU_FLAGS if args.device == "cpu" else []), *flags, *args.vllm_flags]
    environment = os.environ | LOCAL_ONLY | (CPU_ENVIRONMENT if args.device == "cpu" else {})
    with (
        log.open("wb") as output,
        subprocess.Popen(command, env=environment, stdout=output, stderr=output) as process,
    ):
        engine.pid = process.pid
        try:
            deadline = time.monotonic() + START_S
            while not engine.is_healthy():
                if process.poll() is not None or time.monotonic() > deadline:
                    raise SystemExit("the engine did not start; its log is above")
                time.sleep(0.5)
            yield engine
        except (SystemExit, OSError):
            log_progress(log.read_text(errors="replace"))
            raise
        finally:
            process.terminate()


def wait_until_chunks_stored(cache: pinfold.Connection, before: int) -> int:
    """Wait until the number of groups exceeds `before` and stops changing, and return it."""
    previous = before
    deadline = time.monotonic() + STORE_TIMEOUT_S
    while time.monotonic() < deadline:
        count = cache.status().groups
        if count == previous > before:
            break
        previous = count
        time.sleep(1)
    return previous


def complete_prompts(args: argparse.Namespace, folder: Path) -> Samples:
    numbers = range(args.rounds + 1)
    single: dict[str, list[Completion]] = defaultdict(list)
    concurrent: dict[str, list[Completion]] = {}
    usage: dict[str, Usage] = {}

    def measure_concurrent_prompts(engine: Engine, source: str) -> None:
        cpu_before_s = read_cpu_s_of_descendants(engine.pid)
        started_s = time.monotonic()
        concurrent[source] = engine.complete_concurrent_prompts()
        elapsed_s = time.monotonic() - started_s
        usage[source] = Usage(read_cpu_s_of_descendants(engine.pid) - cpu_before_s, elapsed_s)

    with run_vllm_server(args, folder / "reference.log") as engine:
        for number in numbers:
            single["computed"].append(engine.complete_prompt(number))
            single["its own cache"].append(engine.complete_prompt(number))
        measure_concurrent_prompts(engine, "computed")
        concurrent["one at a time"] = engine.complete_concurrent_prompts(threads=1)
        flags = engine.make_small_cache_flags()
    options = ClusterOptions(("n1",), folder / "cluster", {"node.dram": args.dram}, stores=())
    with LocalCluster(options) as cluster, pinfold.connect(cluster.endpoint) as cache:
        with run_vllm_server(args, folder / "store.log", cluster.endpoint, flags) as engine:
            engine.complete_prompt(len(numbers))  # the other engines are warm for these too
            # These come first, so that a full node evicts them and not the timed prompts.
            measure_concurrent_prompts(engine, "computed and stored")
            chunks = wait_until_chunks_stored(cache, 0)
            for number in numbers:
                single["computed and stored"].append(engine.complete_prompt(number))
                chunks = wait_until_chunks_stored(cache, chunks)
                log_progress(f"{chunks} runs of chunks in pinfold")
        with run_vllm_server(args, folder / "load.log", cluster.endpoint, flags) as engine:
            single["pinfold"] = [engine.complete_prompt(number) for number in numbers]
            measure_concurrent_prompts(engine, "pinfold")
    checksums = [read_weight_checksums(folder / log) for log in ("store.log", "load.log")]
    return Samples(single, concurrent, usage, checksums)


def read_weight_checksums(log: Path) -> set[str]:
    text = log.read_text(errors="replace")
    return set(re.findall(r"pinfold: checksum of the weights: (\w+)", text))


def measure_difference(ours: Completion, reference: Completion) -> float:
    """Return the largest difference in log probability, up to the first token that differs.

    That token counts by how far the reference ranks it behind its own, which is 0 for a tie.
    """
    differences = [0.0]
    for token, expected, top, expected_top in zip(
        ours.tokens, reference.tokens, ours.logprobs, reference.logprobs, strict=True
    ):
        name = f"token_id:{token}"
        in_reference = expected_top.get(name, -inf)
        differences.append(abs(top[name] - in_reference))
        if token != expected:
            differences.append(expected_top[f"token_id:{expected}"] - in_reference)
            break
    return max(differences)


def list_wrong_concurrent_outputs(samples: Mapping[str, Sequence[Completion]]) -> list[str]:
    references = samples["one at a time"]
    noise = list(map(measure_difference, samples["computed"], references))
    tolerance = max([LOGPROB_TOLERANCE_MIN, *(NOISE_FACTOR * each for each in noise if each < inf)])
    return [
        f"concurrent prompt {number}: '{name}' gave {ours.tokens}, and vLLM alone {theirs.tokens}; "
        f"log probabilities differ by {difference:.3f}, and rounding explains {tolerance:.3f}"
        for name in ("computed and stored", "pinfold")
        for number, (ours, theirs) in enumerate(zip(samples[name], references, strict=True))
        if (difference := measure_difference(ours, theirs)) > tolerance
    ]


def list_wrong_outputs(samples: Mapping[str, Sequence[Completion]]) -> list[str]:
    return [
        f"prompt {number}: '{name}' gave {ours.tokens}, but '{reference}' gave {theirs.tokens}"
        for name, reference in REFERENCES.items()
        for number, (ours, theirs) in enumerate(zip(samples[name], samples[reference], strict=True))
        if ours.tokens != theirs.tokens
    ]


def list_missing_hits(samples: Mapping[str, Sequence[Completion]]) -> list[str]:
    pairs = zip(samples["pinfold"], samples["its own cache"], strict=True)
    return [
        f"prompt {number}: {ours.cached_tokens} tokens came from pinfold, and "
        f"{theirs.cached_tokens} from vLLM's own cache"
        for number, (ours, theirs) in enumerate(pairs)
        if ours.cached_tokens < max(1, theirs.cached_tokens)
    ]


def hide_private_flag_values(flags: Sequence[str]) -> str:
    words = []
    name = ""
    for flag in flags:
        value = flag
        if re.match(r"--?[a-z]", flag):
            name, _, value = flag.partition("=")
            words.append(name)
        if value:
            words.append(value if name.endswith(REPORTED_FLAGS) else "(hidden)")
    return " ".join(words)


def describe_setup(args: argparse.Namespace) -> dict[str, str]:
    """Return versions, hardware and settings, without secrets, host names or paths."""
    packages = [f"{name} {version(name)}" for name in ("vllm", "torch", "transformers")]
    is_local = Path(args.model).exists() or not re.fullmatch(r"[\w-]+(/[\w.-]+)?", args.model)
    setup = {
        "versions": ", ".join([f"pinfold {pinfold.__version__}", *packages]),
        "host": f"{platform.system()} {platform.machine()}, {os.cpu_count()} CPUs, "
        f"Python {platform.python_version()}",
        "model": "a local folder" if is_local else args.model,
        "settings": f"--device {args.device} --tokens {args.tokens} --rounds {args.rounds} "
        f"--dram {args.dram}",
        "vLLM flags": hide_private_flag_values(args.vllm_flags) or "none",
    }
    if args.device == "cuda" and which("nvidia-smi"):
        query = "--query-gpu=name,memory.total,driver_version", "--format=csv,noheader"
        gpus = Counter(subprocess.check_output(["nvidia-smi", *query], text=True).splitlines())
        setup["GPU, driver"] = "; ".join(f"{count} x {gpu}" for gpu, count in gpus.items())
    return setup


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--model", default=DEFAULT_MODEL)
    parser.add_argument("--device", choices=("cpu", "cuda"), default="cpu")
    parser.add_argument("--rounds", type=int, default=3, help="timed prompts")
    parser.add_argument("--tokens", type=int, default=768, help="cached tokens of each prompt")
    parser.add_argument("--dram", default="1GiB", help="capacity of the node's DRAM tier")
    parser.add_argument("--json", action="store_true")
    parser.add_argument("vllm_flags", nargs="*", help="flags for `vllm serve`, after --")
    args = parser.parse_args()
    if args.rounds < 1 or args.tokens < 1 or args.tokens % CHUNK_TOKENS:
        parser.error(f"--rounds must be positive, and --tokens a multiple of {CHUNK_TOKENS}")
    return args


def main() -> int:
    args = parse_arguments()
    setup = describe_setup(args)
    if not args.json:  # first, so that the report of a failed start has it
        print(*[f"{name + ':':13} {value}" for name, value in setup.items()], sep="\n", flush=True)
    with TemporaryDirectory(prefix="pinfold-") as folder:
        samples, concurrent, usage, checksums = complete_prompts(args, Path(folder))
        logs = "".join(log.read_text(errors="replace") for log in Path(folder).glob("*.log"))
    wrong = list_wrong_outputs(samples) + list_wrong_concurrent_outputs(concurrent)
    problems = wrong + list_missing_hits(samples)
    concurrent_hits = sum(each.cached_tokens > 0 for each in concurrent["pinfold"])
    if not concurrent_hits:
        problems.append("no concurrent prompt came from pinfold; raise --dram")
    storing_checksums, loading_checksums = checksums
    if not storing_checksums or storing_checksums != loading_checksums:
        problems.append(
            "two engines did not get the same checksum of their weights, so they would share after "
            "a weight update only with revision_file"
        )
    if problems:
        log_progress("\n".join(line for line in logs.splitlines() if "pinfold: " in line))
    table = {
        name: {
            "first_token_s": median(each.first_token_s for each in completions[1:]),
            "cached_tokens": median(each.cached_tokens for each in completions[1:]),
        }
        for name, completions in samples.items()
    }
    if args.json:
        result = {"table": table, "same_answer": not wrong, "problems": problems, "setup": setup}
        result["usage"] = {name: each._asdict() for name, each in usage.items()}
        print(json.dumps(result))
        return 1 if problems else 0
    print(f"\n{'KV of the prompt':20} {'first token':>12} {'tokens from a cache':>20}")
    for name, row in table.items():
        print(f"{name:20} {row['first_token_s']:10.3f} s {row['cached_tokens']:20.0f}")
    print(f"\n{'Concurrent prompts':20} {'elapsed':>12} {'CPU time of workers':>20}")
    for name, each in usage.items():
        print(f"{name:20} {each.elapsed_s:10.2f} s {each.workers_cpu_s:18.2f} s")
    print(f"{concurrent_hits} of {len(concurrent['pinfold'])} concurrent prompts came from pinfold")
    if "pinfold: cannot pin" in logs:
        print("pinning failed, so the copies used pageable memory")
    print("ANSWERS DIFFER" if wrong else "the same answer", *problems, sep="\n")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
