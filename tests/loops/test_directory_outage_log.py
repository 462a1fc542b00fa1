"""The cause that a client logs when its directory stops responding."""

import pytest

from pinfold.core.client import Client
from pinfold.core.client.pacing import Breaker
from pinfold.core.client.state import ClientConfig
from pinfold.loops.client.reachability import LinkDetector

DIRECTORY = "tcp://127.0.0.1:1"
WITH_KEY = f"client/a#{'k' * 43}"
NETWORK = "check that it runs, and the network"


def make_outage(client):
    """Return a detector whose client has just lost its directory, and the causes that it logs."""
    machine = Client(ClientConfig(client=client, directories=(DIRECTORY,), boot="boot"))
    machine.state.breakers[DIRECTORY] = Breaker(failures=5)
    causes = []
    return LinkDetector(machine, lambda *arguments: causes.append(arguments[-1])), causes


@pytest.mark.parametrize(
    ("refused_ms", "expected"), [(900, ["revoked"]), (1_500, [NETWORK, "revoked"])]
)
def test_refusal_of_the_key_is_logged_as_the_cause(refused_ms, expected):
    """A directory closes a revoked key's connection, and gives the reason only to the next one."""
    detector, causes = make_outage(WITH_KEY)
    for now in range(100, 3_000, 100):
        detector.key_refusal = "revoked" if now >= refused_ms else ""
        detector.check(None, None, now)
    assert causes == expected


def test_client_without_a_key_logs_at_once():
    detector, causes = make_outage("client/a")
    detector.check(None, None, 100)
    assert causes == [NETWORK]
