"""Scenarios on the stand-in runtime. Each needs a new process, because a context never closes.

A fork server imports this module once. The results come from the runtime's own variables.
"""

import ctypes
import multiprocessing
import os
import time
from unittest.mock import patch

import torch
import vllm.v1.worker.gpu_worker  # noqa: F401  imported before the fork, to save time
from vllm import LLM, SamplingParams
from vllm.distributed.kv_transfer import ensure_kv_transfer_shutdown
from vllm.model_executor.models import registry
from vllm.v1.executor import multiproc_executor

import pinfold
from pinfold.backends.device import TRIAL_VARIABLE
from tests.engines.cuda.simulated_device import SimulatedDevice
from tests.engines.forked import make_prompt
from tests.engines.patches import lengthen_lookup_timeouts
from tests.support.embed_hosts import start_threads
from tests.support.waiting import wait_until

registry._run_in_subprocess = lambda inspect: inspect()  # saves importing vLLM for each model
RUNTIME = ctypes.CDLL("libcudart.so.13")
DEVICES = 2
ENGINE = {
    "load_format": "dummy",
    "dtype": "bfloat16",
    "skip_tokenizer_init": True,
    "enforce_eager": True,
    "disable_custom_all_reduce": True,
    # For fp8 KV, vLLM would choose version 4, which compiles its kernels with CUTLASS.
    "attention_config": {"flash_attn_version": 3},
    "max_model_len": 1_024,
    "max_num_batched_tokens": 1_024,
    "max_num_seqs": 4,
    "gpu_memory_utilization": 0.25,
}
SIMULATED_ENGINE = ENGINE | {
    "attention_config": {},
    "max_model_len": 16_384,
    "max_num_batched_tokens": 8_192,
    "max_num_seqs": 16,
    "gpu_memory_utilization": 0.5,
    "disable_log_stats": False,
}


def set_runtime_flag(name, value):
    ctypes.c_int.in_dll(RUNTIME, name).value = value


def list_contexts(worker=None):
    has_context = (ctypes.c_int * DEVICES).in_dll(RUNTIME, "has_context")
    return [device for device in range(DEVICES) if has_context[device]]


def read_peak_device_bytes(worker):
    return ctypes.c_size_t.in_dll(RUNTIME, "peak_bytes").value


def stop_connector_and_list_contexts(worker):
    ensure_kv_transfer_shutdown()
    return list_contexts()


def serve_prompt_twice(model, can_pin=True, has_device_path=False, **options):
    """Start an engine, and send a prompt before and after a reset of its own prefix cache."""
    set_runtime_flag("fail_host_register", not can_pin)
    if has_device_path:
        os.environ.update({"STAND_IN_DEVICE_PATH": "1", TRIAL_VARIABLE: "1"})
    llm = LLM(str(model), **ENGINE | options)
    core = llm.llm_engine.engine_core.engine_core
    sampling = SamplingParams(temperature=0, max_tokens=2, ignore_eos=True, detokenize=False)

    counter = ctypes.c_long.in_dll(RUNTIME, "operations")
    operations = []

    def count_cached_tokens():
        counter.value = 0
        [output] = llm.generate([{"prompt_token_ids": make_prompt(1)}], sampling, use_tqdm=False)
        while core.scheduler.has_requests():  # stores finish only during engine steps
            llm.llm_engine.step()
        operations.append(counter.value)
        assert llm.reset_prefix_cache()
        return output.num_cached_tokens

    cached = [count_cached_tokens()]
    if "kv_transfer_config" in options:  # on a loaded host, a lookup or a load can time out
        cached.append(wait_until(count_cached_tokens, "the prompt hits", wait_s=60))
    else:
        cached.append(count_cached_tokens())
    result = {
        "cached": cached,
        "operations": {"store": operations[0], "load": operations[-1]},
        "blocks": core.vllm_config.cache_config.num_gpu_blocks,
        "is_extensible": core.vllm_config.cache_config.enable_extensible_kv_cache,
        "peak_bytes": llm.collective_rpc(read_peak_device_bytes),
        "contexts": llm.collective_rpc(stop_connector_and_list_contexts),
    }
    core.shutdown()
    return result | {"scheduler_contexts": list_contexts()}


class SimulatedEngine:
    """An engine whose forward pass is only a time on a `SimulatedDevice`."""

    def __init__(self, model, kv_cache_bytes=3 << 30, **options):
        lengthen_lookup_timeouts(None)
        multiproc_executor.get_mp_context = lambda: multiprocessing.get_context("fork")
        self.device = SimulatedDevice(kv_cache_bytes)
        self.device.install()
        self._llm = LLM(str(model), **SIMULATED_ENGINE | options)
        self._core = self._llm.llm_engine.engine_core.engine_core
        self.is_extensible = self._core.vllm_config.cache_config.enable_extensible_kv_cache

    def ask(self, *prompts, tokens=2, is_cold=True):
        """Return the cached tokens of each prompt, after all stores have ended."""
        assert not is_cold or self._llm.reset_prefix_cache()
        sampling = SamplingParams(max_tokens=tokens, ignore_eos=True, detokenize=False)
        requests = [{"prompt_token_ids": prompt} for prompt in prompts]
        outputs = self._llm.generate(requests, sampling, use_tqdm=False)
        while self._core.scheduler.has_requests() or self._core.batch_queue:
            self._llm.llm_engine.step()
            time.sleep(0.002)
        return [output.num_cached_tokens for output in outputs]

    def admit_in_order(self):
        """Return a context in which a pending lookup counts as a miss.

        Otherwise, the host's timing decides which new prompts share a step.
        """
        connector = self._core.scheduler.connector
        look_up = connector.get_num_new_matched_tokens

        def miss_if_pending(*arguments):
            tokens, is_async = look_up(*arguments)
            return tokens or 0, is_async

        return patch.object(connector, "get_num_new_matched_tokens", miss_if_pending)

    def count_dropped_chunks(self):
        return sum(
            metric.value
            for metric in self._llm.get_metrics()
            if metric.name == "vllm:pinfold_chunks" and metric.labels["outcome"] == "dropped"
        )


def start_simulated_engine(model, **options):
    SimulatedEngine(model, **options)
    return True


def repeat_long_prompt(model, prompt_tokens, **options):
    """Return the tokens of a repeated prompt that vLLM's own cache has, and that pinfold has."""
    engine = SimulatedEngine(model, **options)
    assert engine.is_extensible, "vLLM has fallen back from its default start"
    prompt = make_prompt(1, prompt_tokens)
    assert engine.ask(prompt) == [0]
    [own] = engine.ask(prompt, is_cold=False)
    [loaded] = engine.ask(prompt)
    return own, loaded


def queue_eight_prompts(model, step_s, copy_s, **options):
    """Serve them together on a busy device with slow copies, and then again from the cluster."""
    engine = SimulatedEngine(model, kv_cache_bytes=1 << 30, **options)
    engine.ask(make_prompt("warm-up"))
    prompts = [make_prompt(number, 3_000 + 137 * number) for number in range(8)]
    engine.device.token_s = step_s / SIMULATED_ENGINE["max_num_batched_tokens"]
    engine.device.copy_s = copy_s
    with engine.admit_in_order():
        engine.ask(*prompts, tokens=4)
    idle_waits_s = list(engine.device.idle_waits_s)
    engine.device.token_s = engine.device.copy_s = 0
    cached = engine.ask(*prompts)
    return {
        "cached": cached,
        "idle_waits_s": idle_waits_s,
        "dropped": engine.count_dropped_chunks(),
    }


def use_pool_on_second_device():
    """Fill, send, view and read blocks of an embedded node whose pool is on cuda:1."""
    kv = torch.rand(2, 32, 32)
    pool = torch.empty(8, 32, 32, device="cuda:1")
    layout = pinfold.Layout(kv.dtype, kv.shape[1:])
    filled, sent = (pinfold.Key("t", "m", "1", layout, name, 1) for name in "ab")
    operations = ctypes.c_long.in_dll(RUNTIME, "operations")
    with start_threads(pool) as (cache, node):
        with cache.reserve(node, filled, kv[0].nbytes) as group:
            group.blocks[0].copy_(kv[0])
            group.seal()
        cache.put_cache(sent, [kv[1]])
        assert cache.get_cache(filled).data[0] == kv[0].numpy().tobytes()
        with node.view(cache.pin_prefix([filled, sent])) as view:
            for block, page, source in zip(view.blocks, view.pages, kv, strict=True):
                assert block.data_ptr() == pool[page].data_ptr()
                assert torch.equal(block.cpu(), source)
            operations.value = 0
        assert operations.value == 2, "a release waits for its stream, and then for the device"
    return list_contexts()


def use_cache_on_second_device(tier, can_pin):
    """Store and load tensors of cuda:1, in threads that never select a device."""
    set_runtime_flag("fail_host_alloc", not can_pin)
    kv = torch.rand(3, 2, 61, 32)
    layout = pinfold.Layout(kv.dtype, kv.shape[1:])
    first, second = (pinfold.Key("t", "m", "1", layout, name, len(kv)) for name in "ab")
    target = torch.zeros(kv.shape, device="cuda:1")
    hbm = "2MiB" if tier is pinfold.Tier.HBM else 0
    with pinfold.LocalCache("8MiB", hbm=hbm, device="cuda:1") as cache:
        cache.put_cache(first, list(kv.to("cuda:1")), tier=tier)
        assert b"".join(cache.get_cache(first).data) == kv.numpy().tobytes()
        cache.put_cache(second, list(kv), tier=tier)
        assert cache.submit_get_into(second, target).result().tier is tier
    assert torch.equal(target.add_(1).cpu(), kv + 1)  # a pending error would fail this kernel
    return list_contexts()
