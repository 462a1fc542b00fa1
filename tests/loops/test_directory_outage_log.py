"""The cause that a client logs when its directory stops responding."""

from types import SimpleNamespace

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


def make_detector(*failures):
    """Return a client with these failures by directory, its detector, and the logged values."""
    directories = tuple(f"tcp://127.0.0.1:{port + 1}" for port in range(len(failures)))
    machine = Client(ClientConfig(client="client/a", directories=directories, boot="boot"))
    for directory, count in zip(directories, failures, strict=True):
        machine.state.breakers[directory] = Breaker(failures=count)
    logged = []
    return machine, LinkDetector(machine, lambda _, *values: logged.append(values)), logged


@pytest.mark.parametrize(
    ("failures", "is_logged"),
    [((4,), False), ((5,), True), ((9, 1), False), ((2, 2), True), ((1, 1, 1), False)],
)
def test_outage_is_logged_only_after_repeated_failures_at_every_address(failures, is_logged):
    _, detector, logged = make_detector(*failures)
    detector.check(None, None, 100)
    assert bool(logged) is is_logged


def test_each_outage_is_logged_once():
    machine, detector, logged = make_detector(5)
    for step, failures in enumerate([5, 6, 0, 5, 6], 1):
        machine.state.breakers[DIRECTORY] = Breaker(failures=failures)
        detector.check(None, None, 100 * step)
    assert len(logged) == 2


@pytest.mark.parametrize(
    ("term", "leader", "expected"),
    [
        (1, None, (DIRECTORY, NETWORK)),
        (1, SimpleNamespace(leader="tcp://b:1", standby=""), ("tcp://b:1", NETWORK)),
        (0, SimpleNamespace(leader="tcp://b:1", standby="no leader"), (DIRECTORY, "no leader")),
    ],
)
def test_log_names_the_last_leader_and_the_report_of_a_standby(term, leader, expected):
    machine, detector, logged = make_detector(5)
    machine.state.term = term
    detector.check(None, leader, 100)
    assert logged == [expected]
