"""Whichever shards are missing, damaged or late, vLLM computes only on KV that has arrived.

The scheduler, the connector and the cache are real. The model writes known bytes, and checks those
that it reads.
"""

import os
from contextlib import ExitStack
from itertools import count, cycle, product
from random import Random
from unittest.mock import patch

import pytest
from attrs import evolve
from hypothesis import example, given, settings
from hypothesis import strategies as st

from pinfold.engines.chunks import Chunks
from tests.engines.helpers import require_engine
from tests.engines.test_vllm_tier import KEYS, TieringManagerHarness
from tests.support.shard_faults import (
    DAMAGED,
    LATE,
    MISSING,
    SOUND,
    connect_engines_to_faulty_cache,
    draw_faults,
)

pytestmark = [*require_engine("vllm"), pytest.mark.usefixtures("long_lookup_timeouts")]
CHUNKS = 5
OPTIONS = {"endpoint": "tcp://127.0.0.1:1", "timeout": "60s", "threads": 2}
LAYOUTS = {
    "full": {"ranks": 4},
    "window": {"ranks": 2, "window_groups": 2, "window_chunks": 2},
    "recurrent": {"ranks": 2, "recurrent_groups": 2},
}


class CheckingModel:
    def __init__(self, engine, layout):
        self._engine = engine
        self._layout = layout
        self._reaches = [CHUNKS]
        """For each KV cache group, how many of the last chunks a token reads."""
        self._reaches += [layout.window_chunks] * layout.window_groups
        self._reaches += [1] * layout.recurrent_groups
        self.wrong_reads = []

    def list_shards_before(self, end):
        """Return the rank, group and chunk of each shard that the chunk `end` depends on."""
        return [
            (rank, group, chunk)
            for group, reach in enumerate(self._reaches)
            for rank, chunk in product(range(self._layout.ranks), range(end)[-reach:])
        ]

    def make_kv(self, user, shard):
        return Random(repr((user, shard))).randbytes(self._layout.shard_bytes)

    def _view(self, name, shard):
        rank, group, chunk = shard
        block = self._engine.scheduler.kv_cache_manager.get_block_ids(name)[group][chunk]
        return memoryview(self._engine.workers[rank].kv_pages[block].numpy()).cast("B")

    def forward(self, step):
        from tests.engines.modelless import CHUNK_TOKENS

        for worker, (source, target) in product(
            self._engine.workers, step.kv_cache_block_copies or ()
        ):
            worker.kv_pages[target] = worker.kv_pages[source]
        for name, tokens in step.num_scheduled_tokens.items():
            request = self._engine.scheduler.requests[name]
            user = request.prompt_token_ids[0]
            start = (request.num_computed_tokens - tokens) // CHUNK_TOKENS
            for shard in self.list_shards_before(start):
                if self._view(name, shard) != self.make_kv(user, shard):
                    self.wrong_reads.append(shard)
            for end in range(start, request.num_computed_tokens // CHUNK_TOKENS):
                for shard in self.list_shards_before(end + 1):
                    self._view(name, shard)[:] = self.make_kv(user, shard)

    def clear(self):
        self.wrong_reads.clear()
        for worker in self._engine.workers:
            worker.kv_pages.zero_()


@pytest.fixture
def cache():
    with connect_engines_to_faulty_cache() as cache:
        yield cache


def lose_shards(contents, faults, *, before_lookup):
    """Return a patch that loses the missing shards: in their store, or only for their load."""
    missing = [each for each, fault in zip(contents, faults, strict=True) if fault == MISSING]
    lost_keys = set()
    store_batch = Chunks.store_batch
    load_batch = Chunks.load_batch

    def misname_lost(shards):
        return [
            (evolve(key, prefix=f"lost {key.prefix}") if key in lost_keys else key, buffers)
            for key, buffers in shards
        ]

    def store(chunks, shards):
        lost_keys.update(key for key, [buffer] in shards if bytes(buffer) in missing)
        return store_batch(chunks, misname_lost(shards) if before_lookup else shards)

    def load(chunks, shards, *args):
        return load_batch(chunks, shards if before_lookup else misname_lost(shards), *args)

    return patch.multiple(Chunks, store_batch=store, load_batch=load)


@pytest.mark.parametrize("name", LAYOUTS)
def test_model_reads_only_shards_that_arrived(cache, name):
    from tests.engines.modelless import Model, start_modelless_engine

    layout = Model(prompt_chunks_max=2 * CHUNKS, **LAYOUTS[name])
    users = count(1)

    def check(faults, before_lookup):
        user = next(users)
        contents = [model.make_kv(user, shard) for shard in shards]
        with lose_shards(contents, faults, before_lookup=before_lookup):
            assert engine.serve_cold([user] * CHUNKS) == [0]
            cache.inject(contents, faults)
            model.clear()
            [hit] = engine.serve_cold([user] * CHUNKS)
        assert model.wrong_reads == []
        assert (hit == CHUNKS) == (set(faults) == {SOUND})

    with (
        patch("pinfold.engines.transfer.loads.BATCH_BYTES_MAX", 3 * layout.shard_bytes),
        start_modelless_engine(layout, transfer_process=False, **OPTIONS) as engine,
    ):
        model = CheckingModel(engine, layout)
        engine.forward = model.forward
        shards = model.list_shards_before(CHUNKS)
        # One failure hides the others, so each shard also fails alone.
        for failed, fault in zip(shards, cycle([MISSING, DAMAGED, LATE])):
            check([fault if shard == failed else SOUND for shard in shards], before_lookup=False)
        check([SOUND] * len(shards), before_lookup=False)

        @settings(max_examples=15)
        @given(draw_faults(len(shards)), st.booleans())
        def check_any_faults(faults, before_lookup):
            check(faults, before_lookup)

        check_any_faults()


def test_staging_pool_offers_only_chunks_that_arrived(cache):
    tenants = map(str, count())

    @settings(max_examples=12)
    @given(draw_faults(len(KEYS)), st.booleans())
    @example([SOUND, MISSING, SOUND, LATE], False)
    def check(faults, before_lookup):
        options = OPTIONS | {"tenant": next(tenants)}
        with ExitStack() as stack:
            writer = TieringManagerHarness(options)
            stack.callback(writer.manager.shutdown)
            reader = TieringManagerHarness(options)
            stack.callback(reader.manager.shutdown)
            contents = [os.urandom(writer.size) for _ in KEYS]
            with lose_shards(contents, faults, before_lookup=before_lookup):
                writer.store(content=contents)
                cache.inject(contents, faults)
                offered = reader.load()
        sound = [each for each, fault in zip(contents, faults, strict=True) if fault == SOUND]
        assert offered == [each for each in sound if each in offered]
        assert (offered == contents) == (sound == contents)

    check()
