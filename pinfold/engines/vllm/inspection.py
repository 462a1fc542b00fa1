"""Asks an engine's workers about what a checksum of their weights does not show."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any
from uuid import uuid4

from vllm.platforms import current_platform

from pinfold.engines.identity import hash_json_value
from pinfold.engines.identity.model_edits import (
    checksum_rotary_tables,
    find_foreign_code,
    list_model_packages,
    sample_weights,
)
from pinfold.engines.identity.weight_tracker import Checksum
from pinfold.engines.vllm.model import log


class Inspector:
    """`core` is vLLM's `EngineCore`, and `call_workers` runs a function in each of its workers."""

    def __init__(self, core: Any, call_workers: Callable[..., list[Any]]) -> None:
        self._core = core
        self._call_workers = call_workers
        self._packages = frozenset[str]().union(*call_workers(_list_own_packages))
        self._first_tables: list[dict[str, str]] = []
        self.is_in_program = _is_in_program(core)
        """Whether the workers are in the process of a program, which can reach their tensors."""
        self._takes_samples = self.is_in_program and not _moves_weights(core.vllm_config)
        self._samples: list[bytes] = []
        self.hooked_layer = ""
        """A layer that had a program's own code at the last look, or ""."""

    @property
    def is_awake(self) -> bool:
        """Whether the weights have their memory."""
        return "weights" not in self._core.model_executor.sleeping_tags

    def add_edits(self, checksum: Checksum | None) -> Checksum | None:
        """Return a checksum of the weights that also shows hooks and edited rotary tables.

        Without those it stays the same, and so do the names of ordinary weights.
        """
        self.look_for_hooks()
        if checksum is None:
            return None
        tables = self._call_workers(_checksum_tables)
        if None in tables:
            return None
        self._samples = self._take_samples()
        if self.hooked_layer:
            return Checksum(f"{checksum.value}-hooked", gap=f"{self.hooked_layer} has a hook")
        self._first_tables = self._first_tables or tables
        edits = [
            (rank, name, value)
            for rank, values in enumerate(tables)
            for name, value in values.items()
            if self._first_tables[rank].get(name, value) != value
        ]
        if edits:
            return checksum._replace(value=hash_json_value([checksum.value, edits]))
        return checksum

    def look_for_hooks(self) -> None:
        """Update `hooked_layer`. This reads no weights."""
        self.hooked_layer = max(self._call_workers(_find_hooked_layer, self._packages))

    def has_program_made_changes(self) -> bool:
        """Return whether a program in this process has trained or hooked the model unannounced."""
        if not (self.is_in_program and self.is_awake):
            return False
        before = self._samples, self.hooked_layer
        self._samples = self._take_samples()
        self.look_for_hooks()
        return before != (self._samples, self.hooked_layer)

    def _take_samples(self) -> list[bytes]:
        return self._call_workers(_sample_worker) if self._takes_samples else []


def _is_in_program(core: Any) -> bool:
    """A server's core is of a subclass, and workers in other processes have no driver here."""
    kind = core.__class__  # `type` would return that of a proxy
    return kind.__name__ == "EngineCore" and hasattr(core.model_executor, "driver_worker")


def _moves_weights(config: Any) -> bool:
    """Return whether vLLM itself moves the weights between steps, which looks like training."""
    return bool(
        config.parallel_config.enable_eplb or config.offload_config.prefetch.offload_group_size
    )


def list_models(worker: Any) -> list[Any]:
    return [each for each in (worker.get_model(), worker.get_draft_model()) if each is not None]


def _list_own_packages(worker: Any) -> frozenset[str]:
    """Runs in each worker at its start. The plugin of a platform replaces some operations."""
    platform = type(current_platform).__module__.partition(".")[0]
    return list_model_packages(list_models(worker)) | {"vllm", platform}


def _sample_worker(worker: Any) -> bytes:
    try:
        return sample_weights(list_models(worker))
    except Exception:  # noqa: BLE001  # a changed sample only makes a checksum due
        log.exception("pinfold: cannot sample the weights")
        return uuid4().bytes


def _find_hooked_layer(worker: Any, packages: Collection[str]) -> str:
    try:
        return find_foreign_code(list_models(worker), packages)
    except Exception:  # noqa: BLE001  # it would leave the other workers' responses unread
        log.exception("pinfold: cannot look for hooks")
        return "an unreadable layer"


def _checksum_tables(worker: Any) -> dict[str, str] | None:
    try:
        return checksum_rotary_tables(list_models(worker), worker.model_config.dtype, worker.device)
    except Exception:  # noqa: BLE001  # an unknown checksum makes the identity private
        log.exception("pinfold: cannot compute a checksum of the rotary tables")
        return None
