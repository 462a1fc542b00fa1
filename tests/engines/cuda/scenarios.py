"""Scenarios on the stand-in runtime. Each needs a new process, because a context never closes.

A fork server imports this module once. The results come from the runtime's own variables.
"""

import ctypes

import torch
import vllm.v1.worker.gpu_worker  # noqa: F401  imported before the fork, to save time
from vllm import LLM, SamplingParams
from vllm.distributed.kv_transfer import ensure_kv_transfer_shutdown
from vllm.model_executor.models import registry

import pinfold
from tests.engines.forked import make_prompt
from tests.support.embed_hosts import start_threads
from tests.support.processes import wait_until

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


def serve_prompt_twice(model, can_pin=True, **options):
    """Start an engine, and send a prompt before and after a reset of its own prefix cache."""
    set_runtime_flag("fail_host_register", not can_pin)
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
        "peak_bytes": llm.collective_rpc(read_peak_device_bytes),
        "contexts": llm.collective_rpc(stop_connector_and_list_contexts),
    }
    core.shutdown()
    return result | {"scheduler_contexts": list_contexts()}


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
        assert operations.value == 1, "a release waits for the device"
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
