"""Stores and loads on links of finite bandwidth (see "Overloaded links" in specs/client.md)."""

from itertools import count

import pytest

from pinfold.core.client.state import audit_client_state
from pinfold.core.requests import Blocks, Write
from tests.support.finite_link import GBIT, PAGES, RUN, Network, measure_usable_share

BOTH_LINKS = pytest.mark.parametrize("is_fair", [True, False], ids=["fair", "single queue"])
BOTH_WAYS = pytest.mark.parametrize("is_load", [False, True], ids=["store", "load"])


def run_timed(network, ops):
    began = network.now
    pages = network.finish(network.start("c", ops, 20_000))
    client = network.machines["c"]
    assert audit_client_state(client.state, client.config) == ()
    return pages, network.now - began


def prepare(network, is_load):
    """Return the operations for a prompt, after the client has stored one and has paused."""
    assert run_timed(network, network.make_puts(0))[0] == PAGES
    network.advance(2_000)
    network.sent_pages = 0
    return network.make_load(0) if is_load else network.make_puts(1)


@BOTH_LINKS
@pytest.mark.parametrize("load", [1.5, 3])
def test_burst_makes_half_of_the_link_usable(is_fair, load):
    assert 0.5 <= measure_usable_share(Network(is_fair=is_fair), load=load, clients=28) <= 1


@BOTH_LINKS
@BOTH_WAYS
@pytest.mark.parametrize(
    ("clients", "seed"), [(28, 0), *[pytest.param(n, n, marks=pytest.mark.slow) for n in (1, 4)]]
)
def test_lasting_overload_makes_half_of_the_link_usable(is_fair, is_load, clients, seed):
    network = Network(is_fair=is_fair, rate=2.5 * GBIT)
    share = measure_usable_share(
        network, load=3, clients=clients, lasting_ms=8_000, is_load=is_load, seed=seed
    )
    assert 0.5 <= share <= 1


@pytest.mark.parametrize("run", [1, RUN])
def test_burst_with_enough_time_sends_each_page_once(run):
    network = Network(rate=GBIT)
    started = [network.start(f"c{n}", network.make_puts(n, run=run), 60_000) for n in range(4)]
    assert sum(map(network.finish, started)) == network.sent_pages == 4 * PAGES


def test_first_run_goes_first_although_it_is_reserved_last():
    """The directory splits a run whose start is cached, and its rest is then created again."""
    network = Network(rate=GBIT // 2)
    run_timed(network, network.make_puts(0)[:4])
    assert network.finish(network.start("c", network.make_puts(0))) == RUN


def test_runs_on_different_nodes_stay_parallel():
    network = Network(nodes=("n1", "n2"))
    puts = network.make_puts(0)[:64] + network.make_puts(0, node="n2")[64:]
    for ops in (puts, network.make_load(0)):
        pages, elapsed_ms = run_timed(network, ops)
        assert pages == PAGES > 1.9 * network.count_capacity(elapsed_ms)


@BOTH_WAYS
@pytest.mark.parametrize("latency_ms", [0.1, 20])
def test_one_client_fills_the_link(is_load, latency_ms):
    network = Network(latency_ms=latency_ms)
    pages, elapsed_ms = run_timed(network, prepare(network, is_load))
    round_trips = 2 if is_load else 3.5  # one of them opens the window
    assert (
        pages == PAGES >= 0.99 * network.count_capacity(elapsed_ms - 2 * latency_ms * round_trips)
    )


@BOTH_WAYS
def test_lost_message_is_the_only_one_sent_again(is_load):
    network = Network()
    ops = prepare(network, is_load)
    numbers = count()
    network.is_lost = lambda _, message: type(message) in (Write, Blocks) and not next(numbers)
    pages, elapsed_ms = run_timed(network, ops)
    assert (pages, network.sent_pages) == (PAGES, PAGES + 1)
    assert elapsed_ms < 2_100


@BOTH_WAYS
def test_runs_do_not_wait_for_a_hung_node_in_turn(is_load):
    """The node keeps its lease. Three sends and one retry of the call take a second each."""
    network = Network()
    ops = prepare(network, is_load)
    network.is_lost = lambda target, message: target == "n1" and hasattr(message, "client")
    pages, elapsed_ms = run_timed(network, ops)
    assert pages == 0
    assert elapsed_ms < 4_500
