"""The threads that run the calls to an application's store, and what follows a call that hangs."""

from concurrent.futures import wait
from threading import Event, current_thread
from types import SimpleNamespace

import pytest

from pinfold.backends.tiers import timed_calls
from pinfold.backends.tiers.timed_calls import TIMEOUT_S, TimedCalls
from tests.support.launcher import slow_clock
from tests.support.waiting import WAIT_S


@pytest.fixture
def calls():
    calls = TimedCalls()
    yield calls
    calls.close()


@pytest.fixture
def abandon(calls):
    """Return a function that lets a call time out. It returns one that ends the call."""
    resumed = Event()

    def abandon(changes=""):
        outcomes = []

        def time_out(futures, _timeout_s):
            outcomes.extend(futures)
            assert len(outcomes) == 1, "the call has not timed out"
            return SimpleNamespace(done=())

        def end():
            resumed.set()
            assert wait(outcomes, WAIT_S).done
            return outcomes[0].result()

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(timed_calls, "wait", time_out)
            with pytest.raises(TimeoutError, match="no response"):
                calls.run(lambda: resumed.wait() and current_thread(), changes=changes)
        return end

    yield abandon
    resumed.set()


def has_ended(thread):
    thread.join(WAIT_S)
    return not thread.is_alive()


def is_refused(calls, **options):
    try:
        return calls.run(bool, **options)
    except TimeoutError:
        return True


def test_one_thread_serves_results_and_errors_until_the_close(calls):
    thread = calls.run(current_thread)
    with pytest.raises(ZeroDivisionError):
        calls.run(lambda: 1 / 0)
    assert calls.run(current_thread) is thread is not current_thread()
    calls.close()
    assert has_ended(thread)


def test_thread_that_hangs_at_the_close_ends_with_its_call(calls, abandon):
    end = abandon()
    calls.close()
    assert has_ended(end())


def test_calls_fail_at_once_until_the_hung_one_returns(calls, abandon):
    end = abandon()
    assert is_refused(calls)
    end()
    assert not is_refused(calls)


def test_after_a_pause_only_a_change_of_a_hung_key_is_refused(calls, abandon):
    for changes in "", "a":
        abandon(changes)
        slow_clock.skip(TIMEOUT_S)
    assert [is_refused(calls, changes=key) for key in ("", "a", "b")] == [False, True, False]
