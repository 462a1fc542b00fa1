"""The limits of what `Chunks` remembers about chains, pins, counts and stalls."""

import weakref
from operator import call
from types import SimpleNamespace
from unittest.mock import Mock

from pinfold.engines import chain_links
from pinfold.engines.counters import ChunkCounters
from pinfold.engines.pins import RequestPins
from pinfold.engines.stalls import Stalls


def test_request_that_has_ended_reserves_nothing():
    pins = RequestPins(Mock(), 10, Mock(), ChunkCounters())
    routes = [SimpleNamespace(size_bytes=4)] * 3
    pins.begin("ended")
    pins.end("ended")
    assert pins.reserve_routes("ended", routes) == []
    pins.begin("active")
    assert pins.reserve_routes("active", routes) == routes[:2]


def test_missing_chains_are_forgotten_beyond_the_limit(monkeypatch):
    monkeypatch.setattr(chain_links, "PARENTS_MAX", 2)
    links = chain_links.ChainLinks()
    links.link([b"head", b"next"])
    links.record_presence([b"head", b"second", b"third"], [False] * 3)
    assert links.follow_missing_chunks([b"next"])
    links.record_presence([b"fourth"], [False])
    assert not links.follow_missing_chunks([b"next"])


def test_requests_share_the_limit_of_pinned_bytes():
    pins = RequestPins(Mock(), 10, Mock(), ChunkCounters())
    routes = [SimpleNamespace(size_bytes=4)]
    for request in "abc":
        pins.begin(request)
    assert [pins.reserve_routes(request, routes) for request in "abc"] == [routes, routes, []]


def test_each_request_is_released_once_even_if_it_ends_during_its_lookup():
    released = []
    cache = SimpleNamespace(release_request=released.append)
    pins = RequestPins(cache, 10, SimpleNamespace(submit=call), ChunkCounters())
    pins.begin("in time")
    pins.record_pins("in time")
    pins.end("in time")
    assert not pins.has_pins("in time")
    pins.begin("late")
    pins.end("late")
    pins.record_pins("late")
    assert released == ["in time", "late"]


def test_least_recently_linked_chunk_is_forgotten_beyond_the_limit(monkeypatch):
    monkeypatch.setattr(chain_links, "PARENTS_MAX", 2)
    links = chain_links.ChainLinks()
    for child in b"a", b"b", b"a", b"c":
        links.link([b"head", child])
    assert list(map(links.get_parent, [b"a", b"b", b"c"])) == [b"head", None, b"head"]


def test_chunk_that_was_found_is_not_assumed_to_be_missing():
    links = chain_links.ChainLinks()
    links.link([b"head", b"next"])
    links.record_presence([b"head", b"next"], [False, True])
    assert not links.follow_missing_chunks([b"next"])


def test_counters_add_what_was_taken_from_others():
    counters = ChunkCounters()
    for _ in range(2):
        counters.add({"hit": 2}, {"load": 5})
    assert (counters.take_counts(), counters.take_times_us()) == ({"hit": 4}, {"load": 10})


def test_success_ends_the_stall_of_all_sources_that_have_not_timed_out():
    stalls = Stalls()
    for source in "n1", "n2":
        stalls.record_timeout(source, now_s=0, until_s=2)
    assert stalls.is_stalled("n3", now_s=1)
    stalls.record_success("n1")
    assert [stalls.is_stalled(each, now_s=1) for each in ("n1", "n2", "n3")] == [False, True, False]


def test_source_is_forgotten_after_its_stall():
    class Name(str):
        """Unlike a plain string, it can be referenced weakly."""

        __slots__ = ("__weakref__",)

    stalls = Stalls()
    name = Name("n1")
    reference = weakref.ref(name)
    stalls.record_timeout(name, now_s=0, until_s=2)
    del name
    stalls.record_timeout("n2", now_s=3, until_s=5)
    assert reference() is None
