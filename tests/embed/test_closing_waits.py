"""How long the callers of a closing `LocalCache` wait for its thread, on virtual time."""

from math import inf
from types import SimpleNamespace

import pytest

from pinfold.client.runner import GRACE_MS
from pinfold.embed import closing
from pinfold.embed.closing import (
    CLOSE_MS,
    INTERRUPTED_FLUSH_MS,
    INTERRUPTED_WAIT_MS,
    STALL_MS,
    UNFINISHED_PURGE,
    Closing,
    close_cache,
    wait_for_purges,
)
from pinfold.embed.exiting import _close_or_warn

START_MS = 1_000_000
PATIENCE_MS = CLOSE_MS + GRACE_MS


class ScriptedCache:
    """A cache's loop and transport. Its work advances and ends at times that the test sets."""

    def __init__(self):
        self.transport = self
        self.closing = Closing()
        self.warnings = []
        self.log = SimpleNamespace(warning=self.warnings.append)
        self.elapsed_ms = 0
        self.advances_until_ms = 0
        self.ends_at_ms = inf
        self.purges = set()
        self.is_own_thread = False
        self.stops = []
        self._polls = 0

    def clock_ms(self):
        self._polls += 1
        assert self._polls < 100, "the wait spins"
        return START_MS + self.elapsed_ms

    def join_io_thread(self, _timeout_s):
        self.pass_time(500)

    def pass_time(self, duration_ms):
        self._polls = 0
        self.elapsed_ms += duration_ms
        assert self.elapsed_ms < 10 * PATIENCE_MS, "the wait never ends"
        if self.elapsed_ms <= self.advances_until_ms:
            self.closing.note_progress()

    def stop(self, **options):
        self.stops.append(options)

    @property
    def is_closed(self):
        return self.elapsed_ms >= self.ends_at_ms

    def is_io_thread_alive(self):
        return not self.is_closed

    def is_in_io_thread(self):
        return self.is_own_thread

    def is_in_forked_child(self):
        return False

    def list_running_purges(self):
        return set() if self.is_closed else self.purges

    def count_copies(self):
        return START_MS - min(self.elapsed_ms, self.advances_until_ms)

    def measure_flush_limit_ms(self):
        while not self.closing.is_flush_overdue():
            self.pass_time(500)
        return self.elapsed_ms


@pytest.fixture
def cache(monkeypatch):
    cache = ScriptedCache()
    monkeypatch.setattr(closing, "monotonic_ms", cache.clock_ms)
    monkeypatch.setattr(closing, "time", SimpleNamespace(sleep=cache.join_io_thread))
    return cache


@pytest.mark.parametrize(
    ("script", "timeout_ms", "waited_ms"),
    [
        ({"ends_at_ms": 2_000}, None, 2_000),
        ({}, None, PATIENCE_MS),
        ({"advances_until_ms": 100_000}, None, 100_000 + PATIENCE_MS),
        ({"advances_until_ms": 100_000}, 3_000, 3_000 + GRACE_MS),
        ({"is_own_thread": True}, None, 0),
    ],
)
def test_close_waits_while_the_thread_advances(cache, script, timeout_ms, waited_ms):
    vars(cache).update(script)
    close_cache(cache, end_session=False, timeout_ms=timeout_ms)
    assert cache.elapsed_ms == waited_ms
    assert cache.stops == [{"end_session": False, "timeout_ms": timeout_ms or CLOSE_MS}]


@pytest.mark.parametrize(("end_session", "purges"), [(True, set()), (False, {"p"})])
def test_close_ends_the_session_on_request_or_for_a_purge(cache, end_session, purges):
    cache.purges = purges
    cache.ends_at_ms = 500
    close_cache(cache, end_session=end_session)
    assert cache.stops == [{"end_session": True, "timeout_ms": CLOSE_MS}]


@pytest.mark.parametrize(
    ("timeouts_ms", "limit_ms"),
    [([0], STALL_MS), ([2 * STALL_MS], 2 * STALL_MS), ([0, 2 * STALL_MS], STALL_MS)],
)
def test_shortest_timeout_limits_the_flush_but_leaves_a_short_one(cache, timeouts_ms, limit_ms):
    cache.is_own_thread = True
    for timeout_ms in timeouts_ms:
        close_cache(cache, end_session=False, timeout_ms=timeout_ms)
    assert cache.measure_flush_limit_ms() == limit_ms


def test_interrupt_at_the_exit_ends_the_flush_and_later_waits(cache, monkeypatch):
    def press_ctrl_c(_timeout_s):
        raise KeyboardInterrupt

    cache.advances_until_ms = inf
    with monkeypatch.context() as patch:
        patch.setattr(cache, "join_io_thread", press_ctrl_c)
        with pytest.raises(KeyboardInterrupt):
            _close_or_warn(lambda: cache)
    assert cache.measure_flush_limit_ms() == INTERRUPTED_FLUSH_MS
    close_cache(cache, end_session=False)
    assert cache.elapsed_ms == INTERRUPTED_WAIT_MS


def test_exit_warns_of_an_unfinished_flush_and_purge(cache):
    cache.purges = {"p"}
    _close_or_warn(lambda: cache)
    flush, purge = cache.warnings
    assert ("the flush is unfinished" in flush, purge) == (True, UNFINISHED_PURGE)


@pytest.mark.parametrize(
    ("script", "timeout_ms", "is_purged", "waited_ms"),
    [
        ({"ends_at_ms": 2_000}, None, True, 2_000),
        ({"purges": {"another user's"}}, None, True, 0),
        ({}, None, False, STALL_MS),
        ({"advances_until_ms": 100_000}, None, False, 100_000 + STALL_MS),
        ({"advances_until_ms": 100_000}, 3_000, False, 3_000),
        ({"is_own_thread": True}, None, False, 0),
    ],
)
def test_leaving_user_waits_while_its_purge_advances(
    cache, script, timeout_ms, is_purged, waited_ms
):
    vars(cache).update({"purges": {"p"}} | script)
    assert wait_for_purges(cache, {"p"}, timeout_ms) == is_purged
    assert cache.elapsed_ms == waited_ms
