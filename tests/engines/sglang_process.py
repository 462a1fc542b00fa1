"""A whole SGLang engine with HiCache on the CPU, started with SGLang's command-line flags.

`test_sglang_engine.start_engines` starts it. The parts that need a GPU or a compiler are replaced:
the GPU packages, device events, pinned memory, the two copies between the device pool and the host
pool, and the page hash.
"""

import argparse
import hashlib
import multiprocessing
import os
import signal
import socket
import sys
import traceback
from array import array
from multiprocessing.connection import Connection
from threading import Thread

import torch
from safetensors.torch import load_file
from torch import distributed

from tests.engines.test_sglang import install_import_stubs

GREEDY = {"temperature": 0, "max_new_tokens": 8, "ignore_eos": True}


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


def encode_page(tokens):
    """Encode as SGLang's radix tree does, which computes the hashes of the pages to store."""
    if max(tokens) >= 2**32:  # the tokens of an image contain its hash
        return b"\xff" + array("Q", tokens).tobytes()
    return array("I", tokens).tobytes()


def hash_pages(tokens, prior, page_size=None):
    tokens = list(tokens)
    hashes = []
    step = page_size or len(tokens)
    for start in range(0, len(tokens), step):
        page = encode_page(tokens[start : start + step])
        prior = hashlib.sha256((prior or b"") + page).digest()
        hashes.append(prior.hex())
    return hashes if page_size else hashes[0]


def without_pinning(create):
    def create_unpinned(*args, **options):
        options.pop("pin_memory", None)
        return create(*args, **options)

    return create_unpinned


def replace_gpu_code_with_stubs():
    install_import_stubs()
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


def assert_flags(running, flags):
    """Assert that a scheduler's settings have each flag that is a switch, a number or a name."""
    from sglang.srt.server_args import ServerArgs

    parser = argparse.ArgumentParser()
    ServerArgs.add_cli_args(parser)
    parsed = vars(parser.parse_args(flags))
    assert running["disable_overlap_schedule"] == parsed["disable_overlap_schedule"]
    for flag in flags:
        action = parser._option_string_actions.get(flag.partition("=")[0])
        if action and isinstance(asked := parsed[action.dest], int | float | str):
            found = running[action.dest]
            assert found in (asked, "<redacted>"), f"the engine runs with {found!r} despite {flag}"


class Engine:
    """An SGLang engine whose public methods `forked.EngineProxy` calls by name, through a pipe."""

    def start(self, flags):
        from sglang.srt.entrypoints import engine
        from sglang.srt.managers import load_snapshot
        from sglang.srt.server_args import prepare_server_args

        # SGLang's LoRA layers ask for pinned memory.
        torch.Tensor.pin_memory = lambda tensor: tensor
        for name in ("tensor", "zeros", "zeros_like", "empty"):
            setattr(torch, name, without_pinning(getattr(torch, name)))
        # Each idle scheduler would otherwise keep a core busy.
        args = prepare_server_args([*flags, "--sleep-on-idle"])
        # SGLang would leave this file in /dev/shm.
        load_snapshot.shm_path_for = lambda _: f"{args.file_storage_path}.loads"
        # PyTorch's default TCP rendezvous would listen on every interface.
        rendezvous = f"file://{args.file_storage_path}.rendezvous"
        os.environ["SGLANG_DISTRIBUTED_INIT_METHOD_OVERRIDE"] = rendezvous
        self.sglang = engine.Engine(server_args=args)
        for running in self.sglang.get_server_info()["internal_states"]:
            assert_flags(running, flags)

    def run(self, function):
        """Call a module-level function in the engine's process, which the scheduler inherits."""
        return function(self)

    def generate(self, prompts):
        """Run prompts concurrently, and return each one's cached token count and output tokens."""
        answers = self.sglang.generate(input_ids=prompts, sampling_params=GREEDY)
        return [(each["meta_info"]["cached_tokens"], each["output_ids"]) for each in answers]

    def ask(self, **request):
        answer = self.sglang.generate(**request, sampling_params=GREEDY, return_logprob=True)
        return {
            "cached": answer["meta_info"]["cached_tokens"],
            "tokens": answer["output_ids"],
            "logprobs": [value for value, *_ in answer["meta_info"]["output_token_logprobs"]],
        }

    def call(self, method, *args, **kwargs):
        """Call a method of SGLang's Python API, and return whether it succeeded."""
        return has_succeeded(getattr(self.sglang, method)(*args, **kwargs))

    def post(self, handler, request_type="", **fields):
        """Call the handler behind one of SGLang's HTTP routes, and return whether it succeeded."""
        from sglang.srt.managers import io_struct

        handle = getattr(self.sglang.tokenizer_manager, handler)
        if request_type:
            response = handle(getattr(io_struct, request_type)(**fields))
        else:
            response = handle(**fields)
        return has_succeeded(self.sglang.loop.run_until_complete(response))

    def send_tensors(self, folder, **options):
        tensors = load_file(folder / "model.safetensors")
        return self.call("update_weights_from_tensor", list(tensors.items()), **options)

    def broadcast_tensors(self, folder):
        """Send the weights as a trainer does, through a process group on loopback."""
        from sglang.srt.utils import init_custom_process_group

        tensors = load_file(folder / "model.safetensors")
        listener = socket.create_server(("127.0.0.1", 0))
        address = listener.getsockname()

        def train():
            server = distributed.TCPStore(*address, 2, True, master_listen_fd=listener.detach())
            store = distributed.PrefixStore("trainer", server)
            group = init_custom_process_group(
                "gloo", world_size=2, rank=0, store=store, group_name="trainer"
            )
            for tensor in tensors.values():
                group.broadcast([tensor]).wait()

        Thread(target=train, daemon=True).start()
        assert self.call("init_weights_update_group", *address, 1, 2, "trainer", "gloo")
        return self.call(
            "update_weights_from_distributed",
            names=list(tensors),
            dtypes=["float32"] * len(tensors),
            shapes=[list(tensor.shape) for tensor in tensors.values()],
            group_name="trainer",
        )


def has_succeeded(result):
    """SGLang returns nothing, a tuple that starts with the outcome, or a response."""
    return result[0] if isinstance(result, tuple) else getattr(result, "success", True)


def serve_engine_calls(pipe, log):
    for stream in (1, 2):
        os.dup2(os.open(log, os.O_WRONLY | os.O_APPEND), stream)
    engine = Engine()
    while True:
        method, args, kwargs = pipe.recv()
        try:
            pipe.send((getattr(engine, method)(*args, **kwargs), ""))
        except Exception:  # noqa: BLE001  # re-raised in the test process
            pipe.send((None, traceback.format_exc()))


def main():
    """Fork an engine for each argument, which is `DESCRIPTOR:LOG`."""
    replace_gpu_code_with_stubs()
    # Imported before the forks, to save time.
    import sglang.srt.entrypoints.engine
    import sglang.srt.models.registry  # noqa: F401

    for argument in sys.argv[1:]:
        descriptor, _, log = argument.partition(":")
        with Connection(int(descriptor)) as pipe:
            multiprocessing.Process(target=serve_engine_calls, args=(pipe, log)).start()
    # The end of one engine ends all, so that no test waits for a pipe that a sibling keeps open.
    os.wait()
    os.killpg(0, signal.SIGKILL)


if __name__ == "__main__":
    main()
