"""The real `PinfoldLMCacheConnector`, between stand-ins for vLLM's core and LMCache's server."""

from itertools import count
from types import SimpleNamespace
from unittest.mock import Mock, patch

from vllm import SamplingParams
from vllm.config import KVTransferConfig
from vllm.distributed.kv_transfer.kv_connector.v1 import KVConnectorRole
from vllm.v1.request import Request

from pinfold.engines.lmcache.connector import PinfoldLMCacheConnector, upstream
from pinfold.engines.vllm import hooks
from tests.engines.stand_in_core import Core

CHUNK_TOKENS = 16
PROMPT = tuple(range(1, CHUNK_TOKENS + 2))
"""One chunk, and a token that the engine must compute."""


class Engine:
    """`stored` has the packed tokens of the prompts that the LMCache server holds."""

    def __init__(self, monkeypatch, stored, *, has_lora=False, reuses_prefixes=True, **options):
        with patch.object(hooks, "EngineHooks"):  # the connector brings its own
            self.core = Core(monkeypatch, has_lora=has_lora)
        self.core.scheduler.schedule = self._schedule
        self.stored = stored
        self.lookups = {}
        self.server = Mock(
            lmcache_tokens_per_chunk=CHUNK_TOKENS,
            maybe_submit_lookup_request=self._submit_lookup,
            check_lookup_result=lambda name: CHUNK_TOKENS * (self.lookups[name] in stored),
        )
        self._names = map(str, count())
        self._hits = {}
        config = _make_config(reuses_prefixes, options)
        kv = SimpleNamespace(kv_cache_groups=[])
        with patch.object(upstream, "LMCacheMPSchedulerAdapter", return_value=self.server):
            self.connector = PinfoldLMCacheConnector(config, KVConnectorRole.SCHEDULER, kv)
        self.core.connector.on_new_request = self.connector.on_new_request

    def add(self, tokens=PROMPT, **inputs):
        tokens = tokens and list(tokens)
        request = Request(next(self._names), tokens, SamplingParams(), None, **inputs)
        self.core.scheduler.add_request(request)
        return request

    def look_up(self, request):
        tokens, _ = self.connector.get_num_new_matched_tokens(request, 0)
        return tokens

    def finish(self, request):
        """Run the only request to its end, and return whether it was a hit."""
        self.core.scheduler.schedule()
        self.connector.request_finished(request, [])
        return self._hits.pop(request.request_id) == CHUNK_TOKENS

    def serve(self, **inputs):
        return self.finish(self.add(**inputs))

    def update(self, weight):
        self.core.call("reload_weights", weight)
        self.core.scheduler.reset_prefix_cache()

    def _submit_lookup(self, name, packed_token_ids, **_):
        self.lookups[name] = packed_token_ids

    def _schedule(self):
        [(name, request)] = self.core.scheduler.requests.items()
        hit = self._hits[name] = self.look_up(request)
        self.connector.update_state_after_alloc(request, Mock(get_block_ids=lambda: ([1, 2],)), hit)
        new = Mock(req_id=name, num_computed_tokens=hit, lora_request=request.lora_request)
        step = SimpleNamespace(
            num_scheduled_tokens={name: request.num_tokens - hit},
            total_num_scheduled_tokens=request.num_tokens - hit,
            scheduled_new_reqs=[new],
            scheduled_cached_reqs=SimpleNamespace(req_ids=[]),
        )
        transfers = self.connector.build_connector_meta(step).requests
        self.stored.update(each.op.token_bytes for each in transfers if each.direction == "STORE")
        self.core.scheduler.requests.clear()
        return step


def _make_config(reuses_prefixes, options):
    return SimpleNamespace(
        cache_config=SimpleNamespace(block_size=CHUNK_TOKENS, enable_prefix_caching=True),
        kv_transfer_config=KVTransferConfig(
            kv_connector="PinfoldLMCacheConnector",
            kv_role="kv_both",
            kv_connector_extra_config={f"lmcache.mp.{name}": options[name] for name in options},
        ),
        load_config=SimpleNamespace(load_format="auto"),
        model_config=SimpleNamespace(
            model="m",
            architecture="LlamaForCausalLM",
            attn_type="decoder",
            is_hybrid=False,
            is_prefix_caching_supported=reuses_prefixes,
            multimodal_config=None,
            pooler_config=None,
            use_mla=False,
        ),
        parallel_config=SimpleNamespace(
            world_size=1, rank=0, tensor_parallel_size=1, pipeline_parallel_size=1
        ),
    )
