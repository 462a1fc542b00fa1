"""Read rates, in reads per 1,000 seconds, against hand calculations."""

import pytest

from pinfold.core.answers import HotChain
from pinfold.core.directory.policy import read_rates
from pinfold.core.directory.policy.read_rates import READS, SERVED
from pinfold.core.directory.state import HotGroup, NodeReadRates
from pinfold.core.ids import CopyId
from pinfold.core.reports import Heartbeat
from tests.support.bare_directory import NO_ALARM, NOW, add_group, change_copy, make_context
from tests.support.directory_harness import N1, N2, N3, group_id_of

A, B, C = map(group_id_of, "ABC")


def report_reads(ctx, counts, shared=()):
    """Apply a heartbeat of n1 with read counts by group, and return the node's rates."""
    copies = {group: copy for copy, group in ctx.state.group_of.items()}
    reads = tuple((copies.get(group, CopyId(0, 1, 0)), times) for group, times in counts.items())
    read_rates.update_read_rates(ctx, Heartbeat(N1, 1, 1, 0, reads=reads, shared=shared))
    return ctx.state.balancer.read_rates.get(N1)


def set_rates(ctx, node, rates):
    pairs = {group: (rate, rate // 2) for group, rate in rates.items()}
    ctx.state.balancer.read_rates[node] = NodeReadRates(NOW, 0, pairs)


def test_rates_are_smoothed_over_three_seconds():
    """The first heartbeat covers one second, so a read adds 1/4 per second. The next covers two."""
    ctx = make_context()
    add_group(ctx, "A", slots=63)
    add_group(ctx, "B", slots=65)
    rates = report_reads(ctx, {C: 9, A: 8, B: 12}, shared=(0, 2, 11))
    load = 1_500 * 64 + 250 * 65
    assert rates == NodeReadRates(NOW, load, {B: (3_000, 250), A: (2_000, 1_500)})
    assert list(rates.rates) == [B, A]
    ctx.now += 2_000
    assert report_reads(ctx, {A: 1}) == NodeReadRates(
        NOW + 2_000, load * 3 // 5 + 200 * 64, {B: (1_800, 150), A: (1_400, 1_100)}
    )


def test_shared_memory_reads_cause_no_load():
    ctx = make_context()
    add_group(ctx, "A")
    assert report_reads(ctx, {A: 4_000}, (4_001,)) == NodeReadRates(NOW, 0, {A: (10**6, 0)})


def test_group_is_forgotten_at_one_read_in_twenty_seconds():
    ctx = make_context()
    set_rates(ctx, N1, {A: 102, B: 101})
    ctx.now += 3_000
    assert report_reads(ctx, {}).rates == {A: (51, 25)}
    ctx.now += 3_000
    assert report_reads(ctx, {}) is None


def test_node_tracks_its_1024_hottest_groups_and_the_replicated_ones():
    ctx = make_context()
    set_rates(ctx, N1, {number: 5_000 - number for number in reversed(range(1_030))})
    ctx.state.balancer.hot[1_027] = HotGroup(0, 0, 0)
    assert list(report_reads(ctx, {}).rates) == [*range(1_024), 1_027]


@pytest.mark.parametrize(
    ("mib_per_s", "reads", "balance_at", "alarm"),
    [(2, 31, 0, NO_ALARM), (2, 32, 0, NOW), (2, 32, NOW + 5, NOW + 5), (0, 32, 0, NO_ALARM)],
)
def test_load_at_the_threshold_requests_balancing(mib_per_s, reads, balance_at, alarm):
    """A read counts as 256 KiB, so 32 reads in the first four seconds are 2 MiB/s."""
    ctx = make_context(balance_mib_per_s=mib_per_s)
    ctx.state.balancer.balance_at = balance_at
    report_reads(ctx, {add_group(ctx, "A"): reads})
    assert ctx.state.alarm_at == alarm
    assert read_rates.compute_node_load_balancing_threshold(ctx) == mib_per_s * 256_000


def test_rate_of_a_group_is_the_sum_over_its_readable_copies():
    ctx = make_context()
    add_group(ctx, "A", N1, N2, N3, "idle", "silent")
    change_copy(ctx, A, 2, absent=True)
    for node, rates in ((N1, {A: 10}), (N2, {A: 200}), (N3, {A: 3_000}), ("idle", {B: 1})):
        set_rates(ctx, node, rates)
    assert read_rates.read_rate_of(ctx.state, A) == 210
    assert read_rates.read_rate_of(ctx.state, A, SERVED) == 105
    assert read_rates.read_rate_of(ctx.state, B) == 0


@pytest.mark.parametrize(
    ("rates", "kind", "chains"),
    [
        ((1_500, 1_000, 1_000), READS, [{A: 1_500, B: 1_000, C: 1_000}]),
        ((1_501, 1_000, 1_000), READS, [{B: 1_000, C: 1_000}, {A: 1_501}]),
        ((1_000, 999, 1_000), READS, [{C: 1_000}, {A: 1_000}]),
        ((2_000, 2_000, 1_999), SERVED, [{A: 1_000, B: 1_000}]),
    ],
)
def test_hot_chain_breaks_at_a_cold_group_or_a_much_hotter_parent(rates, kind, chains):
    ctx = make_context()
    add_group(ctx, "A")
    add_group(ctx, "B", parent=A)
    add_group(ctx, "C", parent=B, slots=100)
    set_rates(ctx, N1, dict(zip((A, B, C), rates, strict=False)))
    assert read_rates.find_hot_chains(ctx.state, (A, B, C), kind) == chains
    assert read_rates.compute_chain_load(ctx.state, {A: 2, C: 3}) == 2 * 64 + 3 * 100


@pytest.mark.parametrize(("tenant", "listed"), [("", "tu"), ("t", "t"), ("u", "u")])
def test_caller_sees_the_hot_chains_of_its_tenant(tenant, listed):
    ctx = make_context()
    ctx.tenant = tenant
    add_group(ctx, "A", N2, N1, N3)
    change_copy(ctx, A, 2, absent=True)
    add_group(ctx, "B", parent=A, slots=2)
    add_group(ctx, "C", tenant="u")
    set_rates(ctx, N1, {group_id_of("gone"): 9_000, A: 2_500, B: 2_000, C: 1_000})
    chains = {
        "t": HotChain(A, "t", "m", 2, 2, 4_096 * 5 // 2 + 8_192 * 2, (N1, N2)),
        "u": HotChain(C, "u", "m", 1, 1, 4_096, (N1,)),
    }
    assert read_rates.list_hottest_chains(ctx) == tuple(chains[name] for name in listed)


@pytest.mark.parametrize("nodes", [1, 12])
def test_ten_hottest_chains_are_listed(nodes):
    """With 12 nodes, the two coldest are not examined, although their groups are the largest."""
    ctx = make_context()
    rates = {}
    for number in range(12):
        node = f"n{number % nodes}"
        slots = 999 if nodes > 1 and number < 2 else 1
        group = add_group(ctx, str(number), node, slots=slots)
        rates[node] = {group: 1_000 + number} | rates.get(node, {})
        set_rates(ctx, node, rates[node])
    heads = [chain.head for chain in read_rates.list_hottest_chains(ctx)]
    assert heads == [group_id_of(str(number)) for number in range(11, 1, -1)]


def test_only_the_1024_hottest_groups_are_listed():
    ctx = make_context()
    rates = {}
    for number in range(1_025):
        rates[add_group(ctx, str(number), slots=999 if number > 1_022 else 1)] = 5_000 - number
    set_rates(ctx, N1, dict(reversed(rates.items())))
    first, second, *_ = read_rates.list_hottest_chains(ctx)
    assert (first.head, second.head) == (group_id_of("1023"), group_id_of("0"))
