"""Identifies a LoRA adapter in each worker, as vLLM reads its files."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from copy import copy
from functools import wraps
from typing import Any, Final, NamedTuple

from vllm.lora.request import LoRARequest
from vllm.lora.utils import get_adapter_absolute_path
from vllm.lora.worker_manager import WorkerLoRAManager

from pinfold.engines.identity import Unidentified, Weights, identify_model_weights
from pinfold.engines.vllm.model import log, require_vllm_attributes

CONTENT: Final = "pinfold_content"
"""The attribute of vLLM's loaded adapter with its `Content`. One from another source has none."""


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
