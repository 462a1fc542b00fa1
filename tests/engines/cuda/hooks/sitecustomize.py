"""Supplies the results that the stand-in runtime's empty kernels do not compute.

Python imports this module at start in every process of `tests/engines/cuda/run`.
"""

import ctypes
import os
import sys
import threading
from importlib.machinery import PathFinder
from inspect import unwrap

COMPUTED_MODULES = ("pinfold.", "tests.", "benchmarks.")
SAMPLED_TOKEN = 5


def compute_own_operations_on_host(torch):
    """Run each CUDA operation of this project twice: for its CUDA calls, then for its values."""
    from torch.utils._pytree import tree_leaves, tree_map

    def is_on_device(value):
        return isinstance(value, torch.Tensor) and value.is_cuda

    def view_on_host(value):
        if isinstance(value, torch.device | str) and str(value).startswith("cuda"):
            return "cpu"
        if not is_on_device(value):
            return value
        memory = value.untyped_storage()
        alias = torch._C._construct_storage_from_data_pointer(
            memory.data_ptr(), torch.device("cpu"), memory.nbytes()
        )
        view = torch.empty(0, dtype=value.dtype, device="cpu")
        return view.set_(alias, value.storage_offset(), value.shape, value.stride())

    class ComputeOnHost(torch.overrides.TorchFunctionMode):
        def __torch_function__(self, function, types, args=(), kwargs=None):
            if function.__name__ in {"copy_", "cpu"}:
                function = unwrap(function)  # or `RealGpu` would count a transfer twice
            result = function(*args, **kwargs or {})
            if not sys._getframe(1).f_globals["__name__"].startswith(COMPUTED_MODULES):
                return result
            reads_values = function.__name__ in {"equal", "allclose", "tolist", "__setitem__"}
            if not (reads_values or isinstance(result, torch.Tensor)) or not any(
                map(is_on_device, tree_leaves((args, kwargs, result)))
            ):
                return result
            args, kwargs = tree_map(view_on_host, (args, kwargs or {}))
            computed = function(*args, **kwargs)
            if reads_values:
                return computed
            if computed.data_ptr() != result.data_ptr():
                view_on_host(result).copy_(computed.detach())
            return result

    def run_thread(thread, run=threading.Thread.run):
        with ComputeOnHost():
            run(thread)

    threading.Thread.run = run_thread
    ComputeOnHost().__enter__()


def view_words(address, count):
    return (ctypes.c_int64 * count).from_address(address)


def hash_blocks(blocks, data, stride, size, _constants, _sums, checksums, *_):
    from xxhash import xxh3_64_intdigest

    for block in range(blocks):
        memory = (ctypes.c_char * size).from_address(data + block * stride)
        view_words(checksums, blocks)[block] = xxh3_64_intdigest(memory) % 2**63


def copy_segments(count, data, stride, segments, bounds, addresses, expected, found, is_gather, _):
    offsets = view_words(bounds, segments + 1)
    for number, address in enumerate(view_words(addresses, count)):
        block, segment = divmod(number, segments)
        in_buffer = data + block * stride + offsets[segment]
        size = offsets[segment + 1] - offsets[segment]
        if is_gather:
            ctypes.memmove(in_buffer, address, size)
        elif address and view_words(expected, count)[block] == view_words(found, count)[block]:
            ctypes.memmove(address, in_buffer, size)


DEVICE_PATH_KERNELS = {"_walk_sums": hash_blocks, "_copy_segments": copy_segments}


def skip_triton_kernels(jit):
    """Only vLLM's kernel for small uploads has an effect, and reports that it ran.

    With STAND_IN_DEVICE_PATH, so have pinfold's. Without it, the device path fails its self-test.
    """

    def run(kernel, *args, grid, **_):
        if os.environ.get("STAND_IN_DEVICE_PATH") and kernel.__name__ in DEVICE_PATH_KERNELS:
            DEVICE_PATH_KERNELS[kernel.__name__](grid[0], *args)
        if kernel.__name__ == "_swap_blocks_kernel":
            sources, targets, sizes = (tensor.cpu().tolist() for tensor in args[:3])
            for source, target, size in zip(sources, targets, sizes, strict=True):
                assert not (source | target | size) % 8, "the kernel copies aligned words"
                ctypes.memmove(target, source, size)
            print(f"upload kernel on {args[0].device}: {sum(sizes)} bytes", flush=True)

    jit.JITFunction.run = run


def skip_top_k_and_top_p(sampling):
    """It asks for the properties of a compiled kernel."""
    sampling.apply_top_k_top_p_triton = lambda logits, *_, **__: logits


def sample_constant_token(async_utils):
    """Give each request one token, unless the step leaves part of its prompt uncomputed."""
    initialize = async_utils.AsyncOutput.__init__

    def initialize_with_tokens(output, **options):
        initialize(output, **options)
        batch = sys._getframe(1).f_locals["input_batch"]
        computed = batch.num_computed_tokens_np[: batch.num_reqs] + batch.num_scheduled_tokens
        output.num_sampled_tokens_np[:] = computed >= batch.prefill_len_np[: batch.num_reqs]
        output.sampled_token_ids[:] = SAMPLED_TOKEN
        if output.logprobs_tensors is not None:
            output.logprobs_tensors.logprob_token_ids.fill_(SAMPLED_TOKEN)
            output.logprobs_tensors.logprobs.zero_()
            output.logprobs_tensors.selected_token_ranks.fill_(1)

    async_utils.AsyncOutput.__init__ = initialize_with_tokens


PATCHES = {
    "torch": compute_own_operations_on_host,
    "triton.runtime.jit": skip_triton_kernels,
    "vllm.v1.sample.ops.topk_topp_triton": skip_top_k_and_top_p,
    "vllm.v1.worker.gpu.async_utils": sample_constant_token,
}


class PatchAfterImport:
    @staticmethod
    def find_spec(name, path, target=None):
        spec = PathFinder.find_spec(name, path) if name in PATCHES else None
        if spec is not None:
            execute = spec.loader.exec_module
            spec.loader.exec_module = lambda module: (execute(module), PATCHES[name](module))
        return spec


sys.meta_path.insert(0, PatchAfterImport)
