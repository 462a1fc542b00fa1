"""Generated worlds, the reductions that keep them small, and the outcomes of shipped calls."""

from itertools import combinations, product

import pytest
from attrs import evolve

from pinfold.core.selection import matches_filters
from pinfold.verify.checker.check import check_world
from pinfold.verify.checker.features import FAULT_REFUSALS, FEATURES, LABEL
from pinfold.verify.checker.generated_worlds import list_generated_names
from pinfold.verify.checker.participants import Participants
from pinfold.verify.checker.scripted_client import Instruction, parse_script
from pinfold.verify.checker.world_file import list_fast_worlds, load_world, world_names
from tests.support.transcript import format_transcript, replay_transcript


def list_calls(name: str) -> list[Instruction]:
    file = load_world(name)
    groups = [group.name for group in file.groups]
    places = [*(node.name for node in file.nodes), *dict(file.stores)]
    scripts = [parse_script(name, lines, groups, places) for _, lines in file.clients]
    return [each for script in scripts for line in script for each in line if each.is_call]


def test_every_shipped_call_lists_its_outcomes() -> None:
    calls = [(name, call) for name in world_names() for call in list_calls(name)]
    assert len(calls) > 1_000
    assert [(name, call) for name, call in calls if not call.outcomes] == []


def test_fast_tier_has_every_pair_and_every_feature_with_every_fault() -> None:
    selected = [name.split("-") for name in list_fast_worlds() if "-" in name]
    covered = {frozenset(pair) for parts in selected for pair in combinations(parts, 2)}
    wanted = (*combinations(FEATURES, 2), *product(FEATURES, FAULT_REFUSALS))
    assert set(map(frozenset, wanted)) <= covered
    assert {"-".join(parts) for parts in selected} < set(list_generated_names())


def test_combination_outside_the_fast_tier_runs_by_name() -> None:
    assert "evict-pin-expire" not in world_names()
    result = check_world(load_world("evict-pin-expire"))
    assert (result.outcome, result.complete) == ("FINE", True)


def test_refusal_is_allowed_only_with_its_cause() -> None:
    def list_outcomes_of_eviction(name: str) -> tuple[str, ...]:
        return next(call.outcomes for call in list_calls(name) if call.expression == "Evict(g)")

    assert list_outcomes_of_eviction("evict-pin-fail") == ("ok", "?DeadlineReached")
    assert list_outcomes_of_eviction("pin-evict-fail") == ("ok", "?DeadlineReached", "Pinned")
    assert "?UnknownGroup" in list_outcomes_of_eviction("pin-evict-lapse")


def test_purges_select_the_shared_group_but_not_their_bystanders() -> None:
    shared, model, revision = Participants(load_world("purge_model-purge_revision-away")).specs
    assert matches_filters(shared, LABEL, "r1")
    assert not matches_filters(model, LABEL, "")
    assert not matches_filters(revision, "", "r1")


def test_counterexample_of_an_ordered_world_replays() -> None:
    result = check_world(load_world("pin-evict-away"), mutant="evicts_ignore_pins")
    assert result.outcome == "SAFETY"
    assert format_transcript(replay_transcript(result.scenario)) == result.scenario


@pytest.mark.parametrize("reduction", ["quick_exit", "ordered"])
def test_reduction_shrinks_a_world_and_keeps_its_kills(reduction: str) -> None:
    full = load_world("reader_dies")
    reduced = evolve(full, **{reduction: True})
    result = check_world(reduced)
    assert result.outcome == "FINE"
    assert result.states < check_world(full).states
    assert check_world(reduced, mutant=full.kills[0]).outcome == "DEADLOCK"
