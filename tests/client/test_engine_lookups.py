"""A prompt's lookup on a real cache. `tests/engines` runs it under vLLM's scheduler."""

from collections import defaultdict
from concurrent.futures import Future
from contextlib import closing
from random import Random
from types import SimpleNamespace
from unittest.mock import patch

import pytest
from attrs import evolve
from hypothesis import given
from hypothesis import strategies as st

from pinfold import LocalCache
from pinfold.core.ids import Key, Layout, Tier, compute_sibling_ids, group_id
from pinfold.engines import known_runs, lookups
from pinfold.engines.chunks import Chunks
from pinfold.engines.known_runs import KnownRuns
from pinfold.engines.lookups import (
    ChunkSequence,
    KeyTemplate,
    Lookup,
    SharedAnswers,
    _describe_sources,
)
from tests.support.engine_cluster import make_engines_connect_to_cache
from tests.support.waiting import wait_until

SIZE = 4_096
TEMPLATE = KeyTemplate("t", ("m", "r"), "", "root", 1)
CHAIN = [b"chain %d" % number for number in range(8)]
WINDOWED = [b"window %d" % number for number in range(8)]
FULL = [ChunkSequence(CHAIN, 1)]
HYBRID = [*FULL, ChunkSequence(WINDOWED, 1, window=2)]


pytestmark = pytest.mark.usefixtures("low_lookup_thresholds")


@pytest.fixture(name="cache")
def cache_fixture():
    with LocalCache(40 * SIZE) as cache:
        yield cache


@pytest.fixture(name="shared")
def shared_answers_fixture(cache, monkeypatch):
    make_engines_connect_to_cache(cache, monkeypatch)
    monkeypatch.setattr("pinfold.engines.chunks.LOOKUP_MS", 60_000)
    with closing(Chunks("the-endpoint", keep=f"{5 * SIZE}B")) as chunks:
        yield SharedAnswers(chunks, lambda _: [0])


def store(cache, chunks):
    for chunk in chunks:
        cache.put_cache(TEMPLATE.make_key(chunk), [bytes(SIZE)])


def look_up(shared, sequences, template=TEMPLATE, local_tokens=0):
    lookup = Lookup(shared, "request", template, sequences, len(CHAIN), is_first=True)
    lookup.local_tokens = local_tokens
    lookup.run()
    return lookup


def test_pins_cover_the_window_first_and_stay_within_the_limit(cache, shared):
    store(cache, CHAIN + WINDOWED)
    lookup = look_up(shared, HYBRID, local_tokens=1)
    pinned = {bytes.fromhex(line.prefix) for line in cache.list_groups().groups if line.pins}
    assert pinned == {*WINDOWED[6:], *CHAIN[1:4]}
    lookup.release_pins()
    wait_until(lambda: not cache.status().holds, "the pins are released")


def test_hit_that_the_engine_already_has_pins_no_window(cache, shared):
    store(cache, CHAIN + WINDOWED)
    assert look_up(shared, HYBRID, local_tokens=len(CHAIN)).hit_tokens == len(CHAIN)
    assert not cache.status().holds


def test_rest_of_the_prompts_window_is_renewed_but_no_probed_one(cache, shared):
    """The request's store skips that rest, so nothing else would renew it."""
    probed = WINDOWED[3]
    rest = WINDOWED[7]
    store(cache, [rest, probed, *CHAIN])
    store(cache, [b"older %d" % number for number in range(20)])
    assert look_up(shared, HYBRID).hit_tokens == 0
    store(cache, [b"newer %d" % number for number in range(20)])
    assert cache.find_prefix([TEMPLATE.make_key(rest)]) == 1
    assert cache.find_prefix([TEMPLATE.make_key(probed)]) == 0


def test_miss_of_an_unfinished_request_is_not_reused(cache, shared):
    earlier = look_up(shared, FULL)
    store(cache, CHAIN)
    assert look_up(shared, FULL).hit_tokens == 8
    assert earlier.hit_tokens == 0


@pytest.mark.parametrize(
    ("sequences", "later", "has_missed"),
    [
        (FULL, "nothing", True),
        (FULL, "hit", False),
        (FULL, "miss", True),
        (HYBRID, "hit", True),
    ],
)
def test_own_store_is_missed_unless_a_later_lookup_has_found_all_of_it(
    cache, shared, sequences, later, has_missed
):
    """A later lookup shares its chain, but not its window."""
    earlier = look_up(shared, sequences)
    assert not earlier.has_missed_stores(CHAIN)
    shared.mark_stored(TEMPLATE, CHAIN)
    if later == "hit":
        store(cache, CHAIN)
    if later != "nothing":
        assert not look_up(shared, sequences).has_missed_stores(CHAIN)
    assert earlier.has_missed_stores(CHAIN) == has_missed


def test_lookup_counts_as_running_until_it_ends(shared):
    lookup = Lookup(shared, "request", TEMPLATE, FULL, len(CHAIN), is_first=True)
    lookup.submit(SimpleNamespace(submit=lambda _: Future()))
    assert lookup.is_pending()
    assert shared.running == {lookup.result}
    lookup.run()
    assert not shared.running


def test_lookup_ends_with_its_cancelled_task(shared):
    lookup = Lookup(shared, "request", TEMPLATE, FULL, len(CHAIN), is_first=True)
    task = Future()
    lookup.submit(SimpleNamespace(submit=lambda _: task))
    task.cancel()
    assert lookup.result.cancelled()
    lookup.run()
    assert (lookup.answers, shared.running) == ({}, set())


def test_hit_is_known_before_its_pins_are_committed(cache, shared, monkeypatch):
    store(cache, CHAIN)
    lookup = Lookup(shared, "request", TEMPLATE, FULL, len(CHAIN), is_first=True)
    pin = shared.chunks.pin
    seen = []

    def look_and_pin(*arguments):
        seen.append((lookup.is_pending(), lookup.hit_tokens, cache.status().holds))
        pin(*arguments)

    monkeypatch.setattr(shared.chunks, "pin", look_and_pin)
    lookup.run()
    assert seen == [(False, len(CHAIN), 0)]
    assert cache.status().holds


def test_error_in_a_lookup_reaches_the_engine(shared, monkeypatch):
    monkeypatch.setattr(shared.chunks, "locate", None)
    with pytest.raises(TypeError):
        look_up(shared, FULL).is_pending()


def test_hit_is_not_shared_with_another_adapter(cache, shared):
    store(cache, CHAIN)
    earlier = look_up(shared, FULL)
    assert look_up(shared, FULL, KeyTemplate("t", ("m", "r"), "lora", "root", 1)).hit_tokens == 0
    assert earlier.hit_tokens == 8


def store_missing_runs(cache, keys, rng):
    start = cache.find_prefix(keys)
    end = min(len(keys), start + rng.randint(0, 40))
    chunks = [[b"KV"] * key.blocks for key in keys[start:end]]
    cache.store_chain(keys[:end], chunks, start=start, run=rng.randint(3, 6))


def damage_a_run(cache, keys, rng):
    """Evict a run, and perhaps store only its end again."""
    at = rng.randrange(len(keys))
    if not cache.locate([keys[at]], touch=False).routes:
        return
    members = cache.describe(keys[at]).spec.chunks
    cache.evict_cache(keys[at], wait=True)
    cache.await_gone(keys[at])
    end = list(map(group_id, keys)).index(members[-1]) + 1
    start = end - rng.randrange(len(members))
    chunks = [[b"KV"] * key.blocks for key in keys[start:end]]
    cache.store_chain(keys[:end], chunks, start=start, run=6)


@pytest.mark.parametrize(("blocks", "shards"), [(1, 1), (1, 2), (3, 1), (8, 1), (8, 2)])
def test_lookup_that_omits_a_held_prefix_equals_a_whole_one(monkeypatch, blocks, shards):
    """Each shard has runs of its own. They change, so that the hints become outdated."""
    rng = Random(blocks + shards)
    prompt = [b"chunk %d" % number for number in range(10)]
    abridged_lookups = 0
    monkeypatch.setattr("pinfold.engines.chunks.LOOKUP_MS", 60_000)

    def check_lookup(template, chains):
        length = min(len(prompt), rng.randint(2, 40))
        sequences = [ChunkSequence(prompt[:length], 1)]
        lookup = Lookup(answers, "request", template, sequences, length, is_first=True)
        lookup.omit_held_prefix(min(length, rng.randint(0, 40)))
        lookup.run()
        lookup.stop_sharing()
        cached = defaultdict(list)
        for shard, keys in enumerate(chains):
            for chunk, key in zip(prompt[:length], keys, strict=False):
                if cache.locate([key], touch=False).routes:
                    cached[chunk].append(shard)
        found = lookup.find_cached_shards(prompt[:length])
        assert {chunk: list(numbers) for chunk, numbers in found.items()} == cached
        assert lookup.hit_tokens == min(cache.find_prefix(keys[:length]) for keys in chains)
        return len(lookup.answers) < length

    with LocalCache("16MiB") as cache:
        make_engines_connect_to_cache(cache, monkeypatch)
        with closing(Chunks("the-endpoint", keep="0B")) as chunks:
            answers = SharedAnswers(chunks, lambda _: range(shards))
            for number in range(12):
                template = evolve(TEMPLATE, blocks=blocks, adapter=f"+{number // 2}")
                chains = [
                    [template.make_key(chunk, shard) for chunk in prompt] for shard in range(shards)
                ]
                for keys in chains:
                    store_missing_runs(cache, keys, rng)
                abridged_lookups += check_lookup(template, chains)
                damage_a_run(cache, rng.choice(chains), rng)
                abridged_lookups += check_lookup(template, chains)
    assert abridged_lookups


def test_known_runs_are_bounded_and_keep_the_latest():
    hints = KnownRuns()
    chains = [[b"%d/%d" % (chain, at) for at in range(8)] for chain in range(100)]
    for chain in chains:
        hints.update(chain, chain[1:])
    remembered = [bool(hints.select_omitted(chain, len(chain))) for chain in chains]
    assert remembered == sorted(remembered)
    assert 0 < sum(remembered) <= known_runs.KNOWN_CHUNKS_MAX // 7 + 1 < len(chains)


def test_queued_lookup_expires_only_without_progress(shared, monkeypatch, caplog):
    queued = Lookup(shared, "request", TEMPLATE, FULL, len(CHAIN), is_first=True)
    shared.chunks.probe([number.to_bytes(16) for number in range(4_000)])
    monkeypatch.setattr(lookups, "monotonic", lambda: queued.started_s + 3)
    assert queued.is_pending()
    monkeypatch.setattr(lookups, "monotonic", lambda: queued.started_s + 4)
    assert not queued.is_pending()
    assert queued.result.cancelled()
    assert shared.chunks.take_counts() == {"expired": 8}
    assert "did not finish a lookup in 4.0 s" in caplog.text


def test_time_for_hashing_keys_does_not_expire_a_lookup(shared, monkeypatch):
    """The keys of a very long prompt take seconds on a busy host."""
    clock = SimpleNamespace(now_s=0.0)

    def hash_slowly(key, prefixes):
        ids = compute_sibling_ids(key, prefixes)
        clock.now_s += len(ids)
        return ids

    monkeypatch.setattr(lookups, "monotonic", lambda: clock.now_s)
    monkeypatch.setattr(lookups, "compute_sibling_ids", hash_slowly)
    lookup = Lookup(shared, "request", TEMPLATE, FULL, len(CHAIN), is_first=True)
    lookup._find_hit()
    assert lookup.is_pending()
    clock.now_s += 2
    assert not lookup.is_pending()


@given(st.text(), st.lists(st.text()), st.integers(1, 9), st.tuples(st.integers(), st.integers()))
def test_sibling_ids_are_those_of_their_keys(root, prefixes, blocks, tokens):
    key = Key("t", "m", "r", Layout(), "", blocks, tokens=tokens, root=root)
    prefixes = [*prefixes, root, "'\"\\é"]
    expected = [group_id(evolve(key, prefix=prefix)) for prefix in prefixes]
    assert compute_sibling_ids(key, prefixes) == expected


@pytest.mark.parametrize("root", ["", "ab", "root"])
@pytest.mark.parametrize("adapter", ["", "+lora"])
def test_template_keeps_the_ids_of_stored_chunks(root, adapter):
    template = KeyTemplate("t", ("m", "r"), adapter, root, 2)
    shards = [(b"\xab", 0), (b"\xab", 7)]
    prefixes = [f"ab{adapter}", f"ab{adapter}/7"]
    keys = [Key("t", "m", "r", Layout(), prefix, 2, root=root) for prefix in prefixes]
    assert [template.make_key(*shard) for shard in shards] == keys
    assert template.make_ids(shards) == list(map(group_id, keys))


def test_lookup_makes_no_key_per_chunk(cache, shared):
    store(cache, CHAIN)
    with patch.object(lookups, "Key", wraps=Key) as make_key:
        assert look_up(shared, FULL).hit_tokens == len(CHAIN)
    assert make_key.call_count == 1


def test_source_names_each_node_and_tier_once():
    places = [("n2", Tier.DRAM), ("n1", Tier.SSD), ("n1", Tier.DRAM), ("n2", Tier.DRAM)]
    routes = [SimpleNamespace(cell="", node=node, tier=tier) for node, tier in places]
    assert _describe_sources([*routes, None]) == "/n1/DRAM+/n1/SSD+/n2/DRAM"
