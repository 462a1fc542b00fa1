"""The mutants of the cluster model that nobody else has."""

from __future__ import annotations

from tests.model_based import test_mutants_die as model
from tests.mutants.record import Mutant, name_of, switched

KINDS: dict[str, tuple[str, str, str]] = {
    "what_is_away_is_forgotten": (
        "lapse and return",
        "rule 9, why 7, COPY-2",
        "at a lapse readable copies leave the record",
    ),
    "absence_has_no_end": (
        "lapse and return",
        "rule 9, why 7, LIVE-1",
        "absent copies are never dropped",
    ),
    "copy_ids_come_back": ("move", "why 4, COPY-3", "copy ids are taken from a small set"),
    "a_late_sealed_counts": (
        "writing",
        "rule 3, why 16, COPY-1",
        "a write that was given up becomes readable after all",
    ),
    "the_first_content_is_remembered": (
        "writing",
        "rule 3, why 8, BYTES-1",
        "a rewritten group keeps its previous manifest",
    ),
    "nobody_is_promoted": (
        "move",
        "why 18, MOVE-1",
        "the authoritative copy is lost, and its replicas with it",
    ),
    "an_epoch_lasts_for_ever": (
        "fencing",
        "why 27, EPOCH-1, OWN-1",
        "decisions leave the epoch as it was",
    ),
    "room_is_back_at_the_decision": (
        "capacity",
        "rule 11, why 11, CAP-1",
        "capacity is released before the copy is freed",
    ),
    "answers_are_dropped_early": (
        "exactly-once",
        "rule 1, why 14, ONCE-1",
        "an answer is kept until the next number comes",
    ),
    "clients_keep_what_they_took": (
        "client",
        "rule 2, why 13, HOLD-2",
        "a get that is over does not give its PIN back",
    ),
}


def from_models() -> list[Mutant]:
    """All of them but those that are written down in `pinfold.verify.mutants`."""
    by_name = {name_of(switch): switch for switch in model.MUTANTS}
    return [
        Mutant(name, family, breaks, what, lambda name=name: switched(by_name[name]))  # type: ignore[misc]
        for name, (family, breaks, what) in KINDS.items()
    ]
