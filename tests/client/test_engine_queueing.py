"""The bounds on an engine's waits for loads and lookups."""

import random
from math import inf

import pytest

from pinfold.engines.queueing import LookupWaits, QueuePlaces

HIT_TOKENS = 4_000
LONG_TOKENS = 32_000
STEP_TOKENS = 8_192
SHORT_TOKENS = STEP_TOKENS // 4 + 1
"""The prompt's last token does not count."""


@pytest.fixture
def places():
    return QueuePlaces(report_steps=2, step_tokens=STEP_TOKENS)


def start_hit(places, name, priority=0, load_s=0.01, prefill_s=0.5, now_s=0):
    places.add_request(name, priority, HIT_TOKENS)
    places.start_load(name, HIT_TOKENS, load_s=load_s, prefill_s=prefill_s, now_s=now_s)


def holds_new_miss(places, name="miss", priority=0):
    places.remove_request(name)
    return holds_new(places, name, LONG_TOKENS, priority)


def holds_new(places, name, uncached_tokens, priority=0, *, is_hit=False):
    places.add_request(name, priority, uncached_tokens)
    return places.try_hold(name, uncached_tokens, is_hit=is_hit)


@pytest.mark.parametrize(("prefill_s", "wait_s"), [(0.001, 0.05), (0.5, 0.25), (60, 1), (inf, 1)])
def test_wait_starts_after_the_reporting_steps(places, prefill_s, wait_s):
    start_hit(places, "hit", prefill_s=prefill_s)
    for now_s in (0, 100, 100 + 0.99 * wait_s):
        places.end_step(now_s)
        assert holds_new_miss(places)
    places.end_step(100 + wait_s)
    assert not holds_new_miss(places)


@pytest.mark.parametrize("has_held", [False, True])
def test_wasted_wait_pauses_holds_for_fifty_times_as_long(places, has_held):
    start_hit(places, "hung")
    assert not has_held or holds_new_miss(places)
    for now_s in (0, 0, 1):
        places.end_step(now_s)
    start_hit(places, "early", now_s=13)
    assert holds_new_miss(places) != has_held
    start_hit(places, "late", now_s=14)
    assert holds_new_miss(places)


def test_failed_load_pauses_holds_until_one_succeeds(places):
    start_hit(places, "failed")
    places.end_load("failed", has_failed=True)
    places.end_load("of another connector", has_failed=False)
    start_hit(places, "second")
    assert not holds_new_miss(places)
    places.end_load("second", has_failed=False)
    start_hit(places, "third")
    assert holds_new_miss(places)


def test_slow_load_keeps_no_place(places):
    start_hit(places, "slow", load_s=0.3)
    assert not holds_new_miss(places)


@pytest.mark.parametrize("priority", [0, -1])
def test_later_hits_do_not_prolong_a_hold(places, priority):
    start_hit(places, "first")
    assert holds_new_miss(places)
    start_hit(places, "later", priority)
    places.end_load("first", has_failed=False)
    assert not places.try_hold_again("miss")


@pytest.mark.parametrize(("priority", "is_held"), [(-1, True), (0, False)])
def test_only_a_higher_priority_holds_an_earlier_miss(places, priority, is_held):
    places.add_request("miss", 0, LONG_TOKENS)
    start_hit(places, "hit", priority)
    assert places.try_hold("miss", LONG_TOKENS, is_hit=False) == is_held


def test_prefill_uses_up_the_lead_only_once_it_starts(places):
    start_hit(places, "hit")
    for name in ("first", "second"):
        assert not holds_new(places, name, HIT_TOKENS)
    places.start_prefill("first")
    assert places.try_hold("second", 1, is_hit=False)


@pytest.mark.parametrize("is_hit", [False, True])
@pytest.mark.parametrize(
    ("tokens", "priority", "is_held"),
    [(SHORT_TOKENS, 0, False), (SHORT_TOKENS + 1, 0, True), (1, 1, True), (LONG_TOKENS, -1, False)],
)
def test_only_short_or_urgent_requests_pass_a_held_one(places, is_hit, tokens, priority, is_held):
    start_hit(places, "hit")
    assert holds_new_miss(places)
    assert holds_new(places, "later", tokens, priority, is_hit=is_hit) == is_held


@pytest.mark.parametrize("end", ["start_prefill", "remove_request", "give_up_turn"])
def test_turn_lasts_until_its_request_starts_or_leaves(places, end):
    start_hit(places, "hit")
    assert holds_new_miss(places)
    places.end_load("hit", has_failed=False)
    places.end_step(0)
    assert holds_new(places, "later", LONG_TOKENS, is_hit=True)
    getattr(places, end)("miss")
    assert not places.try_hold_again("later")


def test_queue_waits_one_step_for_requests_that_vllm_skips(places):
    start_hit(places, "hit")
    assert all(holds_new_miss(places, name) for name in ("skipped", "skipped too", "asked"))
    places.end_load("hit", has_failed=False)
    places.end_step(0)
    assert places.try_hold_again("asked")
    places.end_step(0)
    assert not places.try_hold_again("asked")


def test_request_behind_a_held_one_waits_for_later_urgent_hits(places):
    """Only the wait at the head of the queue needs a bound against starvation."""
    start_hit(places, "first")
    assert all(holds_new_miss(places, name) for name in ("head", "behind"))
    start_hit(places, "urgent", priority=-1)
    places.end_load("first", has_failed=False)
    assert not places.try_hold_again("head")
    places.start_prefill("head")
    assert places.try_hold_again("behind")


@pytest.mark.parametrize("end", ["load", "abort", "time"])
def test_long_hits_load_only_two_steps_ahead(places, end):
    for name in "abc":
        assert not holds_new(places, name, STEP_TOKENS, is_hit=True)
        places.start_load(name, HIT_TOKENS, load_s=9, prefill_s=1, now_s=0)
    assert holds_new(places, "long", SHORT_TOKENS + 1, is_hit=True)
    assert not holds_new(places, "short", SHORT_TOKENS, is_hit=True)
    for now_s in (0, 0, 0.99):
        places.end_step(now_s)
        assert places.try_hold_again("long")
    if end == "load":
        places.end_load("a", has_failed=False)
    elif end == "abort":
        places.remove_request("a")
    else:
        places.end_step(1)
    assert not places.try_hold_again("long")


def test_failed_load_returns_to_its_position(places):
    start_hit(places, "first")
    assert holds_new_miss(places)
    start_hit(places, "passed")
    for name in ("first", "passed"):
        places.end_load(name, has_failed=True)
        assert places.try_hold(name, HIT_TOKENS, is_hit=False)
    for name, behind in (("first", "miss"), ("miss", "passed")):
        assert places.try_hold_again(behind)
        assert not places.try_hold_again(name)
        places.start_prefill(name)
    assert not places.try_hold_again("passed")


@pytest.mark.parametrize("seed", range(40))
def test_random_queue_keeps_its_order_and_empties(places, seed):
    """Loads fail and requests are aborted at random steps."""
    rng = random.Random(seed)
    coming = [
        (rng.randrange(2), number, rng.choice([0, 256, 30_000]), int(2 ** rng.uniform(0, 15)))
        for number in range(40)
    ]
    waiting = []
    loading = []
    held = set()
    for step in range(2_000):
        for _ in range(min(len(coming), rng.randrange(3))):
            priority, number, hit, new = request = coming.pop(0)
            places.add_request(number, priority, hit + new)
            waiting.append(request)
        for request in sorted(waiting):
            priority, number, hit, new = request
            if places.try_hold_again(number) or places.try_hold(number, new, is_hit=hit > 0):
                held.add((priority, number))
                continue
            passed = [each for each in held if each < (priority, number)]
            assert not passed or (new <= SHORT_TOKENS and min(passed)[0] == priority)
            held.discard((priority, number))
            waiting.remove(request)
            if hit:
                places.start_load(number, hit, load_s=0, prefill_s=1, now_s=step / 10)
                loading.append(request)
            else:
                places.start_prefill(number)
                places.remove_request(number)
        places.end_step(step / 10)
        for request in [each for each in loading if rng.random() < 0.2]:
            priority, number, hit, new = request
            loading.remove(request)
            has_failed = rng.random() < 0.2
            places.end_load(number, has_failed=has_failed)
            if has_failed:
                waiting.append((priority, number, 0, hit + new))
            else:
                places.start_prefill(number)
                places.remove_request(number)
        if (requests := rng.choice([waiting, loading])) and rng.random() < 0.1:
            priority, number, *_ = requests.pop(rng.randrange(len(requests)))
            places.remove_request(number)
            held.discard((priority, number))
        if not (coming or waiting or loading):
            break
    assert not coming
    assert not waiting
    assert not loading
    assert not places._requests
    assert not places._waiting
    assert not places._places
    assert not places._loads
    assert not places._turns._sorted
    assert not holds_new(places, "new", LONG_TOKENS, priority=9)
    assert places.count_other_queued_tokens("new") == 0


def test_long_queue_holds_only_a_failed_load(places):
    start_hit(places, "failed")
    start_hit(places, "loading")
    assert all(holds_new_miss(places, number) for number in range(160))
    assert not holds_new_miss(places, 160)
    assert not places.try_hold_again(1)
    places.end_load("failed", has_failed=True)
    assert places.try_hold("failed", HIT_TOKENS, is_hit=False)
    assert not places.try_hold_again("failed")
    places.start_prefill("failed")
    places.remove_request(160)
    assert places.try_hold_again(2)


def test_request_whose_load_has_failed_lengthens_the_queue_again(places):
    start_hit(places, "failed")
    for number in range(160):
        places.add_request(number, 0, LONG_TOKENS)
    assert places.may_hold()
    places.end_load("failed", has_failed=True)
    assert not places.may_hold()


def test_queue_counts_the_prompts_that_do_not_run(places):
    start_hit(places, "loading")
    for name, tokens in (("running", 1), ("queued", 20), ("asking", 300)):
        places.add_request(name, 0, tokens)
    places.start_prefill("running")
    assert places.count_other_queued_tokens("asking") == HIT_TOKENS + 20


def test_waits_for_lookups_share_5_ms_per_step():
    waits = LookupWaits()
    taken = [waits.take_wait_s(now_s, now_s) for now_s in (0, 0.004, 0.005)]
    assert taken == pytest.approx([0.005, 0.001, 0])
    waits.end_step()
    assert waits.take_wait_s(0, 1) == 0
    assert waits.take_wait_s(1, 1.002) == pytest.approx(0.003)


@pytest.mark.parametrize(
    ("durations_s", "is_awaited"),
    [([0.002, 0.02, 0.02], True), ([0.02] * 3, False), ([0.002, 1], False), ([1, 1, 0.002], True)],
)
def test_slow_directory_is_not_awaited(durations_s, is_awaited):
    waits = LookupWaits()
    for duration_s in durations_s:
        waits.start_lookup(0)
        waits.end_lookup(0, duration_s)
    assert bool(waits.take_wait_s(5, 5)) == is_awaited
