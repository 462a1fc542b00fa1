"""Tests of leader election and the shared allowlist on a real etcd, with a virtual clock."""

from types import SimpleNamespace

import pytest

from pinfold.backends.base import StoreFenced, StoreUnreachable
from pinfold.backends.metadata import election
from pinfold.backends.metadata.etcd import EtcdStore
from pinfold.backends.metadata.etcd_allowlist import SharedAllowlist
from pinfold.core.directory.state import DirectoryConfig
from pinfold.core.directory.state.peers import Leases, Membership
from pinfold.core.reports import Register
from pinfold.processes.yielding import Claims, Tenure
from pinfold.testing.records import KIT_SCHEMA
from tests.support.etcd_server import NEEDS_ETCD

pytestmark = NEEDS_ETCD
LEASE = 120


@pytest.fixture(name="candidates")
def election_candidates_fixture(etcd_server, monkeypatch):
    """Return two candidates on one etcd, of which `a` is the leader."""
    etcd = etcd_server.client()
    state = SimpleNamespace(
        now=0,
        etcd=etcd,
        a=election.Election(etcd, "a", LEASE),
        b=election.Election(etcd, "b", LEASE),
    )
    monkeypatch.setattr(election, "seconds_since_host_boot", lambda: state.now)
    assert run_election_step(state.a)
    assert not run_election_step(state.b)
    return state


def begin_tenure(leases, standbys, reach):
    """Return a term of the leader `a`, and its directory's state with these node leases."""
    nodes = {name: SimpleNamespace(address=name, stopped=False) for name in leases}
    state = SimpleNamespace(nodes=nodes, leases=Leases(node_due=leases), membership=Membership())
    members = SimpleNamespace(name="a", lags_ms=standbys, reach=reach)
    return Tenure(members, Claims(), DirectoryConfig(node_lease_ms=3_000), 0), state


def count_silent_iterations(tenure, state):
    """Return the loop iteration in which a leader without messages resigns, or None."""
    for iteration in range(1, 100):
        # Each iteration stalls for 60 seconds, but the directory counts it as only one second.
        reason = tenure.find_reason_to_yield(state, 0, 60_000 * iteration)
        if reason == "no node or client reaches this directory":
            return iteration
    return None


def run_election_step(candidate):
    """Run one election step, and return whether the candidate now leads."""
    candidate.step(candidate=True, lag_ms=7)
    return candidate.leading


def raise_unreachable(*arguments, **fields):
    raise StoreUnreachable("timed out")


def test_standby_waits_full_lease_after_last_renewal(candidates):
    candidates.now = LEASE - 1
    assert (
        run_election_step(candidates.b),
        run_election_step(candidates.a),
        run_election_step(candidates.b),
    ) == (False, True, False)
    candidates.now += LEASE - 1
    assert not run_election_step(candidates.b)
    candidates.now += 1
    assert (run_election_step(candidates.b), run_election_step(candidates.a)) == (True, False)


def test_leader_resignation_hands_over_immediately(candidates):
    candidates.a.step(candidate=False)
    assert run_election_step(candidates.b)


def test_standby_that_reaches_more_nodes_gets_a_bounded_head_start(candidates):
    candidates.now = 1
    better = election.Election(candidates.etcd, "c", LEASE)
    better.step(candidate=True, lag_ms=7, nodes=frozenset({"n1"}))
    candidates.a.step(candidate=False)
    assert not run_election_step(candidates.b)
    candidates.now += LEASE / 3
    assert run_election_step(candidates.b)


@pytest.mark.parametrize(
    ("standbys", "reach", "expected"),
    [("", {}, False), ("b", {"b": set()}, False), ("b", {"b": {"n1"}}, True), ("b", {}, True)],
)
def test_idle_leader_stays_unless_a_standby_may_reach_a_node(standbys, reach, expected):
    tenure, state = begin_tenure({}, standbys, reach)
    assert (count_silent_iterations(tenure, state) is not None) is expected


def test_etcd_outage_does_not_change_the_leader(candidates):
    candidates.now = 10 * LEASE
    candidates.etcd.call_once = raise_unreachable
    with pytest.raises(StoreUnreachable):
        run_election_step(candidates.b)
    del candidates.etcd.call_once
    assert (run_election_step(candidates.b), run_election_step(candidates.a)) == (False, True)


def test_only_election_winner_can_claim_a_term(candidates):
    with (
        EtcdStore(candidates.etcd, KIT_SCHEMA, election=candidates.b) as store,
        pytest.raises(StoreFenced),
    ):
        store.fence(1)


def test_term_is_not_read_from_etcd_while_election_lease_is_valid(candidates):
    with (
        EtcdStore(candidates.etcd, KIT_SCHEMA, election=candidates.a) as old,
        EtcdStore(candidates.etcd, KIT_SCHEMA, election=candidates.b) as new,
    ):
        old.fence(1)
        candidates.now += LEASE / 2
        assert (run_election_step(candidates.a), run_election_step(candidates.b)) == (True, False)
        candidates.etcd.call_with_retry = raise_unreachable
        assert old.term == 1
        del candidates.etcd.call_with_retry
        candidates.now += LEASE
        assert run_election_step(candidates.b)
        new.fence(2)
        assert old.term == 2


def test_leader_tracks_live_standbys_and_drops_dead_ones(candidates):
    run_election_step(candidates.a)
    assert candidates.a.lags_ms == {"b": 7}
    candidates.now += 3 * LEASE
    run_election_step(candidates.a)
    run_election_step(candidates.a)
    assert candidates.a.lags_ms == {}


@pytest.mark.parametrize(
    ("leases", "standbys", "iterations"),
    [({"n1": 5}, "b", 5), ({}, "b", 17), ({"n1": 5}, "", None)],
)
def test_leader_that_receives_no_messages_resigns_if_a_standby_exists(leases, standbys, iterations):
    assert count_silent_iterations(*begin_tenure(leases, standbys, {})) == iterations


def test_directories_publish_their_addresses(etcd_server):
    etcd = etcd_server.client()
    members = [election.Election(etcd, name, LEASE, f"tcp://{name}:1#KEY") for name in "ab"]
    for member in (*members, election.Election(etcd, "old", LEASE), *members):
        run_election_step(member)
    for member in members:
        assert member.leader == "a"
        assert member.addresses == {"a": "tcp://a:1#KEY", "b": "tcp://b:1#KEY", "old": ""}


def test_outdated_allowlist_file_restores_no_revoked_key(etcd_server):
    shared = SharedAllowlist(etcd_server.client())
    both = {"k1": "admin", "k2": "admin"}
    shared.merge_file("a", both)
    shared.merge_file("b", both)
    shared.merge_file("a", {"k1": "admin"})
    shared.merge_file("b", both | {"k3": "admin"})
    shared.merge_file("newcomer", both)
    assert sorted(shared.read()) == ["k1", "k3"]


@pytest.mark.parametrize("etcd_lease_ms", [3_000, 30_000, 600_000])
@pytest.mark.parametrize("is_clean", [True, False])
def test_outdated_report_of_a_gone_node_causes_no_failover(etcd_lease_ms, is_clean):
    nodes = {
        "n1": SimpleNamespace(address="n1", stopped=False),
        "n2": SimpleNamespace(address="n2", stopped=is_clean),
    }
    state = SimpleNamespace(nodes=nodes, leases=Leases(node_due={"n1": 1}), membership=Membership())
    members = SimpleNamespace(name="a", lags_ms={"b": 0}, reach={"b": frozenset(nodes)})
    tenure = Tenure(members, Claims(), DirectoryConfig(), 0, etcd_lease_ms)
    yielded_ms = next(
        now_ms
        for now_ms in range(0, 10 * etcd_lease_ms, 500)
        if tenure.find_reason_to_yield(state, now_ms, now_ms)
    )
    # A standby that keeps reaching the node does take over.
    assert yielded_ms >= 3_000 + (etcd_lease_ms if is_clean else etcd_lease_ms // 3)


@pytest.mark.parametrize(("has_asked", "yields_after_s"), [(False, 4), (True, 69)])
def test_leader_does_not_yield_for_a_node_that_it_puts_off(has_asked, yields_after_s):
    """The pass over n2's copies takes a minute, and n2 does not get through afterward."""
    tenure, state = begin_tenure({"n1": 1}, {"b": 0}, {"b": frozenset(["n1", "new address"])})
    state.membership.expiring_nodes["n2"] = None
    if has_asked:
        tenure.note_put_off(Register("n2", "boot", "new address", 1))
    for now_ms in range(0, 100_000, 500):
        if now_ms == 60_000:
            state.membership.expiring_nodes.clear()
        if tenure.find_reason_to_yield(state, now_ms, now_ms):
            break
    assert now_ms == 1_000 * yields_after_s
