"""Starts `vllm serve` processes side by side on one device, with the nodes that they need."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from attrs import field, frozen

from benchmarks.gpu.engine import TAIL_TOKENS, Engine, make_prompt
from benchmarks.gpu.node import run_node
from benchmarks.gpu.plan import Cache, Device, Plan
from benchmarks.gpu.report import CheckError, Report
from pinfold.processes.cluster import LocalCluster
from pinfold.processes.probe import find_free_port

ENVIRONMENT: Final = {
    "VLLM_NO_USAGE_STATS": "1",
    "VLLM_HOST_IP": "127.0.0.1",
    "GLOO_SOCKET_IFNAME": "lo",
    "VLLM_SERVER_DEV_MODE": "1",  # for /reset_prefix_cache
    "VLLM_USE_FLASHINFER_SAMPLER": "0",
}
REHEARSAL_ENVIRONMENT: Final = {
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    "OMP_NUM_THREADS": "1",
    "TORCHDYNAMO_DISABLE": "1",
}
SEQUENCES_MAX: Final = 32
COMPILATION: Final = {
    "mode": 0,
    "cudagraph_mode": "FULL_DECODE_ONLY",
    "cudagraph_capture_sizes": [1, 2, 4, 8, 16, SEQUENCES_MAX],
}
"""vLLM's own kernels and CUDA graphs for decoding, without the minute that torch.compile takes."""
KERNELS: Final = {
    "enable_jit_warmup": False,
    "enable_cutedsl_warmup": False,
    "enable_flashinfer_autotune": False,
}
SPARE_TOKENS: Final = 1_024
"""What a request may add to the longest prompt."""
WARM_UP_TOKENS: Final = 2_048
START_TIMEOUT_S: Final = 130
START_POLL_S: Final = 0.2
REMOTE_FOLDER: Final = Path(__file__).with_name("remote")
DIRECT_LOADS: Final = "pinfold: loads from shared memory go straight to the device"
HOST_LOADS: Final = "through host memory"
TCP_LOADS: Final = "every load uses a plain TCP socket"


@frozen(kw_only=True)
class EngineSpec:
    name: str
    cache: Cache
    shape: str
    prompt_tokens_max: int
    device_cache_bytes: int
    host_cache_bytes: int
    node: str = ""
    """Engines with the same value share a node. "" gives the engine its own."""
    connector: str = "pinfold.engines.vllm.PinfoldConnector"
    connector_options: Mapping[str, Any] = field(factory=dict)
    environment: Mapping[str, str] = field(factory=dict)


class Server(NamedTuple):
    engine: Engine
    process: subprocess.Popen[bytes]
    warm_up_tokens: int


@contextmanager
def run_engines(plan: Plan, report: Report, specs: Sequence[EngineSpec]) -> Iterator[list[Engine]]:
    """Yield the engines that have started, after a first request to each. Report the others."""
    with ExitStack() as stack:
        started_s = time.monotonic()
        clusters: dict[str, LocalCluster] = {}
        servers = []
        for spec in specs:
            with report.step(f"start {spec.name}"):
                node = spec.node or spec.name
                if spec.cache.is_pinfold and node not in clusters:
                    clusters[node] = stack.enter_context(_run_node_for(plan, spec, node))
                servers.append(stack.enter_context(_run_server(plan, spec, clusters.get(node))))
        engines = []

        def wait_for_engine(server: Server) -> None:
            with report.step(f"start {server.engine.name}"):
                _wait_for_start(server, started_s + START_TIMEOUT_S * plan.sizes.patience)
                _warm_up(server)
                engines.append(server.engine)

        with ThreadPoolExecutor() as threads:
            list(threads.map(wait_for_engine, servers))
        report.write_line(f"{len(engines)} engines started in {time.monotonic() - started_s:.0f} s")
        yield [server.engine for server in servers if server.engine in engines]
        # The kernel takes seconds to free an engine's memory, so let all exit side by side.
        for server in servers:
            _kill_server(server.process)


def check_load_path(plan: Plan, report: Report, engine: Engine) -> None:
    """Fail unless the engine's loads have taken the path that its figures are named after."""
    log = engine.read_log()
    if engine.cache is Cache.TCP:
        report.require(TCP_LOADS in log, f"{engine.name}: the loads did not use TCP")
    if not engine.cache.uses_shared_memory:
        return
    fallbacks = [line for line in log.splitlines() if HOST_LOADS in line]
    is_direct = DIRECT_LOADS in log and not fallbacks
    report.add("paths", engine.name, {"straight_to_device": is_direct})
    if plan.device is Device.GPU and not is_direct:
        reason = fallbacks[0] if fallbacks else "the log names no path"
        report.fail(f"{engine.name}: the loads did not go straight to the device", reason)


def _run_node_for(plan: Plan, spec: EngineSpec, name: str) -> AbstractContextManager[LocalCluster]:
    if spec.cache is Cache.SSD:
        # With DRAM, the node would serve every hit but the first from there.
        return run_node(plan, name, ssd_bytes=spec.host_cache_bytes)
    ssd_bytes = plan.sizes.tiered_ssd_bytes if spec.cache is Cache.TIERED else 0
    return run_node(plan, name, dram_bytes=spec.host_cache_bytes, ssd_bytes=ssd_bytes)


@contextmanager
def _run_server(plan: Plan, spec: EngineSpec, cluster: LocalCluster | None) -> Iterator[Server]:
    log = plan.out / f"{spec.name}.log"
    engine = Engine(spec.name, spec.cache, find_free_port(), log, cluster, plan.sizes.patience)
    with log.open("wb") as output:
        process = subprocess.Popen(
            _build_command(plan, spec, engine),
            env=_build_environment(plan, spec),
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            process_group=0,
        )
    try:
        yield Server(engine, process, min(WARM_UP_TOKENS, spec.prompt_tokens_max))
    finally:
        _kill_server(process)
        process.wait()


def _kill_server(process: subprocess.Popen[bytes]) -> None:
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)


def _build_command(plan: Plan, spec: EngineSpec, engine: Engine) -> list[str]:
    command = [
        *(sys.executable, "-m", "vllm.entrypoints.cli.main", "serve"),
        str(plan.checkpoints / spec.shape),
        "--host=127.0.0.1",
        f"--port={engine.port}",
        "--enable-prompt-tokens-details",
        f"--max-model-len={spec.prompt_tokens_max + SPARE_TOKENS}",
        f"--max-num-seqs={SEQUENCES_MAX}",
        f"--kv-cache-memory-bytes={spec.device_cache_bytes}",
        # vLLM requires this share to be free at its start, whatever the size of its cache.
        "--gpu-memory-utilization=0.1",
        *("--compilation-config", json.dumps(COMPILATION)),
        *("--kernel-config", json.dumps(KERNELS)),
    ]
    if plan.device is not Device.GPU:
        command.append("--enforce-eager")
    if spec.cache is not Cache.NONE:
        config = _describe_connector(spec, engine.cluster) | {"kv_role": "kv_both"}
        command += ["--kv-transfer-config", json.dumps(config)]
    return command


def _describe_connector(spec: EngineSpec, cluster: LocalCluster | None) -> dict[str, Any]:
    if cluster is None:
        return {
            "kv_connector": "OffloadingConnector",
            "kv_connector_extra_config": {"cpu_bytes_to_use": spec.host_cache_bytes},
        }
    module, _, name = spec.connector.rpartition(".")
    return {
        "kv_connector": name,
        "kv_connector_module_path": module,
        "kv_connector_extra_config": {"endpoint": cluster.endpoint, **spec.connector_options},
    }


def _build_environment(plan: Plan, spec: EngineSpec) -> dict[str, str]:
    environment = {**os.environ, **ENVIRONMENT, **spec.environment}
    if plan.device is not Device.GPU:
        environment |= REHEARSAL_ENVIRONMENT
        environment.pop("VLLM_CPU_KVCACHE_SPACE", None)  # it would override the cache's size
    if spec.cache is Cache.TCP:
        environment["PYTHONPATH"] = f"{REMOTE_FOLDER}{os.pathsep}{environment['PYTHONPATH']}"
    return environment


def _wait_for_start(server: Server, deadline_s: float) -> None:
    while not server.engine.is_healthy():
        if server.process.poll() is not None or time.monotonic() > deadline_s:
            _kill_server(server.process)  # it must not disturb the measurements of the others
            raise CheckError(f"the engine did not start\n{server.engine.summarize_log()}")
        time.sleep(START_POLL_S)


def _warm_up(server: Server) -> None:
    """Let vLLM compile the kernels that it compiles at their first use."""
    engine = server.engine
    prompt = make_prompt(f"warm-up of {engine.name}", server.warm_up_tokens + TAIL_TOKENS)
    with engine.storing(server.warm_up_tokens):
        engine.complete_with_logprobs(prompt)
    engine.complete(prompt)
