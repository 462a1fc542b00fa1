"""The limits of what `Chunks` remembers about chains and pins."""

from types import SimpleNamespace
from unittest.mock import Mock

from pinfold.engines import chain_links
from pinfold.engines.counters import ChunkCounters
from pinfold.engines.pins import RequestPins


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
