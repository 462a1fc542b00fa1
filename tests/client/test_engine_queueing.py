"""The bounds on an engine's waits for loads and lookups."""

from math import inf

import pytest

from pinfold.engines.queueing import LookupWaits, QueuePlaces

HIT_TOKENS = 4_000
LONG_TOKENS = 32_000


@pytest.fixture
def places():
    return QueuePlaces(report_steps=2)


def start_hit(places, name, priority=0, load_s=0.01, prefill_s=0.5, now_s=0):
    places.add_request(name, priority)
    places.start_load(name, HIT_TOKENS, load_s=load_s, prefill_s=prefill_s, now_s=now_s)


def holds_new_miss(places, name="miss", priority=0):
    places.add_request(name, priority)
    return places.try_hold(name, LONG_TOKENS)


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


def test_load_on_a_busy_link_keeps_no_place(places):
    start_hit(places, "slow", load_s=0.3)
    start_hit(places, "beside it", load_s=0.2)
    assert not holds_new_miss(places)


@pytest.mark.parametrize("priority", [0, -1])
def test_later_hits_do_not_prolong_a_hold(places, priority):
    start_hit(places, "first")
    assert holds_new_miss(places)
    start_hit(places, "later", priority)
    places.end_load("first", has_failed=False)
    assert not places.try_hold("miss", LONG_TOKENS)


@pytest.mark.parametrize(("priority", "is_held"), [(-1, True), (0, False)])
def test_only_a_higher_priority_holds_an_earlier_miss(places, priority, is_held):
    places.add_request("miss", 0)
    start_hit(places, "hit", priority)
    assert places.try_hold("miss", LONG_TOKENS) == is_held


def test_prefill_uses_up_the_lead_only_once_it_starts(places):
    start_hit(places, "hit")
    for name in ("first", "second"):
        places.add_request(name, 0)
        assert not places.try_hold(name, HIT_TOKENS)
    places.start_prefill("first")
    assert places.try_hold("second", 1)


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
