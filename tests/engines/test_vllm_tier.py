"""`PinfoldTier` under vLLM's real tiering manager, without a model.

`test_newest.py` repeats this on the newest vLLM.
"""

import os
import re
from contextlib import ExitStack
from dataclasses import fields
from functools import partial

import pytest

from pinfold import connect
from tests.engines.helpers import make_engine_config, make_model, require_engine
from tests.support.waiting import spend_time, wait_until

pytestmark = require_engine("vllm")
KEYS = [bytes([number]) * 32 + bytes(4) for number in range(4)]


class TieringManagerHarness:
    """Drives vLLM's tiering manager as its scheduler does."""

    def __init__(
        self,
        options,
        *,
        name="m",
        dtype="float16",
        workers=1,
        layout="LBHNC",
        per_chunk=1,
        size=1 << 16,
        local=True,
    ):
        from vllm.v1.kv_offload import base, config
        from vllm.v1.kv_offload.cpu.shared_offload_region import SharedOffloadRegion
        from vllm.v1.kv_offload.tiering.spec import TieringOffloadingSpec

        parallel = {
            each.name: int("size" in each.name) for each in fields(config.OffloadingParallelConfig)
        }
        parallel |= {name: workers for name in parallel if name.endswith(("world_size", "tp_size"))}
        tier = {"type": "PinfoldTier", "module_path": "pinfold.engines.vllm", "revision": "1"}
        tier |= options
        spec = TieringOffloadingSpec(
            config.OffloadingConfig(
                groups=(config.OffloadingGroupConfig(16, ("l0", "l1"), 0),),
                worker_kv_bytes_per_block=size // workers // per_chunk,
                enable_kv_cache_events=True,
                extra_config={"cpu_bytes_to_use": 4 * size, "secondary_tiers": [tier]},
                engine_id=os.urandom(8).hex(),
                model=config.OffloadingModelConfig(name, dtype),
                kv_cache_layout=layout,
                cache=config.OffloadingCacheConfig(16, per_chunk),
                parallel=config.OffloadingParallelConfig(
                    **parallel | {"is_parallelism_agnostic": True}
                ),
            )
        )
        with ExitStack() as stack:
            if local:  # a worker on this host creates the pool before the scheduler starts
                worker = SharedOffloadRegion(
                    spec.config.engine_id, spec.num_chunks, 0, size, spec.cpu_page_size_per_worker
                )
                stack.callback(worker.cleanup)
            self.manager = spec.get_manager()
        self.base = base
        self.size = size
        [self.tier] = self.manager.secondary_tiers
        self.trigger = (
            {"trigger": base.StoreTrigger.ON_COMPUTE} if hasattr(base, "StoreTrigger") else {}
        )

    def start_request(self):
        request = self.base.ReqContext(req_id=os.urandom(4).hex())
        for number, key in enumerate(KEYS, 1):
            request._offload_key_positions[key] = 16 * number
        self.manager.on_new_request(request)
        return request

    def step(self):
        context = self.base.ScheduleEndContext
        self.manager.on_schedule_end(context(**dict.fromkeys(context._fields, ())))
        return not self.manager.has_pending_work()

    def store(self, keys=KEYS, wait=True, content=None):
        request = self.start_request()
        content = content or [os.urandom(self.size) for _ in keys]
        prepared = self.manager.prepare_store(keys, request, **self.trigger)
        if prepared.keys_to_store:
            for row, data in zip(prepared.store_spec.chunk_ids, content, strict=True):
                self.tier._view_chunk_in_staging_buffer(int(row))[:] = data
            self.manager.complete_store(set(keys), request, **self.trigger)
        self.manager.on_request_finished(request)
        wait_until(lambda: self.step() or not wait, "the store is reported")
        return content

    def lookup(self, request):
        self.step()
        results = {key: self.manager.lookup(key, request).name for key in KEYS}
        # Since vLLM 0.36, a lookup alone starts no load into the pool.
        if hasattr(self.manager, "commit_hits") and "RETRY" not in results.values():
            self.manager.commit_hits([key for key in KEYS if results[key] != "MISS"], request)
        return list(results.values())

    def load(self, request=None):
        """Load the chunks that hit, and return their content."""
        request = request or self.start_request()
        wait_until(lambda: set(self.lookup(request)) <= {"HIT", "MISS"}, "the lookups are resolved")
        hits = [
            key for key, result in zip(KEYS, self.lookup(request), strict=True) if result == "HIT"
        ]
        content = [
            bytes(self.tier._view_chunk_in_staging_buffer(int(row)))
            for row in self.manager.prepare_load(hits, request).chunk_ids
        ]
        self.manager.complete_load(hits, request)
        self.manager.on_request_finished(request)
        return content

    def take_storage_events(self):
        return [
            (event.removed, event.keys)
            for event in self.manager.take_events()
            if event.medium.name == "STORAGE"
        ]


@pytest.fixture
def tiering_manager_factory(empty_tenant_options):
    def make_manager(options=None, **changes):
        manager = TieringManagerHarness(empty_tenant_options | (options or {}), **changes)
        stack.callback(manager.manager.shutdown)
        return manager

    with ExitStack() as stack:
        yield make_manager


def test_second_engine_loads_equal_bytes_and_releases_pins(
    tiering_manager_factory, empty_tenant_options
):
    content = tiering_manager_factory().store(KEYS[:3])
    second = tiering_manager_factory()
    assert second.load() == content
    assert second.tier._chunks.take_counts() == {"hit": 3, "miss": 1, "loaded": 3}
    assert second.tier._chunks.take_times_us().keys() == {"lookup", "load"}
    with connect(empty_tenant_options["endpoint"]) as cache:
        wait_until(lambda: cache.status().holds == 0, "the pins are released")


def test_vllm_chunk_above_64_mib_round_trips(tiering_manager_factory):
    assert (
        tiering_manager_factory(size=80 << 20).store(KEYS[:1])
        == tiering_manager_factory(size=80 << 20).load()
    ) is True


@pytest.mark.parametrize(
    "change",
    [
        {"name": "n"},
        {"dtype": "bfloat16"},
        {"layout": "LBNHC"},
        {"size": 1 << 17},
        {"options": {"revision": "2"}},
    ],
    ids=str,
)
def test_differently_configured_vllm_tiers_share_nothing(tiering_manager_factory, change):
    content = tiering_manager_factory().store()
    assert (tiering_manager_factory(**change).load(), tiering_manager_factory().load()) == (
        [],
        content,
    )


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (
            {"workers": 2},
            "2 workers share one host and have equal pipeline stages; use PinfoldConnector",
        ),
        ({"per_chunk": 2}, "chunks of 2 blocks are completely filled; remove blocks_per_chunk"),
        ({"local": False}, "no worker has created the staging pool .* on the scheduler's host"),
    ],
)
def test_tier_refuses_setups_that_risk_incomplete_chunks(tiering_manager_factory, change, message):
    with pytest.raises(ValueError, match=f"^pinfold: .*{message}"):
        tiering_manager_factory(**change)


def test_chunks_stored_in_older_format_are_not_found(tiering_manager_factory, monkeypatch):
    from pinfold.engines.vllm.model import describe_kv_layout_for_identity

    def describe_layout_without_chunk_format(*args):
        return {
            name: part
            for name, part in describe_kv_layout_for_identity(*args).items()
            if name != "chunk_format"
        }

    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(
            "pinfold.engines.vllm.tier.describe_kv_layout_for_identity",
            describe_layout_without_chunk_format,
        )
        assert tiering_manager_factory().store() == tiering_manager_factory().load()
    assert tiering_manager_factory().load() == []


def test_vllm_tier_without_revision_is_private(tiering_manager_factory, caplog, monkeypatch):
    from pinfold.engines.vllm.model import log

    monkeypatch.setattr(log, "handlers", [caplog.handler])
    tiering_manager_factory()
    assert "cannot identify" not in caplog.text
    assert tiering_manager_factory({"revision": ""}).store()
    assert tiering_manager_factory({"revision": ""}).load() == []
    assert re.search("not sharing KV with other engines: .*set the option revision", caplog.text)
    assert "untested" not in caplog.text


def test_prefix_cache_reset_hides_previously_stored_chunks(tiering_manager_factory):
    instance = tiering_manager_factory({"revision": "1", "enable_kv_events": True})
    instance.store()
    instance.manager.reset_cache()
    assert instance.load() == []
    assert instance.take_storage_events() == [(False, KEYS), (True, KEYS)]


def test_evicted_chunk_emits_removal_event_and_is_stored_again(
    tiering_manager_factory, empty_tenant_options
):
    first = tiering_manager_factory({"enable_kv_events": True})
    second = tiering_manager_factory({"keep": "0B"})
    content = first.store()
    request = second.start_request()
    assert first.take_storage_events() == [(False, KEYS)]
    wait_until(
        lambda: (
            second.step() and {second.tier.lookup(key, request).name for key in KEYS} == {"HIT"}
        ),
        "all chunks are found",
    )
    with connect(empty_tenant_options["endpoint"]) as cache:
        cache.evict_cache(first.tier._make_key_template("").make_key(KEYS[3]))
        cache.await_gone(first.tier._make_key_template("").make_key(KEYS[3]))
    assert second.load(request) == content[:3]
    assert wait_until(first.take_storage_events, "the removal is announced") == [(True, KEYS[3:])]
    first.store()
    assert (first.take_storage_events(), tiering_manager_factory().load()) == (
        [(False, KEYS[3:])],
        content,
    )


def test_waiting_for_prefill_kv_does_not_delay_other_requests(tiering_manager_factory):
    first, second = tiering_manager_factory(), tiering_manager_factory({"handoff_wait": "600s"})
    request = second.start_request()
    second.tier.start_handoff_wait(request.req_id, KEYS)
    assert second.load() == []
    for _ in range(10):
        assert second.lookup(request) == ["RETRY"] * 4
        spend_time(0.01)
    assert first.store() == second.load(request)


def test_scheduler_does_not_block_on_unreachable_cluster(
    tiering_manager_factory, unreachable_endpoint
):
    isolated = tiering_manager_factory({"endpoint": unreachable_endpoint, "timeout": "2s"})
    content = isolated.store(KEYS[:2], wait=False)
    assert isolated.tier.has_pending_work()
    assert isolated.lookup(isolated.start_request())[2:] == ["RETRY"] * 2
    wait_until(isolated.step, "the failed store is reported")
    assert isolated.load() == content


def test_connector_builds_identity_from_real_vllm_config(model, tmp_path, monkeypatch):
    from pinfold.engines.vllm import PinfoldConnector
    from pinfold.engines.vllm.model import build_engine_identity

    make_config = partial(make_engine_config, model)

    def compute_model_identity_string(**options):
        return build_engine_identity(
            make_config(**options), {}, model="", revision="", revision_file=""
        ).name

    def compute_identity_with_draft_model(seed):
        draft = str(make_model(tmp_path / "draft", seed))
        return compute_model_identity_string(
            speculative_config={
                "method": "draft_model",
                "model": draft,
                "num_speculative_tokens": 2,
            }
        )

    names = [
        compute_model_identity_string(),
        compute_identity_with_draft_model(1),
        compute_identity_with_draft_model(2),
        compute_model_identity_string(load_format="pt"),
        compute_model_identity_string(quantization="fp8"),
    ]
    names += [
        compute_model_identity_string(kv_cache_dtype=dtype) for dtype in ("fp8_e4m3", "fp8_e5m2")
    ]
    with monkeypatch.context() as partitioned:
        partitioned.setenv("VLLM_PP_LAYER_PARTITION", "2")
        names.append(compute_model_identity_string())
    assert len(set(names)) == len(names)
    assert [
        compute_model_identity_string(max_model_len=512),
        compute_identity_with_draft_model(1),
    ] == names[:2]
    for bad, message in (
        (make_config(endpoint=""), "needs an endpoint"),
        (make_config(extra={"revison": "1"}), "did you mean 'revision'"),
    ):
        with pytest.raises(ValueError, match=message):
            PinfoldConnector(bad, None, None)


def test_vllm_tier_logs_its_data_path(tiering_manager_factory, caplog, monkeypatch):
    from pinfold.engines.vllm.model import log

    caplog.set_level("INFO", log.name)
    monkeypatch.setattr(log, "handlers", [caplog.handler])
    tiering_manager_factory()
    wait_until(lambda: "loads from it use shared memory" in caplog.text, "the path is logged")
