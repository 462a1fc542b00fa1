"""Stores and loads on links of finite bandwidth (see "Overloaded links" in specs/client.md)."""

from itertools import count

import pytest
from attrs import evolve

from pinfold.core.client import lanes
from pinfold.core.client.state import audit_client_state
from pinfold.core.requests import Blocks, Write
from tests.support.finite_link import GBIT, PAGES, RUN, TIMEOUT_MS, Network, measure_usable_share
from tests.support.link_workloads import draw_workload, run_workload

BOTH_LINKS = pytest.mark.parametrize("is_fair", [True, False], ids=["fair", "single queue"])
BOTH_WAYS = pytest.mark.parametrize("is_load", [False, True], ids=["store", "load"])


def list_seeds(quick):
    return [pytest.param(n, marks=[] if n == quick else pytest.mark.nightly) for n in range(60)]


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


@BOTH_WAYS
@pytest.mark.parametrize("seed", list_seeds(quick=7))
def test_drawn_overload_makes_half_of_the_link_usable(is_load, seed):
    outcome = run_workload(draw_workload(seed, is_load=is_load, loads=[1.5, 3]))
    assert outcome.share >= (0.9 if seed == 7 else 0.5)


def test_responses_just_in_time_keep_a_distant_link_busy():
    """Under overload, each short load gets its turn shortly before its deadline."""
    workload = evolve(draw_workload(42, is_load=True, loads=[1.5, 3]), latency_ms=20)
    assert (workload.longest, workload.clients) == (9, 1)
    assert run_workload(workload).share >= 0.9


@BOTH_WAYS
def test_short_timeouts_shrink_the_windows(is_load):
    """The first windows of four clients take longer than a call's timeout."""
    network = Network(rate=5 * GBIT, latency_ms=2)
    prepare(network, is_load)
    began = network.now
    started = []
    for number in range(1, 200):
        ops = network.make_load(0, 10) if is_load else network.make_puts(number, pages=10)
        started.append(network.start(f"c{number % 4}", ops, 200))
        network.advance(12)
    usable = sum(map(network.finish, started))
    assert usable >= 0.5 * network.count_capacity(network.now - began)


@BOTH_WAYS
@pytest.mark.parametrize("seed", list_seeds(quick=13))
def test_skipping_costs_little_below_capacity(is_load, seed, monkeypatch):
    workload = draw_workload(seed, is_load=is_load, loads=[0.6, 0.8, 0.95])
    outcome = run_workload(workload)
    monkeypatch.setattr(lanes, "is_too_late", lambda *_: False)
    assert run_workload(workload).usable - outcome.usable <= 0.03 * outcome.offered


def offer_prompts(network, is_load, *, pages, gap_ms, prompts):
    """Start prompts at regular intervals, and return their calls."""
    started = []
    for _ in range(prompts):
        name = f"at {network.now}"
        ops = network.make_load(0, pages) if is_load else network.make_puts(name, pages=pages)
        started.append(network.start("c", ops))
        network.advance(gap_ms)
        client = network.machines["c"]
        assert audit_client_state(client.state, client.config) == ()
    return started


def test_late_run_is_not_started_and_neither_is_its_shorter_successor():
    network = Network(rate=GBIT)
    assert 3 * RUN + 4 < network.count_capacity(1_800) < 4 * RUN
    began = network.now
    calls = network.start("c", network.make_puts(0, pages=4 * RUN + 4), 1_800)
    assert network.finish(calls) == network.sent_pages == 3 * RUN
    assert network.now - began >= 1_800 - 1  # CALL-4


@BOTH_WAYS
def test_skipped_transfer_is_counted_and_blames_the_link(is_load):
    network = Network(rate=GBIT)
    ops = prepare(network, is_load)
    counters = network.machines["c"].state.counters
    assert "transfers_skipped" not in counters
    calls = network.start("c", ops, 1_300)
    assert 0 < network.finish(calls) < PAGES
    assert network.sent_pages < PAGES
    refusal = network.list_results(calls)[-1].refusal
    assert refusal.reason == "DeadlineReached"
    assert "the link to the node was overloaded" in refusal.detail
    assert counters["transfers_skipped"] > 0


def test_skipped_store_goes_on_at_another_node():
    """Its node loses the reservation, so the put starts again where the link is idle."""
    network = Network(rate=GBIT / 2, page_bytes=8 << 20, nodes=("n1", "n2"))
    calls = network.start("c", network.make_puts(0, pages=3 * RUN), 12_100)
    client = network.machines["c"]
    while not any(record.is_skipped for record in client.state.calls.values()):
        assert network.now < 17_000
        network.advance(100)
    network.rate = 100 * GBIT
    network.restart_node("n1")
    assert network.finish(calls[-RUN:]) == RUN


@BOTH_WAYS
@pytest.mark.parametrize("slowdown", [5, 50])
def test_client_finds_out_that_its_link_has_recovered(is_load, slowdown):
    network = Network(rate=GBIT)
    prepare(network, is_load)
    network.rate = GBIT / slowdown
    slow = offer_prompts(network, is_load, pages=8, gap_ms=200, prompts=25)
    network.rate = GBIT
    after = offer_prompts(network, is_load, pages=8, gap_ms=200, prompts=25)
    assert sum(map(network.finish, slow)) < 8 * 25 * 0.7
    # The slow link's last message, and a circuit breaker that it has opened, take their time.
    assert [network.finish(calls) for calls in after[TIMEOUT_MS // 200 :]] == [8] * 15


def test_idle_lane_does_not_trust_its_low_rate():
    network = Network(rate=GBIT / 10)
    assert run_timed(network, network.make_puts(0, pages=RUN))[0] == RUN
    network.rate = GBIT
    assert network.finish(network.start("c", network.make_puts(1, pages=RUN))) == RUN


@BOTH_WAYS
def test_one_stall_skips_nothing(is_load):
    network = Network(rate=5 * GBIT)
    prepare(network, is_load)
    network.rate = network.page_bytes / 900  # for the first page
    started = offer_prompts(network, is_load, pages=RUN, gap_ms=20, prompts=1)
    network.rate = 5 * GBIT
    for number in range(1, 4):
        ops = network.make_load(0, RUN) if is_load else network.make_puts(number, pages=RUN)
        started.append(network.start("c", ops))
        network.advance(10)
    assert list(map(network.finish, started)) == [RUN] * 4


def test_latency_of_small_stores_is_not_taken_for_a_low_rate():
    network = Network(latency_ms=40, page_bytes=256 << 10)
    started = offer_prompts(network, False, pages=1, gap_ms=60, prompts=20)
    network.page_bytes = 2 << 20
    started.append(network.start("c", network.make_puts(0, pages=RUN)))
    assert list(map(network.finish, started)) == [1] * 20 + [RUN]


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
