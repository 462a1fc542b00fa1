"""What an engine's lookups omit, and what they copy between cells, on real servers."""

import os
from contextlib import ExitStack, closing
from functools import partial
from itertools import count
from threading import Event

import pytest

import pinfold
from pinfold.core.client.calls import Failed
from pinfold.core.errors import Refusal
from pinfold.engines import prefix_copies
from pinfold.engines.chunks import Chunks
from pinfold.engines.foreign_prefixes import POPULAR_LOOKUPS, RECENT_LOOKUPS, ForeignPrefixes
from pinfold.engines.lookups import ChunkSequence, KeyTemplate, Lookup, SharedAnswers
from pinfold.processes.cells import LocalCells
from pinfold.processes.cluster import ClusterOptions
from pinfold.processes.probe import fetch_status
from tests.engines.lookup_log import record_lookups
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("low_lookup_thresholds")]
RANKS = range(2)
PROMPT = [b"%04d" % number for number in range(100)]
SYSTEM = PROMPT[:40]
connect = partial(pinfold.connect, cell_wait_ms=2_000, attempt_ms=10_000)


class Engine:
    """Stores what its lookup reports as missing, as vLLM's adapter does."""

    def __init__(self, chunks, template):
        self.chunks = chunks
        self.template = template
        self.answers = SharedAnswers(chunks, lambda _: RANKS)

    def list_keys(self, prompt):
        return [self.template.make_key(chunk, rank) for rank in RANKS for chunk in prompt]

    def look_up(self, prompt, held):
        sequences = [ChunkSequence(prompt, 1)]
        lookup = Lookup(self.answers, "r", self.template, sequences, len(prompt), is_first=True)
        lookup.omit_held_prefix(held)
        lookup.run()
        return lookup

    def serve(self, prompt, held=0):
        lookup = self.look_up(prompt, held)
        lookup.stop_sharing()
        cached = lookup.find_cached_shards(prompt)
        for rank in RANKS:
            missing = [chunk for chunk in prompt if rank not in cached.get(chunk, ())]
            keys = [self.template.make_key(chunk, rank) for chunk in missing]
            assert all(self.chunks.store([(key, [make_content(key)]) for key in keys]))
        return lookup.hit_tokens


def make_content(key):
    return key.prefix.encode()


@pytest.fixture(scope="module")
def fleet():
    values = {"node.dram": "16MiB", "node.ssd": "0", "directory.node_lease": "60s"}
    with LocalCells(2, ClusterOptions(("n1",), values=values, stores=())) as cells:
        yield cells


@pytest.fixture
def engines(fleet, monkeypatch):
    monkeypatch.setattr("pinfold.engines.chunks.connect", connect)
    monkeypatch.setattr("pinfold.engines.chunks.LOOKUP_MS", 60_000)
    template = KeyTemplate(os.urandom(8).hex(), ("m", "r"), "", "root", 1)
    with ExitStack() as stack:
        opened = [closing(Chunks(fleet.endpoint, cell=name, keep="0B")) for name in fleet.cells]
        yield [Engine(stack.enter_context(chunks), template) for chunks in opened]


@pytest.fixture
def warm(engines):
    """An engine that has stored 96 chunks in three runs per rank, and found them once."""
    engines[0].serve(PROMPT[:96])
    engines[0].serve(PROMPT[:96], held=96)
    return engines[0]


def count_copies(fleet, keys):
    """Return how many of the keys each cell can read, and check their bytes."""
    counts = []
    for cell in fleet.cells.values():
        with pinfold.connect(cell.endpoint) as cache:
            results = zip(keys, cache.get_many(keys), strict=True)
            found = [(key, got) for key, got in results if isinstance(got, pinfold.GotGroup)]
            assert all(bytes(got.data[0]) == make_content(key) for key, got in found)
            counts.append(len(found))
    return counts


def read_hit_counts(fleet):
    cells = [dict(fetch_status(c.endpoint, 30_000, None).counters) for c in fleet.cells.values()]
    names = "prefix_chunks", "prefix_hits", "process.misses"
    return [sum(cell.get(name, 0) for cell in cells) for name in names]


def count_hits_since(fleet, before):
    return [now - then for now, then in zip(read_hit_counts(fleet), before, strict=True)]


def test_held_prefix_is_named_by_run_and_counted_by_chunk(fleet, engines, warm):
    engines[1].serve(PROMPT[:98])
    before = read_hit_counts(fleet)
    with record_lookups() as lookups:
        assert warm.serve(PROMPT, held=96) == 98
    assert [len(each.groups) for each in lookups if each.counted] == [1 + 3 + 4] * 2
    assert count_hits_since(fleet, before) == [200, 196, 4]


@pytest.mark.parametrize("lost", [0, 32, 64])
def test_hole_in_a_held_prefix_is_filled_by_the_next_turn(fleet, warm, lost):
    with pinfold.connect(fleet.cells["c1"].endpoint) as admin:
        key = warm.template.make_key(PROMPT[lost], 1)
        admin.evict_cache(key)
        admin.await_gone(key)
    before = read_hit_counts(fleet)
    assert warm.serve(PROMPT, held=96) == lost
    assert count_hits_since(fleet, before) == [200, 96 + lost, 8 + 32]
    assert count_copies(fleet, warm.list_keys(PROMPT)) == [200, 0]


def test_chunk_in_a_shorter_run_does_not_stand_for_the_old_one(fleet, warm):
    keys = [warm.template.make_key(chunk) for chunk in PROMPT]
    with pinfold.connect(fleet.cells["c1"].endpoint) as admin:
        admin.evict_cache(keys[32])
        admin.await_gone(keys[32])
        admin.store_chain(keys, [[make_content(key)] for key in keys[33:64]], start=33, run=32)
    assert warm.serve(PROMPT, held=96) == 32


def test_request_beside_an_abridged_one_gets_all_routes(warm):
    abridged = warm.look_up(PROMPT, held=96)
    whole = warm.look_up(PROMPT, held=0)
    assert abridged.hit_tokens == whole.hit_tokens == 96
    assert all(len(whole.get_routes(chunk)) == len(RANKS) for chunk in PROMPT[:96])


def test_popular_prefix_is_copied_home_and_purged_everywhere(fleet, engines):
    first, second = engines
    keys = first.list_keys(SYSTEM)
    first.serve(SYSTEM)
    for question in range(POPULAR_LOOKUPS - 1):
        assert second.serve([*SYSTEM, b"q%d" % question]) == 40
    assert count_copies(fleet, keys) == [80, 0]
    second.serve(SYSTEM, held=40)
    assert count_copies(fleet, keys) == [80, 80]
    with record_lookups() as lookups:
        assert second.serve(SYSTEM) == 40
    assert len(lookups) == len(RANKS), "no other cell is asked"
    with connect(fleet.endpoint) as admin:
        admin.purge(tenant=first.template.tenant)
    wait_until(lambda: count_copies(fleet, keys) == [0, 0], "both copies are purged")


def test_conversation_that_changes_cells_is_not_copied(fleet, engines):
    for turn in range(1, 49):
        assert engines[turn // 3 % 2].serve(PROMPT[:turn], held=turn - 1) == turn - 1
    assert sum(count_copies(fleet, engines[0].list_keys(PROMPT))) == 48 * len(RANKS)


def test_engine_that_stores_no_hit_again_copies_it_between_cells(fleet, engines):
    first, second = engines
    first.serve(SYSTEM)
    keys = first.list_keys(SYSTEM)[:40]
    for _ in range(POPULAR_LOOKUPS):
        assert all(second.chunks.find(keys, 0))
    wait_until(lambda: count_copies(fleet, keys) == [40, 40], "the prefix is copied")
    with pinfold.connect(fleet.cells["c2"].endpoint) as admin:
        lines = admin.list_groups(tenant=first.template.tenant).groups
    assert sorted(line.chunks for line in lines) == [8, 32]


@pytest.mark.parametrize("batch", [0, 1])
def test_purge_removes_a_copy_that_is_in_flight(fleet, engines, monkeypatch, batch):
    first, second = engines
    first.serve(SYSTEM)
    keys = first.list_keys(SYSTEM)[:40]
    store_batch = second.chunks.store_batch
    numbers = count()
    stored = Event()

    def store_after_purge(chunks):
        if next(numbers) != batch:
            return store_batch(chunks)
        chunks = list(chunks)
        with connect(fleet.endpoint, home="c1") as admin:
            admin.purge(tenant=first.template.tenant)
            wait_until(lambda: admin.describe(chunks[0][0]).leaving, "the purge waits for the copy")
        wait_until(lambda: not any(store_batch(chunks)), "the home cell accepts puts again")
        stored.set()
        return [None] * len(chunks)

    monkeypatch.setattr(second.chunks, "store_batch", store_after_purge)
    for _ in range(POPULAR_LOOKUPS):
        assert all(second.chunks.find(keys, 0))
    wait_until(stored.is_set, "the batch is stored")
    wait_until(lambda: count_copies(fleet, keys) == [0, 0], "both copies are purged")


COPY_STEPS = ("pin", "load", "store", "pin again")


@pytest.mark.parametrize("event", ["failure", "purge", "purge and failure", "eviction", "close"])
@pytest.mark.parametrize("step", COPY_STEPS)
def test_interrupted_copy_leaves_nothing_behind(fleet, engines, monkeypatch, step, event):
    """The prefix has three batches, and the event comes just before a step of the second."""
    first, second = engines
    first.serve(SYSTEM[:6])
    keys = first.list_keys(SYSTEM[:6])[:6]
    monkeypatch.setattr(prefix_copies, "BATCH_BYTES_MAX", 2 * len(make_content(keys[0])))
    failure = pinfold.CallFailed(Failed(Refusal("Unavailable"), definite=False))
    steps = count(-len(COPY_STEPS))
    has_happened = Event()

    def interrupt(admin):
        if "purge" in event:
            admin.purge(tenant=first.template.tenant)
            probe = [(first.template.make_key(b"probe"), [b"KV"])]
            wait_until(lambda: not any(store_batch(probe)), "the home cell accepts puts again")
        elif event == "eviction":
            admin.evict_cache(keys[2], wait=True)
        elif event == "close":
            second.chunks.may_copy = False

    def watch(function):
        def run(*arguments):
            if next(steps) != COPY_STEPS.index(step):
                return function(*arguments)
            has_happened.set()
            with connect(fleet.endpoint, home="c1") as admin:
                interrupt(admin)
            results = function(*arguments)
            # The step has had its effect, but its last response is lost.
            return [*results[:-1], failure] if "failure" in event else results

        return run

    store_batch = second.chunks.store_batch
    monkeypatch.setattr(prefix_copies, "run_requests", watch(prefix_copies.run_requests))
    monkeypatch.setattr(second.chunks._cache, "get_many", watch(second.chunks._cache.get_many))
    monkeypatch.setattr(second.chunks, "store_batch", watch(store_batch))
    for _ in range(POPULAR_LOOKUPS):
        second.chunks.find(keys, 0)
    wait_until(lambda: has_happened.is_set() and not second.chunks._is_copying, "the copy ends")
    for cell in fleet.cells.values():
        wait_until(lambda cell=cell: not fetch_status(cell.endpoint, 30_000, None).holds)
    if "purge" in event:
        wait_until(lambda: count_copies(fleet, keys) == [0, 0], "both copies are purged")
    else:
        assert count_copies(fleet, keys[4:])[1] == 0, "the copy must stop"


def test_copy_that_may_outlive_a_purge_is_logged(fleet, engines, monkeypatch, caplog):
    first, second = engines
    first.serve(SYSTEM)
    keys = first.list_keys(SYSTEM)[:40]

    def purge(chunks):
        with connect(fleet.endpoint, home="c1") as admin:
            admin.purge(tenant=first.template.tenant)
            wait_until(lambda: admin.describe(keys[0]).leaving, "the purge waits for the copy")
        return [None]

    def fail(*_):
        raise pinfold.CallFailed(Failed(Refusal("Unavailable"), definite=False))

    monkeypatch.setattr(second.chunks, "store_batch", purge)
    monkeypatch.setattr(pinfold.Connection, "batch", fail)
    for _ in range(POPULAR_LOOKUPS):
        assert all(second.chunks.find(keys, 0))
    wait_until(lambda: "repeat the purge" in caplog.text, "the engine warns")


def test_rarely_used_prefixes_never_become_popular():
    prefixes = ForeignPrefixes("home")
    for number in range(10 * RECENT_LOOKUPS):
        prefixes.record_lookup(number % 20)
        assert not prefixes.is_popular(number % 20)
