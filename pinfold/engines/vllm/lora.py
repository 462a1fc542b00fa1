"""The scheduler's knowledge of LoRA adapters: with which content each request is computed.

vLLM's workers keep an adapter by its ID, and read its files when a step first needs it. The
scheduler names that step's chunks before it runs. It therefore makes the workers read the adapter
first, and they report what they have read (`lora_reads.py`).

vLLM keeps KV by the adapter's name and path, and offers its own hits for storing. So a name and a
path that have had two contents bypass pinfold until vLLM's cache is reset.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Container, Iterator, Mapping
from contextlib import contextmanager
from copy import copy
from importlib import import_module
from typing import Any, Final

from pinfold.engines.identity import hash_json_value
from pinfold.engines.versions import read_identity_fields
from pinfold.engines.vllm.inspection import Inspector
from pinfold.engines.vllm.lora_reads import (
    Content,
    disown_written_adapters,
    identify_files,
    load_and_report,
    watch_reads,
)
from pinfold.engines.vllm.model import ENGINE, log
from pinfold.engines.vllm.settings import read_changed_lora_settings
from pinfold.engines.vllm.tested import TESTED

FAILED: Final = Content.unknown("it failed to load")
DIFFERING: Final = Content.unknown("the workers have read different files")
ON_HUB: Final = Content.unknown("the hub may have a newer commit")
MIXED: Final = Content.unknown(
    "that name and path have had other weights, whose KV vLLM may still hold; if they stay in use, "
    "reset the prefix cache"
)


class LoraAdapters:
    """Identifies the adapters of one engine. `call_workers` runs a function in each worker."""

    def __init__(
        self, config: Any, call_workers: Callable[..., list[Any]], inspector: Inspector
    ) -> None:
        self._call_workers = call_workers
        self._inspector = inspector
        self.is_enabled = config.lora_config is not None
        self._is_exposed = self.is_enabled and inspector.is_in_program
        """A program in this process can write to the adapters without a call."""
        self._unchecked: set[int] = set()
        """The adapters to which it may have written while the engine was idle."""
        self._settings = read_identity_fields(
            ENGINE,
            config.lora_config,
            "lora_dtype",
            "target_modules",
            "enable_tower_connector_lora",
            tested=TESTED,
        )
        self._settings |= read_changed_lora_settings(config)
        self._loaded: dict[int, Content] = {}
        """What the workers hold, by ID."""
        self._is_outdated = False
        """A call may have changed what the workers hold."""
        self._on_disk: dict[tuple[str, bool], Content] = {}
        """What they would read, by path and layout. It is kept until the next step or request."""
        self._in_cache: dict[tuple[str, str], Content] = {}
        """The content whose KV vLLM may hold, by name and path."""
        self._fingerprints: dict[Content, str] = {}
        if self.is_enabled:
            call_workers(watch_reads)

    @property
    def has_kv(self) -> bool:
        """Whether any adapter was used since `record_reset`."""
        return bool(self._in_cache)

    def record_reset(self) -> None:
        """Note that vLLM holds no KV any more."""
        self._in_cache.clear()
        self._fingerprints.clear()

    def record_worker_call(self) -> None:
        """Note a call that may load or remove adapters, as `add_lora` and weight updates do."""
        self._is_outdated = self.is_enabled

    @contextmanager
    def detect_writes(self) -> Iterator[None]:
        """Enclose a call that may write to adapters, which their files then no longer name."""
        self._disown_written(None)
        try:
            yield
        finally:
            self._disown_written(None)

    def record_idleness(self) -> None:
        """Check each adapter at its next request, because a call of `generate` uses only a few."""
        if self._is_exposed:
            self._unchecked = set(self._loaded)

    def check_if_due(self, lora: Any) -> None:
        if lora.lora_int_id in self._unchecked:
            self._unchecked.remove(lora.lora_int_id)
            self._look_for_direct_writes({lora.lora_int_id})

    def check_all(self) -> None:
        if self._is_exposed:
            self._unchecked.clear()
            self._look_for_direct_writes(None)

    def checksum_new_adapters(self) -> None:
        """Call after a load, so that the program cannot write before the first checksum."""
        if self._is_exposed:
            self._look_for_direct_writes(())

    def _look_for_direct_writes(self, numbers: Container[int] | None) -> None:
        self._disown_written(numbers)
        self._load([])

    def _disown_written(self, numbers: Container[int] | None) -> None:
        if self.is_enabled:
            self._call_workers(disown_written_adapters, numbers, self._inspector.is_awake)

    def refresh(self) -> None:
        """Call before a request arrives, and before a step is scheduled."""
        self._on_disk.clear()
        if self._is_outdated:
            self._load([])

    def fingerprint(self, lora: Any) -> str | None:
        """Return a hash of a request's adapter, or None if the request must bypass pinfold."""
        content = None if lora.load_inplace else self._loaded.get(lora.lora_int_id)
        if content is None:
            content = self._predict_content(lora)
        # A request that loads KV leaves it in vLLM's cache, even if it never runs.
        if content.weights is None or not self._record_use(lora, content):
            return None
        if content not in self._fingerprints:
            parts = [content.weights, self._settings, content.is_3d]
            self._fingerprints[content] = hash_json_value(parts)
        return self._fingerprints[content]

    def load_for_step(self, step: Any, requests: Mapping[str, Any]) -> None:
        """Make the workers read now what they would read in this step."""
        scheduled = [requests[each] for each in step.num_scheduled_tokens]
        with_lora = [each for each in scheduled if each.lora_request is not None]
        # A step has one adapter for each ID. A load can delay a request, so the latest decides.
        with_lora.sort(key=lambda each: (each.lora_request.load_inplace, each.arrival_time))
        loras = [each.lora_request for each in with_lora]
        by_id = {each.lora_int_id: each for each in loras}
        unread = [each for each in by_id.values() if self._must_read(each)]
        if unread:
            # These come first, which keeps the others from evicting them.
            held = [_clear_inplace(each) for each in by_id.values() if not self._must_read(each)]
            self._load([*held, *unread])
            self.checksum_new_adapters()
        for each in step.scheduled_new_reqs:
            # With the flag, a worker would read the files in its step, unseen by the scheduler.
            if each.lora_request is not None and each.lora_request.lora_int_id in self._loaded:
                each.lora_request = _clear_inplace(each.lora_request)
        for lora in loras:
            self._record_use(lora, self._loaded.get(lora.lora_int_id, FAILED))

    def _must_read(self, lora: Any) -> bool:
        loaded = self._loaded.get(lora.lora_int_id)
        if loaded is None:
            return True
        return lora.load_inplace and (
            loaded.weights is None or loaded != self._predict_content(lora)
        )

    def _load(self, loras: list[Any]) -> None:
        first, *others = self._call_workers(load_and_report, loras)
        self._loaded = {
            number: content if all(each.get(number) == content for each in others) else DIFFERING
            for number, content in first.items()
        }
        self._is_outdated = False

    def _predict_content(self, lora: Any) -> Content:
        """Return what the workers would read, so that an adapter's first request can hit."""
        key = lora.lora_path, lora.is_3d_lora_weight
        content = self._on_disk.get(key)
        if content is None:
            is_offline = import_module("huggingface_hub").is_offline_mode()
            # Unlike `Path`, this raises for no path that a request can name.
            is_local = os.path.exists(os.path.expanduser(lora.lora_path))
            content = identify_files(lora) if is_local or is_offline else ON_HUB
            self._on_disk[key] = content
        return content

    def _record_use(self, lora: Any, content: Content) -> bool:
        """Return whether all of vLLM's KV under this name and path is of that content."""
        key = lora.lora_name, lora.lora_path
        earlier = self._in_cache.get(key)
        if earlier is not None and earlier.weights is None:
            return False
        if earlier not in (None, content):
            content = MIXED
        self._in_cache[key] = content
        if content.weights is None:
            log.warning(
                "pinfold: not caching requests with the LoRA adapter %s at %s: %s",
                lora.lora_name,
                lora.lora_path,
                content.problem,
            )
        return content.weights is not None


def _clear_inplace(lora: Any) -> Any:
    """Return a copy, because the caller's object may belong to further requests."""
    cleared = copy(lora)
    cleared.load_inplace = False
    return cleared
