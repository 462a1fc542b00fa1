"""Fingerprinting of a torch model's weights in memory.

Fine-tuning and adapters can make these weights differ from the checkpoint.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from hashlib import sha256
from typing import Any, Final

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


class LiveWeights:
    """A fingerprint of a model's parameters and buffers.

    Each tensor is hashed once, and again when its address, version or sampled values change.
    """

    def __init__(self, model: Any) -> None:
        self._model = model
        self._hashes: dict[tuple[Any, ...], str] = {}

    def fingerprint(self) -> str:
        """Return a hash of the model's current weights and adapter state.

        Raises `Unidentified` if the model's output depends on more than its weights.
        """
        tensors = {}
        modules = []
        for name, module in self._model.named_modules(remove_duplicate=False):
            state = vars(module)
            for hook in (*module._forward_hooks.values(), *module._forward_pre_hooks.values()):
                if not getattr(hook, "__module__", "").startswith("transformers."):
                    raise Unidentified("the model has forward hooks")
            if module.training and (hasattr(module, "config") or state.get("p")):
                raise Unidentified("the model is in training mode; call model.eval()")
            if type(module).__module__.startswith("peft.") and hasattr(type(module), "merge"):
                _check_peft_layer(module)
            modules.append(
                (
                    type(module).__name__,
                    {switch: state[switch] for switch in SWITCHES if switch in state},
                )
            )
            for field, tensor in (*module._parameters.items(), *module._buffers.items()):
                if tensor is not None:
                    tensors[f"{name}.{field}"] = tensor
        if not all(
            type(each) in (torch.Tensor, torch.nn.Parameter) and is_dense(each)
            for each in tensors.values()
        ):
            raise Unidentified("the weights are offloaded, sharded or quantized")
        stamps = {
            name: _fingerprint_tensor_for_change_detection(tensor)
            for name, tensor in tensors.items()
        }
        hashes = self._hashes
        if changed := {
            stamp: tensors[name] for name, stamp in stamps.items() if stamp not in hashes
        }:
            for stream in Streams(changed.values()).by_device.values():
                stream.synchronize()
            with ThreadPoolExecutor(4) as threads:
                hashes = hashes | dict(
                    zip(changed, threads.map(_hash_tensor, changed.values()), strict=True)
                )
        self._hashes = {stamp: hashes[stamp] for stamp in stamps.values()}
        return hash_json_value([modules, {name: hashes[stamp] for name, stamp in stamps.items()}])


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
        tuple(sample.tolist()),
    )


def _hash_tensor(tensor: Any) -> str:
    hasher = sha256(f"{tensor.dtype} {tuple(tensor.shape)}".encode())
    hasher.update(tensor.detach().cpu().contiguous().view(-1).view(torch.uint8).numpy())
    return hasher.hexdigest()
