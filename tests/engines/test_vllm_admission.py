"""Which requests wait for rows of vLLM's staging pool. The pool is a stand-in."""

from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from tests.engines.helpers import require_engine
from tests.engines.manual_lookups import (  # noqa: F401  a fixture
    CHUNK_TOKENS,
    FULL,
    HYBRID,
    list_chunks,
    make_groups,
    manual_lookups_fixture,
)

pytestmark = require_engine("vllm")
ROW_WAIT_S = 5
WAIT_PAUSE_S = 30


class Pool:
    """A row that is not busy can be evicted."""

    def __init__(self, rows):
        self._num_chunks = rows
        self._policy = {}

    def add(self, chunks, *, is_busy=False):
        self._policy |= {chunk: SimpleNamespace(ref_cnt=int(is_busy)) for chunk in chunks}

    def start_stores(self, count):
        self.add(range(count), is_busy=True)

    def evict_all(self):
        self._policy.clear()

    def _get_num_free_chunks(self):
        return self._num_chunks - len(self._policy)

    @property
    def _num_evictable_cache_chunks(self):
        return sum(not row.ref_cnt for row in self._policy.values())


class Queue:
    """A request is named by its prompt. Loads can reserve 6 of the default 8 rows."""

    def __init__(self, lookups, windows=FULL, rows=8):
        from pinfold.engines.vllm.admission import Admission

        self._lookups = lookups
        self._windows = windows
        self._requests = {}
        self.pool = Pool(rows)
        self.manager = SimpleNamespace(primary_tier=self.pool, _flush_pending_promotions=Mock())
        self.admission = Admission(self.manager, make_groups(windows))

    def add_hits(self, *prompts):
        for prompt in prompts:
            for group, _ in enumerate(self._windows):
                self._lookups.store(list_chunks(prompt, group))

    def step(self, *prompts):
        """Return the requests that one step admits."""
        self.admission.end_step(SimpleNamespace(num_scheduled_tokens={}, finished_req_ids=()))
        return list(filter(self._try_admit, prompts))

    def _try_admit(self, prompt):
        if prompt not in self._requests:
            self._requests[prompt] = self._lookups.look_up(prompt, self._windows)
        request, lookup = self._requests[prompt]
        return self.admission.try_admit(request, 0, lookup.current)


@pytest.fixture
def start(lookups):
    return partial(Queue, lookups)


@pytest.fixture
def log(monkeypatch):
    log = Mock()
    monkeypatch.setattr("pinfold.engines.vllm.admission.log", log)
    return log


@pytest.mark.parametrize(("windows", "chunks"), [(FULL, 6), (HYBRID, 4), ((None, None), 3)])
def test_request_loads_at_most_three_quarters_of_the_pool(start, windows, chunks):
    assert start(windows).admission.tokens_max == chunks * CHUNK_TOKENS


@pytest.mark.parametrize(("vllm_chunks", "chunks"), [(None, 6), (0, 0), (2, 2), (7, 6)])
def test_load_obeys_the_limits_of_both_the_pool_and_vllm(start, monkeypatch, vllm_chunks, chunks):
    from pinfold.engines.vllm.paths import PoolPath

    monkeypatch.setattr("pinfold.engines.vllm.paths.Renewals", Mock())
    manager = start().manager
    manager.secondary_tiers = [Mock()]
    config = SimpleNamespace(kv_group_configs=make_groups(FULL))
    path = PoolPath(SimpleNamespace(manager=manager, config=config), Mock())
    vllm_limit = vllm_chunks and vllm_chunks * CHUNK_TOKENS
    assert path.limit_load(0, vllm_limit) == chunks * CHUNK_TOKENS


def test_hits_take_turns_in_their_order_and_misses_pass(start):
    queue = start()
    queue.add_hits("aaaa", "bbbb", "c")
    assert queue.step("aaaa", "bbbb", "c", "miss") == ["aaaa", "miss"]


def test_hit_with_rows_goes_on_behind_one_without(start):
    queue = start()
    queue.add_hits("aaaa", "bbbb")
    assert queue.step("aaaa") == ["aaaa"]
    assert queue.step("bbbb", "aaaa") == ["aaaa"]


def test_short_hit_goes_on_once_no_earlier_one_waits(start):
    queue = start()
    queue.add_hits("aaaa", "bbbb", "c")
    assert queue.step("aaaa", "bbbb") == ["aaaa"]
    assert queue.step("c") == ["c"]


def test_hit_that_needs_more_than_its_share_is_admitted_alone(start):
    queue = start((None, 3), rows=4)
    queue.add_hits("aaaa")
    queue.pool.start_stores(1)
    assert queue.step("aaaa") == ["aaaa"]


def test_long_hit_needs_rows_only_for_what_it_can_load(start):
    queue = start()
    prompt = "a" * 10
    queue.add_hits(prompt)
    queue.pool.add(list_chunks(prompt)[:6], is_busy=True)
    queue.pool.start_stores(2)
    assert queue.step(prompt) == [prompt]


@pytest.mark.parametrize(
    ("windows", "pooled", "is_hit"),
    [
        (FULL, [slice(0, 2)], True),
        (FULL, [slice(1, 4)], False),
        (HYBRID, [slice(0, 4), slice(1, 3)], True),
        (HYBRID, [slice(0, 4), slice(2, 4)], False),
    ],
    ids=["prefix", "no first chunk", "window before the last token", "window with the last token"],
)
def test_miss_takes_its_turn_as_a_hit_if_the_pool_has_its_prefix(start, windows, pooled, is_hit):
    queue = start(windows, rows=10)
    queue.add_hits("aaaa")
    for group, part in enumerate(pooled):
        queue.pool.add(list_chunks("miss", group)[part])
    assert queue.step("aaaa", "miss") == (["aaaa"] if is_hit else ["aaaa", "miss"])


@pytest.mark.parametrize(
    ("stores", "own", "is_own_busy", "must_wait"),
    [(4, 0, False, False), (5, 0, False, True), (4, 2, True, False), (6, 2, False, True)],
)
def test_hit_that_lacks_idle_rows_holds_the_queue(start, stores, own, is_own_busy, must_wait):
    queue = start()
    queue.add_hits("aaaa")
    queue.pool.start_stores(stores)
    queue.pool.add(list_chunks("aaaa")[:own], is_busy=is_own_busy)
    assert queue.step("aaaa", "miss") == ([] if must_wait else ["aaaa", "miss"])
    assert queue.step("miss") == ["miss"], "a hold ends with its step"


def test_hit_with_rows_goes_on_during_a_hold(start):
    queue = start()
    queue.add_hits("aaaa", "b")
    assert queue.step("b") == ["b"]
    queue.pool.start_stores(5)
    assert queue.step("aaaa", "b", "miss") == ["b"]


def test_hit_that_has_waited_holds_the_queue_until_vllm_has_its_chunks(start):
    queue = start()
    queue.add_hits("aaaa")
    queue.pool.start_stores(8)
    assert queue.step("aaaa", "miss") == []
    queue.pool.evict_all()
    assert queue.step("aaaa", "miss") == ["aaaa"]
    queue.admission.record_match("aaaa", is_deferred=True)
    queue.pool.add(list_chunks("aaaa"))
    assert queue.step("aaaa", "miss") == ["aaaa"]
    queue.admission.record_match("aaaa", is_deferred=False)
    assert queue.step("aaaa", "miss") == ["aaaa", "miss"]


def test_hit_whose_chunks_were_evicted_holds_the_queue(start):
    queue = start()
    queue.add_hits("aaaa")
    assert queue.step("aaaa", "miss") == ["aaaa", "miss"]
    queue.pool.add(list_chunks("aaaa"))
    assert queue.step("aaaa", "miss") == ["aaaa", "miss"]
    queue.pool.evict_all()
    assert queue.step("aaaa", "miss") == ["aaaa"]


def test_expired_wait_pauses_all_waits_and_they_then_start_anew(start, lookups, log):
    queue = start()
    queue.add_hits("aaa", "bbb")
    assert queue.step("aaa", "bbb") == ["aaa", "bbb"]
    queue.pool.start_stores(8)
    for lookups.now_s in (0, ROW_WAIT_S - 0.5):
        assert queue.step("aaa", "bbb", "miss") == []
    lookups.now_s = ROW_WAIT_S
    assert queue.step("aaa", "bbb", "miss") == ["aaa", "bbb", "miss"]
    log.warning_once.assert_called_once()
    lookups.now_s += WAIT_PAUSE_S
    assert queue.step("aaa", "bbb", "miss") == []


@pytest.mark.parametrize("allocates_late", [False, True], ids=["before 0.36", "since 0.36"])
def test_deferred_load_gets_its_rows_before_the_steps_stores(start, allocates_late):
    queue = start()
    if allocates_late:
        queue.manager._promotion_allocation = None
    queue.admission.record_match("aaaa", is_deferred=True)
    assert queue.manager._flush_pending_promotions.called == allocates_late


def test_renamed_state_of_the_pool_is_refused(start, monkeypatch):
    monkeypatch.setattr("vllm.v1.kv_offload.cpu.policies.base.ChunkStatus", object)
    with pytest.raises(RuntimeError, match=r"has no ChunkStatus\.ref_cnt"):
        start()
    monkeypatch.delattr(Pool, "_get_num_free_chunks")
    with pytest.raises(RuntimeError, match=r"has no primary_tier\._get_num_free_chunks"):
        start()
