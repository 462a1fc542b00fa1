"""Which problems of the transport a server reports as refused clients, and for how long."""

import pytest

from pinfold.loops.refused_clients import RefusedClients, list_refused_clients
from pinfold.transport.base import Problem
from pinfold.transport.keys import NO_ALLOWLIST


def list_at(refused, now_ms):
    return list_refused_clients(refused.collect_counters(now_ms))


@pytest.mark.parametrize(
    "problem",
    [
        Problem("tcp://127.0.0.1:1", "UnknownKey", "a server refuses this one"),
        Problem("client/a", "BadBytes", "garbage"),
        Problem("127.0.0.1", "UnknownKey", NO_ALLOWLIST),
        Problem("client/a", "UnknownKey", "its key has been revoked"),
        Problem("connection 1", "UnknownKey", "key K has been revoked"),
    ],
)
def test_other_problems_are_not_refused_clients(problem):
    refused = RefusedClients()
    refused.record(problem, 0)
    assert list_at(refused, 0) == []


def test_refusal_is_listed_once_for_ten_minutes():
    refused = RefusedClients()
    for number, now_ms in enumerate((0, 5_000)):
        refused.record(Problem(f"connection {number}", "WrongVersion", "a/b\n: upgrade"), now_ms)
    assert list_at(refused, 604_999) == [(599, "a/b\\n")]
    assert list_at(refused, 605_000) == []


def test_flood_keeps_only_the_latest_refusals():
    refused = RefusedClients()
    for second, client in enumerate([*range(8), 0, 8]):
        refused.record(Problem(f"c{client}", "UnknownKey", "x" * 1_000), 1_000 * second)
    texts = [each.text for each in list_at(refused, 9_000)]
    assert [text[:2] for text in texts] == ["c8", "c0", "c7", "c6", "c5", "c4", "c3", "c2"]
    assert set(map(len, texts)) == {300}
