"""vLLM's real scheduler and a real connector for each rank, in one process and without a model.

Prompts of any length then cost only what the scheduler and the connector do. Benchmarks also run
this file in the last release. It works with vLLM 0.32, 0.35 and 0.36.
"""

from __future__ import annotations

import json
import pickle
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import wait
from contextlib import ExitStack, contextmanager
from copy import copy
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple
from unittest.mock import patch

import torch
from vllm import SamplingParams
from vllm.config import KVTransferConfig
from vllm.distributed.kv_transfer.kv_connector.utils import KVOutputAggregator
from vllm.distributed.kv_transfer.kv_connector.v1 import KVConnectorRole
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.common import OffloadingWorkerMetadata
from vllm.engine.arg_utils import EngineArgs
from vllm.utils.hashing import sha256
from vllm.v1 import kv_cache_interface as specs
from vllm.v1.core import kv_cache_utils
from vllm.v1.core import single_type_kv_cache_manager as managers
from vllm.v1.engine import core
from vllm.v1.outputs import KVConnectorOutput, ModelRunnerOutput
from vllm.v1.request import Request
from vllm.v1.structured_output import StructuredOutputManager

from pinfold.engines.vllm import PinfoldConnector
from tests.engines import newest_on_cpu  # noqa: F401  # lets a newer vLLM start on a CPU

CHUNK_TOKENS = 16
"""A chunk is one block. It stands for a real chunk of any length."""
IS_VLLM_0_32 = hasattr(core, "register_all_kvcache_specs")
SETTLE_S = 300
TRANSFER_WAIT_S = 0.05


class Model(NamedTuple):
    """The KV layout: one group with full attention, and those given here."""

    window_groups: int = 0
    window_chunks: int = 4
    recurrent_groups: int = 0
    ranks: int = 1
    shard_bytes: int = 4_096
    prompt_chunks_max: int = 512
    step_chunks: int = 32
    device_prompts: int = 1
    """How many prompts of maximum length the device's KV cache holds."""
    is_async: bool = False
    """Whether a step may be scheduled before the previous one has ended."""
    policy: str = "fcfs"
    max_num_seqs: int = 64

    def make_layer_specs(self) -> dict[str, Any]:
        elements = self.shard_bytes // torch.bfloat16.itemsize
        attention = {
            "block_size": CHUNK_TOKENS,
            "num_kv_heads": 1,
            "head_size": elements // CHUNK_TOKENS // 2,
            "dtype": torch.bfloat16,
        }
        recurrent = {
            "block_size": CHUNK_TOKENS,
            "shapes": ((elements,),),
            "dtypes": (torch.bfloat16,),
        }
        window_tokens = self.window_chunks * CHUNK_TOKENS
        if IS_VLLM_0_32:
            full = specs.FullAttentionSpec(**attention)
            window = specs.SlidingWindowSpec(**attention, sliding_window=window_tokens)
            state = specs.MambaSpec(**recurrent, mamba_cache_mode="align")
        else:
            page = specs.AttentionSpec(**attention)
            full = managers.FullAttentionManager.layer_config(page)
            window = managers.SlidingWindowManager.layer_config(page, sliding_window=window_tokens)
            state = managers.MambaManager.layer_config(
                specs.MambaSpec(**recurrent), enable_prefix_caching=True
            )
        layers = [full] + [window] * self.window_groups + [state] * self.recurrent_groups
        return {f"layers.{number}": layer for number, layer in enumerate(layers)}


class ModellessEngine:
    """A prompt is a list of numbers, one per chunk, to which the engine adds one token."""

    def __init__(self, scheduler: Any, workers: Sequence[Any]) -> None:
        self.scheduler = scheduler
        self.workers = workers
        self.forward: Callable[[Any], object] = lambda _step: None
        """Stands for the model, in tests that need one."""
        self._aggregator = KVOutputAggregator(len(workers))
        self._hasher = kv_cache_utils.get_request_block_hasher(CHUNK_TOKENS, sha256)
        self._names = map(str, count())
        self._cached_tokens: dict[str, int] = {}

    def make_request(self, prompt: Sequence[int], **options: Any) -> Any:
        tokens = [number for number in prompt for _ in range(CHUNK_TOKENS)] + [0]
        return self.make_token_request(tokens, **options)

    def make_token_request(
        self, tokens: list[int], max_tokens: int = 1, priority: int = 0, **transfer_params: Any
    ) -> Any:
        extra_args = {"kv_transfer_params": transfer_params}
        sampling = SamplingParams(max_tokens=max_tokens, extra_args=extra_args)
        name = next(self._names)
        return Request(name, tokens, sampling, None, block_hasher=self._hasher, priority=priority)

    def add(self, prompt: Sequence[int], **options: Any) -> str:
        return self.add_request(self.make_request(prompt, **options))

    def add_request(self, request: Any) -> str:
        self._cached_tokens[request.request_id] = request.num_tokens
        self.scheduler.add_request(request)
        return str(request.request_id)

    def finish(self, *names: str) -> list[int]:
        """Run until all work is done, and return the chunks that each request did not compute."""
        deadline_s = time.monotonic() + SETTLE_S
        while self.scheduler.has_requests():
            assert time.monotonic() < deadline_s, "the engine hangs"
            self.step()
        return [self._cached_tokens.pop(name) // CHUNK_TOKENS for name in names]

    def serve_cold(self, *prompts: Sequence[int], **transfer_params: Any) -> list[int]:
        """Serve prompts together with an empty device cache, as another replica would."""
        assert self.scheduler.kv_cache_manager.reset_prefix_cache()
        return self.finish(*[self.add(prompt, **transfer_params) for prompt in prompts])

    def step(self) -> None:
        step, output = self.schedule()
        output.kv_connector_output = self._run_workers(step)
        self.scheduler.update_from_output(step, output)

    def schedule(self) -> tuple[Any, Any]:
        """Return the next step, and the model's output for it."""
        step = self.scheduler.schedule()
        sampled = []
        for name, tokens in step.num_scheduled_tokens.items():
            self._cached_tokens[name] -= tokens
            request = self.scheduler.requests[name]
            sampled.append([1] if request.num_computed_tokens >= request.num_tokens else [])
        return step, _make_output(list(step.num_scheduled_tokens), sampled, None)

    def _run_workers(self, step: Any) -> Any:
        meta = step.kv_connector_metadata
        if not self.workers:  # vLLM's own offloading cannot copy on a CPU, so its jobs just end
            jobs = dict.fromkeys([*meta.load_jobs, *meta.store_jobs], 1)
            return KVConnectorOutput(
                finished_recving={job.req_id for job in meta.load_jobs.values()},
                kv_connector_worker_meta=OffloadingWorkerMetadata(jobs),
            )
        self.run_before_forward(step)
        self.forward(step)
        self.run_after_forward()
        # Waiting for the transfers saves the CPU time of many empty steps.
        jobs = [job for worker in self.workers for job in worker._worker._jobs.values()]
        wait([part for job in jobs for part in job.steps], TRANSFER_WAIT_S)
        return self.collect_transfer_results(step)

    def run_before_forward(self, step: Any) -> None:
        sent = pickle.dumps(step.kv_connector_metadata)
        for worker in self.workers:
            received = pickle.loads(sent)  # noqa: S301
            worker.handle_preemptions(received)
            worker.bind_connector_metadata(received)

    def run_after_forward(self) -> None:
        for worker in self.workers:
            worker.start_load_kv(None)
            worker.wait_for_save()

    def collect_transfer_results(self, step: Any) -> Any:
        outputs = []
        for worker in self.workers:
            results = worker.get_transfer_results(step.finished_req_ids)
            report = KVConnectorOutput(
                finished_recving=results.finished_recving,
                failed_recving=results.failed_recving,
                kv_connector_worker_meta=worker.build_connector_worker_meta(),
            )
            outputs.append(_make_output([], [], report))
        return self._aggregator.aggregate(outputs).kv_connector_output


def _make_output(names: list[str], sampled: list[list[int]], report: Any) -> Any:
    positions = {name: position for position, name in enumerate(names)}
    requests = (names, positions) if IS_VLLM_0_32 else (names,)
    return ModelRunnerOutput(*requests, sampled, kv_connector_output=report)


def _make_config(folder: str, model: Model, transfer: Any) -> Any:
    shape = {
        "architectures": ["LlamaForCausalLM"],
        "model_type": "llama",
        "hidden_size": 64 * model.ranks,
        "num_attention_heads": model.ranks,
        "max_position_embeddings": (model.prompt_chunks_max + 1) * CHUNK_TOKENS,
    }
    Path(folder, "config.json").write_text(json.dumps(shape))
    config = EngineArgs(
        folder,
        skip_tokenizer_init=True,
        dtype="bfloat16",
        enforce_eager=True,
        scheduling_policy=model.policy,
        enable_prefix_caching=True,
        tensor_parallel_size=model.ranks,
        max_num_batched_tokens=model.step_chunks * CHUNK_TOKENS,
        max_num_seqs=model.max_num_seqs,
        disable_hybrid_kv_cache_manager=False,
        kv_transfer_config=transfer,
    ).create_engine_config()
    config.scheduler_config.async_scheduling = model.is_async  # the CPU platform turns it off
    config.cache_config.block_size = CHUNK_TOKENS
    config.cache_config.kv_cache_layout = "LBHNC"
    if model.recurrent_groups:
        config.cache_config.mamba_cache_mode = "align"
        config.cache_config.mamba_block_size = CHUNK_TOKENS
    return config


def _plan_kv_cache(config: Any, model: Model) -> Any:
    layers = model.make_layer_specs()
    memory = model.device_prompts * (model.prompt_chunks_max + 8) * len(layers) * model.shard_bytes
    if IS_VLLM_0_32:
        core.register_all_kvcache_specs(config)
        caches = kv_cache_utils.get_kv_cache_configs(config, [layers], [memory])
        kv = kv_cache_utils.generate_scheduler_kv_cache_config(caches)
    else:
        groups = core.get_global_kv_cache_groups(config, [layers])
        inputs = config, [layers] * model.ranks, [memory] * model.ranks, groups
        if hasattr(core, "plan_kv_cache"):
            kv, _ = core.plan_kv_cache(*inputs)
        else:  # vLLM 0.35
            kv = core.generate_scheduler_kv_cache_config(core.get_kv_cache_configs(*inputs))
        kv.hash_block_size = CHUNK_TOKENS
        kv.cache_hit_alignment_tokens = CHUNK_TOKENS
    kv.kv_cache_layout = "LBHNC"
    config.cache_config.num_gpu_blocks = kv.num_blocks
    return kv


def _start_worker(config: Any, kv: Any, model: Model, rank: int) -> Any:
    config = copy(config)
    config.parallel_config = copy(config.parallel_config)
    config.parallel_config.rank = rank
    worker = PinfoldConnector(config, KVConnectorRole.WORKER, kv)
    pages = torch.zeros(kv.num_blocks, model.shard_bytes, dtype=torch.int8)
    worker.kv_pages = pages
    worker.register_kv_caches(dict.fromkeys(model.make_layer_specs(), pages))
    return worker


class NoHooks:
    """There are no weights to watch. A mock would keep every step, and slow it down."""

    def __init__(self, *_: Any) -> None:
        self.fence_pending_stores = lambda: None
        self.make_comparison_due = lambda: None
        self.load_adapters = lambda _: None
        self.bind_adapter = lambda _: str


def _assert_modes(scheduler: Any, model: Model) -> None:
    assert (scheduler.vllm_config.max_concurrent_batches > 1) == model.is_async
    assert scheduler.max_num_scheduled_tokens == model.step_chunks * CHUNK_TOKENS
    assert scheduler.policy.value == model.policy
    assert scheduler.kv_cache_manager.enable_caching


@contextmanager
def start_modelless_engine(
    model: Model, kv_role: str = "kv_both", **options: Any
) -> Iterator[ModellessEngine]:
    """Use `PinfoldConnector` if the options have an endpoint, and else vLLM's own offloading.

    Without options, the engine has no connector.
    """
    is_pinfold = "endpoint" in options
    if is_pinfold:
        # Without a model, every load would be slower than recomputing.
        options = {"model": "m", "revision": "1", "recompute_slow_loads": False} | options
    transfer = KVTransferConfig(
        kv_connector="PinfoldConnector" if is_pinfold else "OffloadingConnector",
        kv_connector_module_path="pinfold.engines.vllm" if is_pinfold else None,
        kv_role=kv_role,
        kv_connector_extra_config={"blocks_per_chunk": 1} | options,
    )
    with ExitStack() as stack:
        folder = stack.enter_context(TemporaryDirectory())
        config = _make_config(folder, model, transfer if options else None)
        kv = _plan_kv_cache(config, model)
        kv_cache_utils.init_none_hash(sha256)
        workers = []
        if is_pinfold:
            for rank in range(model.ranks):
                workers.append(_start_worker(config, kv, model, rank))
                stack.callback(workers[-1].shutdown)
        with patch("pinfold.engines.vllm.connector.EngineHooks", NoHooks):
            outputs = StructuredOutputManager(config)
            kind = config.scheduler_config.get_scheduler_cls()
            scheduler = kind(config, kv, outputs, CHUNK_TOKENS, CHUNK_TOKENS)
        if options:
            stack.callback(scheduler.connector.shutdown)
        _assert_modes(scheduler, model)
        yield ModellessEngine(scheduler, workers)
