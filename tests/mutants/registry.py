"""All mutants under one roof, each once: those of the explorer, of the casebook, of the cluster
model, of the proofs and of the kits, and a few that nobody else needs.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache

from pinfold.verify.checker.world_file import load_world, world_names
from pinfold.verify.mutants import MUTANTS as SEEDED
from pinfold.verify.mutants import planted
from tests.cases.mutants import MUTANTS as OF_CASES
from tests.model_based import test_mutants_die as model
from tests.mutants import from_cases, from_models, from_rows
from tests.mutants.from_kits import from_stores, from_tiers
from tests.mutants.more import more
from tests.mutants.record import FAMILIES as FAMILIES
from tests.mutants.record import NOTHING as NOTHING
from tests.mutants.record import NULL as NULL
from tests.mutants.record import Mutant as Mutant
from tests.mutants.record import switched

LOOPS: dict[str, tuple[str, ...]] = {
    "renewals_wait_their_turn": ("test_a_renewal_that_has_arrived",),
    "a_refused_commit_counts_as_done": ("test_a_commit_that_surely_did_not_happen",),
    "any_disk_will_do": ("test_a_node_does_not_join_without_its_disk",),
    "cancelled_calls_are_over_at_once": ("test_a_cancelled_call_is_over_when_the_loop_has_let_go",),
    "late_answers_keep_their_holds": ("test_an_answer_that_comes_just_as_its_caller_gives_up",),
    "ceilings_count_before_they_are_there": (
        "test_the_first_commit_of_a_term_waits_for_its_ceiling",
    ),
    "nothing_is_taken_in": ("test_what_is_left_is_a_restore_from_nothing",),
    "sessions_outlive_their_records": ("test_a_holder_that_says_nothing_hears",),
}
"""No world finds faults of loops: these tests were made for them."""


def from_worlds() -> list[Mutant]:
    """Those of the explorer."""
    naming: dict[str, list[str]] = {}
    for world in world_names():
        for name in load_world(world).kills:
            naming.setdefault(name, []).append(world)
    case_of = {one.switch: one.name for one in OF_CASES if isinstance(one.switch, str)}
    return [
        Mutant(
            one.name,
            one.family,
            one.breaks,
            one.what,
            both if one.name == "speaks_before_the_commit" else lambda name=one.name: planted(name),  # type: ignore[misc]
            case_of.get(one.name, ""),
            tuple(naming.get(one.name, ())),
            LOOPS.get(one.name, ()),
        )
        for one in SEEDED.values()
    ]


@contextmanager
def both() -> Iterator[None]:
    """The explorer steps machines without the driver, so this one fault is in two places: here it
    is in both.
    """
    with planted("speaks_before_the_commit"), switched(model.words_leave_before_they_are_durable):
        yield


@cache
def mutants() -> dict[str, Mutant]:
    """By name. Raises `ValueError` if two have one name."""
    listed = [
        *from_worlds(),
        *from_models.from_models(),
        *from_cases.from_cases(),
        *from_rows.from_rows(),
        *from_stores(),
        *from_tiers(),
        *more(),
    ]
    found = {one.name: one for one in listed}
    if len(found) != len(listed):
        raise ValueError("two mutants have one name")
    return found
