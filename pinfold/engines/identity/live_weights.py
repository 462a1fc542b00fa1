"""Fingerprinting of a torch model's weights in memory.

Fine-tuning and adapters can make these weights differ from the checkpoint.
"""

from __future__ import annotations

from collections.abc import Iterator
from copy import copy
from typing import Any, Final, NamedTuple

import torch

from pinfold.backends.tensors import is_dense
from pinfold.engines.identity.model import Unidentified, hash_json_value
from pinfold.engines.identity.tensor_checksums import compute_tensor_checksums
from pinfold.engines.identity.tensor_hashes import hash_tensors
from pinfold.engines.versions import require_attributes

SWITCHES: Final = frozenset({"_active_adapter", "_disable_adapters", "merged_adapters", "scaling"})
"""Module attributes with which PEFT changes the output without changing a tensor."""
SCRATCH: Final = ("rope_deltas", "long_inv_freq")
"""Tensor attributes in which transformers keeps a result of an earlier forward pass."""
WRAPPED: Final = frozenset({"base_model", "model", "base_layer", "original_module"})
"""The attributes in which PEFT's modules keep a part of the base model. All others are adapters."""
FOUR_BIT_TENSOR: Final = "bitsandbytes.nn.modules.Params4bit"


class Stamp(NamedTuple):
    """A value that changes with a tensor's bytes, and with every write that torch counts."""

    identity: int
    address: int
    version: int
    dtype: torch.dtype
    shape: tuple[int, ...]
    checksum: str
    """Torch counts no write through `.data` or NumPy, and none of a fused optimizer."""


class Fingerprint(NamedTuple):
    digest: str
    """A hash of the weights and the adapter state, which is the same in every process."""
    stamps: dict[str, Stamp]
    switches: list[tuple[Any, dict[str, Any]]]
    """PEFT's modules, each with the values of its `SWITCHES`."""
    hooks: set[int]
    """The IDs of the model's forward hooks, which are all transformers' own."""
    next_hook: int
    """The ID that torch gives the next hook of any model."""
    revision: str
    """With a name, the digest has the checksums of the base weights instead of their hashes."""

    def has_lost_hook_since(self, earlier: Fingerprint) -> bool:
        """Return whether a hook was registered meanwhile that the model does not have now."""
        return not self.hooks.issuperset(range(earlier.next_hook, self.next_hook))

    def have_adapters_switched(self) -> bool:
        """Compare only the adapter state, which is fast enough for every token."""
        return any(not saved.items() <= vars(module).items() for module, saved in self.switches)


class LiveWeights:
    """A fingerprint of a model's parameters, buffers and other tensors.

    Each tensor is hashed once, and again when its address, version or checksum changes. With
    `revision`, the base weights get only their checksums, which need no download from a device.
    """

    def __init__(self, model: Any, revision: str = "", *, remembers: bool = False) -> None:
        self._model = model
        self._revision = revision
        self._remembers = remembers
        self._hashes: dict[Stamp, str] = {}

    def fingerprint(self) -> Fingerprint:
        """Return the fingerprint of the model's current weights and adapter state.

        Raises `Unidentified` if the model's output depends on more than its weights.
        """
        tensors = {}
        modules = []
        adapter_switches = []
        peft_modules = set()
        parametrized = set[str]()
        hooks: set[int] = set()
        next_hook = torch.utils.hooks.RemovableHandle.next_id
        for name, module in self._model.named_modules(remove_duplicate=False):
            _check_module(module)
            hooks.update(module._forward_hooks, module._forward_pre_hooks)
            settings = _copy_switches(module)
            if type(module).__module__.startswith("peft."):
                peft_modules.add(name)
                parametrized.update(_list_wrapped_parameters(name, module))
                adapter_switches += [(module, dict(settings))] if settings else []
            for field, value in _list_weights(module):
                if isinstance(value, torch.Tensor):
                    tensors[f"{name}.{field}"] = value
                elif value is not None:
                    settings[field] = value
            modules.append((type(module).__name__, settings))
        if not all(map(_can_hash_tensor, tensors.values())):
            raise Unidentified("the weights are offloaded, sharded or quantized")
        stamps = _stamp_tensors(tensors)
        # PEFT parametrizes these again in each pass, which torch counts as a write.
        for name in stamps.keys() & parametrized:
            stamps[name] = stamps[name]._replace(version=0)
        named = {
            stamps[name]
            for name, tensor in tensors.items()
            if self._revision and _is_base_weight(name, tensor, peft_modules)
        }
        hashes = self._hash_tensors(
            {stamp: tensors[name] for name, stamp in stamps.items() if stamp not in named}
        )
        hashes |= {stamp: f"{stamp.dtype} {stamp.shape} {stamp.checksum}" for stamp in named}
        digest = hash_json_value([modules, {name: hashes[stamp] for name, stamp in stamps.items()}])
        return Fingerprint(digest, stamps, adapter_switches, hooks, next_hook, self._revision)

    def _hash_tensors(self, tensors: dict[Stamp, Any]) -> dict[Stamp, str]:
        hashes = self._hashes
        if changed := {stamp: each for stamp, each in tensors.items() if stamp not in hashes}:
            checksums = [stamp.checksum for stamp in changed]
            digests = hash_tensors(list(changed.values()), checksums, remembers=self._remembers)
            hashes = hashes | dict(zip(changed, digests, strict=True))
            # Only the first weights are saved, or each step of a training run would be.
            self._remembers = False
        self._hashes = {stamp: hashes[stamp] for stamp in tensors}
        return dict(self._hashes)


def _list_wrapped_parameters(name: str, module: Any) -> list[str]:
    """Return the parameter to which a PEFT module adds LoRA directly, as for experts."""
    target = vars(module).get("parameter_name")
    inner = module.named_parameters(name) if target else ()
    return [path for path, _ in inner if path.endswith(f".base_layer.{target}")]


def _is_base_weight(name: str, tensor: Any, peft_modules: set[str]) -> bool:
    return isinstance(tensor, torch.nn.Parameter) and not _is_adapter(name, peft_modules)


def _is_adapter(tensor_name: str, peft_modules: set[str]) -> bool:
    """Return whether the nearest PEFT module above a tensor has it outside of what it wraps."""
    parts = tensor_name.split(".")
    for depth in reversed(range(len(parts)) if peft_modules else range(0)):
        if ".".join(parts[:depth]) in peft_modules:
            return parts[depth] not in WRAPPED
    return False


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


def _stamp_tensors(tensors: dict[str, Any]) -> dict[str, Stamp]:
    distinct = list({id(tensor): tensor for tensor in tensors.values()}.values())  # some are tied
    stamps = {
        id(tensor): Stamp(
            identity=id(tensor),
            address=tensor.data_ptr(),
            version=0 if tensor.is_inference() else tensor._version,
            dtype=tensor.dtype,
            shape=tuple(tensor.shape),
            checksum=checksum,
        )
        for tensor, checksum in zip(distinct, compute_tensor_checksums(distinct), strict=True)
    }
    return {name: stamps[id(tensor)] for name, tensor in tensors.items()}
