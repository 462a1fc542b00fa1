"""The messages of an engine's lookups, and the routes that replace them during an outage."""

from typing import NamedTuple

import pytest

from pinfold import CallFailed, Key, Layout, LocalCache
from pinfold.client.cells.hit_counts import Correction
from pinfold.client.internals import get_runner
from pinfold.core.client.calls import Failed
from pinfold.core.errors import Refusal
from pinfold.core.ids import group_id
from pinfold.engines.locator import Located, Locator
from pinfold.engines.outage import KnownChunks
from tests.support.waiting import wait_until

KEYS = [Key("t", "m", "r", Layout(), str(number), 1) for number in range(5)]
IDS = list(map(group_id, KEYS))
KEY_MS = 60_000


class Round(NamedTuple):
    """Lookups that were sent together."""

    queries: list
    timeout_ms: int
    answered_keys: int
    """The locator's count before this round."""


class Engine:
    def __init__(self, cache, patch):
        self.known = KnownChunks(cache)
        self.locator = Locator(cache, self.known, lambda keys: keys * KEY_MS)
        self.rounds = []
        self.is_cut_off = False
        self._run_calls = get_runner(cache).run_calls
        patch.setattr(get_runner(cache), "run_calls", self._record_and_run)

    def _record_and_run(self, ops, timeout_ms):
        if self.is_cut_off:
            return [CallFailed(Failed(Refusal("DeadlineReached"), definite=True)) for _ in ops]
        queries = [op.query for op, _ in ops]
        self.rounds.append(Round(queries, timeout_ms, self.locator.answered_keys))
        return self._run_calls(ops, timeout_ms)


@pytest.fixture(name="engine")
def engine_fixture(monkeypatch):
    """The first chunk is cached, and a message takes two keys."""
    for module in "client.chains", "engines.locator":
        monkeypatch.setattr(f"pinfold.{module}.LOOKUP_MAX", 2)
    with LocalCache("1MiB") as cache, monkeypatch.context() as patch:
        cache.put_cache(KEYS[0], [b"KV"])
        engine = Engine(cache, patch)
        yield engine
        engine.is_cut_off = False
        wait_until(lambda: not engine.known.is_directory_down, "the outage has ended")


def test_long_chain_takes_turns_and_reports_its_progress(engine):
    located = engine.locator.locate([IDS], chain=True)
    assert list(map(bool, located.routes)) == [True, False, False, False, False]
    assert [len(each.queries) for each in engine.rounds] == [1, 1, 1]
    assert [each.answered_keys for each in engine.rounds] == [0, 2, 4]
    assert {each.timeout_ms for each in engine.rounds} == {2 * KEY_MS}


def test_short_lists_are_sent_together(engine):
    engine.locator.locate([IDS[:1], IDS[1:2]], chain=True)
    assert [len(each.queries) for each in engine.rounds] == [2]


@pytest.mark.parametrize("needs_window", [False, True])
@pytest.mark.parametrize("corrections", [[], [Correction(chunks=3, usable_chunks=3)]])
def test_options_of_a_lookup_reach_the_directory(engine, needs_window, corrections):
    engine.locator.locate([IDS[:1]], chain=True, needs_window=needs_window, corrections=corrections)
    [([query], timeout_ms, _)] = engine.rounds
    assert query.needs_window == needs_window
    assert query.correction == ((3, 3, 0) if corrections else ())
    assert (timeout_ms, engine.locator.answered_keys) == (KEY_MS, 1)


@pytest.mark.parametrize("parts", [[IDS[:2]], [IDS[:1], IDS[1:2]]])
def test_known_routes_replace_lookups_after_a_timeout(engine, parts):
    routes = engine.locator.locate(parts, chain=True).routes
    assert list(map(bool, routes)) == [True, False]
    engine.is_cut_off = True
    failed = engine.locator.locate(parts, chain=True)
    assert (failed.routes, failed.is_confirmed) == (routes, False)
    assert failed.failure.refusal.reason == "DeadlineReached"
    unasked = Located(routes, is_confirmed=False, failure=None)
    assert engine.locator.locate(parts, chain=True) == unasked
    assert engine.locator.probe(IDS[:2]) == unasked
