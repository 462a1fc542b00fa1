"""Lets tensors on a CPU take each way in which a checksum of weights is computed."""

from functools import cache, partial

import pytest
import torch

from pinfold.backends.device import TRIAL_VARIABLE
from pinfold.engines.identity import tensor_checksums
from tests.support.cuda_double import IS_REAL

METHODS = ("host", "torch", "kernel")
"""A real GPU never takes the first, and runs the kernel instead of Triton's interpreter."""


def use_checksum_method(patch, method):
    if method == "host":
        return
    if not IS_REAL or method == "torch":
        on_cpu = partial(tensor_checksums._sum_on_device, device=torch.device("cpu"))
        patch.setattr(tensor_checksums, "_hash_on_host", on_cpu)
    patch.setenv(TRIAL_VARIABLE, "1")
    kinds = {"cpu", "cuda"} if method == "kernel" else set()
    patch.setattr(tensor_checksums, "KERNEL_DEVICES", kinds)
    choose_summer = cache(tensor_checksums._choose_summer.__wrapped__)
    patch.setattr(tensor_checksums, "_choose_summer", choose_summer)
    if method == "kernel":
        kernel = load_kernel(patch)
        device = torch.device("cuda:0" if IS_REAL else "cpu")
        assert choose_summer(device) is kernel.sum_rows, "the kernel has failed its own test"


def load_kernel(patch):
    """Return the kernel's module. Without a GPU, it runs in Triton's interpreter."""
    language = pytest.importorskip("triton.language", reason="needs Triton: make transformers")
    from triton.runtime.interpreter import InterpretedFunction

    from pinfold.engines.identity import weight_sums

    if not IS_REAL:
        # TRITON_INTERPRET counts only at the import, which an earlier test may have made.
        patch.setattr(weight_sums, "_sum_row", InterpretedFunction(weight_sums._sum_row.fn))
        # Interpreting this nested function too would leave Triton's compiler patched.
        add = language.standard._sum_combine
        patch.setattr(language, "sum", lambda values: language.reduce(values, 0, add))
    return weight_sums


def use_small_slices(patch, row_bytes=64):
    patch.setattr(tensor_checksums, "ROW_BYTES", row_bytes)
    patch.setattr(tensor_checksums, "SLICE_BYTES", 4 * row_bytes)
