"""Identifies a LoRA adapter in each worker, as vLLM reads its files."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator, Sequence
from copy import copy
from functools import wraps
from typing import Any, Final, NamedTuple

import torch
from vllm.lora.request import LoRARequest
from vllm.lora.utils import get_adapter_absolute_path
from vllm.lora.worker_manager import WorkerLoRAManager

from pinfold.engines.identity import Unidentified, Weights, identify_model_weights
from pinfold.engines.identity.tensor_checksums import compute_tensor_checksums
from pinfold.engines.vllm.model import log, require_vllm_attributes

CONTENT: Final = "pinfold_content"
"""The attribute of vLLM's loaded adapter with its `Content`. One from another source has none."""
CHECKSUMS: Final = "pinfold_checksums"
"""The attribute with the `Checksums` that it had when it was first looked at."""


class Content(NamedTuple):
    """What determines the weights of a loaded adapter."""

    weights: Weights | None
    """None if they are unknown."""
    is_3d: bool = False
    """The layout in which the weights of experts are read."""
    problem: str = ""
    """Why the weights are unknown."""

    @classmethod
    def unknown(cls, problem: str) -> Content:
        return cls(None, problem=problem)


class Checksums(NamedTuple):
    """Checksums of the tensors of a loaded adapter."""

    on_host: list[str]
    in_slot: list[str] | None
    """None if the adapter has no slot on the device, or the weights are asleep."""

    def is_written_since(self, earlier: Checksums) -> bool:
        both_in_slots = self.in_slot is not None and earlier.in_slot is not None
        return self.on_host != earlier.on_host or (
            both_in_slots and self.in_slot != earlier.in_slot
        )


def identify_files(lora: Any) -> Content:
    """Identify the files that vLLM would read now. Like vLLM, this downloads a hub adapter."""
    try:
        folder = get_adapter_absolute_path(lora.lora_path)
    except (OSError, ValueError, RuntimeError) as error:
        return Content.unknown(f"cannot find {lora.lora_path}: {error}")
    try:
        return Content(identify_model_weights(folder, log=log), lora.is_3d_lora_weight)
    except Unidentified as error:
        return Content.unknown(str(error))


def watch_reads(worker: Any) -> None:
    """Runs in each worker, before it has loaded any adapter."""
    require_vllm_attributes(
        worker, "add_lora", "model_runner.lora_manager._adapter_manager.list_adapters"
    )
    manager = worker.model_runner.lora_manager._adapter_manager
    require_vllm_attributes(manager, "lora_index_to_id", "modules")
    require_vllm_attributes(WorkerLoRAManager, "_load_adapter")
    if not hasattr(WorkerLoRAManager._load_adapter, "identifies_content"):
        WorkerLoRAManager._load_adapter = _wrap_to_identify(WorkerLoRAManager._load_adapter)


def _wrap_to_identify(load_adapter: Callable[[Any, Any], Any]) -> Callable[[Any, Any], Any]:
    @wraps(load_adapter)
    def load_and_identify(manager: Any, lora_request: Any) -> Any:
        if type(lora_request) is not LoRARequest:  # a subclass can bring tensors instead of files
            return load_adapter(manager, lora_request)
        # A hub adapter's folder is that of one commit, whatever another process downloads later.
        folder = get_adapter_absolute_path(lora_request.lora_path)
        resolved = copy(lora_request)
        resolved.lora_path = folder
        content = identify_files(resolved)
        if content.weights is None:  # vLLM's error must have the caller's path
            resolved = lora_request
        adapter = load_adapter(manager, resolved)
        _detach_from_files(adapter)
        if identify_files(resolved) != content:
            content = Content.unknown(f"{folder} changed while it was being read")
        setattr(adapter, CONTENT, content)
        return adapter

    vars(load_and_identify)["identifies_content"] = True
    return load_and_identify


def _detach_from_files(adapter: Any) -> None:
    """Tensors that vLLM has not pinned can map a file, and change when it is overwritten."""
    for layer in adapter.loras.values():
        for name in ("lora_a", "lora_b"):
            tensor = getattr(layer, name)
            if tensor is not None and not tensor.is_pinned():
                setattr(layer, name, tensor.clone())


def disown_written_adapters(worker: Any, numbers: Container[int] | None, is_awake: bool) -> None:
    """Runs in each worker. Compare these adapters, or with None all, with their first checksums.

    Every new adapter gets its first ones. A changed one has no name until vLLM reads it again.
    """
    manager = worker.model_runner.lora_manager._adapter_manager
    for number, adapter in manager.list_adapters().items():
        content = getattr(adapter, CONTENT, None)
        if content is None or content.weights is None:
            continue
        first = getattr(adapter, CHECKSUMS, None)
        if first is not None and numbers is not None and number not in numbers:
            continue
        try:
            current = _checksum_adapter(manager, number, adapter, is_awake=is_awake)
        except Exception:  # noqa: BLE001  # a device without free memory must not fail a request
            log.exception("pinfold: cannot compute a checksum of a LoRA adapter")
            setattr(adapter, CONTENT, Content.unknown("its tensors could not be read"))
            continue
        if first is not None and current.is_written_since(first):
            setattr(adapter, CONTENT, Content.unknown("a program has written to its tensors"))
        elif first is None or first.in_slot is None:
            setattr(adapter, CHECKSUMS, current)


def _checksum_adapter(manager: Any, number: int, adapter: Any, *, is_awake: bool) -> Checksums:
    matrices = [(each.lora_a, each.lora_b) for each in adapter.loras.values()]
    on_host = compute_tensor_checksums(list(_list_tensors(matrices)))
    slots = manager.lora_index_to_id
    if not (is_awake and number in slots):
        return Checksums(on_host, None)
    in_slot = [
        tensor[slots.index(number)]
        for layer in manager.modules.values()
        for name, value in vars(layer).items()
        if name.endswith("_stacked")
        for tensor in _list_tensors(value)
        if len(tensor) == len(slots)  # experts also have views of single slots
    ]
    return Checksums(on_host, compute_tensor_checksums(in_slot))


def _list_tensors(value: Any) -> Iterator[Any]:
    if isinstance(value, torch.Tensor):
        yield value
    elif isinstance(value, list | tuple):
        for each in value:
            yield from _list_tensors(each)


def load_and_report(worker: Any, loras: Sequence[Any]) -> dict[int, Content]:
    """Runs in each worker. Load these adapters, and return all that it then holds, by ID.

    An ID whose load has failed is left out. vLLM's own step then fails as it does without pinfold.
    """
    failed = set()
    for lora in loras:
        try:
            worker.add_lora(lora)
        except Exception:  # noqa: BLE001  # it would leave the other workers' responses unread
            log.exception("pinfold: vLLM cannot load the LoRA adapter %s", lora.lora_name)
            failed.add(lora.lora_int_id)
    adapters = worker.model_runner.lora_manager._adapter_manager.list_adapters()
    from_elsewhere = Content.unknown("it was not read from files")
    return {
        number: getattr(adapter, CONTENT, from_elsewhere)
        for number, adapter in adapters.items()
        if number not in failed
    }
