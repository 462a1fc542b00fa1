"""The swarm's walks on copies of the directory and of a node."""

import pytest

from pinfold.core.commands import Drain
from pinfold.core.directory.handlers import sessions
from pinfold.core.directory.policy import drain_waits
from pinfold.core.directory.recovery import rollback
from pinfold.core.events import EndAsked, FlushRetryDue, Tick
from pinfold.core.node import Node, io, registration
from pinfold.verify.promises.node_step import COMPLETIONS
from pinfold.verify.simulator import directory_walk, episodes, simulate
from pinfold.verify.simulator.config import Rng
from pinfold.verify.simulator.directory_walk import DirectoryWalk
from pinfold.verify.simulator.node_walk import STEPS, NodeWalk
from pinfold.verify.simulator.walker import Walker
from tests.support.directory_harness import N1, N2, N3, STORE, group_id_of
from tests.support.node_harness import make_config
from tests.support.staged_directory import StagedDirectory
from tests.support.state_parts import read_all_fields


def run_swarm(seed=0):
    return simulate(seed, profile="swarm", steps=200)


@pytest.mark.slow
def test_walks_do_not_affect_the_run(monkeypatch):
    walked = run_swarm()
    for walk in (DirectoryWalk, NodeWalk):
        monkeypatch.setattr(walk, "run", lambda _: None)
    assert (walked.verdict, walked.digest) == ("fine", run_swarm().digest)


def list_dict_ids(state):
    """Return the identities of a state's tables, and of the tables inside them."""
    values = read_all_fields(state).values()
    outer = [value for value in values if type(value) is dict]
    inner = [value for table in outer for value in table.values() if type(value) is dict]
    return [id(table) for table in outer + inner]


@pytest.mark.slow
def test_copy_of_a_walked_state_shares_no_dict(monkeypatch):
    states = []
    reload = DirectoryWalk.reload

    def record_and_reload(walk):
        states.append(walk.state)
        reload(walk)

    monkeypatch.setattr(DirectoryWalk, "reload", record_and_reload)
    assert run_swarm().verdict == "fine"
    assert any(state.holds for state in states)
    for state in states:
        copied = state.copy()
        assert copied == state
        assert set(list_dict_ids(state)).isdisjoint(list_dict_ids(copied))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("walk", "module", "check"),
    [
        (DirectoryWalk, sessions, "_check_open_session"),
        (NodeWalk, io, "_find_end_write_refusal"),
        (DirectoryWalk, rollback, "halt_if_node_is_ahead"),
        (NodeWalk, registration, "send_final_heartbeats"),
    ],
)
def test_walk_finds_a_missing_check_that_the_run_does_not(monkeypatch, walk, module, check):
    monkeypatch.setattr(module, check, lambda *_: None)
    # A run has only some kinds of walks, and any change to the simulator draws others.
    for seed in range(5):
        outcome = run_swarm(seed)
        if outcome.verdict != "fine":
            break
    assert "if these events came next, at the last one" in outcome.what
    monkeypatch.setattr(walk, "run", lambda _: None)
    assert run_swarm(seed).verdict == "fine"


@pytest.mark.slow
def test_model_sees_an_eviction_beside_a_failing_store(monkeypatch):
    monkeypatch.setattr(directory_walk, "EPISODES", (episodes.drain_beside_failing_store,))
    with monkeypatch.context() as patch:
        patch.setattr(drain_waits, "_find_hindered_stores", lambda *_: {})
        for seed in range(20):
            outcome = run_swarm(seed)
            if outcome.verdict != "fine":
                break
    assert "DRAIN-1: a drain evicts beside a store that may recover" in outcome.what
    assert run_swarm(seed).verdict == "fine"


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_episode_drains_the_emptiest_node_beside_full_ones(monkeypatch, is_cancelled):
    staged = StagedDirectory(N1, N2, N3, stores=100)
    for name, node in (("a", N1), ("b", N2), ("c", N2)):
        staged.put(name, node)
    uses = staged.state.usage.access[group_id_of("b")].uses
    monkeypatch.setattr(Rng, "flip_coin", lambda _: is_cancelled)
    walk = Walker(staged.directory, None, Rng(0))
    episodes.drain_beside_failing_store(walk)
    state = walk.state
    links = state.membership.links
    drains = [each.body for each in walk.taken if hasattr(each, "body")]
    assert drains == [Drain(N1)] + [Drain(N1, on=False)] * is_cancelled
    assert Tick() in walk.taken
    assert [symptom.subject for symptom in links[N1].symptoms] == [STORE]
    assert [links[name].tiers[0].quarantined for name in (N2, N3)] == [97, 100]
    assert state.usage.access[group_id_of("b")].uses > uses


@pytest.mark.parametrize(("stores", "names"), [(0, ["a"]), (100, [])])
def test_episode_of_a_drain_needs_a_store_and_a_group(stores, names):
    staged = StagedDirectory(stores=stores)
    for name in names:
        staged.put(name)
    walk = Walker(staged.directory, None, Rng(0))
    episodes.drain_beside_failing_store(walk)
    assert walk.taken == []


def test_stopping_node_gets_the_results_of_its_io_and_retries_of_its_flush():
    kinds = set()
    for seed in range(20):
        walk = NodeWalk(Node(make_config(), "b1"), 0, Rng(seed))
        walk.run()
        ending = walk.taken[STEPS:]
        if EndAsked() in ending:
            kinds.update(map(type, ending[ending.index(EndAsked()) :][:9]))
        if FlushRetryDue in kinds and kinds.intersection(COMPLETIONS):
            return
    pytest.fail(f"a stopping node gets only {kinds}")
