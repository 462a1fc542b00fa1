"""Which requests are in the front of vLLM's queue, and how long renewals have delayed each."""

from functools import partial
from string import ascii_lowercase
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from tests.engines.helpers import require_engine
from tests.engines.manual_lookups import (  # noqa: F401  a fixture
    CHUNK_TOKENS,
    HYBRID,
    list_chunks,
    make_block_pool,
    make_groups,
    manual_lookups_fixture,
)

pytestmark = require_engine("vllm")
STEP_CHUNKS = 8
STEP_REQUESTS = 4
DUE_S = 6
OUTDATED_S = 11


def make_prompts(chunks, prefix=""):
    return [prefix + letter * chunks for letter in ascii_lowercase[:12]]


class Queue:
    """The requests arrive at time 0. The front has room for 16 chunks, or for 8 requests."""

    def __init__(self, lookups, monkeypatch, prompts, groups=None, **block_pool):
        from pinfold.engines.vllm import renewals

        self._clock = lookups
        looked_up = [lookups.look_up(prompt) for prompt in prompts]
        self.requests = [request for request, _ in looked_up]
        self.lookups = [lookup for _, lookup in looked_up]
        self.scheduler = Mock(kv_holding_waiting=[], waiting=self.requests)
        monkeypatch.setattr(renewals, "find_starting_scheduler", lambda: self.scheduler)
        catalog = SimpleNamespace(
            block_pool=make_block_pool(**block_pool),
            get_lookup={request.request_id: lookup for request, lookup in looked_up}.get,
        )
        config = SimpleNamespace(
            max_num_batched_tokens=STEP_CHUNKS * CHUNK_TOKENS, max_num_seqs=STEP_REQUESTS
        )
        self.renewals = renewals.Renewals(catalog, config, groups or make_groups([None]))

    def end_step(self, now_s):
        """Return the positions of all requests whose renewal is running."""
        self._clock.now_s = now_s
        self.renewals.end_step()
        return [at for at, lookup in enumerate(self.lookups) if lookup.is_renewing()]

    def start_first(self):
        del self.requests[0]
        self.renewals.record_start()

    def defer_for_renewal(self, lookup):
        assert self.renewals.is_needed(lookup)
        self.renewals.start_awaited(lookup)
        self.renewals.record_deferral(lookup)


@pytest.fixture
def start(lookups, monkeypatch):
    return partial(Queue, lookups, monkeypatch)


@pytest.mark.parametrize(
    ("prompts", "held", "age_s", "size"),
    [
        pytest.param(make_prompts(8), "", DUE_S, 2, id="by tokens"),
        pytest.param(make_prompts(1), "", DUE_S, 8, id="by requests"),
        pytest.param(make_prompts(4, "held"), "held", DUE_S, 4, id="held prefix"),
        pytest.param(make_prompts(32), "", OUTDATED_S, 4, id="outdated"),
    ],
)
def test_misses_end_the_front_where_they_fill_two_steps(start, prompts, held, age_s, size):
    assert start(prompts, held=held).end_step(age_s) == list(range(size))


@pytest.mark.parametrize(("prefix", "size"), [("", 4), ("common", 10)])
def test_hits_end_the_front_where_they_fill_the_device(start, lookups, prefix, size):
    prompts = make_prompts(8 - len(prefix), prefix)
    lookups.store({chunk for prompt in prompts for chunk in list_chunks(prompt)})
    groups = make_groups(HYBRID)
    groups[1].tokens_per_block = 1
    assert start(prompts, groups, blocks=26).end_step(DUE_S) == list(range(size))


@pytest.mark.parametrize(
    ("state", "renewed"), [("loading", [1, 2]), ("loaded", [1]), ("without a lookup", [1])]
)
def test_request_that_needs_no_renewal_takes_its_tokens_unless_it_loads(start, state, renewed):
    queue = start(["z" * 9, *make_prompts(8)])
    if state == "without a lookup":
        queue.lookups[0].current = None
    else:
        queue.requests[0].num_computed_tokens = CHUNK_TOKENS
    if state == "loaded":
        queue.lookups[0].release_pins()
    assert queue.end_step(DUE_S) == renewed


def test_front_is_scanned_when_a_quarter_has_started_or_after_a_quarter_second(start):
    queue = start(make_prompts(4))
    assert len(queue.end_step(DUE_S)) == 4
    for size in (4, 6, 6):
        queue.start_first()
        assert len(queue.end_step(DUE_S + 0.125)) == size
    assert len(queue.end_step(DUE_S + 0.375)) == 7


def test_pass_leaves_the_front_behind_as_many_deferred_requests(start):
    queue = start(make_prompts(8))
    for _ in range(2):
        queue.end_step(0)
        for lookup in queue.lookups[:3]:
            assert queue.renewals.is_pass_in_front()
            queue.renewals.record_deferral(lookup)
        assert not queue.renewals.is_pass_in_front()


@pytest.mark.parametrize(("has_ended", "waited_s"), [(False, 0.5), (True, 0)])
def test_renewal_that_outlasts_its_step_counts_once_for_all_deferred_requests(
    start, lookups, has_ended, waited_s
):
    queue = start(make_prompts(8)[:4])
    first, second, held, unasked = queue.lookups
    lookups.now_s = OUTDATED_S
    queue.defer_for_renewal(first)
    lookups.now_s += 0.25
    queue.defer_for_renewal(second)
    queue.renewals.record_deferral(held)
    queue.end_step(OUTDATED_S + 0.5)
    if has_ended:
        lookups.end_all()
    for lookup in queue.lookups:
        queue.renewals.is_needed(lookup)
    assert [lookup.waited_s for lookup in (first, second, held)] == [waited_s] * 3
    assert unasked.waited_s == 0


def test_renamed_queue_is_refused(start):
    queue = start([])
    del queue.scheduler.kv_holding_waiting
    with pytest.raises(RuntimeError, match="has no kv_holding_waiting"):
        queue.renewals.check_queues_exist()
