"""`PinfoldConnector`: vLLM's offloading connector with a pinfold tier.

It adds a complete model identity and prefill/decode hand-off.
"""

from __future__ import annotations

from copy import copy
from difflib import get_close_matches
from functools import partial
from typing import Any, Final

from vllm.distributed.kv_transfer.kv_connector.v1 import KVConnectorRole
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.config import build_offloading_config
from vllm.distributed.kv_transfer.kv_connector.v1.offloading_connector import OffloadingConnector
from vllm.platforms import current_platform
from vllm.v1.kv_offload.base import make_offload_key

from pinfold.engines.vllm.guards import check_workers, gather_workers, may_skip_blocks
from pinfold.engines.vllm.model import Adapters, log
from pinfold.engines.vllm.tier import PinfoldTier

OPTIONS: Final = (
    "endpoint",
    "cell",
    "tenant",
    "tier",
    "keep",
    "timeout",
    "threads",
    "enable_kv_events",
    "locality",
    "model",
    "revision",
    "revision_file",
    "handoff_wait",
)
"""The entries of `kv_connector_extra_config` that go to the tier. All others are vLLM's."""
CHUNK_TOKENS: Final = 256
POOL_PROMPTS: Final = 4
"""The default size of the staging pool, in prompts of maximum length. The size in bytes is clamped
to `POOL_BYTES_MIN` and `POOL_BYTES_MAX`.
"""
POOL_BYTES_MIN: Final = 64 * 2**20
POOL_BYTES_MAX: Final = 8 * 2**30
TICKET: Final = "pinfold_handoff"
"""The `kv_transfer_params` entry with the identity under which a prefill engine stores a prompt."""


class PinfoldConnector(OffloadingConnector):
    """Shares KV through a pinfold cluster. `kv_connector_extra_config` needs only `endpoint`."""

    def __init__(self, vllm_config: Any, role: Any, kv_cache_config: Any) -> None:
        config = _add_pinfold_tier(vllm_config)
        offloading = build_offloading_config(config, kv_cache_config)
        if role == KVConnectorRole.WORKER:
            check_workers(gather_workers(offloading.worker_kv_bytes_per_block))
        _set_chunk_and_pool_sizes(config, offloading, kv_cache_config)
        super().__init__(config, role, kv_cache_config)
        self._adapters = Adapters(config)

    @classmethod
    def build_prom_metrics(cls, vllm_config: Any, *args: Any, **kwargs: Any) -> Any:
        return super().build_prom_metrics(_add_pinfold_tier(vllm_config), *args, **kwargs)

    @property
    def _tier(self) -> PinfoldTier:
        tier: PinfoldTier = self.scheduler.manager.secondary_tiers[-1]
        return tier

    def on_new_request(self, request: Any) -> None:
        super().on_new_request(request)
        if request.lora_request is not None:
            self._tier.set_adapter(
                request.request_id, partial(self._adapters.fingerprint, request.lora_request)
            )
        chains = self._list_prompt_chains(request)
        for chain in chains:
            self._tier.use(request.request_id, chain)
        ticket = (request.kv_transfer_params or {}).get(TICKET)
        if ticket == "@".join(self._tier.identity.name):
            self._tier.expect(request.request_id, [key for chain in chains for key in chain])
        elif ticket is not None:
            log.warning_once(
                "pinfold: ignoring a hand-off from an engine with another identity; compare "
                "their logs"
            )

    def _list_prompt_chains(self, request: Any) -> list[list[Any]]:
        """Return, for each KV cache group, the chunks that restore the prompt.

        A sliding window or a recurrent state needs only its last chunk.
        """
        chains = []
        for group in self.scheduler.config.kv_group_configs:
            hashes = request.block_hashes[group.hashes_per_chunk - 1 :: group.hashes_per_chunk]
            if group.sliding_window_size_in_chunks is not None:
                hashes = hashes[: (request.num_prompt_tokens - 1) // group.tokens_per_chunk][-1:]
            chains.append([make_offload_key(each, group.group_idx) for each in hashes])
        return chains

    def request_finished(self, request: Any, block_ids: Any) -> tuple[bool, Any]:
        return self._add_handoff_ticket(request, *super().request_finished(request, block_ids))

    def request_finished_all_groups(self, request: Any, block_ids: Any) -> tuple[bool, Any]:
        return self._add_handoff_ticket(
            request, *super().request_finished_all_groups(request, block_ids)
        )

    def _add_handoff_ticket(self, request: Any, keep_blocks: bool, params: Any) -> tuple[bool, Any]:
        if (request.kv_transfer_params or {}).get("do_remote_decode"):
            params = (params or {}) | {TICKET: "@".join(self._tier.identity.name)}
        return keep_blocks, params

    def reset_cache(self) -> Any:
        """Switch to a new identity, because the weights may have changed."""
        result = super().reset_cache()
        # vLLM kept the old KV of running requests, and will offer it for storing again.
        if self._kv_cache_manager.usage > 0:
            self._tier.identity.make_private(
                "the cache was reset while requests were running; reset it again"
            )
        else:
            self._tier.identity.reset()
        self._tier.retract_events()
        return result


def _add_pinfold_tier(vllm_config: Any) -> Any:
    """Return a copy of the configuration with pinfold added as a secondary tier of vLLM."""
    extra = dict(vllm_config.kv_transfer_config.kv_connector_extra_config)
    options = {name: extra.pop(name) for name in OPTIONS if name in extra}
    for name in extra:
        if similar := get_close_matches(name, OPTIONS, 1, 0.8):
            raise ValueError(
                f"pinfold: unknown option {name!r} in kv_connector_extra_config; did you mean "
                f"{similar[0]!r}?"
            )
    if not options.get("endpoint"):
        raise ValueError(
            'pinfold: kv_connector_extra_config needs an endpoint, such as {"endpoint": '
            '"tcp://HOST:7400"}'
        )
    tier = {
        "type": "PinfoldTier",
        "module_path": __package__,
        "enable_kv_events": True,
        "vllm_config": vllm_config,
    } | options
    extra["secondary_tiers"] = [*extra.get("secondary_tiers", []), tier]
    defaults: dict[str, Any] = {
        "spec_name": "TieringOffloadingSpec",
        "self_describing_kv_events": True,
    }
    if current_platform.is_cpu():
        defaults |= {"spec_name": "CpuTiering", "spec_module_path": f"{__package__}.cpu"}
    config = copy(vllm_config)
    config.kv_transfer_config = copy(config.kv_transfer_config)
    config.kv_transfer_config.kv_connector_extra_config = defaults | extra
    return config


def _set_chunk_and_pool_sizes(config: Any, offloading: Any, kv_cache_config: Any) -> None:
    """Set the sizes of a chunk and of the staging pool.

    The scheduler and every worker compute the same values.
    """
    extra = config.kv_transfer_config.kv_connector_extra_config
    block_tokens = [group.tokens_per_block for group in offloading.groups]
    if any(
        may_skip_blocks(kv_cache_config.kv_cache_groups[group.group_id])
        for group in offloading.groups
    ):
        # vLLM stores a chunk even if some of its blocks are missing. A chunk of one block is either
        # complete or not stored.
        if offloading.cache.blocks_per_chunk > 1:
            log.warning_once(
                "pinfold: using chunks of 1 block instead of %d, because this model's KV cache "
                "skips blocks; remove blocks_per_chunk and block_size from "
                "kv_connector_extra_config",
                offloading.cache.blocks_per_chunk,
            )
        extra.pop("block_size", None)
        extra["blocks_per_chunk"] = 1
    elif "block_size" not in extra:
        extra.setdefault("blocks_per_chunk", max(1, CHUNK_TOKENS // max(block_tokens)))
    blocks = sum(-(-config.model_config.max_model_len // tokens) for tokens in block_tokens)
    prompt_bytes = blocks * offloading.worker_kv_bytes_per_block * offloading.parallel.world_size
    extra.setdefault(
        "cpu_bytes_to_use", min(POOL_BYTES_MAX, max(POOL_BYTES_MIN, POOL_PROMPTS * prompt_bytes))
    )
