"""`PrefixCache` against the uncached model, while chunks and states are lost or late."""

from functools import cache as memoize
from importlib.util import find_spec
from random import Random

import pytest

if not all(map(find_spec, ("torch", "transformers", "peft"))):
    pytest.skip("needs torch, transformers and peft: make transformers", allow_module_level=True)

import torch

import pinfold
from pinfold.backends.tiers import dram
from pinfold.client.calls import to_group_id
from pinfold.core.client.calls import Failed, GetGroup
from pinfold.core.errors import Refusal
from pinfold.engines.transformers import layers, transfers
from pinfold.processes.cluster import ClusterOptions
from pinfold.testing.chaos.cluster import ChaosCluster
from tests.client.test_transformers_adapter import (  # noqa: F401  fixtures
    cache_fixture,
    list_engine_warnings,
    make_prefix_cache,
    short_pieces,
    single_torch_thread,
)
from tests.support.architectures import (
    CallAtToken,
    add_probe,
    ask,
    build_model,
    draw_tokens,
    make_inputs,
    press_ctrl_c,
)
from tests.support.launcher import slow_clock
from tests.support.shard_faults import DAMAGED, LATE, MISSING
from tests.support.waiting import wait_until

CHUNK = 8
PROMPT = draw_tokens(8 * CHUNK + 3, seed=0)
MODELS = ["Llama-3", "Gemma-3-1B", "LFM2", "Qwen3.5-text", "Mamba-2"]
ROUNDING = 5e-5
"""Qwen3.5 rounds differently if a prefill is cut within its blocks of 64 tokens."""
get_model = memoize(build_model)


class ObservedCache(pinfold.LocalCache):
    """Records its batches. Each key is a group, so that a fault affects no other."""

    def __init__(self):
        other_tiers = set(dram._tiers)
        super().__init__("16MiB")
        (self._tier,) = set(dram._tiers) - other_tiers
        self.contents = {}
        self.late = set()
        self.batch_lengths = []
        self.waited_ms = 0

    def store_chain(self, chain, chunks, *, start, **options):
        for key, blocks in zip(chain[start:], chunks, strict=False):
            self.contents[key] = blocks[-1][0].numpy().tobytes()
        return super().store_chain(chain, chunks, start=start, **options | {"run": 1})

    def _run_requests(self, requests, timeout_ms):
        self.batch_lengths.append(len(requests))
        results = super()._run_requests(requests, timeout_ms)
        is_late = False
        for index, request in enumerate(requests):
            is_read = isinstance(request.op, GetGroup)
            if (request.op.group if is_read else request.op.spec.group) in self.late:
                is_late = True
                results[index] = pinfold.CallFailed(
                    Failed(Refusal("DeadlineReached"), definite=True)
                )
            if is_read and isinstance(results[index], pinfold.CallFailed):
                for block in request.target.blocks:
                    block.parts[-1].fill_(0xFF)  # NaN
        self.waited_ms += is_late * (timeout_ms or self.config.timeout_ms)
        return results

    def inject(self, key, fault):
        if fault == LATE:
            self.late.add(to_group_id(key))
        elif fault == DAMAGED:
            offset = self._tier.memory.find(self.contents[key], 0)
            assert offset >= 0
            self._tier.memory[offset] ^= 1
        else:
            self.evict_cache(key)
            self.await_gone(key)
            del self.contents[key]


@pytest.fixture(autouse=True, scope="module")
def small_batches():
    """Three chunks of Llama fill a batch."""
    with pytest.MonkeyPatch.context() as patch:
        for name in "BATCH_BYTES_MAX", "STORE_BYTES_MIN":
            patch.setattr(transfers, name, 3 * CHUNK * 1_024)
        yield


def find_longest_hit(keys, faulty):
    """Return the longest prefix of one prompt that needs no faulty key."""
    states = {key for key in keys if "state" in key.prefix}
    limit = min([key.tokens[0] for key in faulty - states], default=len(PROMPT))
    ends = {key.tokens[1] for key in states or keys} - {key.tokens[1] for key in faulty}
    return max([end for end in ends if end <= limit], default=0)


def list_seeds(quick, total):
    slow = [pytest.param(seed, marks=pytest.mark.slow) for seed in range(quick, total)]
    return [*range(quick), *slow]


@pytest.mark.parametrize("seed", list_seeds(8, 30))
@pytest.mark.parametrize("name", MODELS)
def test_model_gets_only_what_has_arrived(name, seed):
    random = Random(f"{name} {seed}")
    with ObservedCache() as cache:
        cached = make_prefix_cache(get_model(name), cache, chunk_tokens=CHUNK)
        for end in 4 * CHUNK + 1, len(PROMPT):
            cached.generate(**make_inputs(PROMPT[:end]), max_new_tokens=1)
        keys = list(cache.contents)
        faulty = random.sample(keys, random.choice([1, 2, 3, random.randint(1, len(keys))]))
        for key in faulty:
            cache.inject(key, random.choice([MISSING, DAMAGED, LATE]))
        hit = ask(cached, PROMPT).hit
        longest = find_longest_hit(keys, set(faulty))
        has_given_up = cache.waited_ms > cache.config.timeout_ms
        assert hit == (0 if has_given_up else longest)
        assert cache.waited_ms <= 1.1 * cache.config.timeout_ms


@pytest.mark.parametrize("fault", [MISSING, DAMAGED])
@pytest.mark.parametrize("name", ["Gemma-3-1B", "LFM2"])
def test_lost_chunk_and_state_are_stored_again(name, fault):
    with ObservedCache() as cache:
        cached = make_prefix_cache(get_model(name), cache, chunk_tokens=CHUNK)
        ask(cached, PROMPT)
        keys = list(cache.contents)
        for key in keys[1], keys[-2]:
            cache.inject(key, fault)
        assert ask(cached, PROMPT).hit <= CHUNK
        wait_until(lambda: ask(cached, PROMPT).hit == 8 * CHUNK, "the whole prompt hits", wait_s=5)


def test_long_prompt_moves_in_batches_until_the_first_timeout():
    with ObservedCache() as cache:
        cached = make_prefix_cache(get_model("Llama-3"), cache, chunk_tokens=CHUNK)

        def list_batches(hit):
            cache.batch_lengths = []
            assert ask(cached, PROMPT).hit == hit
            return cache.batch_lengths

        assert list_batches(hit=0) == [3, 3, 2]
        assert list_batches(hit=8 * CHUNK) == [3, 3, 2]
        keys = list(cache.contents)
        cache.inject(keys[4], LATE)
        assert list_batches(hit=4 * CHUNK) == [3, 3]
        cache.inject(keys[0], MISSING)
        assert list_batches(hit=0) == [3, 3]


def test_slow_refusals_count_as_timeouts(monkeypatch):
    timeouts = []

    def refuse_slowly(requests, timeout_ms):
        timeouts.append(timeout_ms)
        slow_clock.skip(timeout_ms / 1_000)
        return [pinfold.CallFailed(Failed(Refusal("Overloaded"), definite=True))] * len(requests)

    with pinfold.LocalCache("16MiB", timeout_ms=2_000) as cache:
        cached = make_prefix_cache(get_model("Mamba-2"), cache, chunk_tokens=CHUNK)
        for end in 4 * CHUNK + 1, len(PROMPT):
            ask(cached, PROMPT[:end])
        monkeypatch.setattr(cache, "_run_requests", refuse_slowly)
        assert ask(cached, PROMPT).hit == 0
    assert timeouts == [2_000, 200]


@pytest.mark.processes
def test_hung_node_costs_one_timeout_and_writes_nothing_later(monkeypatch):
    with (
        ChaosCluster(ClusterOptions(("n1",), stores=())) as cluster,
        pinfold.connect(cluster.endpoint, timeout_ms=1_000) as cache,
    ):
        cached = make_prefix_cache(get_model("LFM2"), cache, chunk_tokens=CHUNK)
        assert [ask(cached, PROMPT).hit for _ in range(2)] == [0, 8 * CHUNK]
        run_requests = cache._run_requests
        batches = []

        def record(requests, timeout_ms):
            batches.append(requests)
            return run_requests(requests, timeout_ms)

        monkeypatch.setattr(cache, "_run_requests", record)
        # A hung node's shared memory stays readable, so read as another host does.
        monkeypatch.setattr(cache._local_reader, "read_many", lambda batch: [None] * len(batch))
        cluster.pause("n1")
        assert ask(cached, PROMPT).hit == 0
        cluster.resume("n1")
        (failed,) = batches
        wait_until(lambda: ask(cached, PROMPT).hit == 8 * CHUNK, "the node serves again")
        assert not any(request.target.blocks[0].parts[0].any() for request in failed)


@pytest.mark.parametrize("seed", list_seeds(1, 5))
@pytest.mark.parametrize("name", MODELS)
def test_random_conversations_equal_the_uncached_model(name, seed):
    random = Random(f"{name} {seed}")
    chats = [PROMPT]
    hits = 0

    def continue_chat(chat):
        return chat + draw_tokens(random.choice([0, 1, CHUNK, 21]), random.getrandbits(32))

    with ObservedCache() as cache:
        cached = make_prefix_cache(
            get_model(name), cache, chunk_tokens=random.choice([5, CHUNK, 16])
        )
        for action in random.sample(
            ["turn", "branch", "stop", "evict", "samples", "batch"] * 3, 18
        ):
            chat = random.choice(chats)
            if action == "branch":
                chat = chat[: random.randint(1, len(chat))]
            rows = [continue_chat(chat) for _ in range(3 if action == "batch" else 1)]
            if action == "stop":
                streamer = CallAtToken({random.randrange(4): press_ctrl_c})
                with pytest.raises(KeyboardInterrupt):
                    ask(cached, *rows, reply=4, streamer=streamer)
            elif action == "evict":
                for key in random.sample(list(cache.contents), len(cache.contents) // 5):
                    cache.inject(key, MISSING)
            samples = 2 if action == "samples" else 1
            answer = ask(
                cached,
                *rows,
                reply=random.randint(1, 10),
                do_sample=True,
                num_return_sequences=samples,
                tolerance=ROUNDING,
            )
            chats.append(rows[0] if action == "batch" else answer.tokens)
            hits += answer.hit > 0
    assert hits >= 5


@pytest.mark.parametrize(
    ("sizes", "lengths"),
    [([10, 40, 10, 10, 10], [2, 2, 1]), ([500, 1], [1, 1]), ([1] * 33, [32, 1]), ([], [])],
)
def test_batch_has_at_most_its_bytes_and_one_run(sizes, lengths):
    chunks = [[torch.zeros(size, dtype=torch.uint8)] for size in sizes]
    batches = transfers._split_into_batches(chunks, bytes_max=100)
    assert [len(chunks[batch]) for batch in batches] == lengths


def test_pass_that_stops_between_two_layers_stores_none_of_its_chunks(cache, monkeypatch, caplog):
    """The first pass after the hit ends within the sixth chunk."""
    model = get_model("Llama-3")
    first_mlp = model.model.layers[0].mlp
    forward = type(first_mlp).forward
    passes = []

    def compute(layer, hidden):
        if layer is first_mlp and passes:
            passes.pop(0)()
        return forward(layer, hidden)

    add_probe(monkeypatch, type(first_mlp), "forward", compute)
    cached = make_prefix_cache(model, cache, chunk_tokens=CHUNK)
    cached.generate(**make_inputs(PROMPT[: 4 * CHUNK + 1]), max_new_tokens=1)
    passes += [lambda: None, press_ctrl_c]
    with pytest.raises(KeyboardInterrupt):
        ask(cached, PROMPT)
    assert [ask(cached, PROMPT).hit for _ in range(2)] == [5 * CHUNK, 8 * CHUNK]
    assert list_engine_warnings(caplog) == []


def test_calls_on_a_closed_cache_copy_no_state_and_warn_once(monkeypatch, caplog):
    with pinfold.LocalCache("16MiB") as cache:
        cached = make_prefix_cache(get_model("LFM2"), cache, chunk_tokens=CHUNK)
    monkeypatch.setattr(layers.CacheFormat, "copy_states", None)
    assert [ask(cached, PROMPT).hit for _ in range(2)] == [0, 0]
    (warning,) = list_engine_warnings(caplog)
    assert "a cache call failed" in warning
