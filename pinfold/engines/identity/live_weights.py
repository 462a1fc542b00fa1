"""Fingerprinting of a torch model's weights in memory.

Fine-tuning and adapters can make these weights differ from the checkpoint.
"""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from copy import copy
from hashlib import sha256
from typing import Any, Final, NamedTuple

import torch

from pinfold.backends.tensors import Streams, is_dense
from pinfold.engines.identity.model import Unidentified, hash_json_value
from pinfold.engines.versions import require_attributes

SAMPLES: Final = 16
"""The number of values per tensor that are compared on each call.

Sampling is needed because writes through `.data` bypass torch's version counter.
"""
SWITCHES: Final = frozenset({"_active_adapter", "_disable_adapters", "merged_adapters", "scaling"})
"""Module attributes with which PEFT changes the output without changing a tensor."""
SCRATCH: Final = ("rope_deltas", "long_inv_freq")
"""Tensor attributes in which transformers keeps a result of an earlier forward pass."""
FOUR_BIT_TENSOR: Final = "bitsandbytes.nn.modules.Params4bit"


class Fingerprint(NamedTuple):
    digest: str
    """A hash of the weights and the adapter state, which is the same in every process."""
    stamps: dict[str, tuple[Any, ...]]
    """For each tensor, a value that changes with every write that torch counts."""
    switches: list[tuple[Any, dict[str, Any]]]
    """PEFT's modules, each with the values of its `SWITCHES`."""

    def have_adapters_switched(self) -> bool:
        """Compare only the adapter state, which is fast enough for every token."""
        return any(not saved.items() <= vars(module).items() for module, saved in self.switches)


class LiveWeights:
    """A fingerprint of a model's parameters, buffers and other tensors.

    Each tensor is hashed once, and again when its address, version or sampled values change.
    """

    def __init__(self, model: Any) -> None:
        self._model = model
        self._hashes: dict[tuple[Any, ...], str] = {}

    def fingerprint(self) -> Fingerprint:
        """Return the fingerprint of the model's current weights and adapter state.

        Raises `Unidentified` if the model's output depends on more than its weights.
        """
        tensors = {}
        modules = []
        adapter_switches = []
        for name, module in self._model.named_modules(remove_duplicate=False):
            _check_module(module)
            settings = _copy_switches(module)
            if type(module).__module__.startswith("peft.") and settings:
                adapter_switches.append((module, dict(settings)))
            for field, value in _list_weights(module):
                if isinstance(value, torch.Tensor):
                    tensors[f"{name}.{field}"] = value
                elif value is not None:
                    settings[field] = value
            modules.append((type(module).__name__, settings))
        if not all(map(_can_hash_tensor, tensors.values())):
            raise Unidentified("the weights are offloaded, sharded or quantized")
        stamps = {
            name: _fingerprint_tensor_for_change_detection(tensor)
            for name, tensor in tensors.items()
        }
        hashes = self._hashes
        if changed := {
            stamp: tensors[name] for name, stamp in stamps.items() if stamp not in hashes
        }:
            Streams(changed.values()).wait()
            with ThreadPoolExecutor(4) as threads:
                hashes = hashes | dict(
                    zip(changed, threads.map(_hash_tensor, changed.values()), strict=True)
                )
        self._hashes = {stamp: hashes[stamp] for stamp in stamps.values()}
        digest = hash_json_value([modules, {name: hashes[stamp] for name, stamp in stamps.items()}])
        return Fingerprint(digest, stamps, adapter_switches)


def _check_module(module: Any) -> None:
    hooks = (
        *module._forward_hooks.values(),
        *module._forward_pre_hooks.values(),
        *torch.nn.modules.module._global_forward_hooks.values(),
        *torch.nn.modules.module._global_forward_pre_hooks.values(),
    )
    if not all(getattr(hook, "__module__", "").startswith("transformers.") for hook in hooks):
        raise Unidentified("the model has forward hooks")
    if module.training and (hasattr(module, "config") or vars(module).get("p")):
        raise Unidentified("the model is in training mode; call model.eval()")
    if type(module).__module__.startswith("peft.") and hasattr(type(module), "merge"):
        _check_peft_layer(module)


def _copy_switches(module: Any) -> dict[str, Any]:
    state = vars(module)
    return {switch: copy(state[switch]) for switch in SWITCHES if switch in state}


def _list_weights(module: Any) -> Iterator[tuple[str, Any]]:
    """Yield a module's own tensors by name, and the values that describe their quantization."""
    state = vars(module).copy()  # another thread's call may add an attribute
    for name, parameter in module._parameters.items():
        yield name, parameter
        if quantization := getattr(parameter, "quant_state", None):
            yield from _list_quantization_state(name, quantization)
    for name, buffer in module._buffers.items():
        # Each pass of LongRoPE overwrites this buffer, in its short range with `original_inv_freq`.
        if name != "inv_freq" or state.get("rope_type") != "longrope":
            yield name, buffer
    for name, value in state.items():
        if isinstance(value, torch.Tensor) and name not in SCRATCH:
            yield name, value


def _list_quantization_state(prefix: str, quantization: Any) -> Iterator[tuple[str, Any]]:
    for name, value in vars(quantization).items():
        if type(value) is type(quantization):  # double quantization
            yield from _list_quantization_state(f"{prefix}.{name}", value)
        else:
            yield f"{prefix}.{name}", value


def _can_hash_tensor(tensor: Any) -> bool:
    kind = type(tensor)
    is_plain = kind in (torch.Tensor, torch.nn.Parameter)
    is_four_bit = f"{kind.__module__}.{kind.__name__}" == FOUR_BIT_TENSOR
    return (is_plain or is_four_bit) and is_dense(tensor)


def _check_peft_layer(layer: Any) -> None:
    """Raise RuntimeError if PEFT has renamed an attribute that affects the layer's output."""
    require_attributes("PEFT", layer, "_active_adapter", "_disable_adapters", "merged_adapters")
    if hasattr(layer, "lora_A"):
        require_attributes("PEFT", layer, "scaling", "lora_variant")


def _fingerprint_tensor_for_change_detection(tensor: Any) -> tuple[Any, ...]:
    sample = tensor.detach().reshape(-1)[:: tensor.numel() // SAMPLES | 1]
    version = 0 if tensor.is_inference() else tensor._version
    return (
        id(tensor),
        tensor.data_ptr(),
        version,
        tensor.dtype,
        tensor.shape,
        repr(sample.tolist()),  # as text, because NaN is not equal to itself
    )


def _hash_tensor(tensor: Any) -> str:
    hasher = sha256(f"{tensor.dtype} {tuple(tensor.shape)}".encode())
    hasher.update(tensor.detach().cpu().contiguous().view(-1).view(torch.uint8).numpy())
    return hasher.hexdigest()
