"""Run `check_walk`, which applies every event to every shape of a group's record."""

from __future__ import annotations

from tests.support.check_walk import SHAPES, VARIATIONS, check_all_combinations


def test_events_in_every_record_shape_keep_invariants() -> None:
    """The walk also checks that a refused event changes nothing."""
    assert check_all_combinations() > 60 * len(SHAPES) * len(VARIATIONS)
