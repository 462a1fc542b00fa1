"""Tests of leader election and the shared allowlist on a real etcd, with a virtual clock."""

from contextlib import suppress
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from pinfold.backends.base import StoreFenced, StoreUnreachable
from pinfold.backends.metadata import election
from pinfold.backends.metadata.etcd import EtcdStore
from pinfold.backends.metadata.etcd_allowlist import SharedAllowlist
from pinfold.processes import standby
from pinfold.settings.sources import load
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
    directory = Mock(_election=SimpleNamespace(name="a", lags_ms=standbys, reach=reach))
    assert standby.ElectedDirectory._may_standby_reach_nodes(directory) is expected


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


@pytest.mark.parametrize(("nodes", "standbys", "iterations"), [(1, 1, 5), (0, 1, 17), (1, 0, 100)])
def test_leader_that_receives_no_messages_resigns_if_a_standby_exists(
    monkeypatch, nodes, standbys, iterations
):
    loop = Mock(
        **{
            "stats.counts": {},
            "machine.config.node_lease_ms": 3_000,
            "machine.state.node_due": nodes,
        }
    )
    loop.run_once.side_effect = [None] * 99 + [0]
    # Each loop iteration stalls for 60 seconds, but the directory counts it as only one second.
    monkeypatch.setattr(standby, "seconds_since_host_boot", lambda: 60 * loop.run_once.call_count)
    with suppress(StoreFenced):
        standby.ElectedDirectory._run_leader_loop(
            Mock(
                settings=load({}).settings,
                _last_iteration_s=0,
                _election=Mock(lags_ms=standbys),
                _may_standby_reach_nodes=lambda: standbys,
                _compare_with_standbys=lambda *_: "",
                _absent_nodes={},
            ),
            loop,
            Mock(),
        )
    assert loop.run_once.call_count == iterations


def test_leader_resigns_if_no_node_ever_arrives():
    def list_decisions(*leases):
        directory = Mock(_absent_nodes={"n1": 5})
        loop = Mock()
        decisions = []
        for each in leases:
            loop.machine.state.node_due = each
            decisions.append(
                bool(standby.ElectedDirectory._check_for_absent_nodes(directory, loop))
            )
        return decisions

    assert list_decisions({"n1": 5}, {}) == [False, True]
    assert list_decisions({"n1": 5}, {"n1": 9}, {}) == [False, False, False]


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
