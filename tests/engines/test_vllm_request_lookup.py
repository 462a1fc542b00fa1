"""When one request asks the directory again, and which answer and pins it then has."""

import pytest
from attrs import evolve

from tests.engines.helpers import require_engine
from tests.engines.manual_lookups import (  # noqa: F401  a fixture
    CHUNK_TOKENS,
    FULL,
    HYBRID,
    list_chunks,
    make_block_pool,
    manual_lookups_fixture,
)

pytestmark = require_engine("vllm")
PROMPT = "abcd"
TOKENS = len(PROMPT) * CHUNK_TOKENS
DUE_S = 6
OUTDATED_S = 11


def ask(lookup):
    """Ask about the first chunk, as vLLM does."""
    return lookup.answer(list_chunks(PROMPT)[0], CHUNK_TOKENS).name


def is_passed_over(lookup, local_tokens=0):
    """Take the request's turn, as the connector does."""
    lookup.prepare_answers(local_tokens)
    if must_wait := lookup.try_await_renewal():
        lookup.start_awaited_renewal()
    return must_wait


def test_hand_off_with_a_window_ends_before_the_last_token(lookups):
    chain, window = (list_chunks(PROMPT, group) for group in (0, 1))
    assert lookups.make(PROMPT)[1].list_handoff_chunks() == chain
    assert lookups.make(PROMPT, HYBRID)[1].list_handoff_chunks() == chain[:3] + window[1:3]


@pytest.mark.parametrize(("windows", "chunks"), [(FULL, 2), (HYBRID, 2), ((2,), 0)])
def test_held_prefix_is_that_of_the_groups_with_full_attention(lookups, windows, chunks):
    _, lookup = lookups.make(PROMPT, windows)
    assert lookup.count_held_tokens(make_block_pool("ab")) == chunks * CHUNK_TOKENS


@pytest.mark.parametrize(("windows", "pins"), [(FULL, 2), (HYBRID, 3 + 2)])
def test_arrival_leaves_a_held_prefix_unpinned_unless_it_needs_a_window(lookups, windows, pins):
    lookups.store(list_chunks(PROMPT) + list_chunks(PROMPT, 1))
    _, lookup = lookups.make(PROMPT, windows)
    lookup.start(block_pool=make_block_pool("ab"))
    lookups.end_all()
    lookups.await_pins(pins)


def test_request_waits_only_once_vllm_has_asked_and_until_the_lookup_ends(lookups):
    _, lookup = lookups.make(PROMPT)
    lookup.start()
    assert (lookup.has_deferred(), lookup.must_wait()) == (True, False)
    assert ask(lookup) == "RETRY"
    assert (lookup.has_deferred(), lookup.must_wait()) == (True, True)
    lookups.end_all()
    assert (lookup.has_deferred(), lookup.must_wait()) == (True, False)
    lookup.prepare_answers(0)
    assert (lookup.has_deferred(), lookup.must_wait()) == (False, False)


@pytest.mark.parametrize(
    ("event", "new_lookups"),
    [("nothing", 0), ("preemption", 1), ("new identity", 1), ("failed load", 0)],
)
def test_request_asks_again_only_if_its_answer_is_void(lookups, event, new_lookups):
    _, lookup = lookups.look_up(PROMPT)
    if event in ("preemption", "failed load"):
        lookup.release_pins()
    if event == "failed load":
        lookup.record_failed_load()
    if event == "new identity":
        lookups.template = evolve(lookups.template, identity=("m", "updated"))
    for _ in range(2):
        lookup.prepare_answers(0)
    assert len(lookups.pending) == new_lookups


def test_request_without_a_lookup_starts_one_when_vllm_asks(lookups):
    _, lookup = lookups.make(PROMPT)
    assert not lookup.is_outdated()
    assert not lookup.try_await_renewal()
    lookup.prepare_answers(0)
    assert len(lookups.pending) == 1


def test_renewal_runs_once_and_replaces_the_answer_when_it_has_ended(lookups):
    _, lookup = lookups.look_up(PROMPT)
    lookups.store(list_chunks(PROMPT))
    lookups.now_s = DUE_S - 1
    lookup.renew_if_due(0)
    assert not lookup.is_renewing()
    lookups.now_s = DUE_S
    for _ in range(2):
        lookup.renew_if_due(0)
    assert len(lookups.pending) == 1
    assert lookup.get_latest().is_pending()
    assert not is_passed_over(lookup)
    assert ask(lookup) == "MISS"
    lookups.end_all()
    lookup.renew_if_due(0)
    assert ask(lookup) == "HIT"
    assert lookup.get_latest() is lookup.current
    lookups.now_s += DUE_S
    lookup.renew_if_due(0)
    assert lookup.is_renewing()


@pytest.mark.parametrize("state", ["pending", "running", "failed load"])
def test_request_that_cannot_load_a_newer_answer_is_not_renewed(lookups, state):
    _, lookup = lookups.make(PROMPT)
    lookup.start()
    if state != "pending":
        lookups.end_all()
    if state == "running":
        lookup.release_pins()
    if state == "failed load":
        lookup.record_failed_load()
    lookups.now_s = OUTDATED_S
    lookup.renew_if_due(0)
    assert not lookup.is_renewing()
    assert not lookup.try_await_renewal()


def test_renewal_takes_over_the_pins_of_what_vllm_lacks(lookups):
    lookups.store(list_chunks(PROMPT))
    _, lookup = lookups.look_up(PROMPT)
    lookups.await_pins(4)
    lookups.now_s = DUE_S
    lookup.renew_if_due(CHUNK_TOKENS)
    lookups.await_pins(0)
    lookups.end_all()
    lookups.await_pins(3)
    lookup.release_pins()
    lookups.await_pins(0)


def test_request_that_starts_cancels_its_renewal(lookups):
    _, lookup = lookups.look_up(PROMPT)
    lookups.now_s = DUE_S
    lookup.renew_if_due(0)
    renewal = lookup.get_latest()
    lookup.release_pins()
    assert renewal.result.cancelled()
    lookups.store(list_chunks(PROMPT))
    lookup.prepare_answers(0)  # after a preemption
    lookups.end_all()
    lookup.prepare_answers(0)
    assert ask(lookup) == "HIT"


def test_outdated_request_waits_for_a_renewal_and_accepts_it_once_at_any_age(lookups):
    _, lookup = lookups.look_up(PROMPT)
    lookups.now_s = OUTDATED_S
    assert is_passed_over(lookup)
    assert lookup.has_deferred()
    assert lookup.is_repeat, "so it keeps its turn"
    lookups.end_all()
    lookups.now_s += OUTDATED_S
    assert not is_passed_over(lookup)
    assert is_passed_over(lookup), "it has not started in that step"


def test_outdated_request_goes_on_if_vllm_has_it_all_or_it_has_waited_too_long(lookups):
    _, lookup = lookups.look_up(PROMPT)
    lookups.now_s = OUTDATED_S
    assert not is_passed_over(lookup, local_tokens=TOKENS)
    lookup.waited_s = 1.4
    assert is_passed_over(lookup)
    lookup.waited_s = 1.5
    assert not is_passed_over(lookup)


def test_own_stores_make_a_request_wait_at_most_once_in_five_seconds(lookups):
    first, second, *_ = list_chunks(PROMPT)
    _, lookup = lookups.look_up(PROMPT)
    lookups.store([first], is_own=True)
    assert is_passed_over(lookup)
    assert is_passed_over(lookup), "its renewal has not ended"
    lookups.end_all()
    lookups.store([second], is_own=True)
    assert not is_passed_over(lookup)
    lookups.now_s = DUE_S
    assert is_passed_over(lookup)
