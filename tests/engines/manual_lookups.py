"""The lookups of requests on a real cache. They end, and time passes, only when a test says so.

A prompt is a string with one letter for each chunk.
"""

from concurrent.futures import Future
from contextlib import closing
from itertools import accumulate
from types import SimpleNamespace

import pytest

from pinfold import LocalCache
from pinfold.engines.chunks import Chunks
from pinfold.engines.lookups import KeyTemplate, SharedAnswers
from tests.support.engine_cluster import make_engines_connect_to_cache
from tests.support.waiting import wait_until

CHUNK_TOKENS = 4
FULL = (None,)
HYBRID = (None, 2)
"""The window of each KV cache group, in chunks."""


def make_groups(windows):
    return [
        SimpleNamespace(
            group_idx=index,
            hashes_per_chunk=1,
            sliding_window_size_in_chunks=window,
            tokens_per_block=CHUNK_TOKENS,
            tokens_per_chunk=CHUNK_TOKENS,
        )
        for index, window in enumerate(windows)
    ]


def hash_prompt(prompt):
    return [prefix.encode() for prefix in accumulate(prompt)]


def list_chunks(prompt, group=0):
    from vllm.v1.kv_offload.base import make_offload_key

    return [make_offload_key(each, group) for each in hash_prompt(prompt)]


def make_block_pool(held="", blocks=1_000):
    """Return a stand-in for vLLM's own cache, which has the prompt `held`."""
    hashes = hash_prompt(held)
    return SimpleNamespace(get_cached_block=lambda each, _: each in hashes, num_gpu_blocks=blocks)


class ManualLookups:
    def __init__(self, cache, chunks):
        self.now_s = 0.0
        self.template = KeyTemplate("t", ("m", "r"), "", "root", 1)
        self._cache = cache
        self._shared = SharedAnswers(chunks, lambda _: [0])
        self.pending = []

    def submit(self, run):
        future = Future()
        self.pending.append((future, run))
        return future

    def end_all(self):
        while self.pending:
            future, run = self.pending.pop(0)
            if future.set_running_or_notify_cancel():
                future.set_result(run())

    def store(self, chunks, *, is_own=False):
        """Store chunks as another engine, or as this one."""
        for chunk in chunks:
            self._cache.put_cache(self.template.make_key(chunk), [b"KV"])
        if is_own:
            self._shared.mark_stored(self.template, chunks)

    def await_pins(self, count):
        wait_until(lambda: self._cache.status().holds == count, f"{count} chunks are pinned")

    def make(self, prompt, windows=FULL):
        """Return a request, and its lookup that has not started."""
        from pinfold.engines.vllm.request_lookup import LookupThreads, RequestLookup

        request = SimpleNamespace(
            request_id=prompt,
            block_hashes=hash_prompt(prompt),
            num_tokens=len(prompt) * CHUNK_TOKENS,
            num_computed_tokens=0,
        )
        threads = LookupThreads(self, self)
        groups = make_groups(windows)
        return request, RequestLookup(request, groups, self._shared, threads, lambda: self.template)

    def look_up(self, prompt, windows=FULL):
        """Return a request, and its lookup that has ended."""
        request, lookup = self.make(prompt, windows)
        lookup.start()
        self.end_all()
        return request, lookup


@pytest.fixture(name="lookups")
def manual_lookups_fixture(monkeypatch):
    monkeypatch.setattr("pinfold.engines.chunks.LOOKUP_MS", 60_000)
    with LocalCache("4MiB") as cache:
        make_engines_connect_to_cache(cache, monkeypatch)
        with closing(Chunks("the-endpoint")) as chunks:
            lookups = ManualLookups(cache, chunks)
            for module in ("lookups", "vllm.admission", "vllm.renewals", "vllm.request_lookup"):
                monkeypatch.setattr(f"pinfold.engines.{module}.monotonic", lambda: lookups.now_s)
            yield lookups
