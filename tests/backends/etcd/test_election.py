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


@pytest.fixture
def world(server, monkeypatch):
    """Return two candidates on one etcd, of which `a` is the leader."""
    etcd = server.client()
    world = SimpleNamespace(
        now=0,
        etcd=etcd,
        a=election.Election(etcd, "a", LEASE),
        b=election.Election(etcd, "b", LEASE),
    )
    monkeypatch.setattr(election, "boot_time_s", lambda: world.now)
    assert wins(world.a)
    assert not wins(world.b)
    return world


def wins(candidate):
    """Run one election step, and return whether the candidate now leads."""
    candidate.step(candidate=True, lag_ms=7)
    return candidate.leading


def unreachable(*arguments, **fields):
    raise StoreUnreachable("timed out")


def test_a_standby_waits_a_whole_lease_after_the_last_renewal(world):
    world.now = LEASE - 1
    assert (wins(world.b), wins(world.a), wins(world.b)) == (False, True, False)
    world.now += LEASE - 1
    assert not wins(world.b)
    world.now += 1
    assert (wins(world.b), wins(world.a)) == (True, False)


def test_a_resignation_hands_over_at_once(world):
    world.a.step(candidate=False)
    assert wins(world.b)


def test_an_etcd_outage_deposes_nobody(world):
    world.now, world.etcd.call_once = 10 * LEASE, unreachable
    with pytest.raises(StoreUnreachable):
        wins(world.b)
    del world.etcd.call_once
    assert (wins(world.b), wins(world.a)) == (False, True)


def test_only_the_winner_can_claim_a_term(world):
    with EtcdStore(world.etcd, KIT_SCHEMA, election=world.b) as store, pytest.raises(StoreFenced):
        store.fence(1)


def test_a_fresh_lease_saves_reading_the_term_and_an_old_one_does_not(world):
    with (
        EtcdStore(world.etcd, KIT_SCHEMA, election=world.a) as old,
        EtcdStore(world.etcd, KIT_SCHEMA, election=world.b) as new,
    ):
        old.fence(1)
        world.now += LEASE / 2
        assert (wins(world.a), wins(world.b)) == (True, False)
        world.etcd.call_with_retry = unreachable
        assert old.term == 1
        del world.etcd.call_with_retry
        world.now += LEASE
        assert wins(world.b)
        new.fence(2)
        assert old.term == 2


def test_the_leader_sees_live_standbys_and_forgets_dead_ones(world):
    wins(world.a)
    assert world.a.lags_ms == {"b": 7}
    world.now += 3 * LEASE
    wins(world.a)
    wins(world.a)
    assert world.a.lags_ms == {}


@pytest.mark.parametrize(("nodes", "standbys", "turns"), [(1, 1, 5), (0, 1, 17), (1, 0, 100)])
def test_a_leader_without_input_resigns_if_there_is_a_standby(monkeypatch, nodes, standbys, turns):
    loop = Mock(
        **{
            "stats.counts": {},
            "machine.config.node_lease_ms": 3_000,
            "machine.state.node_due": nodes,
        }
    )
    loop.run_once.side_effect = [None] * 99 + [0]
    # The directory counts each of these 60-second stalls as one second.
    monkeypatch.setattr(standby, "boot_time_s", lambda: 60 * loop.run_once.call_count)
    with suppress(StoreFenced):
        standby.ElectedDirectory._run_leader_loop(
            Mock(settings=load({}).settings, _last_iteration_s=0, _election=Mock(lags_ms=standbys)),
            loop,
        )
    assert loop.run_once.call_count == turns


def test_an_outdated_allowlist_file_restores_no_revoked_key(server):
    shared, both = SharedAllowlist(server.client()), {"k1": "admin", "k2": "admin"}
    shared.merge_file("a", both)
    shared.merge_file("b", both)
    shared.merge_file("a", {"k1": "admin"})
    shared.merge_file("b", both | {"k3": "admin"})
    shared.merge_file("newcomer", both)
    assert sorted(shared.read()) == ["k1", "k3"]
