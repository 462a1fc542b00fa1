"""Finds changes to an engine's model that `weight_checksum.py` misses, or finds too slowly."""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from functools import partial
from types import FunctionType, MethodType
from typing import Any, Final

import torch

from pinfold.backends.tensors import view_storage_bytes
from pinfold.engines.identity.tensor_checksums import compute_tensor_checksums

LIBRARIES: Final = (sys.stdlib_module_names - {"unittest"}) | frozenset(
    """
    compressed_tensors flashinfer kernels nvtx torch transformers transformers_modules triton
    typing_extensions
    """.split()  # noqa: SIM905
)
"""The packages whose hooks and decorators an engine uses itself."""
FORWARDS: Final = ("forward", "_forward_method")
"""The attributes through which a layer computes. The second is that of the engines' operations."""
SAMPLE_BYTES: Final = 1_024
TABLE_NAMES: Final = ("cos_sin_cache", "inv_freq")
"""The endings of the rotary tables' names. transformers prefixes the kind of layer, if several."""
GROWING_ROPE_TYPES: Final = frozenset({"dynamic", "longrope"})
"""With these, transformers recomputes a table for the length of each input."""


def list_model_packages(models: Iterable[Any]) -> frozenset[str]:
    """Return the packages that define the layers of models, as a plugin's model has its own."""
    kinds = {type(module) for model in models for module in model.modules()}
    return frozenset(base.__module__.partition(".")[0] for kind in kinds for base in kind.__mro__)


def find_foreign_code(models: Iterable[Any], packages: Collection[str]) -> str:
    """Return the name of a layer with a hook or a `forward` from outside `packages`, or ""."""
    known = LIBRARIES | set(packages)
    shared = torch.nn.modules.module
    for hooks in (shared._global_forward_hooks, shared._global_forward_pre_hooks):
        if any(_is_foreign(each, known) for each in hooks.values()):
            return "every layer"
    seen = set[type]()
    for model in models:
        for name, module in model.named_modules():
            state = vars(module)
            functions = [state[each] for each in FORWARDS if each in state]
            functions += module._forward_hooks.values()
            functions += module._forward_pre_hooks.values()
            if type(module) not in seen:
                seen.add(type(module))
                functions.append(type(module).forward)
            if any(_is_foreign(each, known) for each in functions):
                return name or type(module).__name__
    return ""


def _is_foreign(function: Any, known: Collection[str]) -> bool:
    if isinstance(function, partial):
        return _is_foreign(function.func, known)
    if isinstance(function, MethodType):
        return _is_foreign(function.__func__, known)
    if isinstance(function, FunctionType):
        # `wraps` forges `__module__`. The code that `torch.fx` generates belongs to no module.
        origin = function.__globals__.get("__name__", "torch")
    else:
        origin = type(function).__module__
    if origin.partition(".")[0] not in known:
        return True
    wrapped = getattr(function, "__wrapped__", None)
    return wrapped is not None and _is_foreign(wrapped, known)


def checksum_rotary_tables(models: Iterable[Any], dtype: Any, device: Any) -> dict[str, str]:
    """Return a checksum of each table of positions, by name.

    An engine casts a table to the model's type and device when it needs to, so this does too.
    """
    checksums = {}
    for number, model in enumerate(models):
        for owner, module in model.named_modules():
            for name, table in _find_fixed_tables(module).items():
                [checksum] = compute_tensor_checksums([table.to(device, dtype).contiguous()])
                checksums[f"{number}.{owner}.{name}"] = checksum
    return checksums


def _find_fixed_tables(module: Any) -> dict[str, Any]:
    """Return those of a layer's own rotary tables that only a program would change."""
    tables = {
        name: table
        for name, table in module._buffers.items()
        if name.endswith(TABLE_NAMES) and table is not None and not table.is_meta
    }
    return tables if tables and not _has_growing_table(module) else {}


def _has_growing_table(module: Any) -> bool:
    rope_type = vars(module).get("rope_type")
    rope_types = rope_type.values() if isinstance(rope_type, dict) else [rope_type]
    return not GROWING_ROPE_TYPES.isdisjoint(rope_types)


def sample_weights(models: Iterable[Any]) -> bytes:
    """Return some bytes of each parameter and rotary table. A step of training changes many."""
    parts_by_device = defaultdict[Any, list[Any]](list)
    for tensor in _list_sampled_tensors(models):
        span = view_storage_bytes(tensor)
        middle = tensor.nbytes // 2
        parts_by_device[span.device].append(span[middle : middle + SAMPLE_BYTES])
    return b"".join(torch.cat(parts).cpu().numpy().tobytes() for parts in parts_by_device.values())


def _list_sampled_tensors(models: Iterable[Any]) -> Iterator[Any]:
    seen = set[int]()
    for model in models:
        for module in model.modules():
            for each in (*module._parameters.values(), *_find_fixed_tables(module).values()):
                if each is None or id(each) in seen:
                    continue
                seen.add(id(each))
                tensor = each.data
                # An engine computes some single values itself, such as the scales of its KV.
                if type(tensor) is torch.Tensor and tensor.numel() > 1 and not tensor.is_meta:
                    yield tensor
