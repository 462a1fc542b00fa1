"""A checksum of all bytes of a running engine's weights, on any device.

Each device reads its own weights (`tensor_checksums.py`). Kernels choose their own formats, so
equal weights have equal checksums only in engines with the same kernels and parallel layout.

The checksum covers the parameters and persistent buffers of the model and its draft model. vLLM's
CPU kernels hide the weights of linear layers, so there it covers each layer's output for 16 fixed
inputs.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Any, Final

import torch

from pinfold.engines.identity.model import hash_json_value
from pinfold.engines.identity.tensor_checksums import compute_tensor_checksums

PROBE_ROWS: Final = 16
MATRIX_NAME: Final = re.compile(r".*weight(_packed)?")
"""The name of a layer's main parameter. Others, such as zero points, can be empty if unused."""


def compute_weight_checksum(models: Iterable[Any]) -> str:
    """Return a checksum of the parameters and persistent buffers of torch modules."""
    with torch.inference_mode():
        tensors = [
            tensor
            for model in models
            for module in model.modules()
            for weight in _list_weights(module)
            for tensor in _list_plain_tensors(weight)
        ]
        checksums = compute_tensor_checksums(tensors)
    return hash_json_value([[[each.dtype, each.shape] for each in tensors], checksums])


def find_hidden_weight(models: Iterable[Any]) -> str:
    """Return the name of a layer whose weights the checksum does not cover, or ""."""
    for model in models:
        for name, module in model.named_modules():
            if _hides_weight(module):
                return name or type(module).__name__
    return ""


def _hides_weight(module: Any) -> bool:
    """A kernel that takes a matrix over leaves an empty parameter, another object, or nothing."""
    parameters = dict(module.named_parameters(recurse=False))
    if any(each.is_meta for each in parameters.values()):
        return True
    if _is_probed(module):
        return False
    matrices = [each for name, each in parameters.items() if MATRIX_NAME.fullmatch(name)]
    matrices += _list_unregistered_matrices(module)
    if not matrices:
        return _needs_matrix(module)
    return not all(list(_list_plain_tensors(each)) for each in matrices)


def _needs_matrix(module: Any) -> bool:
    """vLLM's linear layers, embeddings and experts have both. A LoRA wrapper only forwards them."""
    return hasattr(module, "quant_method") and hasattr(type(module), "weight_loader")


def _list_unregistered_matrices(module: Any) -> list[Any]:
    """A fused layer can keep its matrix in a plain attribute, as DeepSeek's indexer does."""
    attributes = vars(module).items() if _needs_matrix(module) else ()
    return [
        each
        for name, each in attributes
        if MATRIX_NAME.fullmatch(name) and isinstance(each, torch.Tensor)
    ]


def _is_probed(module: Any) -> bool:
    """vLLM's CPU kernels keep a linear layer's weight, so only its output shows it."""
    return hasattr(module, "cpu_linear") and not module.weight.numel()


def _list_weights(module: Any) -> Iterator[Any]:
    yield from module.parameters(recurse=False)
    yield from _list_unregistered_matrices(module)
    # The other buffers are tables and workspaces, which change without an update.
    for name, buffer in module.named_buffers(recurse=False):
        if name not in module._non_persistent_buffers_set:
            yield buffer
    if _is_probed(module):
        shape = PROBE_ROWS, getattr(module, "input_size_per_partition", module.input_size)
        probe = torch.randn(shape, generator=torch.Generator().manual_seed(0), device="cpu")
        yield module.cpu_linear(probe.to(module.params_dtype), module.weight, None)


def _list_plain_tensors(weight: Any) -> Iterator[Any]:
    """Unwrap quantized and shared weights, which keep their bytes in inner tensors."""
    if hasattr(weight, "__tensor_flatten__"):
        for name in weight.__tensor_flatten__()[0]:
            yield from _list_plain_tensors(getattr(weight, name))
    elif hasattr(weight, "partitions"):
        yield from weight.partitions.values()
    elif weight.numel() and not weight.is_meta:  # in the middle of an update, weights are meta
        yield weight
