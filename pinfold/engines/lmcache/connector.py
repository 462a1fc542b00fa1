"""`PinfoldLMCacheConnector`: LMCache's connector for vLLM, with keys that cover a chunk's content.

LMCache hashes only token IDs, and replaces those of an image. This replaces the first IDs of a
prompt, on which every chunk's hash depends, by a hash of the request's other inputs and of updated
weights. `cache_salt` stays as it is, because it is LMCache's unit of quotas.
"""

from __future__ import annotations

from collections.abc import Callable
from hashlib import sha256
from typing import TYPE_CHECKING, Any, Final
from unittest.mock import patch
from uuid import uuid4

import torch
from attrs import define
from lmcache.integration.vllm import lmcache_mp_connector as upstream
from lmcache.integration.vllm.utils import apply_mm_hashes_to_token_ids, mm_hash_to_token_values
from vllm.distributed.kv_transfer.kv_connector.v1 import KVConnectorRole
from vllm.v1.utils import tensor_data

from pinfold.engines.identity import Identity, Weights, hash_json_value
from pinfold.engines.lmcache.adapter import CHECKED_SUFFIX
from pinfold.engines.lmcache.tested import TESTED
from pinfold.engines.versions import require_attributes
from pinfold.engines.vllm.hooks import EngineHooks
from pinfold.engines.vllm.model import isolate_faulty_kernels, log
from pinfold.engines.vllm.reuse import InputChecker, Inputs, check_model_reuses_prefixes

if TYPE_CHECKING:
    from vllm.config.vllm import VllmConfig
    from vllm.v1.core.sched.output import SchedulerOutput
    from vllm.v1.kv_cache_interface import KVCacheConfig
    from vllm.v1.request import Request

SALT_TOKENS: Final = 8
"""The number of IDs that are replaced. Each carries 31 bits."""
INITIAL: Final = Weights("lmcache", "initial")
"""The weights with which an engine starts. The server's `revision` names them."""


@define
class _Prompt:
    """What a request's keys stand for."""

    inputs: Inputs
    fingerprint_adapter: Callable[[], str | None]
    is_cacheable: bool
    """False once its KV may be other than its keys say."""
    model: tuple[Any, ...] | None = None
    """The weights and the adapter in its keys. None until LMCache has hashed the request."""


class _Names:
    """The state that `EngineHooks` keeps up to date."""

    knows_model = True

    def __init__(self, config: VllmConfig) -> None:
        parts = isolate_faulty_kernels(config)
        is_dummy = config.load_config.load_format == "dummy"
        self.identity = Identity(INITIAL.model, parts, lambda: INITIAL, dummy=is_dummy, log=log)
        self.plain_name = None if parts else self.identity.make_name(INITIAL)
        """The name that needs no salt."""
        self.is_bypassed = False
        self.prompts: dict[str, _Prompt] = {}

    def publish_removal_of_all_chunks(self) -> None:
        """Do nothing, because LMCache publishes its own events."""

    def mark_requests_stale(self, is_stale: bool) -> None:
        if is_stale:
            for prompt in self.prompts.values():
                prompt.is_cacheable = False


class PinfoldLMCacheConnector(upstream.LMCacheMPConnector):
    """Takes the options of `LMCacheMPConnector`. `PinfoldL2Adapter` shares only its chunks."""

    def __init__(
        self, vllm_config: VllmConfig, role: KVConnectorRole, kv_cache_config: KVCacheConfig
    ) -> None:
        hook = "_get_or_create_request_tracker"
        require_attributes("LMCache", upstream.LMCacheMPConnector, hook, tested=TESTED)
        if role == KVConnectorRole.SCHEDULER:
            check_model_reuses_prefixes(vllm_config, kv_cache_config)
        # The constructor already sends the name to the server.
        name = upstream.get_dcp_decorated_model_name(vllm_config, kv_cache_config) + CHECKED_SUFFIX
        with patch.object(upstream, "get_dcp_decorated_model_name", lambda *_: name):
            super().__init__(vllm_config, role, kv_cache_config)
        if role == KVConnectorRole.SCHEDULER:
            self._names = _Names(vllm_config)
            self._inputs = InputChecker(vllm_config)
            # New weights have other keys, so nothing of the old ones needs to go.
            self._hooks = EngineHooks(self._names, forget_transfers=lambda: None)

    def on_new_request(self, request: Request) -> None:
        inputs = self._inputs.examine(request)
        adapter = self._hooks.bind_adapter(request)
        # The later parts of streaming input change tokens that LMCache has already hashed.
        prompt = _Prompt(inputs, adapter, is_cacheable=not request.resumable)
        self._names.prompts[request.request_id] = prompt
        super().on_new_request(request)

    def _get_or_create_request_tracker(self, request: Request) -> Any:
        known = self.request_trackers.get(request.request_id)
        tracker = super()._get_or_create_request_tracker(request)
        if tracker is known:
            return tracker
        self._name_media_by_content(request, tracker)
        if salt := self._make_salt(request):
            tokens = tracker.get_token_ids_slice(0, request.num_prompt_tokens)
            replaced = tokens[:SALT_TOKENS]
            digest = hash_json_value([salt, replaced])
            tokens[:SALT_TOKENS] = mm_hash_to_token_values(digest, len(replaced))
            tracker.mm_adjusted_prompt_ids = tokens
        return tracker

    def _name_media_by_content(self, request: Request, tracker: Any) -> None:
        """LMCache has replaced their tokens by their names, which may be a client's UUIDs."""
        media = self._names.prompts[request.request_id].inputs.media
        if media is None:
            return
        features = zip(request.mm_features, media.checksums, strict=True)
        names = [hash_json_value([each.identifier, checksum]) for each, checksum in features]
        positions = [each.mm_position for each in request.mm_features]
        tokens = torch.tensor(request.prompt_token_ids)
        apply_mm_hashes_to_token_ids(tokens, names, positions)
        tracker.mm_adjusted_prompt_ids = tokens.tolist()

    def _make_salt(self, request: Request) -> dict[str, Any]:
        """Return what LMCache's hashes omit. That is nothing for a plain request."""
        prompt = self._names.prompts[request.request_id]
        prompt.model = prompt.model or self._describe_model(prompt)
        if not self._is_cacheable(prompt):
            return {"miss": uuid4().hex}
        salt: dict[str, Any] = {}
        if prompt.model != (self._names.plain_name, ""):
            salt["model"] = prompt.model
        if request.prompt_embeds is not None:
            embeddings = request.prompt_embeds
            salt["embeddings"] = sha256(tensor_data(embeddings)).hexdigest(), embeddings.dtype
            salt["mask"] = request.prompt_is_token_ids
        return salt

    def _describe_model(self, prompt: _Prompt) -> tuple[Any, ...] | None:
        """Return None if no key could describe it."""
        adapter = prompt.fingerprint_adapter()
        if adapter is None or self._names.is_bypassed or not prompt.inputs.are_covered():
            return None
        return self._names.identity.name, adapter

    def _is_cacheable(self, prompt: _Prompt) -> bool:
        """A request's keys are fixed, while the weights and its adapter can change."""
        if prompt.model is None or prompt.model != self._describe_model(prompt):
            prompt.is_cacheable = False
        return prompt.is_cacheable

    def get_num_new_matched_tokens(self, request: Request, num_computed_tokens: int) -> Any:
        tokens, is_async = super().get_num_new_matched_tokens(request, num_computed_tokens)
        if tokens and not self._is_cacheable(self._names.prompts[request.request_id]):
            return 0, False
        return tokens, is_async

    def build_connector_meta(self, scheduler_output: SchedulerOutput) -> Any:
        self._hooks.load_adapters(scheduler_output)
        for request_id in scheduler_output.num_scheduled_tokens:
            if not self._is_cacheable(self._names.prompts[request_id]):
                self.request_trackers[request_id].max_offload_tokens = 0
        return super().build_connector_meta(scheduler_output)

    def request_finished(self, request: Request, block_ids: Any) -> Any:
        result = super().request_finished(request, block_ids)
        self._names.prompts.pop(request.request_id, None)
        return result

    def reset_cache(self) -> Any:
        self._hooks.make_comparison_due()
        return super().reset_cache()
