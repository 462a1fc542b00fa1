"""A whole SGLang engine with HiCache on the CPU, started with SGLang's command-line flags.

Each input line is a JSON list of prompts, and each output line has their results. The parts that
need a GPU or a compiler are replaced: the GPU packages, device events, the two copies between the
device pool and the host pool, and the page hash.
"""

import hashlib
import json
import multiprocessing
import os
import sys
from array import array

import torch
import transformers.image_utils  # noqa: F401  must see that torchvision is absent

from tests.engines.test_sglang import Stands, StubImportHook


class FinishedEvent:
    """An event or stream of a device that completes all work immediately."""

    def __init__(self, *_, **__): ...

    def __getattr__(self, name):
        return lambda *_, **__: {"query": True, "elapsed_time": 0.0}.get(name)


def copy_to_device(pool, _device_pool, host, device, layer, *_, **__):
    pool.device_k_buffers[layer][device] = pool.k_buffer[host, layer]
    pool.device_v_buffers[layer][device] = pool.v_buffer[host, layer]


def copy_to_host(pool, _device_pool, host, device, *_):
    pool.k_buffer[host] = torch.stack([each[device] for each in pool.device_k_buffers], 1)
    pool.v_buffer[host] = torch.stack([each[device] for each in pool.device_v_buffers], 1)


def hash_pages(tokens, prior, page_size=None):
    tokens, hashes = array("I", list(tokens)), []
    step = page_size or len(tokens)
    for start in range(0, len(tokens), step):
        prior = hashlib.sha256((prior or b"") + tokens[start : start + step].tobytes()).digest()
        hashes.append(prior.hex())
    return hashes if page_size else hashes[0]


def replace_gpu_code_with_stubs():
    sys.meta_path.append(StubImportHook())
    needs_torchvision = "sglang.srt.multimodal.exact_gpu_image_preprocess"  # since SGLang 1.0
    sys.modules[needs_torchvision] = Stands(needs_torchvision)
    torch.cpu.Event = torch.cpu.Stream = torch.cpu.current_stream = FinishedEvent
    # The scheduler process must be forked, so that it inherits the replacements.
    multiprocessing.set_start_method("fork")
    multiprocessing.set_start_method = lambda *_, **__: None

    from sglang.srt.mem_cache import utils
    from sglang.srt.mem_cache.cpp_utils import native_hash
    from sglang.srt.mem_cache.pool_host import base, common
    from sglang.srt.mem_cache.pool_host.mha import MHATokenToKVPoolHost

    base.HICACHE_HOST_MEMORY_RESERVE_BYTES = 0
    common._cuda_host_register = lambda *_, **__: None
    native_hash.ensure_native_hash = lambda: None
    utils.get_native_hash = hash_pages
    MHATokenToKVPoolHost.load_to_device_per_layer = copy_to_device
    MHATokenToKVPoolHost.backup_from_device_all_layer = copy_to_host


def main():
    output = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)  # keep SGLang's own output out of the results
    replace_gpu_code_with_stubs()

    from sglang.srt.entrypoints.engine import Engine
    from sglang.srt.managers import load_snapshot
    from sglang.srt.server_args import prepare_server_args

    args = prepare_server_args(sys.argv[1:])
    # SGLang would leave this file in /dev/shm.
    load_snapshot.shm_path_for = lambda _: f"{args.file_storage_path}.loads"
    engine = Engine(server_args=args)
    sampling = {"temperature": 0, "max_new_tokens": 8, "ignore_eos": True}
    for line in sys.stdin:
        answers = engine.generate(input_ids=json.loads(line), sampling_params=sampling)
        results = [(each["meta_info"]["cached_tokens"], each["output_ids"]) for each in answers]
        print(json.dumps(results), file=output, flush=True)


if __name__ == "__main__":
    main()
